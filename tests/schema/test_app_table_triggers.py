"""Tests for creating, repairing and removing the triggers that make application tables watchable."""

import os
from pathlib import Path
from typing import Any

import psycopg
import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st
from psycopg import sql

from mesh_storage import (
    CompactedError,
    ConfigurationError,
    ConflictError,
    InvalidInputError,
    MeshStorage,
    SchemaMismatchError,
    backup,
    schema,
)
from mesh_storage.testing import Databases
from tests.support.app_migrations import migrate, written
from tests.support.platforms import CAN_VERIFY
from tests.support.schema_helpers import as_user, changed, cursor_of, downgrade, execute, new_role, rows, server

AS_REPLICA = "SET session_replication_role = replica"
TRIGGERS = "SELECT tgrelid::regclass::text, tgname::text FROM pg_trigger WHERE tgname LIKE 'mesh_watch%' ORDER BY 1, 2"
ROUTINES = "SELECT count(*) FROM pg_proc WHERE proname LIKE 'mesh_watch%'"


def watch(url: str, table: str) -> None:
    migrate(url, lambda op: schema.watch_table(op, table))


# Unsupported tables

PARTITIONED = """
    CREATE TABLE sites (id int PRIMARY KEY) PARTITION BY LIST (id);
    CREATE TABLE site PARTITION OF sites FOR VALUES IN (1)
"""


@pytest.mark.parametrize(
    ("made", "name", "words"),
    [
        ("", "sites", "there is no table sites"),
        ("", "app.sites", "there is no table app.sites"),
        ("CREATE TABLE sites (id int)", "sites", "sites has no primary key"),
        ("CREATE TABLE sites (id float PRIMARY KEY)", "sites", "not the same in every session: id double precision"),
        ("CREATE TABLE sites (a int, id bytea, PRIMARY KEY (a, id))", "sites", ": id bytea"),
        ("CREATE TABLE sites (id interval PRIMARY KEY)", "sites", ": id interval"),
        ("CREATE TABLE sites (id money PRIMARY KEY)", "sites", ": id money"),
        ("CREATE TABLE sites (id regclass PRIMARY KEY)", "sites", ": id regclass"),
        ("CREATE TABLE sites (id float[] PRIMARY KEY)", "sites", ": id double precision"),
        ("CREATE TABLE sites (id daterange PRIMARY KEY)", "sites", ": id daterange"),
        ("CREATE DOMAIN part AS real; CREATE TABLE sites (id part PRIMARY KEY)", "sites", ": id public.part"),
        ("CREATE VIEW sites AS SELECT 1 AS id", "sites", "sites is no table"),
        (PARTITIONED, "site", "site is a partition"),
        ("", "mesh_changes", "mesh_changes is a table of mesh_storage"),
        ("", "public.nodes", "public.nodes is a table of mesh_storage"),
        ("", "nodes", "nodes is a repository of mesh_storage"),
        ("CREATE TABLE messages (id int PRIMARY KEY)", "messages", "qualify it with its schema"),
        ("", "", "must be the name of a table"),
        ("", None, "must be the name of a table"),
    ],
)
def test_watch_table_rejects_unsupported_tables_with_specific_error(
    mesh_storage_url: str, made: str, name: Any, words: str
) -> None:
    execute(mesh_storage_url, made)
    with pytest.raises(InvalidInputError, match=words):
        watch(mesh_storage_url, name)
    assert (rows(mesh_storage_url, TRIGGERS), rows(mesh_storage_url, ROUTINES)) == ([], [(0,)])


def test_table_named_like_repository_is_watchable_by_qualified_name(
    mesh_storage: MeshStorage, mesh_storage_url: str
) -> None:
    execute(mesh_storage_url, "CREATE TABLE state (id int PRIMARY KEY)", "INSERT INTO state VALUES (1)")
    watch(mesh_storage_url, "public.state")
    with mesh_storage.begin() as uow:
        uow.state.put("a", b"")
    assert changed(mesh_storage, None, "public.state", "state").keys() == {"1", "a"}


def test_watch_table_requires_upgraded_library_schema(mesh_storage_url: str) -> None:
    execute(mesh_storage_url, "CREATE TABLE sites (id int PRIMARY KEY)")
    downgrade(mesh_storage_url, "0016")
    with pytest.raises(SchemaMismatchError, match="run mesh-storage upgrade first"):
        watch(mesh_storage_url, "sites")


# Names and keys

TEXTS = st.text(st.characters(exclude_categories=["Cs"], exclude_characters="\0"), min_size=1, max_size=15)
QUICK = settings(
    max_examples=15,
    deadline=None,
    derandomize=True,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)


@QUICK
@example(place=("keyword", "t"), columns=["execute"], value="a")
@example(place=("keywords", "t"), columns=["begin", "loop", 'a"b'], value="a")
@given(place=st.tuples(TEXTS, TEXTS), columns=st.lists(TEXTS, min_size=1, max_size=3, unique=True), value=TEXTS)
def test_watch_table_supports_arbitrary_characters_in_names_and_keys(
    mesh_storage: MeshStorage, mesh_storage_url: str, place: tuple[str, str], columns: list[str], value: str
) -> None:
    """Run the generated SQL with names that contain characters special to SQL, SQLAlchemy or psycopg."""
    namespace, table = f"own {place[0]}", place[1]
    names = [sql.Identifier(name) for name in columns]
    own = sql.Identifier(namespace, table)
    with psycopg.connect(mesh_storage_url, autocommit=True) as connection:
        connection.execute(sql.SQL("CREATE SCHEMA {}").format(sql.Identifier(namespace)))
        listed = sql.SQL(", ").join(sql.SQL("{} text").format(name) for name in names)
        key = sql.SQL(", ").join(names)
        connection.execute(sql.SQL("CREATE TABLE {} ({}, PRIMARY KEY ({}))").format(own, listed, key))
        connection.execute(written(lambda op: schema.watch_table(op, f"{namespace}.{table}")).encode())
        cursor = cursor_of(mesh_storage)
        values = sql.SQL(", ").join([sql.Literal(value)] * len(columns))
        connection.execute(sql.SQL("INSERT INTO {} VALUES ({})").format(own, values))
        (change,) = changed(mesh_storage, cursor, f"{namespace}.{table}").values()
        connection.execute(sql.SQL("DROP SCHEMA {} CASCADE").format(sql.Identifier(namespace)))
    assert change.entry == dict.fromkeys(columns, value)
    if len(columns) == 1:
        assert change.key == value
    else:
        assert psycopg.types.json.json.loads(change.key) == [value] * len(columns)


KEYS = {
    "int": ("7", "7"),
    "numeric": ("1.50", "1.50"),
    "char(3)": ("'a'", "a"),
    "boolean": ("true", "true"),
    "uuid": ("'00000000-0000-0000-0000-000000000005'", "00000000-0000-0000-0000-000000000005"),
    "date": ("DATE '2024-02-29'", "2024-02-29"),
    "timestamptz": ("TIMESTAMPTZ '2024-02-29 12:00+02'", "2024-02-29T10:00:00"),
    "inet": ("'10.0.0.1'", "10.0.0.1"),
    "timetz": ("'12:00+02'", "12:00:00+02"),
    "macaddr8": ("'08002b0102030405'", "08:00:2b:01:02:03:04:05"),
    "pg_lsn": ("'16/B374D848'", "16/B374D848"),
    "mood": ("'fine'", "fine"),
    "small": ("3", "3"),
}


@pytest.mark.parametrize("kind", KEYS)
def test_change_key_format_is_independent_of_session_settings(
    mesh_storage: MeshStorage, mesh_storage_url: str, kind: str
) -> None:
    value, expected = KEYS[kind]
    execute(
        mesh_storage_url,
        "CREATE TYPE mood AS ENUM ('fine')",
        "CREATE DOMAIN small AS int CHECK (VALUE < 10)",
        f"CREATE TABLE sites (id {kind} PRIMARY KEY, name text)",
    )
    watch(mesh_storage_url, "sites")
    cursor = cursor_of(mesh_storage)
    execute(
        mesh_storage_url,
        "SET datestyle = 'German'",
        "SET timezone = 'Asia/Tokyo'",
        f"INSERT INTO sites VALUES ({value}, 'new')",
    )
    for since in (cursor, None):
        (change,) = changed(mesh_storage, since, "sites").values()
        assert isinstance(change.entry, dict)
        assert (change.key, change.entry["name"]) == (expected, "new")


# Partitions and replicated writes


def test_watch_table_captures_writes_to_partitions_and_replicated_rows(
    mesh_storage: MeshStorage, mesh_storage_url: str
) -> None:
    execute(
        mesh_storage_url,
        "CREATE TABLE sites (id int PRIMARY KEY, name text) PARTITION BY RANGE (id)",
        "CREATE TABLE sites_a PARTITION OF sites FOR VALUES FROM (0) TO (10)",
    )
    watch(mesh_storage_url, "sites")
    watch(mesh_storage_url, "sites")
    execute(mesh_storage_url, "CREATE TABLE sites_b PARTITION OF sites FOR VALUES FROM (10) TO (20)")
    cursor = cursor_of(mesh_storage)
    execute(
        mesh_storage_url,
        AS_REPLICA,
        "INSERT INTO sites VALUES (1, 'a'), (2, 'b'), (11, 'c')",
        "UPDATE sites SET id = 12 WHERE id = 2",
        "INSERT INTO sites_b VALUES (13, 'd')",
    )
    found = changed(mesh_storage, cursor, "sites")
    assert {key: each.entry is not None for key, each in found.items()} == {
        "1": True,
        "2": False,
        "11": True,
        "12": True,
        "13": True,
    }
    execute(mesh_storage_url, AS_REPLICA, "TRUNCATE sites")
    with pytest.raises(CompactedError):
        changed(mesh_storage, cursor, "sites")


def test_watched_table_can_be_attached_as_partition(mesh_storage: MeshStorage, mesh_storage_url: str) -> None:
    execute(
        mesh_storage_url,
        "CREATE TABLE sites (id int PRIMARY KEY) PARTITION BY RANGE (id)",
        "CREATE TABLE north (id int PRIMARY KEY)",
    )
    for table in ("sites", "north"):
        watch(mesh_storage_url, table)
    execute(mesh_storage_url, "ALTER TABLE sites ATTACH PARTITION north FOR VALUES FROM (0) TO (10)")
    cursor = cursor_of(mesh_storage)
    execute(mesh_storage_url, "INSERT INTO sites VALUES (1)")
    for table in ("sites", "north"):
        assert changed(mesh_storage, cursor, table).keys() == {"1"}
    assert mesh_storage.health().ok
    migrate(mesh_storage_url, lambda op: schema.unwatch_table(op, "north"))
    with pytest.raises(InvalidInputError, match="north"):
        changed(mesh_storage, cursor, "north")
    execute(mesh_storage_url, "INSERT INTO north VALUES (2)")
    assert changed(mesh_storage, cursor, "sites").keys() == {"1", "2"}


# Changed keys and renamed tables


def test_watch_table_handles_changed_primary_key_and_renamed_table(
    mesh_storage: MeshStorage, mesh_storage_url: str
) -> None:
    execute(mesh_storage_url, "CREATE TABLE sites (id text PRIMARY KEY, name text)")
    watch(mesh_storage_url, "sites")
    cursor = cursor_of(mesh_storage)
    execute(mesh_storage_url, "INSERT INTO sites VALUES ('no number', 'a'), ('7', 'b')")
    execute(mesh_storage_url, "DELETE FROM sites WHERE name = 'a'")
    migrate(
        mesh_storage_url,
        lambda op: op.alter_column("sites", "id", new_column_name="number"),
        lambda op: op.execute("ALTER TABLE sites ALTER number TYPE bigint USING number::bigint"),
        lambda op: schema.watch_table(op, "sites"),
        lambda op: op.rename_table("sites", "places"),
    )
    with pytest.raises(CompactedError):
        changed(mesh_storage, cursor, "places")
    cursor = cursor_of(mesh_storage)
    execute(mesh_storage_url, "UPDATE places SET name = 'c'")
    (change,) = changed(mesh_storage, cursor, "places").values()
    assert (change.aggregate, change.key, change.entry) == ("places", "7", {"number": 7, "name": "c"})
    assert rows(mesh_storage_url, ROUTINES) == [(1,)]
    migrate(mesh_storage_url, lambda op: schema.unwatch_table(op, "places"))
    assert (rows(mesh_storage_url, TRIGGERS), rows(mesh_storage_url, ROUTINES)) == ([], [(0,)])
    migrate(mesh_storage_url, lambda op: schema.unwatch_table(op, "places"))


def test_watch_table_respects_and_preserves_migration_lock_timeout(mesh_storage_url: str) -> None:
    execute(mesh_storage_url, "CREATE TABLE sites (id int PRIMARY KEY)")

    def limited(op: Any) -> None:
        op.execute("SET LOCAL lock_timeout = '50ms'; SET LOCAL search_path = public, pg_temp")
        schema.watch_table(op, "sites")
        connection = op.get_bind()
        shown = [connection.exec_driver_sql(f"SHOW {name}").scalar() for name in ("lock_timeout", "search_path")]
        assert shown == ["50ms", "public, pg_temp"]

    with psycopg.connect(mesh_storage_url) as writer:
        writer.execute("INSERT INTO sites VALUES (1)")
        with pytest.raises(Exception, match="lock timeout"):
            migrate(mesh_storage_url, limited)
    migrate(mesh_storage_url, limited)


# Privileges


def test_watch_table_requires_privilege_to_write_change_log(mesh_storage: MeshStorage, mesh_storage_url: str) -> None:
    with new_role(mesh_storage_url, "GRANT CREATE ON SCHEMA public TO", name=f"mesh_own_{os.getpid()}") as role:
        execute(mesh_storage_url, f"ALTER ROLE {role} LOGIN PASSWORD 'hush'")
        theirs = as_user(mesh_storage_url, role)
        execute(theirs, "CREATE TABLE sites (id int PRIMARY KEY)")
        with pytest.raises(psycopg.errors.InsufficientPrivilege):
            execute(theirs, "SELECT mesh_log_change(0, '', '')")
        with pytest.raises(ConfigurationError, match=f"{role} may not log changes; .* must run: GRANT") as refused:
            watch(theirs, "sites")
        execute(mesh_storage_url, str(refused.value).partition("run: ")[2])
        watch(theirs, "sites")
        schema.repair(mesh_storage_url)
        cursor = cursor_of(mesh_storage)
        execute(theirs, "INSERT INTO sites VALUES (1)")
        assert changed(mesh_storage, cursor, "sites").keys() == {"1"}
        others = (
            "SELECT count(*) FROM pg_proc, aclexplode(proacl) WHERE proname LIKE 'mesh_watch%' AND grantee <> proowner"
        )
        assert rows(mesh_storage_url, others) == [(0,)]


def test_watch_fails_when_row_level_security_hides_rows(mesh_storage_url: str) -> None:
    execute(
        mesh_storage_url,
        "CREATE TABLE sites (id int PRIMARY KEY, owner text)",
        "CREATE POLICY own ON sites USING (owner = current_user)",
    )
    watch(mesh_storage_url, "sites")
    with new_role(mesh_storage_url, "GRANT pg_read_all_data TO") as role:
        execute(mesh_storage_url, f"ALTER ROLE {role} LOGIN PASSWORD 'hush'")
        with MeshStorage.open(as_user(mesh_storage_url, role)) as theirs:
            watching = theirs.watch("sites", poll=0.01)
            assert not next(watching).changes
            execute(mesh_storage_url, "ALTER TABLE sites ENABLE ROW LEVEL SECURITY", "INSERT INTO sites VALUES (1, '')")
            with pytest.raises(ConfigurationError, match="hides rows of sites"):
                next(watching)
            execute(mesh_storage_url, f"ALTER ROLE {role} BYPASSRLS")
            assert changed(theirs, None, "sites").keys() == {"1"}


# Missing triggers


def test_health_detects_and_repair_restores_missing_watch_triggers(
    mesh_storage: MeshStorage, mesh_storage_url: str
) -> None:
    execute(mesh_storage_url, "CREATE TABLE sites (id int PRIMARY KEY)", "CREATE TABLE places (id int PRIMARY KEY)")
    for table in ("sites", "places"):
        watch(mesh_storage_url, table)
    assert mesh_storage.health().ok
    cursor = cursor_of(mesh_storage)
    execute(
        mesh_storage_url,
        "ALTER TABLE sites DISABLE TRIGGER USER",
        "INSERT INTO sites VALUES (1)",
        "ALTER TABLE sites ENABLE TRIGGER USER",  # pg_dump writes this statement, which loses ENABLE ALWAYS.
        "DROP TRIGGER mesh_watch_rows ON places",
    )
    broken = (
        "trigger mesh_watch_rows on places",
        "trigger mesh_watch_rows on sites",
        "trigger mesh_watch_truncate on sites",
    )
    assert (mesh_storage.health().ok, mesh_storage.health().broken) == (False, broken)
    assert schema.repair(mesh_storage_url) == broken
    assert mesh_storage.health().ok
    with pytest.raises(CompactedError):
        changed(mesh_storage, cursor, "sites")
    cursor = cursor_of(mesh_storage)
    execute(mesh_storage_url, AS_REPLICA, "INSERT INTO sites VALUES (2)", "INSERT INTO places VALUES (3)")
    assert changed(mesh_storage, cursor, "sites", "places").keys() == {"2", "3"}


def test_watched_table_stays_writable_after_downgrade_removes_watch_support(mesh_storage_url: str) -> None:
    execute(mesh_storage_url, "CREATE TABLE sites (id int PRIMARY KEY)")
    watch(mesh_storage_url, "sites")
    with pytest.raises(ConflictError, match=r"cannot store watched application tables \(1\); nothing was changed"):
        schema.downgrade("0016", mesh_storage_url)
    downgrade(mesh_storage_url, "0016")
    execute(mesh_storage_url, "INSERT INTO sites VALUES (1)")
    migrate(mesh_storage_url, lambda op: schema.unwatch_table(op, "sites"))
    schema.upgrade(mesh_storage_url)
    watch(mesh_storage_url, "sites")
    with MeshStorage.open(mesh_storage_url) as storage:
        assert changed(storage, None, "sites").keys() == {"1"}


def test_watch_triggers_survive_backup_and_restore(
    mesh_storage: MeshStorage, mesh_storage_url: str, mesh_storage_databases: Databases, tmp_path: Path
) -> None:
    execute(mesh_storage_url, "CREATE TABLE sites (id int PRIMARY KEY)", "INSERT INTO sites VALUES (1)")
    watch(mesh_storage_url, "sites")
    mesh_storage.backup(tmp_path / "backup", tables=["sites"], verify=CAN_VERIFY)
    with mesh_storage_databases.fresh(with_schema=False) as other:
        backup.restore(server(other), tmp_path / "backup")
        with MeshStorage.open(other) as storage:
            assert "mesh_watch" not in " ".join(storage.health().broken)
            cursor = cursor_of(storage)
            execute(other, AS_REPLICA, "INSERT INTO sites VALUES (2)")
            assert changed(storage, cursor, "sites").keys() == {"2"}
            assert changed(storage, None, "sites").keys() == {"1", "2"}
            storage.restore(tmp_path / "backup", overwrite=True)
            with pytest.raises(CompactedError):
                changed(storage, cursor, "sites")
            execute(other, "INSERT INTO sites VALUES (2)")
