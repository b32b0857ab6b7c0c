"""Add `mesh_node_state.lost_at`, and triggers that log when a node is marked as lost or comes back."""

from mesh_storage._adapters.alembic import op
from mesh_storage.schema.migrations import ops

revision = "0021"
down_revision = "0020"
oldest_release = "0014"

LOST_BY_DOWNGRADE = {
    "lost-node markers": "SELECT count(*) FROM mesh_node_state WHERE lost_at IS NOT NULL",
}
DOWNGRADE_EXCEPTIONS = {
    "ban-drop-column": "the previous revision does not track lost nodes",
    "ban-drop-function": "the triggers that call the function are dropped first",
}


def lock() -> None:
    """Lock `mesh_node_state`, unless Citus has distributed it."""
    if not ops.is_distributed():
        ops.lock("mesh_node_state")


def upgrade() -> None:
    """Add the column and the triggers. The table is not rewritten."""
    lock()
    op.execute("ALTER TABLE mesh_node_state ADD COLUMN IF NOT EXISTS lost_at timestamptz")
    ops.run_frozen(revision, "upgrade")


def downgrade() -> None:
    """Drop the triggers and the column."""
    lock()
    ops.run_frozen(revision, "downgrade")
    op.execute("ALTER TABLE mesh_node_state DROP COLUMN lost_at")
