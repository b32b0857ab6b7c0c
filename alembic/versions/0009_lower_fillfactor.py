"""Lower the fillfactor of tables that often get bulk updates, so that PostgreSQL can use HOT updates.

A HOT update needs free space on the row's page (PostgreSQL manual, "Heap-Only Tuples"). Old row versions cannot be
pruned until the updating transaction commits. Updating all rows on a page therefore needs as much free space as those
rows occupy.
"""

from mesh_storage._adapters.alembic import op
from mesh_storage.schema.migrations import ops

revision = "0009"
down_revision = "0008"
oldest_release = "0009"

TABLES = ("mesh_node_state", "mesh_routing_table")


def upgrade() -> None:
    """Set the fillfactor to 50, which leaves half of each new page free. Later updates move rows off the full pages."""
    ops.set_long_lock_timeout()
    for table in TABLES:
        op.execute(f"ALTER TABLE {table} SET (fillfactor = 50)")


def downgrade() -> None:
    """Reset the fillfactor to its default of 100."""
    ops.set_long_lock_timeout()
    for table in TABLES:
        op.execute(f"ALTER TABLE {table} RESET (fillfactor)")
