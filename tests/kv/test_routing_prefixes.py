"""Each node keeps its own routing table under a prefix."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from mesh_storage import InvalidInputError
from tests.support import both_apis
from tests.support.processes import eventually

storage = both_apis.storage

# Citus locks a table on each server in the order of their addresses, so the wait may be on a worker.
WAITING = """
    SELECT FROM pg_stat_activity WHERE datname = current_database()
    AND (wait_event_type = 'Lock' OR wait_event_type = 'Extension' AND query LIKE 'LOCK TABLE%')
"""


def test_calls_with_a_prefix_leave_other_keys_alone(storage):
    table = storage.routing_table
    others = {"A_/x": 0, "a_": 0, "ab/x": 0}
    table.put_many(others | {"a_/old": 0})
    table.replace_all({"a_/b": 1, "a_/C": 2}, prefix="a_/")
    assert [*table.all(prefix="a_/").items()] == [("a_/C", 2), ("a_/b", 1)]
    for entries in (table.list("a_/"), table.page("a_/"), table.stream("a_/", batch_size=1)):
        assert [entry.route for entry in entries] == [2, 1]
    with pytest.raises(InvalidInputError, match="'b' does not start with 'a_/'"):
        table.replace_all({"b": 1}, prefix="a_/")
    assert table.count("a_/") == table.delete_prefix("a_/") == 2
    assert table.all() == others


@pytest.mark.parametrize(
    ("first", "second", "isolation"),
    [
        ("a/", "a/", None),
        ("a/", "a/b/", None),
        ("a/b/", "a/", None),
        ("", "a/", None),
        ("a/", "", None),
        ("a/", "a/", "repeatable read"),
    ],
)
def test_overlapping_replacements_do_not_interleave(storage, raw, first, second, isolation):
    """Without a prefix, the call takes the lock that the previous release also takes."""
    with ThreadPoolExecutor(1) as threads, storage.begin() as uow:
        uow.routing_table.replace_all({"a/b/first": 1}, prefix=first)
        later = threads.submit(
            storage.run,
            lambda other: other.routing_table.replace_all({"a/b/second": 2}, prefix=second),
            isolation=isolation,
        )
        assert eventually(lambda: later.done() or bool(raw.execute(WAITING).fetchall()))
    later.result()
    assert storage.routing_table.all() == {"a/b/second": 2}


def test_unrelated_replacements_do_not_wait(storage):
    with storage.begin() as one, storage.begin() as other:
        one.routing_table.replace_all({"gw-1/a": 1}, prefix="gw-1/")
        other.routing_table.replace_all({"gw-10/a": 2}, prefix="gw-10/")
    assert storage.routing_table.count() == 2


def test_transaction_with_many_prefixes_does_not_exhaust_the_lock_table(storage):
    with storage.begin() as uow:
        for prefix in (f"{number:-<250}/" for number in range(200)):
            uow.routing_table.replace_all({prefix: 1}, prefix=prefix)
    assert storage.routing_table.count() == 200


@pytest.mark.parametrize("first", ["", "a/"])
def test_deletion_waits_for_all_replacements_of_a_transaction(storage, raw, first):
    with ThreadPoolExecutor(1) as threads, storage.begin() as uow:
        uow.routing_table.replace_all({"a/1": 1}, prefix=first)
        deleted = threads.submit(storage.routing_table.delete_prefix, "a/")
        assert eventually(lambda: deleted.done() or bool(raw.execute(WAITING).fetchall()))
        uow.routing_table.replace_all({"a/1": 1, "a/2": 2}, prefix="a/")
    assert deleted.result() == 2


def test_deletion_refuses_a_snapshot_that_could_miss_a_replacement(storage):
    storage.routing_table.put("a/1", 1)
    with storage.begin(isolation="repeatable read") as uow:
        uow.routing_table.count()
        storage.routing_table.replace_all({"a/1": 1, "a/2": 2}, prefix="a/")
        with pytest.raises(InvalidInputError, match="must be the first call"):
            uow.routing_table.delete_prefix("a/")
    assert storage.run(lambda uow: uow.routing_table.delete_prefix("a/"), isolation="repeatable read") == 2
