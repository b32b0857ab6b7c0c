"""Tests that application tables can be watched like library tables, regardless of which client writes to them."""

import pickle
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import Enum
from itertools import chain
from typing import Any
from uuid import UUID

import psycopg
import pytest
from sqlalchemy import text

from mesh_storage import Batch, CompactedError, InvalidInputError, MeshStorage, Node, SchemaMismatchError, schema
from tests.support import both_apis, roles
from tests.support.app_migrations import migrate
from tests.support.helpers import POLL, Raw, cursor, keys, put, refused, since

# Shared fixtures
storage = both_apis.storage

CREATE = f"""
    CREATE TABLE sites (id bigint PRIMARY KEY, name text);
    GRANT ALL ON sites TO {roles.NAME}
"""


@pytest.fixture
def sites(mesh_storage_url: str, raw: Raw) -> None:
    """Create a watched table with two rows."""
    raw.execute(CREATE)
    raw.execute("INSERT INTO sites VALUES (1, 'north'), (2, 'south')")
    migrate(mesh_storage_url, lambda op: schema.watch_table(op, "sites"))


def rows(batch: Batch) -> dict[str, Any]:
    return {change.key: change.entry for change in batch.changes}


pytestmark = pytest.mark.usefixtures("sites")


def test_watch_of_app_table_yields_all_rows_then_whole_transactions(storage: MeshStorage, raw: Raw) -> None:
    watch = storage.watch("sites", poll=POLL)
    first = next(watch)
    assert rows(first) == {"1": {"id": 1, "name": "north"}, "2": {"id": 2, "name": "south"}}
    with storage.begin() as uow:
        uow.session.execute(text("UPDATE sites SET name = 'east' WHERE id = 2"))
        uow.session.execute(text("INSERT INTO sites VALUES (3, 'west'), (4, 'nowhere')"))
        uow.session.execute(text("DELETE FROM sites WHERE id = 4"))
        uow.session.execute(text("UPDATE sites SET id = 10 WHERE id = 1"))
    second = next(watch)
    assert [(change.aggregate, change.key, change.entry) for change in second.changes] == [
        ("sites", "2", {"id": 2, "name": "east"}),
        ("sites", "3", {"id": 3, "name": "west"}),
        ("sites", "4", None),
        ("sites", "1", None),
        ("sites", "10", {"id": 10, "name": "north"}),
    ]
    versions = [change.version for change in chain(first.changes, second.changes)]
    assert versions[2:] == sorted({*versions[2:]})
    assert max(versions[:2]) < versions[2]
    raw.execute("UPDATE sites SET name = 'far' WHERE id = 3")
    assert rows(since(storage, second.cursor, ["sites"])) == {"3": {"id": 3, "name": "far"}}


def test_changes_to_app_and_library_tables_are_returned_in_order(storage: MeshStorage, raw: Raw) -> None:
    start = cursor(storage)
    put(storage, "a")
    raw.execute("UPDATE sites SET name = 'changed' WHERE id = 2")
    put(storage, "2")
    raw.execute("INSERT INTO sites VALUES (20, 'new')")
    everything = ["state", "sites", "nodes"]
    assert keys(since(storage, start, everything)) == [("state", "a"), ("sites", "2"), ("state", "2"), ("sites", "20")]
    assert keys(since(storage, start, everything, prefix="2")) == [("sites", "2"), ("state", "2"), ("sites", "20")]
    assert keys(since(storage, start, ["state"])) == [("state", "a"), ("state", "2")]
    assert sorted(keys(since(storage, None, everything, prefix="2"))) == [
        ("sites", "2"),
        ("sites", "20"),
        ("state", "2"),
    ]


def test_truncate_of_app_table_invalidates_cursors_only_for_that_table(storage: MeshStorage, raw: Raw) -> None:
    start = cursor(storage)
    watch = storage.watch("sites", "state", after=start, poll=POLL)
    put(storage, "a")
    assert keys(next(watch)) == [("state", "a")]
    raw.execute("TRUNCATE sites")
    with pytest.raises(CompactedError):
        next(watch)
    with pytest.raises(CompactedError):
        since(storage, start, ["sites"])
    assert keys(since(storage, start, ["state"])) == [("state", "a")]
    assert since(storage, None, ["sites"]).changes == []


def test_watch_starts_again_with_the_new_columns_after_alter_table(storage: MeshStorage, raw: Raw) -> None:
    watch = storage.watch("sites", poll=POLL)
    next(watch)
    for change, name, value in (
        ("ADD region int DEFAULT 7", "region", 7),
        ("ALTER region TYPE text", "region", "7"),
        ("RENAME name TO called", "called", "north"),
        ("DROP region", "called", "north"),
    ):
        raw.execute(f"ALTER TABLE sites {change}".encode())
        with pytest.raises(CompactedError, match="without firing its triggers"):
            next(watch)
        watch = storage.watch("sites", poll=POLL)
        entry = rows(next(watch))["1"]
        assert entry[name] == value, change
    assert entry == {"id": 1, "called": "north"}


def test_watch_splits_large_app_table_change_into_several_batches(storage: MeshStorage, raw: Raw) -> None:
    watch = storage.watch("sites", "state", poll=POLL)
    next(watch)
    raw.execute("INSERT INTO sites SELECT n, 'many' FROM generate_series(11, 1510) AS n")
    for parts, there in ((watch, 1500), (storage.watch("sites", "state", poll=POLL), 1502)):
        batches = [next(parts)]
        while batches[-1].more:
            batches.append(next(parts))
        seen = [change for batch in batches for change in batch.changes]
        assert len({change.key for change in seen}) == len(seen) == there
        assert all(change.entry["id"] == int(change.key) for change in seen)  # type: ignore[index, call-overload]


def test_watch_detects_truncate_after_many_row_changes(storage: MeshStorage, raw: Raw) -> None:
    start = cursor(storage)
    raw.execute("INSERT INTO sites SELECT n, 'many' FROM generate_series(11, 1510) AS n")
    raw.execute("TRUNCATE sites")
    with pytest.raises(CompactedError):
        next(storage.watch("sites", after=start, poll=POLL))


def test_changes_since_rejects_app_table_modified_in_same_transaction(storage: MeshStorage) -> None:
    start = cursor(storage)
    with storage.begin() as uow:
        uow.session.execute(text("UPDATE sites SET name = 'x'"))
        assert uow.changes.since(start, ["state"]).changes == []
        with pytest.raises(InvalidInputError, match="must come before any writes"):
            uow.changes.since(start, ["sites"])


def test_watch_rejects_unknown_unwatched_and_duplicate_table_names(storage: MeshStorage, raw: Raw) -> None:
    raw.execute(f"CREATE TABLE plain (id int PRIMARY KEY); GRANT ALL ON plain TO {roles.NAME}".encode())
    for name in ("plain", "mesh_messages", "site", "public.site"):
        with refused("aggregates", match=f"watch_table; not {name}"):
            next(storage.watch("sites", name, "state"))
    with pytest.raises(InvalidInputError):
        since(storage, None, ["sites", ""])
    assert len(since(storage, None, ["public.sites"]).changes) == 2
    with pytest.raises(InvalidInputError, match="twice"):
        since(storage, None, ["sites", "public.sites"])


def test_watch_raises_compacted_error_after_unwatch_table(storage: MeshStorage, mesh_storage_url: str) -> None:
    watch = storage.watch("sites", poll=POLL)
    next(watch)
    migrate(mesh_storage_url, lambda op: schema.unwatch_table(op, "sites"))
    with pytest.raises(CompactedError):
        next(watch)
    with pytest.raises(InvalidInputError):
        next(storage.watch("sites"))


def test_watch_raises_schema_mismatch_after_primary_key_column_is_renamed(storage: MeshStorage, raw: Raw) -> None:
    watch = storage.watch("sites", poll=POLL)
    next(watch)
    raw.execute("ALTER TABLE sites RENAME id TO number")
    with pytest.raises(psycopg.errors.UndefinedColumn):
        raw.execute("UPDATE sites SET name = 'x'")
    with pytest.raises(SchemaMismatchError, match="call watch_table again"):
        next(watch)


VALUES = {
    "bigint": 2**62,
    "numeric": Decimal("1.50"),
    "boolean": True,
    "bytea": b"\0x",
    "uuid": UUID(int=5),
    "date": date(2024, 2, 29),
    "timestamptz": datetime(2024, 2, 29, 12, tzinfo=UTC),
    "timestamp": datetime(2024, 2, 29, 12),  # noqa: DTZ001 - naive on purpose
    "jsonb": {"a": [1, 1.5, None]},
    "jsonb[]": [{"a": 1}, None],
    "text[]": ["a", None],
    "mood": "fine",
    "mood[]": "{fine,bad}",
}


@pytest.fixture
def kinds(mesh_storage_url: str, raw: Raw) -> dict[str, Any]:
    """Create a watched table with one row of sample values and one row of NULLs, and return the sample values."""
    columns = {f"c{number}": kind for number, kind in enumerate(VALUES)}
    raw.execute("CREATE TYPE mood AS ENUM ('fine', 'bad')")
    listed = ", ".join(f"{name} {kind}" for name, kind in columns.items())
    raw.execute(f"CREATE TABLE kinds (id int PRIMARY KEY, {listed}); GRANT ALL ON kinds TO {roles.NAME}".encode())
    migrate(mesh_storage_url, lambda op: schema.watch_table(op, "kinds"))
    given = [psycopg.types.json.Jsonb(value) if kind == "jsonb" else value for kind, value in VALUES.items()]
    given[list(VALUES).index("jsonb[]")] = [psycopg.types.json.Jsonb({"a": 1}), None]
    places = ", ".join(f"CAST(%s AS {kind})" for kind in VALUES)
    raw.execute(f"INSERT INTO kinds VALUES (1, {places})".encode(), given)
    raw.execute("INSERT INTO kinds VALUES (2)")
    return dict(zip(columns, VALUES.values(), strict=True))


def test_app_table_changes_convert_column_values_to_python_types(
    storage: MeshStorage, raw: Raw, kinds: dict[str, Any]
) -> None:
    assert rows(since(storage, None, ["kinds"])) == {
        "1": {"id": 1, **kinds},
        "2": {"id": 2, **dict.fromkeys(kinds)},
    }
    raw.execute("UPDATE kinds SET c5 = 'infinity', c6 = '-infinity', c7 = '12000-01-01' WHERE id = 2")
    entry = rows(since(storage, None, ["kinds"], prefix="2"))["2"]
    assert [entry[name].year for name in ("c5", "c6", "c7")] == [9999, 1, 9999]


def test_mirror_of_app_table_reloads_after_truncate(storage: MeshStorage, raw: Raw) -> None:
    with storage.mirror("sites", "state", poll=POLL) as mirror:
        assert mirror["sites"] == {"1": {"id": 1, "name": "north"}, "2": {"id": 2, "name": "south"}}
        raw.execute("TRUNCATE sites")
        raw.execute("INSERT INTO sites VALUES (3, 'west')")
        while "3" not in mirror["sites"]:
            assert mirror.wait(10)
        assert mirror["sites"] == {"3": {"id": 3, "name": "west"}}


def test_table_cannot_be_named_in_two_ways(storage: MeshStorage) -> None:
    with refused("aggregates", "two ways"):
        storage.watch("nodes", Node)


@pytest.mark.parametrize(
    ("kind", "key", "listed"),
    [
        ("bigint", 7, "7"),
        ("integer", Enum("Site", {"NORTH": 7}, type=int).NORTH, "7"),
        ("uuid", UUID(int=7), str(UUID(int=7))),
        ("char(32)", UUID(int=7), UUID(int=7).hex),
    ],
)
def test_mirror_finds_an_integer_or_uuid_key(storage, mesh_storage_url, raw, kind, key, listed):
    raw.execute(f"CREATE TABLE racks (id {kind} PRIMARY KEY); INSERT INTO racks VALUES ('{listed}')")
    raw.execute(f"GRANT ALL ON racks TO {roles.NAME}")
    migrate(mesh_storage_url, lambda op: schema.watch_table(op, "racks"))
    with storage.mirror("racks") as one, storage.mirror("racks", "state") as two:
        for view in (
            both_apis.unwrapped(one),
            one.snapshot(),
            two["racks"],
            pickle.loads(pickle.dumps(one.snapshot())),  # noqa: S301
        ):
            assert (key in view, list(view)) == (True, [listed])
            assert view.get(key) is view[key] is view[listed]
            assert [view.get(other) for other in (True, None, 8, UUID(int=8))] == [None] * 4
            with pytest.raises(KeyError, match=r"^8$"):
                view[8]
