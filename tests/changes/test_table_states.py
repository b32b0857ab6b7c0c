"""Changes of a watched table that fire no row trigger invalidate its cursors, and harmless ones do not."""

import subprocess
import sys
from functools import partial

import psycopg
import pytest

from mesh_storage import CompactedError, MeshStorage, Node, schema
from mesh_storage._features.changes.types import WATCHABLE
from tests.support import roles
from tests.support.app_migrations import migrate
from tests.support.processes import eventually

TABLES = """
    CREATE TYPE mood AS ENUM ('good');
    CREATE TABLE readings (id integer PRIMARY KEY, value integer, mood mood DEFAULT 'good') PARTITION BY RANGE (id);
    CREATE TABLE old_readings PARTITION OF readings FOR VALUES FROM (0) TO (10);
    CREATE TABLE new_readings PARTITION OF readings FOR VALUES FROM (10) TO (20);
    CREATE TABLE loaded (LIKE readings);
    INSERT INTO readings VALUES (1, 5), (11, 7);
    CREATE TYPE point_of_sale AS (name text, moods mood[]);
    CREATE TABLE shops (id integer PRIMARY KEY, place point_of_sale);
    INSERT INTO shops VALUES (1, ('north', '{good}'));
    CREATE TABLE prices (id integer PRIMARY KEY, value integer);
    CREATE TABLE new_prices (id integer PRIMARY KEY, value integer);
    INSERT INTO prices VALUES (1, 5);
    INSERT INTO new_prices VALUES (2, 6);
"""
ATTACH = "ALTER TABLE readings ATTACH PARTITION loaded FOR VALUES FROM (20) TO (30)"
CONVERT = "ALTER TABLE prices ALTER value TYPE integer USING value * 100"
UNLOGGED = [
    ("readings", "TRUNCATE old_readings"),
    ("readings", "DROP TABLE new_readings"),
    ("readings", "ALTER TABLE readings DETACH PARTITION old_readings"),
    ("readings", f"INSERT INTO loaded VALUES (21, 3); {ATTACH}"),
    ("readings", f"DROP TABLE loaded; CREATE TABLE loaded (LIKE readings); INSERT INTO loaded VALUES (21); {ATTACH}"),
    ("readings", "ALTER TABLE readings ALTER value TYPE integer USING value * 100"),
    ("readings", "ALTER TYPE mood RENAME VALUE 'good' TO 'fine'"),
    ("prices", "ALTER TABLE prices ALTER value TYPE integer USING value * 100"),
    ("prices", "ALTER TABLE prices ADD is_open boolean DEFAULT true"),
    ("prices", "ALTER TABLE prices RENAME TO old_prices; ALTER TABLE new_prices RENAME TO prices"),
    ("prices", "DROP TABLE prices; ALTER TABLE new_prices RENAME TO prices"),
    ("prices", "ALTER TABLE new_prices INHERIT prices"),
    ("prices", "ALTER TABLE prices DISABLE TRIGGER ALL; DELETE FROM prices; ALTER TABLE prices ENABLE TRIGGER ALL"),
    ("prices", "ALTER TABLE prices DISABLE TRIGGER ALL; DELETE FROM prices"),
    # The harmless commands that follow a change must not hide it.
    ("prices", f"{CONVERT} | ALTER TABLE prices ALTER value SET STATISTICS 5 | VACUUM (FULL, FREEZE) prices"),
    ("prices", f"{CONVERT} | INSERT INTO prices VALUES (3, 1)"),
    ("prices", "ALTER TABLE prices ALTER id TYPE integer USING id + 100 | UPDATE prices SET value = 9"),
    ("prices", "ALTER TABLE prices ADD rank integer DEFAULT 1 | VACUUM FULL prices"),
    ("prices", "ALTER TABLE prices ADD rank integer DEFAULT 1; ALTER TABLE prices ALTER rank DROP DEFAULT"),
    ("prices", "ALTER TABLE prices ADD rank serial"),
    ("prices", "ALTER TABLE prices ADD rank integer GENERATED ALWAYS AS (value * 2) STORED"),
    ("prices", "ALTER TABLE prices DROP value, ADD value integer"),
    ("prices", f"ALTER TABLE prices ADD note text; {CONVERT}"),
    ("readings", "ALTER TABLE readings ADD rank integer DEFAULT 1"),
    ("readings", "TRUNCATE old_readings | INSERT INTO readings VALUES (3, 1) | VACUUM FULL readings"),
    ("readings", f"DROP TABLE new_readings; INSERT INTO loaded VALUES (21, 3); {ATTACH} | VACUUM FULL readings"),
]
HARMLESS = [
    ("readings", "CREATE TABLE next_readings PARTITION OF readings FOR VALUES FROM (20) TO (30)"),
    ("readings", "CREATE TABLE other_readings PARTITION OF readings DEFAULT"),
    ("readings", ATTACH),
    ("readings", "CREATE INDEX ON readings (value)"),
    ("readings", "VACUUM ANALYZE readings"),
    ("prices", "VACUUM FULL prices"),
    ("prices", "ALTER TABLE prices ALTER value SET DEFAULT 1, ALTER value SET NOT NULL"),
    ("prices", "GRANT SELECT ON prices TO PUBLIC"),
    ("prices", "DROP TABLE old_readings"),
    ("prices", 'ALTER TABLE prices ADD note text, ADD ":Mood %" mood'),
    ("prices", 'ALTER TABLE prices ADD ":Note %" text | VACUUM FULL prices'),
    ("prices", "ALTER TABLE prices ADD note text; ALTER TABLE prices ALTER note SET DEFAULT 'new'"),
    ("prices", "ALTER TABLE prices ALTER value SET STATISTICS 5 | CLUSTER prices USING prices_pkey"),
    ("prices", "GRANT SELECT (value) ON prices TO PUBLIC | VACUUM FULL prices | REINDEX TABLE CONCURRENTLY prices"),
    ("readings", "ALTER TABLE readings ADD note text"),
    ("readings", "ALTER TABLE readings ADD note text | VACUUM FULL readings"),
    ("readings", "VACUUM FULL old_readings"),
]
MAINTENANCE = """
    ALTER TABLE {0} ADD note text | ALTER TABLE {0} ALTER note SET STORAGE MAIN | GRANT SELECT (note) ON {0} TO PUBLIC
    | VACUUM FULL {0} | CLUSTER {0} USING {0}_pkey | REINDEX TABLE {0} | ANALYZE {0}
"""
# A subclass changes the mapping of `Node` for its whole process.
READ_SUBCLASS = """
import sys
from sqlalchemy.orm import Mapped
from mesh_storage import MeshStorage, Node

class Gateway(Node):
    rack: Mapped[str | None]

with MeshStorage.open(sys.argv[1]) as storage:
    assert storage.changes.since(sys.argv[2], [Gateway]).changes == []
"""


def wait_for_older_transactions(admin):
    """Wait until the present rows are older than every later cursor, although other tests share the server."""
    ((now,),) = admin.execute("SELECT CAST(pg_current_xact_id() AS text)")
    has_passed = "SELECT pg_snapshot_xmin(pg_current_snapshot()) > CAST(%s AS xid8)"
    assert eventually(lambda: admin.execute(has_passed, [now]).fetchone()[0], 120)


def run_in_turn(admin, commands):
    """Run commands that are separated by bars, because VACUUM cannot share a transaction."""
    for command in commands.split("|"):
        admin.execute(command)


@pytest.fixture
def admin(mesh_storage_databases):
    with mesh_storage_databases.fresh() as url, psycopg.connect(url, autocommit=True) as connection:
        connection.execute(TABLES)
        for table in ("readings", "prices", "new_prices", "shops"):
            migrate(url, partial(schema.watch_table, table=table))
        connection.url = url
        wait_for_older_transactions(connection)
        yield connection


@pytest.fixture
def storage(admin):
    with MeshStorage.open(admin.url) as opened:
        yield opened


def read_rows(admin, table):
    return {str(row["id"]): row for (row,) in admin.execute(f"SELECT to_json(row) FROM {table} AS row")}


@pytest.mark.parametrize(("table", "change"), UNLOGGED)
def test_change_without_a_trigger_invalidates_cursors_and_reloads_a_mirror(admin, storage, table, change):
    cursors = [storage.changes.since(None, [table]).cursor, storage.changes.cursor()]
    with storage.mirror(table, poll=0.02) as mirror:
        run_in_turn(admin, change)
        assert eventually(lambda: dict(mirror.items()) == read_rows(admin, table))
    for cursor in cursors:
        with pytest.raises(CompactedError):
            storage.changes.since(cursor, [table])


@pytest.mark.parametrize(("table", "change"), HARMLESS)
def test_harmless_change_keeps_cursors_valid(admin, storage, table, change):
    cursors = [storage.changes.since(None, [table]).cursor, storage.changes.cursor()]
    run_in_turn(admin, change)
    key = 21 if "PARTITION" in change else 2
    admin.execute(f"INSERT INTO {table} VALUES ({key}, 3)")
    for cursor in cursors:
        batch = storage.changes.since(cursor, [table])
        assert [change.key for change in batch.changes] == [str(key)]
        assert storage.changes.since(batch.cursor, [table]).changes == []


@pytest.mark.parametrize("write", ["DELETE FROM prices", "UPDATE prices SET value = 9"])
def test_cursor_survives_maintenance_of_a_table_whose_rows_were_all_written(admin, storage, write):
    cursor = storage.changes.since(None, ["prices"]).cursor
    run_in_turn(admin, f"{write} | {MAINTENANCE.format('prices')}")
    assert [change.key for change in storage.changes.since(cursor, ["prices"]).changes] == ["1"]


def test_watch_continues_with_a_new_column_and_a_mirror_gains_it(admin, storage):
    batches = storage.watch("prices", poll=0.02)
    next(batches)
    with storage.mirror("prices", poll=0.02) as mirror:
        admin.execute("ALTER TABLE prices ADD note text; INSERT INTO prices VALUES (2, 6, 'new')")
        assert [change.entry for change in next(batches).changes] == [{"id": 2, "value": 6, "note": "new"}]
        assert eventually(lambda: dict(mirror.items()) == read_rows(admin, "prices"))


def test_watch_survives_maintenance_of_every_library_table(admin, storage):
    batches = storage.watch(*WATCHABLE, poll=0.02)
    next(batches)
    for aggregate in WATCHABLE.values():
        run_in_turn(admin, MAINTENANCE.format(aggregate.table.name))
        has_toast = "SELECT FROM pg_class WHERE relname = %s AND reltoastrelid <> 0"
        assert admin.execute(has_toast, [aggregate.table.name]).rowcount, "a conversion would go unnoticed"
    admin.execute("VACUUM FULL mesh_changes, mesh_changes_epoch")
    storage.state.put("a", b"")
    assert [change.key for change in next(batches).changes] == ["a"]


@pytest.mark.heavy
def test_cursor_of_a_subclass_survives_maintenance_but_not_a_conversion(admin, storage):
    admin.execute("ALTER TABLE nodes ADD rack text DEFAULT 'a'")
    storage.nodes.add(Node(name="gw", ip_address="10.0.0.1"))
    wait_for_older_transactions(admin)
    reading = [sys.executable, "-c", READ_SUBCLASS, admin.url, storage.changes.cursor()]
    run_in_turn(admin, MAINTENANCE.format("nodes"))
    assert subprocess.run(reading, capture_output=True, text=True, check=False).stderr == ""
    admin.execute("ALTER TABLE nodes ALTER rack TYPE text USING upper(rack)")
    assert "CompactedError" in subprocess.run(reading, capture_output=True, text=True, check=False).stderr


def test_role_with_column_privileges_gets_a_compacted_error_where_it_cannot_check_the_rows(admin, service):
    url = service.url(admin.url)
    admin.execute(f"GRANT SELECT (id, value) ON prices TO {roles.NAME}")
    with MeshStorage.open(url) as storage:
        cursor = storage.changes.since(None, ["prices"]).cursor
        admin.execute(CONVERT)
        with pytest.raises(CompactedError):
            storage.changes.since(cursor, ["prices"])


def test_mirror_follows_the_writes_of_an_inheriting_table(admin, storage):
    admin.execute("CREATE TABLE special_prices () INHERITS (prices)")
    with storage.mirror("prices", poll=0.02) as mirror:
        for change in ("INSERT INTO special_prices VALUES (3, 1)", "UPDATE prices SET value = 9"):
            admin.execute(change)
            assert eventually(lambda: dict(mirror.items()) == read_rows(admin, "prices"))


def test_large_batch_notices_a_dropped_partition(admin, storage):
    admin.execute("CREATE TABLE other_readings PARTITION OF readings DEFAULT")
    admin.execute("INSERT INTO readings SELECT generate_series(100, 1500)")
    batches = storage.watch("readings", poll=0.02)
    while next(batches).more:
        pass
    admin.execute("DROP TABLE old_readings; UPDATE readings SET value = 1")
    with pytest.raises(CompactedError):
        next(batches)


@pytest.mark.parametrize(
    "change", ["ALTER TYPE mood RENAME VALUE 'good' TO 'fine'", "ALTER TYPE point_of_sale DROP ATTRIBUTE name"]
)
def test_change_of_a_nested_type_invalidates_cursors(admin, storage, change):
    cursor = storage.changes.since(None, ["shops"]).cursor
    admin.execute(change)
    with pytest.raises(CompactedError):
        storage.changes.since(cursor, ["shops"])


@pytest.mark.parametrize(
    "change",
    [
        """ALTER TABLE mesh_state DISABLE TRIGGER USER; UPDATE mesh_state SET value = 'new';
        ALTER TABLE mesh_state ENABLE TRIGGER USER""",
        "ALTER TABLE mesh_state ALTER value TYPE bytea USING 'new'",
    ],
)
def test_mirror_of_a_library_table_follows_a_change_without_a_trigger(admin, storage, change):
    storage.state.put("a", b"old")
    with storage.mirror("state", poll=0.02) as mirror:
        admin.execute(change)
        assert eventually(lambda: mirror["a"].value == b"new")


def test_cursor_does_not_wait_for_the_migration_of_a_partitioned_table(admin, storage):
    with admin.transaction():
        admin.execute("LOCK readings")
        assert storage.changes.since(storage.changes.cursor(), ["nodes"]).changes == []


def test_cursor_without_checksums_resumes_and_then_notices_changes(admin, storage):
    plain = storage.changes.since(None, ["state"]).cursor
    assert plain.count(".") == 2, "the previous release reads this format"
    admin.execute("INSERT INTO readings VALUES (2, 2)")
    batch = storage.changes.since(plain, ["readings"])
    assert [change.key for change in batch.changes] == ["2"]
    admin.execute("TRUNCATE old_readings")
    with pytest.raises(CompactedError):
        storage.changes.since(batch.cursor, ["readings"])
