"""Removing undeliverable deliveries takes linear time, even if the planner takes the queue to be empty."""

import re

import psycopg
import pytest

from tests.support.helpers import listening, message

MANY = 1200
UNDELIVERABLE = {
    "expired": "UPDATE mesh_deliveries SET expires_at = now()",
    "expired with one key": """
        UPDATE mesh_deliveries SET expires_at = now(), key = 'k',
            state = CASE WHEN message_id = 'm-0' THEN 'queued' ELSE 'waiting' END
    """,
    "orphaned": "DELETE FROM mesh_messages",
}


def count_rows_read(plan):
    """Return the most rows that a step of an analyzed plan has returned or filtered out, in all of its loops."""
    counts = []
    for step in plan.split("->"):
        if actual := re.search(r"rows=([\d.]+) loops=(\d+)", step):
            removed = sum(map(int, re.findall(r"Rows Removed by .*: (\d+)", step)))
            counts.append((float(actual[1]) + removed) * int(actual[2]))
    return max(counts)


@pytest.mark.parametrize("kind", UNDELIVERABLE)
def test_sweep_reads_each_delivery_a_few_times_despite_statistics_of_an_empty_queue(storage, raw, kind):
    plans = []

    def explain(_connection, _cursor, statement, parameters, *_):
        if "DELETE FROM mesh_deliveries" in statement:
            with psycopg.Cursor(uow._transaction.connection) as cursor:
                cursor.execute("SAVEPOINT explained")
                cursor.execute(f"EXPLAIN (ANALYZE, TIMING off) {statement}", parameters)
                plans.append("\n".join(line for (line,) in cursor))
                cursor.execute("ROLLBACK TO explained")

    with storage.begin() as uow:
        uow.messages.send_many(map(message, range(MANY)))
        raw.execute("ANALYZE mesh_deliveries")  # Like autovacuum, this sees the pages but not the uncommitted rows.
    raw.execute(UNDELIVERABLE[kind])
    with listening("before_cursor_execute", explain), storage.begin() as uow:
        assert uow.messages.claim("b") == []
    assert raw.execute("SELECT count(*) FROM mesh_deliveries").fetchone() == (0,)
    worst = max(plans, key=count_rows_read)
    assert MANY / 2 < count_rows_read(worst) < 10 * MANY, worst
