"""SQL statements that acknowledge leased deliveries. `_acknowledge` is the template of all of them."""

from functools import cache

from mesh_storage._features.queue.sql.common import LANES_ARE_LOCKED, lock_lanes, statement
from mesh_storage._features.queue.sql.outcomes import insert_outcomes
from mesh_storage._features.queue.sql.settle import IS_HELD, SET_ATTEMPTS, join_leases, match_one
from mesh_storage._mapping.table_sql import CLOCK_TIMESTAMP
from mesh_storage._postgres.statement import Plan, Statement


def _acknowledge(held: str, *, lanes: str | None = None, result: str | None = None, returns: bool = True) -> str:
    """Return the SQL that deletes leased deliveries, and returns their receivers and message ids.

    Args:
        held: The USING and WHERE clauses that find the deliveries whose leases are still held.
        lanes: The query that locks their ordering groups. The rows then also have the key and the sequence number, for
            `settle.advance`. Without it, a delivery that has an ordering key is skipped.
        result: An expression for the result to record, unless it is NULL. A Citus coordinator cannot route this form.
        returns: Whether to return rows, which adds a tenth to the time for a single delivery.
    """
    ctes = [] if lanes is None else [f"lanes AS MATERIALIZED ({lanes})"]
    # The cast keeps a prepared statement valid when `distribute` changes the column's type.
    columns = "CAST(d.receiver AS text), d.message_id" + (", d.key, d.seq" if lanes else "")
    may_remove = LANES_ARE_LOCKED if lanes else "d.key IS NULL"
    sql = f"DELETE FROM mesh_deliveries AS d {held} AND {may_remove}"
    if returns:
        sql += f" RETURNING {columns}"
    if result is not None:
        record = insert_outcomes(CLOCK_TIMESTAMP).render_select(
            "removed WHERE result IS NOT NULL", "receiver", "message_id", "token", "result", state="'done'"
        )
        ctes += [f"removed AS ({sql}, d.token, {result} AS result)", f"recorded AS ({record})"]
        sql = f"SELECT {columns} FROM removed AS d"
    return f"WITH {', '.join(ctes)} {sql}" if ctes else sql


def _match_many(*more: str, many_receivers: bool) -> str:
    return f"USING {join_leases(*more, many_receivers=many_receivers)} AND {IS_HELD}"


def _lock_lanes(*, many_receivers: bool) -> str:
    """Return the query that locks the ordering groups of leased deliveries before they are removed.

    It waits for any transaction that is adding a delivery to one of these groups, so the next statement sees it.
    """
    held = f"mesh_deliveries AS d, {join_leases(many_receivers=many_receivers)} AND {IS_HELD}"
    return lock_lanes(held, many_receivers=many_receivers)


@cache
def ack(*, many_receivers: bool) -> Statement:
    """Return the statement that deletes leased deliveries, with or without an ordering key."""
    return statement(
        _acknowledge(_match_many(many_receivers=many_receivers), lanes=_lock_lanes(many_receivers=many_receivers))
    )


ACK_WITH_RESULTS = statement(
    _acknowledge(
        _match_many("content", many_receivers=True), lanes=_lock_lanes(many_receivers=True), result="lease.content"
    )
)
"""Like `ack`, and records each `content` that is not NULL as its delivery's result."""


# These special forms skip deliveries with an ordering key. The next more general form takes 1.4 times as long as
# `ack_unkeyed`, 1.5 times as `ACK_ONE`, and 1.8 times as `ACK_ONE_WITH_RESULT`.
@cache
def ack_unkeyed(*, many_receivers: bool) -> Statement:
    return statement(_acknowledge(_match_many(many_receivers=many_receivers)))


_ONE = f"WHERE {match_one()}"
ACK_ONE = statement(_acknowledge(_ONE, returns=False), plan=Plan.ONE_ROW)
ACK_ONE_WITH_RESULT = statement(_acknowledge(_ONE, result="CAST(:result AS bytea)"))


# Two separate statements take 1.3 times as long.
@cache
def ack_and_attempt(*, many_receivers: bool, next_first: bool) -> Statement:
    """Return the statement that acknowledges one delivery and increments the attempt count of the next one.

    It returns the row count of each operation. The server locks the two rows in the order in which their counts are
    selected. If `next_first` is True, the next delivery is locked first.
    """
    following = match_one("next_", receiver=":next_receiver" if many_receivers else ":receiver")
    counts = ["(SELECT count(*) FROM acknowledged)", "(SELECT count(*) FROM next)"]
    return statement(
        f"""
        WITH next AS ({SET_ATTEMPTS} WHERE {following} RETURNING 1), acknowledged AS ({_acknowledge(_ONE)})
        SELECT {", ".join(reversed(counts) if next_first else counts)}
        """,
    )
