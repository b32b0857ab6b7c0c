"""Alembic's commands on an asyncpg connection give the same database as with a URL."""

import asyncio
import io
from contextlib import ExitStack

import asyncpg
import psycopg
import pytest
import sqlalchemy as sa
from alembic import command
from sqlalchemy.ext.asyncio import create_async_engine

from mesh_storage import ConfigurationError, ConflictError, MeshStorage, MeshStorageError, schema
from tests.schema import legacy
from tests.schema.alembic_environment import Environment, engine_of
from tests.support.schema_helpers import execute, new_role, rows

DETAILS = """
    SELECT relname::text, relacl::text FROM pg_class WHERE relnamespace = 'public'::regnamespace
    UNION ALL SELECT tgname, pg_get_triggerdef(oid) FROM pg_trigger WHERE NOT tgisinternal
    UNION ALL SELECT polname, concat(pg_get_expr(polqual, polrelid), obj_description(oid, 'pg_policy')) FROM pg_policy
    UNION ALL SELECT 'revision', version_num FROM mesh_revision
    UNION ALL SELECT 'messages', count(*)::text FROM mesh_messages
    ORDER BY 1, 2
"""
OLDER_CONTENTS = r"""
    INSERT INTO mesh_messages (id, from_node, to_node, content) VALUES ('m1', 'a', 'b', 'hello');
    CREATE POLICY "own; 100%" ON mesh_messages USING (to_node LIKE 'a\_%; :b $$ $1');
    COMMENT ON POLICY "own; 100%" ON mesh_messages IS 'it''s kept; END'
"""


@pytest.fixture
def environment(tmp_path):
    metadata = sa.MetaData()
    sa.Table("repairs", metadata, sa.Column("id", sa.Integer, primary_key=True))
    environment = Environment(tmp_path / "migrations", metadata)
    environment.revise('op.create_table("repairs", sa.Column("id", sa.Integer, primary_key=True))')
    return environment


@pytest.fixture
def role(url):
    with new_role(url) as name:
        yield name


@pytest.fixture
def create_database(mesh_storage_databases, role):
    def create(state):
        url = stack.enter_context(mesh_storage_databases.fresh(with_schema=state == "deployed"))
        if state == "legacy":
            with psycopg.connect(url) as connection:
                legacy.create(connection)
                legacy.fill(connection)
        elif state == "older":
            command.upgrade(library_config(url=url), "0014")
            execute(url, OLDER_CONTENTS)
        execute(url, f"GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO {role}")
        return url

    with ExitStack() as stack:
        yield create


def library_config(**attributes):
    config = schema.alembic_config()
    config.attributes.update(attributes)
    return config


def async_engine_of(url, **connect_args):
    url = sa.make_url(url).set(drivername="postgresql+asyncpg")
    return create_async_engine(url, poolclass=sa.NullPool, connect_args=connect_args)


def run_sync(url, work, opener="begin", **connect_args):
    async def main():
        async with getattr(async_engine_of(url, **connect_args), opener)() as connection:
            await connection.run_sync(work)

    asyncio.run(main())


def upgrade(url, environment, *arguments, **connect_args):
    run_sync(url, lambda bind: command.upgrade(environment.config(connection=bind), "head"), *arguments, **connect_args)


def describe(url):
    return legacy.structure(url), rows(url, DETAILS)


@pytest.mark.parametrize(
    ("state", "opener"),
    [
        ("older", "begin"),
        ("deployed", "connect"),
        pytest.param("empty", "begin", marks=[pytest.mark.heavy, pytest.mark.guarantee(name="asyncpg")]),
        pytest.param("legacy", "connect", marks=[pytest.mark.heavy, pytest.mark.guarantee(name="asyncpg")]),
        pytest.param("empty", "connect", marks=pytest.mark.heavy),
        pytest.param("legacy", "begin", marks=pytest.mark.heavy),
        pytest.param("older", "connect", marks=pytest.mark.heavy),
    ],
)
def test_upgrade_on_asyncpg_gives_the_same_schema_as_with_a_url(create_database, environment, state, opener):
    expected, actual = create_database(state), create_database(state)
    environment.upgrade(expected)
    upgrade(actual, environment, opener)
    assert describe(actual) == describe(expected)
    MeshStorage.open(actual).close()


@pytest.mark.heavy
@pytest.mark.parametrize("opener", ["begin", "connect"])
def test_downgrade_on_asyncpg_gives_the_same_schema_as_with_a_url(create_database, opener):
    expected, actual = create_database("older"), create_database("older")
    for change, revision in [(command.upgrade, "head"), (command.downgrade, "0011"), (command.downgrade, "base")]:
        change(library_config(url=expected), revision)
        run_sync(actual, lambda bind: change(library_config(connection=bind), revision), opener)  # noqa: B023
        assert legacy.structure(actual) == legacy.structure(expected)


def test_other_commands_work_on_asyncpg(mesh_storage_url, environment):
    output = io.StringIO()

    def run_commands(connection):
        config = environment.config(connection=connection)
        config.stdout = output
        command.upgrade(config, "head")
        command.check(config)
        command.downgrade(config, "base")
        command.stamp(config, "head")
        command.current(config)

    run_sync(mesh_storage_url, run_commands)
    assert output.getvalue() == "No new upgrade operations detected.\n0001 (head)\n"


def test_invalid_legacy_rows_are_listed_on_asyncpg(legacy_url, environment):
    execute(legacy_url, "INSERT INTO mesh_state VALUES ('', '')")
    with pytest.raises(ConflictError, match="table mesh_state, row key=''"):
        upgrade(legacy_url, environment)


def test_missing_privilege_is_explained_on_asyncpg(create_database, environment, role):
    with pytest.raises(ConfigurationError, match="lacks a privilege"):
        upgrade(create_database("older"), environment, server_settings={"role": role})


def test_idle_asyncpg_connection_through_a_pooler_is_refused(url, environment):
    class Pooled(asyncpg.Connection):
        def get_server_pid(self):
            return super().get_server_pid() + 1  # A pooler reports a different process ID.

    with pytest.raises(ConfigurationError, match="pooler"):
        upgrade(url, environment, "connect", connection_class=Pooled)


def test_async_engine_is_refused_with_advice_that_works(mesh_storage_url, environment):
    engine = async_engine_of(mesh_storage_url)
    for configure, bind in [(environment.config, engine), (library_config, engine.connect())]:
        with pytest.raises(ConfigurationError, match=f"{type(bind).__name__}.*run_sync"):
            command.upgrade(configure(connection=bind), "head")
    command.upgrade(environment.config(connection=engine_of(engine.url)), "head")
    assert legacy.exists(mesh_storage_url, "repairs")


@pytest.mark.parametrize("driver", ["asyncpg", "psycopg2"])
def test_upgrade_on_another_driver_does_not_retry_a_busy_table(create_database, environment, driver):
    url = create_database("older")
    engine = sa.create_engine(sa.make_url(url).set(drivername="postgresql+psycopg2"), poolclass=sa.NullPool)
    with psycopg.connect(url) as service, pytest.raises(MeshStorageError) as caught:
        service.execute("SELECT FROM nodes, mesh_state, mesh_messages, mesh_changes")
        if driver == "asyncpg":
            upgrade(url, environment, "connect")
        else:
            command.upgrade(environment.config(connection=engine), "head")
    assert "lock timeout" in str(caught.value.__cause__)


def test_url_of_pg8000_is_migrated(mesh_storage_url, environment):
    environment.upgrade(sa.make_url(mesh_storage_url).set(drivername="postgresql+pg8000"))
    assert legacy.exists(mesh_storage_url, "repairs")
