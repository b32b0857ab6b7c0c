"""SQL statements for the deliveries of a consumer's batch, each with a variant for one and for several receivers."""

from mesh_storage.messaging.sql.common import statement
from mesh_storage.messaging.sql.settle import IS_HELD, build_update, is_of_lease, lease_rows

COUNT_ATTEMPTS = build_update(
    "UPDATE mesh_deliveries AS d SET attempts = lease.attempts FROM {leases} WHERE {held}",
    "attempts",
    returning="d.message_id",
)
"""Stores the attempt counts of deliveries that were claimed without counting the attempt."""
HELD = {
    several: statement(
        f"""
        SELECT d.receiver, d.message_id, d.token FROM mesh_deliveries AS d, {lease_rows(several=several)}
        WHERE {is_of_lease(several=several)} AND {IS_HELD}
        """
    )
    for several in (False, True)
}
"""Selects the given leases that are still held."""
