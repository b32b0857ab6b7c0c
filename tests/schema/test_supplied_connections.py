"""Migrations on supplied connections run one at a time, never wait for themselves, and report a busy table."""

import asyncio
import subprocess
import sys
import time
from contextlib import ExitStack
from types import SimpleNamespace

import psycopg
import pytest
import sqlalchemy as sa
from alembic import command
from alembic.config import Config
from sqlalchemy.ext.asyncio import create_async_engine

from mesh_storage import MeshStorage, StorageTimeoutError, backup, schema
from mesh_storage.schema.migrations import runner
from tests.support.schema_helpers import rows


@pytest.fixture
def url(mesh_storage_databases):
    with mesh_storage_databases.fresh() as fresh:
        yield fresh


@pytest.fixture
def empty_url(mesh_storage_databases):
    with mesh_storage_databases.fresh(with_schema=False) as fresh:
        yield fresh


ENV = """
from alembic import context
from mesh_storage import models, schema

schema.run_migrations(context, models.Base.metadata, **context.config.attributes.get("arguments", {}))
"""


REVISION = """
from alembic import op
from mesh_storage import schema

revision = "a1"
down_revision = None

def upgrade():
    {}
"""


def library_config(**attributes):
    config = Config(attributes=attributes)
    config.set_main_option("script_location", "mesh_storage:alembic")
    return config


def application_config(folder, body="pass", **attributes):
    (folder / "versions").mkdir()
    (folder / "env.py").write_text(ENV)
    (folder / "versions" / "a1.py").write_text(REVISION.format(body))
    config = Config(attributes=attributes)
    config.set_main_option("script_location", str(folder))
    return config


def engine_of(url, driver="psycopg", **options):
    return sa.create_engine(sa.make_url(url).set(drivername=f"postgresql+{driver}"), poolclass=sa.NullPool, **options)


def run_on_asyncpg(url, work, **options):
    async def main():
        address = sa.make_url(url).set(drivername="postgresql+asyncpg")
        async with create_async_engine(address, poolclass=sa.NullPool, **options).connect() as connection:
            await connection.run_sync(work)

    asyncio.run(main())


MIGRATE_AT_STARTUP = """
import sys
import sqlalchemy as sa
from alembic import command
from alembic.config import Config
from mesh_storage import schema

engine = sa.create_engine(sa.make_url(sys.argv[1]).set(drivername="postgresql+psycopg"))
with getattr(engine, sys.argv[2])() as connection:
    config = Config(attributes={"connection": connection})
    config.set_main_option("script_location", "mesh_storage:alembic")
    print("ready", flush=True)
    input()
    command.upgrade(config, "head")
    if sys.argv[2] == "begin":
        connection.execute(sa.text("SELECT pg_sleep(1)"))  # The application's own work at startup.
"""


@pytest.mark.heavy
@pytest.mark.parametrize(("is_deployed", "opener"), [(False, "connect"), (False, "begin"), (True, "begin")])
def test_two_replicas_migrate_at_startup(mesh_storage_databases, is_deployed, opener):
    with mesh_storage_databases.fresh(with_schema=is_deployed) as url, ExitStack() as stack:
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        words = [sys.executable, "-c", MIGRATE_AT_STARTUP, url, opener]
        replicas = [stack.enter_context(subprocess.Popen(words, text=True, **pipes)) for _ in range(2)]
        for replica in replicas:
            replica.stdout.readline()
        for replica in replicas:
            print(file=replica.stdin, flush=True)
        errors = [replica.communicate(timeout=90)[1][-500:] for replica in replicas]
        assert [replica.returncode for replica in replicas] == [0, 0], errors
        MeshStorage.open(url).close()


def test_revision_upgrades_the_library_on_its_connection(url, tmp_path):
    body = (
        "from alembic import command; config = schema.alembic_config(); "
        "op.execute(\"SET LOCAL statement_timeout = '3s'\"); "
        "config.attributes['connection'] = op.get_bind(); command.upgrade(config, 'head')"
    )
    command.upgrade(application_config(tmp_path, body, url=url), "head")
    assert rows(url, "TABLE alembic_version") == [("a1",)]


@pytest.mark.heavy
def test_restore_migrates_existing_tables(url, empty_url, tmp_path):
    backup.backup(url, tmp_path / "monday")
    schema.upgrade(empty_url, "0030")
    backup.restore(empty_url, tmp_path / "monday")
    MeshStorage.open(empty_url).close()


@pytest.mark.parametrize("options", [{}, {"isolation_level": "AUTOCOMMIT"}])
def test_connection_keeps_no_lock(url, options):
    with engine_of(url, **options).connect() as connection:
        command.upgrade(library_config(connection=connection), "head")
        here = "database = (SELECT oid FROM pg_database WHERE datname = current_database())"
        assert rows(url, f"SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND {here}") == []


@pytest.mark.parametrize("driver", ["asyncpg", "psycopg2"])
def test_busy_table_raises_a_timeout_on_another_driver(empty_url, tmp_path, driver):
    schema.upgrade(empty_url, "0014")

    def upgrade(bind):
        command.upgrade(application_config(tmp_path, connection=bind), "head")

    with psycopg.connect(empty_url) as service, pytest.raises(StorageTimeoutError, match="give Alembic a URL"):
        service.execute("SELECT FROM nodes, mesh_state, mesh_messages, mesh_changes")
        run_on_asyncpg(empty_url, upgrade) if driver == "asyncpg" else upgrade(engine_of(empty_url, driver))


def impatient_engine_of(url, options=""):
    """The timeout turns a wait of 15 minutes for the migration lock into an error."""
    url = sa.make_url(url).set(drivername="postgresql+psycopg")
    return sa.create_engine(url, poolclass=sa.NullPool, connect_args={"options": f"-c lock_timeout=2s {options}"})


def upgrade(connection):
    config = schema.alembic_config()
    config.attributes["connection"] = connection
    command.upgrade(config, "head")


def test_two_schemas_are_migrated_in_open_transactions(mesh_storage_databases):
    with mesh_storage_databases.fresh(with_schema=False) as url:
        with impatient_engine_of(url).begin() as connection:
            connection.exec_driver_sql("CREATE SCHEMA one; CREATE SCHEMA two")
        one, two = (impatient_engine_of(url, f"-c search_path={name}") for name in ("one", "two"))
        with one.connect() as first, two.connect() as second:
            for connection in (first, second):
                connection.begin()  # A fixture rolls it back after the last test.
                upgrade(connection)
                assert connection.exec_driver_sql("SELECT count(*) FROM nodes").scalar() == 0


def test_application_migrates_while_the_transaction_of_the_upgrade_is_open(url, tmp_path):
    (tmp_path / "versions").mkdir()
    (tmp_path / "env.py").write_text(ENV)
    config = Config(attributes={"connection": impatient_engine_of(url)})
    config.set_main_option("script_location", str(tmp_path))
    with impatient_engine_of(url).begin() as connection:
        upgrade(connection)
        command.upgrade(config, "head")
        assert schema.current(connection) == schema.head()


def test_revision_upgrades_the_library_if_the_application_supplies_an_engine(url, tmp_path):
    (tmp_path / "versions").mkdir()
    (tmp_path / "env.py").write_text(ENV)
    (tmp_path / "versions" / "a.py").write_text(
        "from alembic import command, op\nfrom mesh_storage import schema\nrevision = 'a'\ndown_revision = None\n"
        "def upgrade():\n    config = schema.alembic_config()\n"
        "    config.attributes['connection'] = op.get_bind().engine\n    command.upgrade(config, 'head')\n"
    )
    config = Config(attributes={"connection": impatient_engine_of(url)})
    config.set_main_option("script_location", str(tmp_path))
    command.upgrade(config, "head")
    assert rows(url, "TABLE alembic_version") == [("a",)]


@pytest.mark.parametrize("search_path", ["public", "app,public"])
def test_upgrade_waits_for_the_open_upgrade_of_the_same_tables(url, search_path):
    with engine_of(url).begin() as connection:
        connection.exec_driver_sql("CREATE SCHEMA app")
    second = impatient_engine_of(url, f"-c lock_timeout=100ms -c search_path={search_path}")
    with engine_of(url).begin() as first:
        upgrade(first)
        with pytest.raises(StorageTimeoutError, match="another process has been migrating"):
            upgrade(second)
        command.current(library_config(connection=second))


@pytest.mark.parametrize("in_thread", [False, True])
def test_pause_between_retries_leaves_the_event_loop_free_only_in_a_thread(empty_url, tmp_path, monkeypatch, in_thread):
    def pause(_seconds):
        blocked_loops.append(asyncio._get_running_loop())
        service.rollback()

    def migrate(**attributes):
        command.upgrade(application_config(tmp_path, **attributes), "head")

    async def main():
        if in_thread:
            await asyncio.to_thread(migrate, url=empty_url)
            return
        async with create_async_engine(engine_of(empty_url).url, poolclass=sa.NullPool).connect() as connection:
            await connection.run_sync(lambda bind: migrate(connection=bind))

    blocked_loops = []
    schema.upgrade(empty_url, "0014")
    monkeypatch.setattr(runner, "time", SimpleNamespace(monotonic=time.monotonic, sleep=pause))
    with psycopg.connect(empty_url) as service:
        service.execute("SELECT FROM nodes, mesh_state, mesh_messages, mesh_changes")
        asyncio.run(main())
    assert {loop is None for loop in blocked_loops} == {in_thread}
