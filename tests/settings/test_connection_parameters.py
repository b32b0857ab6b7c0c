"""Tests for connection parameters from URLs, individual settings, libpq variables and service files."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode

import psycopg
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from psycopg.conninfo import conninfo_to_dict
from pydantic import SecretStr
from sqlalchemy import text

from mesh_storage import ConfigurationError, Delivery, MeshStorage, Settings, UnavailableError, UnitOfWork, schema
from mesh_storage._postgres.connect.conninfo import connect_arguments, replica_arguments
from tests.support.helpers import consume_all, dead, send

FULL = "me:p%40ss@one:5433,two:5434/mesh?target_session_attrs=read-write&connect_timeout=3&application_name=a+b%20c"
PARTS = {
    "user": "me",
    "password": "p@ss",
    "host": "one,two",
    "port": "5433,5434",
    "dbname": "mesh",
    "target_session_attrs": "read-write",
    "connect_timeout": 3,
    "application_name": "a+b c",
}


@pytest.mark.parametrize(
    ("values", "arguments"),
    [
        ({"url": f"postgresql://{FULL}"}, PARTS),
        ({"url": f"postgres://{FULL}"}, PARTS),
        ({"url": f"postgresql+psycopg://{FULL}"}, PARTS),
        (
            {"host": "/run/pg", "port": 5433, "user": "me", "database": "a@b", "application_name": "svc"},
            {"host": "/run/pg", "port": 5433, "user": "me", "dbname": "a@b", "application_name": "svc"},
        ),
        (
            {"url": "postgresql://me@one/mesh", "user": "other", "password": "secret", "sslmode": "require"},
            {"user": "me", "password": "secret", "sslmode": "require"},
        ),
        ({"url": "postgresql://a,,c/mesh", "host": "b"}, {"host": "a,b,c"}),
        ({"url": "postgresql://:5433/mesh", "host": "b"}, {"host": "b", "port": "5433"}),
        ({"url": "postgresql://a,b/mesh"}, {"port": ","}),
        ({"url": "postgresql://a,b/mesh", "port": 5433}, {"port": "5433,5433"}),
        ({"url": "postgresql://a,b/mesh", "port": "5433,5434"}, {"port": "5433,5434"}),
        ({"url": "postgresql://a:1,b/mesh", "port": 5433}, {"port": "1,5433"}),
        ({"url": "postgresql://a,b:1,c/mesh", "port": "5,6,7"}, {"port": "5,1,7"}),
        ({"url": "postgresql://a:1/mesh", "port": 5433}, {"port": "1"}),
        ({"url": "postgresql://me@/a@b@c?host=/run"}, {"user": "me", "host": "/run", "dbname": "a@b@c"}),
        ({"url": "postgresql:///?dbname=@b"}, {"dbname": "@b"}),
        ({"url": "postgresql:///mesh?host=@name"}, {"host": "@name"}),
        ({"url": "postgresql://me:p%40ss@%40name/mesh"}, {"host": "@name", "password": "p@ss"}),
        ({"host": "@name"}, {"host": "@name"}),
    ],
    ids=str,
)
def test_url_overrides_individual_settings_which_fill_in_missing_parts(
    values: dict[str, Any], arguments: dict[str, Any]
) -> None:
    found = connect_arguments(Settings(**values))
    assert {name: found[name] for name in arguments} == arguments


quick = settings(derandomize=True, database=None, deadline=None)
ANY = st.text(st.characters(exclude_categories=["Cs"], exclude_characters="\0"), min_size=1, max_size=9)
MARKS = st.text(" ab1:/?#@&=+,;[]$()'\"\\é", min_size=1, max_size=9)
"""Punctuation except "%", which starts a percent-encoded character."""


@quick
# Such a database name is rejected because it looks like part of a URL.
@given(ANY | MARKS, ANY | MARKS, (ANY | MARKS).filter(lambda name: "://" not in name))
def test_percent_encoded_url_credentials_are_decoded_exactly(user: str, password: str, database: str) -> None:
    url = f"postgresql://{quote(user, '')}:{quote(password, '')}@db:5433/{quote(database, '')}"
    wanted = {"user": user, "password": password, "host": "db", "port": "5433", "dbname": database}
    assert wanted.items() <= connect_arguments(Settings(url=SecretStr(url))).items()


@quick
@given(MARKS, st.booleans())
def test_unencoded_url_credentials_are_parsed_correctly_or_rejected(part: str, of_user: bool) -> None:
    user, password = (part, "x") if of_user and ":" not in part else ("me", part)
    wanted = {"user": user, "password": password, "host": "db", "port": "5433", "dbname": "mesh"}
    with suppress(ConfigurationError):
        found = connect_arguments(Settings(url=SecretStr(f"postgresql://{user}:{password}@db:5433/mesh")))
        assert wanted.items() <= found.items()


def test_replica_url_overrides_parameters_inherited_from_primary(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PGTARGETSESSIONATTRS", "read-write")
    monkeypatch.setenv("PGHOSTADDR", "127.0.0.1")
    first = "me:secret@db1:1,db2:2/mesh?target_session_attrs=read-write&options=-cgeqo%3Doff&sslmode=require"
    second = "you@db2,db3:3,[::1]/?sslmode=disable&connect_timeout=7&application_name=reader"
    replicas, in_order = replica_arguments(
        Settings(url=SecretStr(f"postgresql://{first}"), replica_url=SecretStr(f"postgresql://{second}"))
    )
    assert not in_order
    assert [(each["host"], each.get("port")) for each in replicas] == [("db2", None), ("db3", "3"), ("::1", None)]
    of_all = {
        "user": "you", "password": "secret", "dbname": "mesh", "sslmode": "disable", "connect_timeout": 7,
        "application_name": "reader", "target_session_attrs": "any", "hostaddr": "",
    }  # fmt: skip
    for each in replicas:
        assert of_all.items() <= each.items()
        assert "geqo=off" in each["options"]


def test_connection_error_names_unreachable_abstract_socket() -> None:
    with pytest.raises(UnavailableError, match="@name"):
        MeshStorage.open("postgresql://%40name/mesh")


@pytest.fixture
def server(mesh_storage_url: str) -> dict[str, str]:
    """Return a database's connection parameters as for an external server, to which libpq variables apply."""
    return {name: str(value) for name, value in ({"port": 5432} | conninfo_to_dict(mesh_storage_url)).items()}


def url_to(server: dict[str, str], **more: str) -> str:
    return "postgresql:///?" + urlencode(server | more, quote_via=quote)


def shown(url: str, *names: str, **settings: Any) -> list[str]:
    """Return the values of the named session parameters, as reported by the server."""
    with MeshStorage.open(settings=Settings(url=url, **settings)) as storage, storage.begin(read_only=True) as uow:
        return [str(uow.session.execute(text(f"SHOW {name}")).scalar_one()) for name in names]


@pytest.mark.parametrize("source", ["PGOPTIONS", "service of the URL", "service of PGSERVICE"])
def test_pgoptions_and_service_file_options_apply_unless_settings_override_them(
    source: str, server: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    options = "-c statement_timeout=7s -c work_mem=5MB"
    url = url_to(server, service="mesh") if source == "service of the URL" else url_to(server)
    if source == "PGOPTIONS":
        monkeypatch.setenv("PGOPTIONS", options)
    else:
        (tmp_path / "services").write_text(f"[mesh]\noptions={options}\n")
        monkeypatch.setenv("PGSERVICEFILE", str(tmp_path / "services"))
    if source == "service of PGSERVICE":
        monkeypatch.setenv("PGSERVICE", "mesh")
    names = ("statement_timeout", "work_mem", "lock_timeout", "timezone")
    assert shown(url, *names) == ["7s", "5MB", "10s", "UTC"]
    assert shown(url, *names, statement_timeout=3) == ["3s", "5MB", "10s", "UTC"]
    # Options in the URL replace these options, as usual with libpq.
    assert shown(f"{url}&options=-c%20lock_timeout%3D4s", *names[:3]) == ["30s", "4MB", "4s"]


@pytest.mark.parametrize(
    ("variable", "value", "name", "timeout"),
    [
        ("PGOPTIONS", "", "mesh_storage", 5),
        ("PGAPPNAME", "theirs", "theirs", 5),
        ("PGCONNECT_TIMEOUT", "9", "mesh_storage", 9),
    ],
)
def test_libpq_variables_override_library_defaults(
    variable: str, value: str, name: str, timeout: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(variable, value)
    arguments = connect_arguments(Settings(host="db"))
    assert (arguments["application_name"], arguments["connect_timeout"]) == (name, timeout)
    assert connect_arguments(Settings(host="db", application_name="ours"))["application_name"] == "ours"


def test_several_ports_apply_to_the_hosts_in_pghost(server: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> None:
    host = server.pop("host")
    port = server.get("port", "5432")
    monkeypatch.setenv("PGHOST", f"{host},{host}")
    with MeshStorage.open(url_to(server | {"port": f"{port},{port}"})) as storage:
        assert storage.health().ok
        assert f":{port},:{port}/" in repr(storage)


@pytest.mark.parametrize(
    ("variable", "name"), [("PGHOST", "host"), ("PGPORT", "port"), ("PGUSER", "user"), ("PGDATABASE", "dbname")]
)
def test_connection_address_can_come_from_libpq_variables(
    variable: str, name: str, server: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(variable, server.pop(name))
    with MeshStorage.open(url_to(server)) as storage:
        assert storage.health().ok


@pytest.mark.parametrize("content", [None, "[other]\n", "[mesh]\nnonsense\n"])
def test_unknown_pg_service_raises_configuration_error(
    content: str | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "services"
    if content is not None:
        file.write_text(content)
    monkeypatch.setenv("PGSERVICEFILE", str(file))
    with pytest.raises(ConfigurationError, match="PGSERVICE"):
        MeshStorage.open("postgresql://127.0.0.1:1/mesh?service=mesh")


@pytest.mark.parametrize(("variable", "value"), [("PGTZ", "Asia/Tokyo"), ("PGDATESTYLE", "ISO")])
def test_pgtz_applies_and_dates_stay_iso(
    variable: str, value: str, server: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(variable, value)
    for options, style in (("", "ISO, MDY"), ("-c datestyle=German,YMD", "ISO, YMD")):
        monkeypatch.setenv("PGOPTIONS", options)
        assert shown(url_to(server), "timezone", "datestyle") == [value if variable == "PGTZ" else "UTC", style]
        with MeshStorage.open(url_to(server)) as storage, storage.begin() as uow:
            assert uow.state.put("k", b"v").created_at.tzname() == "UTC"
            assert uow.session.scalar(text("SELECT now()")).tzname() == ("JST" if variable == "PGTZ" else "UTC")


@pytest.fixture(params=["SQL_ASCII", "LATIN1"])
def other_encoding(request: pytest.FixtureRequest, server: dict[str, str], mesh_storage_url: str) -> Iterator[str]:
    """Yield the URL of a database whose encoding is not UTF8."""
    with psycopg.connect(mesh_storage_url, autocommit=True) as admin:
        admin.execute(f"CREATE DATABASE encoded ENCODING '{request.param}' LOCALE 'C' TEMPLATE template0".encode())
        yield url_to(server | {"dbname": "encoded"})
        admin.execute(b"DROP DATABASE encoded WITH (FORCE)")


@pytest.mark.heavy
def test_text_round_trips_in_non_utf8_database(other_encoding: str) -> None:
    schema.upgrade(other_encoding)
    with MeshStorage.open(other_encoding) as storage:
        assert storage.health().revision == schema.head()
        with storage.begin() as uow:
            uow.state.put("schlüssel", b"v")
        with storage.begin(read_only=True) as uow:
            assert uow.state.get("schlüssel").key == "schlüssel"


@pytest.mark.parametrize("other_encoding", ["LATIN1"], indirect=True)
def test_consumer_escapes_failure_reason_that_database_encoding_cannot_store(other_encoding: str) -> None:
    def handle(_uow: UnitOfWork, _delivery: Delivery) -> None:
        raise ValueError("5 \u20ac")

    schema.upgrade(other_encoding)
    with MeshStorage.open(other_encoding) as storage:
        send(storage, 1)
        consume_all(storage, handle, max_attempts=1)
        assert dead(storage).reason == "ValueError: 5 \\u20ac"


@pytest.mark.parametrize("encoding", ["SQL_ASCII", "LATIN1", "nonsense"])
def test_client_encoding_is_utf8_regardless_of_pgclientencoding(
    encoding: str, server: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PGCLIENTENCODING", encoding)
    assert shown(url_to(server), "client_encoding") == ["UTF8"]
    assert shown(url_to(server, client_encoding="utf-8"), "client_encoding") == ["UTF8"]


@pytest.mark.parametrize(
    ("values", "cause"),
    [
        ({"url": "postgresql://a,b/mesh", "port": "1,2,3"}, "as many as the URL has"),
        ({"url": "postgresql://a/mesh?transaction_pooling=1"}, "is a separate setting"),
        ({"host": "a b"}, "a space or quotation marks"),
        ({"host": "me@a"}, "part of a URL"),
        ({"host": "a", "database": "postgresql://a/mesh"}, "part of a URL"),
    ],
    ids=str,
)
def test_malformed_address_is_rejected_with_its_cause(values: dict[str, Any], cause: str) -> None:
    with pytest.raises(ConfigurationError, match=cause):
        connect_arguments(Settings(**values))


def test_replica_url_needs_an_address_for_each_host() -> None:
    with pytest.raises(ConfigurationError, match="number of hosts does not match"):
        replica_arguments(Settings(host="a", replica_url="postgresql:///mesh?host=b,c,d&hostaddr=127.0.0.1,127.0.0.1"))


@pytest.mark.parametrize("option", [{"target_session_attrs": "prefer-standby"}, {"load_balance_hosts": "random"}])
def test_host_selection_options_reach_the_primary(mesh_storage_url: str, option: dict[str, str]) -> None:
    parameters = conninfo_to_dict(mesh_storage_url) | option
    parameters["host"] = "{host},{host}".format(**parameters)
    with MeshStorage.open(f"postgresql://?{urlencode(parameters, quote_via=quote)}") as storage:
        assert storage.nodes.count() == 0
