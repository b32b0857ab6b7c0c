"""SQL statements for the deliveries of a consumer's batch, each with a variant for one and for several receivers."""

from functools import cache

from mesh_storage._postgres.index_access import as_filter
from mesh_storage._postgres.statement import Statement
from mesh_storage._queue.sql.common import is_lane, statement
from mesh_storage._queue.sql.settle import IS_HELD, IS_LEASED, build_update, is_of_lease, join_leases, lease_rows

count_attempts = build_update(
    "UPDATE mesh_deliveries AS d SET attempts = lease.attempts FROM {leases} WHERE {held}",
    "attempts",
    returning="d.message_id",
)
"""Stores the attempt counts of deliveries that were claimed without counting the attempt."""
LOCK_BATCH = statement(
    f"""
    SELECT locked.seq FROM {lease_rows()} CROSS JOIN LATERAL (
        SELECT d.seq FROM mesh_deliveries AS d WHERE {is_of_lease()} AND {IS_LEASED} FOR UPDATE
    ) AS locked
    """
)
LOCK_BATCH_LANES = statement(
    f"""
    SELECT locked.key FROM unnest(:key) AS keyed (key) CROSS JOIN LATERAL (
        SELECT key FROM mesh_delivery_lanes AS lane WHERE {is_lane("keyed", many_receivers=False)} FOR UPDATE
    ) AS locked
    """
)
LOCATE_BATCH = statement(f"SELECT CAST(d.ctid AS text) FROM mesh_deliveries AS d, {join_leases(many_receivers=False)}")
LOCK_LOCATED_BATCH = statement(
    f"""
    SELECT seq FROM mesh_deliveries
    WHERE ctid = ANY(CAST(:tid AS tid[])) AND {as_filter("token = ANY(:token)")} FOR UPDATE
    """,
    tid="text[]",
)
"""Like `LOCK_BATCH`, but without an index. At 'serializable', reading an index page conflicts with each later insertion
into
that page, so a slow handler would fail for as long as other handlers keep unblocking ordering groups."""


@cache
def select_held(*, many_receivers: bool) -> Statement:
    """Return the query for those of the given leases that are still held."""
    return statement(
        f"""
        SELECT d.receiver, d.message_id, d.token
        FROM mesh_deliveries AS d, {join_leases(many_receivers=many_receivers)} AND {IS_HELD}
        """
    )
