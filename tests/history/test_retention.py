"""Each statement of retention reads and deletes a bounded number of rows, and a run passes each message once."""

from collections import Counter

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from mesh_storage._features import maintenance as maintenance_sql
from tests.support.helpers import at_second, ids, listening, message

pytestmark = pytest.mark.one_server  # A distributed database has no broadcasts.

STEP = 50
COUNTERS = """
    SELECT relname, pg_stat_get_xact_tuples_returned(oid), pg_stat_get_xact_tuples_deleted(oid) FROM pg_class
    WHERE relname ~ '^mesh_(messages|deliveries|outcomes)' AND relkind IN ('r', 'i')
"""


def broadcast(storage, name, size, timestamp=1):
    receivers = [f"node-{number}" for number in range(size)]
    storage.messages.send(message(name, timestamp=timestamp), receivers=receivers)
    storage.messages.ack(storage.messages.claim(receivers, limit=size), result=b"ok")


def measure_statements(call):
    """Return the result of a call, and the rows that each of its statements has read and deleted per relation."""
    counts = []

    def count(connection, _cursor, statement, *_):
        if "TABLESAMPLE" not in statement:  # The sample is limited by its size in bytes.
            rows = connection.connection.driver_connection.execute(COUNTERS).fetchall()
            counts.append([Counter({row[0]: row[column] for row in rows}) for column in (1, 2)])

    with listening("before_cursor_execute", count), listening("after_cursor_execute", count):
        result = call()
    pairs = list(zip(counts[::2], counts[1::2], strict=True))
    return result, [after[0] - before[0] for before, after in pairs], [after[1] - before[1] for before, after in pairs]


@pytest.mark.parametrize("method", ["maintain", "purge"])
def test_statements_are_bounded_among_held_messages_and_broadcasts(storage, raw, monkeypatch, method):
    monkeypatch.setattr(maintenance_sql, "STEP", STEP)
    storage.messages.send_many(message(number, "offline", timestamp=number) for number in range(1000))
    storage.messages.bury(storage.messages.claim("offline", limit=500), "failed")
    raw.execute("UPDATE mesh_deliveries SET expires_at = now() WHERE state = 'dead'")
    for number in range(4):
        broadcast(storage, f"wave-{number}", 6 * STEP + number, timestamp=230 * number)
    raw.execute("VACUUM (INDEX_CLEANUP on) mesh_deliveries")
    calls = {
        "maintain": lambda: storage.maintain(messages_older_than=0, results_older_than=0).messages,
        "purge": lambda: storage.messages.purge(at_second(2000)),
    }
    removed, reads, deletions = measure_statements(calls[method])
    assert removed == 4
    assert raw.execute("SELECT count(*) FROM mesh_outcomes").fetchone() == (0,)
    assert max(deleted["mesh_outcomes"] for deleted in deletions) == STEP
    assert max(read["mesh_outcomes_pkey"] for read in reads) == STEP
    assert (
        max(read["mesh_deliveries_receiver_seq_idx"] + read["mesh_deliveries_expires_at_idx"] for read in reads) <= STEP
    )
    passed = [read["mesh_messages_timestamp_id_idx"] for read in reads]
    assert max(passed) <= STEP + 1
    assert 1000 < sum(passed) <= 1004 + len(passed)  # A step begins at the last message of the previous one.


def test_results_of_a_message_that_another_service_deleted_are_removed_in_steps(storage, raw, monkeypatch):
    monkeypatch.setattr(maintenance_sql, "STEP", STEP)
    broadcast(storage, "wave", 2 * STEP + 1)
    raw.execute("DELETE FROM mesh_messages")
    _, _, deletions = measure_statements(storage.maintain)
    assert [deleted["mesh_outcomes"] for deleted in deletions if deleted] == [STEP, STEP, 1]


@settings(derandomize=True, max_examples=40, suppress_health_check=list(HealthCheck))
@given(sizes=st.lists(st.none() | st.integers(0, 7), max_size=8), step=st.integers(1, 4), limit=st.integers(1, 5))
def test_purge_deletes_the_oldest_messages_wherever_a_step_ends(storage, raw, monkeypatch, *, sizes, step, limit):
    """`sizes` has the number of results of each message, or None for a message that is held."""
    monkeypatch.setattr(maintenance_sql, "STEP", step)
    raw.execute("DELETE FROM mesh_messages; DELETE FROM mesh_deliveries")
    for number, size in enumerate(sizes):
        if size:
            broadcast(storage, number, size)
        else:
            (storage.messages.send if size is None else storage.messages.store)(message(number, timestamp=1))
    left = {f"m-{number}": size for number, size in enumerate(sizes)}
    while True:
        oldest = [name for name, size in left.items() if size is not None][:limit]
        assert storage.messages.purge(at_second(2), limit=limit) == len(oldest)
        left = {name: size for name, size in left.items() if name not in oldest}
        assert ids(storage.messages.stream()) == [*left]
        assert raw.execute("SELECT count(*) FROM mesh_outcomes").fetchone() == (sum(filter(None, left.values())),)
        if not oldest:
            break


def test_young_results_keep_their_messages_and_statements_stay_bounded(storage, raw, monkeypatch):
    monkeypatch.setattr(maintenance_sql, "STEP", STEP)
    for number in range(12):
        broadcast(storage, number, 2 * STEP, timestamp=number)
    raw.execute("UPDATE mesh_outcomes SET settled_at = '2001-01-01' WHERE receiver <> 'node-99' OR message_id = 'm-7'")
    raw.execute("VACUUM (INDEX_CLEANUP on) mesh_outcomes")
    removed, reads, _ = measure_statements(lambda: storage.maintain(messages_older_than=0, results_older_than=60))
    assert (removed.messages, storage.messages.find("m-7")) == (1, None)
    assert raw.execute("SELECT count(*) FROM mesh_outcomes").fetchone() == (22 * STEP,)
    assert max(read["mesh_outcomes_pkey"] for read in reads) <= 6 * STEP  # All results would be 24 steps.
