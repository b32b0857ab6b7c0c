"""Tests for upgrading and downgrading a new database by CLI, Python or SQL script, and for its trigger functions."""

import os
import re
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path

import psycopg
import pytest
from alembic.script import ScriptDirectory

from mesh_storage import ConfigurationError, MeshStorage, Message, backup, schema
from mesh_storage.backup import overwriting
from mesh_storage.schema.triggers import library_tables as library_triggers
from mesh_storage.testing import Databases
from tests.schema import legacy
from tests.support.schema_helpers import as_user, check, downgrade, execute, rows, run_alembic, server


@pytest.mark.heavy
@pytest.mark.guarantee(name="migrations")
def test_alembic_commands_need_only_database_url(url: str) -> None:
    run_alembic(url, "upgrade", "head")
    assert "No new upgrade operations" in run_alembic(url, "check")
    assert schema.head() in run_alembic(url, "current")
    run_alembic(url, "downgrade", "base")
    assert [row for row in legacy.structure(url) if row[1] not in {"mesh_alembic_version", "mesh_revision"}] == []
    run_alembic(url, "upgrade", "head")


def test_alembic_downgrade_deletes_data_only_on_request(mesh_storage_url: str) -> None:
    with MeshStorage.open(mesh_storage_url) as storage:
        storage.messages.send(Message(from_node="a", to_node="c", content=b""))
        storage.messages.ack(storage.messages.claim("c"), result=b"done")
    for target in ("0026", f"-{len(schema.revisions()) - 26}", "base"):
        assert "alembic -x discard=true downgrade" in run_alembic(mesh_storage_url, "downgrade", target, fails=True)
    assert schema.head() in run_alembic(mesh_storage_url, "current")
    run_alembic(mesh_storage_url, "-x", "discard=true", "downgrade", "0026")
    assert "0026" in run_alembic(mesh_storage_url, "current")


@pytest.mark.heavy
@pytest.mark.guarantee(name="migrations")
def test_offline_sql_script_creates_same_schema_as_online_upgrade(url: str, mesh_storage_url: str) -> None:
    script = run_alembic(url, "upgrade", "head", "--sql")
    with psycopg.connect(url, autocommit=True) as connection:
        for block in re.split(r"^(?:BEGIN|COMMIT);$", script, flags=re.MULTILINE):
            # Send CONCURRENTLY statements one at a time, as psql does.
            parts = block.split(";\n") if "CONCURRENTLY" in block else [block]
            for part in parts:
                connection.execute(part.encode())
    assert legacy.structure(url) == legacy.structure(mesh_storage_url)
    assert "DROP TABLE" in run_alembic(url, "downgrade", "head:base", "--sql")


def go_through_every_step(url: str) -> None:
    """Apply, revert and reapply each revision after the first, and check that the rows are unchanged."""
    before = legacy.rows(url)
    assert all(before.values())
    for former, revision in pairwise(schema.revisions()):
        schema.upgrade(url, revision)
        assert legacy.rows(url) == before, revision
        downgrade(url, former)
        assert legacy.rows(url) == before, revision
        schema.upgrade(url, revision)
    check(url)


@pytest.mark.heavy
def test_each_upgrade_and_downgrade_step_preserves_legacy_rows(legacy_url: str) -> None:
    schema.upgrade(legacy_url, "0001")
    go_through_every_step(legacy_url)


@pytest.mark.heavy
def test_each_upgrade_and_downgrade_step_preserves_rows_in_fresh_database(url: str, mesh_storage_url: str) -> None:
    schema.upgrade(url, "0001")
    ids = {"nodes": "node", "mesh": "mesh", "routes": "route"}
    with psycopg.connect(url) as connection:
        connection.execute("CREATE TABLE regions (region_id text, region_name text)")
        connection.execute("CREATE TABLE billing (node_id text, mesh_id text, amount decimal)")
        connection.execute("CREATE TABLE inventory (node_id text, note text)")
        for table, kind in ids.items():
            default = f"ALTER TABLE {table} ALTER {kind}_id SET DEFAULT '{legacy.ulid(kind, 99)}'"
            connection.execute(default.encode())
        legacy.fill(connection)
        for table, kind in ids.items():
            connection.execute(f"ALTER TABLE {table} ALTER {kind}_id DROP DEFAULT".encode())
    go_through_every_step(url)
    assert {*legacy.structure(mesh_storage_url)} <= {*legacy.structure(url)}


@pytest.mark.heavy
def test_threads_can_upgrade_separate_databases_concurrently(
    mesh_storage_databases: Databases, mesh_storage_url: str
) -> None:
    with ExitStack() as stack, ThreadPoolExecutor(4) as threads:
        urls = [stack.enter_context(mesh_storage_databases.fresh(with_schema=False)) for _ in range(4)]
        together = threading.Barrier(4)

        def upgrade(url: str) -> None:
            together.wait(60)
            schema.upgrade(url)

        list(threads.map(upgrade, urls))
        assert [legacy.structure(url) for url in urls] == [legacy.structure(mesh_storage_url)] * 4


@pytest.mark.heavy
def test_restore_creates_the_triggers_of_each_revision(mesh_storage_databases) -> None:
    definitions = """
        SELECT concat(pg_get_functiondef(oid), proacl) FROM pg_proc
        WHERE pronamespace = current_schema()::regnamespace AND proname <> 'mesh_delivery_hint'
        UNION ALL SELECT pg_get_triggerdef(oid) || tgenabled::text FROM pg_trigger WHERE NOT tgisinternal ORDER BY 1
    """
    drop = "SELECT DISTINCT format('DROP FUNCTION %s CASCADE', tgfoid::regproc) FROM pg_trigger WHERE NOT tgisinternal"
    with mesh_storage_databases.fresh(with_schema=False) as url, psycopg.connect(url, autocommit=True) as connection:
        for revision in (revision for revision in schema.revisions() if revision >= library_triggers.SINCE):
            schema.upgrade(url, revision)
            migrated = rows(url, definitions)
            for (statement,) in rows(url, drop):
                connection.execute(statement)
            overwriting.begin_log(connection, revision, created=True)
            assert rows(url, definitions) == migrated, revision
        schema.repair(url)
        assert rows(url, definitions) == migrated


def test_revision_chain_matches_migration_file_order() -> None:
    script = ScriptDirectory(str(schema.script_location()))
    assert script.get_heads() == [schema.head()]
    assert [each.revision for each in script.walk_revisions()] == list(reversed(schema.revisions()))


def test_schema_follows_naming_convention_and_has_no_redundant_indexes(mesh_storage_url: str) -> None:
    constraints = rows(
        mesh_storage_url,
        "SELECT conrelid::regclass::text, conname, contype::text FROM pg_constraint "
        "WHERE connamespace = 'public'::regnamespace AND contype IN ('p', 'u', 'f', 'c') ORDER BY 2",
    )
    endings = {"p": "_pkey", "u": "_key", "f": "_fkey", "c": "_check"}
    assert [
        name for table, name, kind in constraints if not (name.startswith(table) and name.endswith(endings[kind]))
    ] == ["mesh_alembic_version_pkc", "mesh_revision_pkc"]
    assert not rows(
        mesh_storage_url,
        "SELECT table_name, column_name FROM information_schema.columns "
        "WHERE table_schema = 'public' AND data_type = 'timestamp without time zone'",
    )
    indexes = rows(
        mesh_storage_url,
        # A hash index repeats the column of a B-tree on purpose, so only indexes of one kind are compared.
        "SELECT ARRAY[indrelid, relam], indexrelid::regclass::text, concat(indkey, ' '), indcollation::text, "
        "indisvalid FROM pg_index JOIN pg_class ON pg_class.oid = indexrelid "
        # This partial index has a single row, which a scan of the primary key would have to search for.
        "WHERE relnamespace = 'public'::regnamespace AND relname <> 'mesh_commits_mark_idx'",
    )
    assert all(valid for *_, valid in indexes)
    assert not [
        (one, other)
        for table, one, key, collation, _ in indexes
        for other_table, other, other_key, other_collation, _ in indexes
        if one != other and table == other_table and other_key.startswith(key) and other_collation.startswith(collation)
    ]


# The trigger functions run as the table owner, so other roles must not be able to attach them to their own tables.
OWNER, OTHER = (f"mesh_{role}_{os.getpid()}" for role in ("owner", "other"))
MAY_EXECUTE = """
    SELECT p.oid::regprocedure::text, a.grantee FROM pg_proc AS p
    CROSS JOIN aclexplode(coalesce(p.proacl, acldefault('f', p.proowner))) AS a
    WHERE p.prosecdef AND a.grantee <> p.proowner AND proname <> 'mesh_delivery_hint' -- It checks its caller.
    AND proname !~ '^mesh_.*_commits?$' -- test_commit_tokens.py covers these.
"""
BORROW = """
    CREATE TEMP TABLE own (key text, version bigint);
    CREATE TRIGGER borrowed BEFORE INSERT ON own FOR EACH ROW EXECUTE FUNCTION mesh_version();
    INSERT INTO own VALUES ('a')
"""


@pytest.fixture
def owner_url(url: str) -> Iterator[str]:
    """Yield the URL of an empty database for a non-superuser owner whose default privileges grant EXECUTE."""
    for role in (OWNER, OTHER):
        execute(url, f"CREATE ROLE {role} LOGIN PASSWORD 'hush'")
    execute(url, f"GRANT CREATE ON SCHEMA public TO {OWNER}")
    execute(url, f"ALTER DEFAULT PRIVILEGES FOR ROLE {OWNER} GRANT EXECUTE ON FUNCTIONS TO {OTHER}")
    yield as_user(url, OWNER)
    for role in (OWNER, OTHER):
        execute(url, f"DROP OWNED BY {role} CASCADE; DROP ROLE {role}")


def assert_closed(owner_url: str) -> None:
    """Assert that only the owner can execute the trigger functions, and that the triggers work for other roles."""
    assert rows(owner_url, MAY_EXECUTE) == []
    paths = "SELECT DISTINCT 'search_path=pg_catalog, pg_temp' = ANY (proconfig) FROM pg_proc WHERE prosecdef"
    assert rows(owner_url, paths) == [(True,)]
    execute(owner_url, f"GRANT SELECT, INSERT, UPDATE, DELETE ON mesh_state TO {OTHER}")
    execute(as_user(owner_url, OTHER), "INSERT INTO mesh_state (key, value) VALUES ('key', '')")
    with psycopg.connect(as_user(owner_url, OTHER)) as other:
        assert other.execute("DELETE FROM mesh_state RETURNING version > 1").fetchone() == (True,)


@pytest.mark.heavy
def test_only_owner_can_execute_security_definer_functions(owner_url: str) -> None:
    schema.upgrade(owner_url)
    assert_closed(owner_url)
    for revision in ("0009", "0011", "0014"):
        downgrade(owner_url, revision)
        schema.upgrade(owner_url)
        assert_closed(owner_url)


@pytest.mark.heavy
@pytest.mark.parametrize("revision", ["0009", "0010", "0014"])
def test_restore_of_old_backup_revokes_execute_on_trigger_functions(
    owner_url: str, tmp_path: Path, revision: str
) -> None:
    schema.upgrade(owner_url, revision)
    backup.backup(server(owner_url), tmp_path / "backup")
    downgrade(owner_url, "base")
    execute(owner_url, "DROP TABLE mesh_alembic_version")
    backup.restore(server(owner_url), tmp_path / "backup")
    if revision >= "0010":  # Revision 0010 created the first trigger function.
        assert_closed(owner_url)
    schema.upgrade(owner_url)
    assert_closed(owner_url)


@pytest.mark.heavy
def test_upgrade_error_gives_fix_for_function_with_wrong_owner(owner_url: str) -> None:
    schema.upgrade(owner_url, "0014")
    admin = owner_url.replace(f"{OWNER}:hush@", "postgres@")
    execute(admin, "ALTER FUNCTION nodes_log() OWNER TO postgres")
    with pytest.raises(ConfigurationError, match="who must run: ALTER FUNCTION") as refused:
        schema.upgrade(owner_url)
    execute(admin, str(refused.value).partition("run: ")[2])
    schema.upgrade(owner_url)
    assert_closed(owner_url)


@pytest.mark.heavy
def test_trigger_functions_reject_non_library_tables_even_with_execute_privilege(owner_url: str) -> None:
    schema.upgrade(owner_url)
    with pytest.raises(psycopg.errors.InsufficientPrivilege, match="for function"):
        execute(as_user(owner_url, OTHER), BORROW)
    execute(owner_url, "GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA public TO PUBLIC")
    with pytest.raises(psycopg.errors.InsufficientPrivilege, match="mesh_storage"):
        execute(as_user(owner_url, OTHER), BORROW)
    execute(owner_url, "INSERT INTO mesh_state (key, value) VALUES ('key', '')")
