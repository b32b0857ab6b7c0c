"""Changes of a watched table that fire no row trigger invalidate its cursors, and harmless ones do not."""

from functools import partial

import psycopg
import pytest

from mesh_storage import CompactedError, MeshStorage, schema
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
]


@pytest.fixture
def admin(mesh_storage_databases):
    with mesh_storage_databases.fresh() as url, psycopg.connect(url, autocommit=True) as connection:
        connection.execute(TABLES)
        for table in ("readings", "prices", "new_prices", "shops"):
            migrate(url, partial(schema.watch_table, table=table))
        connection.url = url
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
        admin.execute(change)
        assert eventually(lambda: dict(mirror.items()) == read_rows(admin, table))
    for cursor in cursors:
        with pytest.raises(CompactedError):
            storage.changes.since(cursor, [table])


@pytest.mark.parametrize(("table", "change"), HARMLESS)
def test_harmless_change_keeps_cursors_valid(admin, storage, table, change):
    cursors = [storage.changes.since(None, [table]).cursor, storage.changes.cursor()]
    admin.execute(change)
    key = 21 if "PARTITION" in change else 2
    admin.execute(f"INSERT INTO {table} VALUES ({key}, 3)")
    for cursor in cursors:
        batch = storage.changes.since(cursor, [table])
        assert [change.key for change in batch.changes] == [str(key)]
        assert storage.changes.since(batch.cursor, [table]).changes == []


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
