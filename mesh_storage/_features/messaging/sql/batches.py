"""SQL statements for the deliveries of a consumer's batch, each with a variant for one and for several receivers."""

from functools import cache

from mesh_storage._features.messaging.sql.common import statement
from mesh_storage._features.messaging.sql.settle import IS_HELD, build_update, join_leases
from mesh_storage._postgres.statement import Statement

count_attempts = build_update(
    "UPDATE mesh_deliveries AS d SET attempts = lease.attempts FROM {leases} WHERE {held}",
    "attempts",
    returning="d.message_id",
)
"""Stores the attempt counts of deliveries that were claimed without counting the attempt."""


@cache
def select_held(*, many_receivers: bool) -> Statement:
    """Return the query for those of the given leases that are still held."""
    return statement(
        f"""
        SELECT d.receiver, d.message_id, d.token
        FROM mesh_deliveries AS d, {join_leases(many_receivers=many_receivers)} AND {IS_HELD}
        """
    )
