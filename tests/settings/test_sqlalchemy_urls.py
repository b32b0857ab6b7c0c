"""Each entry point accepts the URL that an application already has for SQLAlchemy. Lazy storages never connect."""

import asyncio
import traceback

import pytest
import sqlalchemy as sa
from hypothesis import given, settings
from hypothesis import strategies as st
from psycopg.conninfo import conninfo_to_dict

from mesh_storage import ConfigurationError, MeshStorage, MeshStorageError, Node, Settings, backup, schema, testing
from mesh_storage.aio import AsyncMeshStorage
from mesh_storage.cli import main

SERVER = "127.0.0.1:1"
CANARY = "hush-hush"
each_form = pytest.mark.parametrize("form", [str, sa.make_url])


def with_driver(url, driver="asyncpg"):
    return url.replace("postgresql:", f"postgresql+{driver}:")


def read_parameters(url):
    with MeshStorage.open(url, lazy=True) as storage:
        return conninfo_to_dict(storage.url)


def describe_as_tracker(error):
    """Return the records of an error tracker: messages, and the library's local variables with tuples expanded."""
    records = []
    while error is not None:
        records.append(str(error))
        for frame, _ in traceback.walk_tb(error.__traceback__):
            if frame.f_globals["__name__"].startswith("mesh_storage"):
                records += [repr([*value] if isinstance(value, tuple) else value) for value in frame.f_locals.values()]
        error = error.__cause__ or error.__context__
    return "\n".join(records)


@each_form
@pytest.mark.parametrize("driver", ["asyncpg", "psycopg2", "psycopg_async", "pg8000"])
@pytest.mark.parametrize(
    ("rest", "expected"),
    [
        (f"{SERVER}/db?ssl=verify-full", {"host": "127.0.0.1", "port": "1", "sslmode": "verify-full"}),
        (f"{SERVER}/db?ssl=true", {"host": "127.0.0.1", "port": "1", "sslmode": "require"}),
        ("/db?ssl=require&sslmode=require&prepared_statement_cache_size=0", {"sslmode": "require"}),
        ("/db?statement_cache_size=0&async_fallback=true", {}),
        ("/db?host=127.0.0.1:1&host=127.0.0.2:2", {"host": "127.0.0.1,127.0.0.2", "port": "1,2"}),
        ("/db?host=/no/such&options=-c+search_path%3Dmesh", {"host": "/no/such", "options": "-c search_path=mesh"}),
    ],
)
def test_url_is_read_as_sqlalchemy_reads_it(form, driver, rest, expected):
    assert read_parameters(form(f"postgresql+{driver}://app@{rest}")) == {"user": "app", "dbname": "db", **expected}


def test_only_a_string_for_psycopg_is_read_by_libpq():
    rest = "://app@/db?host=127.0.0.1:1&host=127.0.0.2:2"
    assert read_parameters(f"postgresql+psycopg{rest}")["host"] == "127.0.0.2:2"
    assert read_parameters(f"postgresql+psycopg2{rest}")["host"] == "127.0.0.1,127.0.0.2"


@settings(max_examples=50, derandomize=True, deadline=None)
@given(st.text(" @:/?#%+&=[]üa", min_size=1))
def test_password_survives_the_conversion(password):
    url = sa.URL.create("postgresql+asyncpg", "app", password, "127.0.0.1", 1, "db")
    assert read_parameters(url)["password"] == password
    assert read_parameters(url.render_as_string(hide_password=False))["password"] == password


@each_form
@pytest.mark.parametrize(
    ("rest", "advice"),
    [
        (f"{CANARY}@{SERVER}/db?sslmode=verify-full&ssl=disable", "ssl and sslmode differ"),
        (f"{CANARY}@{SERVER}/db?ssl=require&ssl=disable", "sslmode"),
        (f"{CANARY}@{SERVER}/db?command_timeout=5", "command_timeout"),
        (f"{CANARY}@{SERVER}/db?unix_sock=/no/such", "unix_sock; use host"),
        (f"{CANARY}@{SERVER}/db?ssl_context=true", "ssl_context; use sslmode"),
        (f"a@{CANARY}@{SERVER}/db", "percent-encode"),
        (f"a@127.0.0.1/{CANARY}@{SERVER}/db", "percent-encode"),
    ],
)
def test_url_that_cannot_be_converted_is_rejected_without_its_password(form, rest, advice):
    with pytest.raises(ConfigurationError, match=advice) as error:
        read_parameters(form(f"postgresql+asyncpg://app:{rest}"))
    assert CANARY not in describe_as_tracker(error.value)


@pytest.mark.parametrize("query", ["", "?ssl=require&sslmode=disable"])
@pytest.mark.parametrize(
    "call",
    [
        lambda url, _: MeshStorage.open(url),
        lambda url, _: schema.upgrade(url),
        lambda url, _: schema.downgrade("0038", url),
        lambda url, _: schema.repair(url),
        lambda url, _: schema.grants(url, service="app"),
        lambda url, _: schema.distribute(url),
        backup.backup,
        backup.restore,
    ],
)
def test_failed_call_keeps_the_password_of_a_url_object_from_error_trackers(call, query, tmp_path):
    with pytest.raises(MeshStorageError, match="differ" if query else None) as error:
        call(sa.make_url(f"postgresql+asyncpg://app:{CANARY}@{SERVER}/db{query}"), tmp_path / "backup")
    assert CANARY not in describe_as_tracker(error.value)


def test_at_sign_in_the_query_does_not_end_a_password():
    with pytest.raises(ConfigurationError, match="%40") as error:
        read_parameters(f"postgresql+psycopg2://{SERVER}/db?sslmode=verify-full&password=a@{CANARY}")
    assert CANARY not in describe_as_tracker(error.value)


@pytest.mark.parametrize("scheme", ["postgresql", "postgresql+psycopg"])
def test_ssl_in_a_libpq_url_suggests_sslmode(scheme):
    with pytest.raises(ConfigurationError, match="libpq has no parameter ssl; use sslmode instead"):
        read_parameters(f"{scheme}://{SERVER}/db?ssl=require")


def test_url_object_of_another_database_is_rejected():
    with pytest.raises(ConfigurationError, match="start it with postgresql"):
        MeshStorage.open(sa.make_url("sqlite://"))


@pytest.mark.parametrize("scheme", ["postgresql", "postgresql+psycopg"])
def test_libpq_still_reads_its_own_urls(scheme):
    parameters = read_parameters(f"{scheme}://127.0.0.1:1,127.0.0.1:2/db?application_name=a+b")
    assert (parameters["port"], parameters["application_name"]) == ("1,2", "a+b")


def test_settings_keep_the_url_as_it_was_given():
    url = f"postgresql+asyncpg://{SERVER}/db?ssl=require"
    assert Settings(url=url).url.get_secret_value() == url


@pytest.mark.parametrize("name", ["url", "replica_url"])
def test_settings_explain_how_to_pass_a_url_object(name):
    with pytest.raises(ConfigurationError, match="hide_password=False"):
        Settings(**{name: sa.make_url("postgresql:///db")})


def test_replica_url_may_name_a_driver():
    def open_with(query):
        replica_url = f"postgresql+asyncpg://{SERVER}/db?{query}"
        MeshStorage.open(settings=Settings(url=f"postgresql://{SERVER}", replica_url=replica_url), lazy=True).close()

    open_with("ssl=require")
    with pytest.raises(ConfigurationError, match="'replica_url': its parameters ssl and sslmode differ"):
        open_with("ssl=require&sslmode=disable")


def test_variables_and_flags_may_name_a_driver(mesh_storage_url, monkeypatch, capsys):
    async def add_node():
        async with AsyncMeshStorage.open() as storage:
            await storage.nodes.add(Node(name="gw-1", ip_address="10.0.0.1"))

    monkeypatch.setenv("MESH_STORAGE_URL", with_driver(mesh_storage_url))
    asyncio.run(add_node())
    monkeypatch.setenv("MESH_STORAGE_URL", "unused:")
    assert main(["--url", with_driver(mesh_storage_url), "nodes", "list"]) == 0
    assert "gw-1" in capsys.readouterr().out


@pytest.mark.heavy
def test_url_object_deploys_backs_up_and_restores(mesh_storage_url, monkeypatch, tmp_path):
    monkeypatch.setenv("MESH_STORAGE_TEST_URL", with_driver(mesh_storage_url))
    with testing.databases() as databases, databases.fresh(with_schema=False) as empty:
        url = sa.make_url(with_driver(empty))
        schema.upgrade(url)
        backup.backup(url, tmp_path / "backup")
        with MeshStorage.open(url) as storage:
            storage.nodes.add(Node(name="gw-1", ip_address="10.0.0.1"))
        backup.restore(url, tmp_path / "backup", overwrite=True)
        with MeshStorage.open(url) as storage:
            assert storage.nodes.count() == 0
