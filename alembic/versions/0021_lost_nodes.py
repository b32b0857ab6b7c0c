"""When a node was found lost, and triggers that log who is lost and who is back."""

from alembic import op

from mesh_storage.schema.migrations import ops

revision = "0021"
down_revision = "0020"
oldest_release = "0014"

LOST_BY_DOWNGRADE = {
    "marks of lost nodes": "SELECT count(*) FROM mesh_node_state WHERE lost_at IS NOT NULL",
}
DOWNGRADE_EXCEPTIONS = {
    "ban-drop-column": "who is lost means nothing to the earlier revision",
    "ban-drop-function": "the triggers that call it are dropped before",
}


def lock() -> None:
    """Lock the table, unless Citus has distributed it."""
    if not ops.is_distributed():
        ops.lock("mesh_node_state")


def upgrade() -> None:
    """Add the column, which rewrites no row, and the triggers."""
    lock()
    op.execute("ALTER TABLE mesh_node_state ADD COLUMN IF NOT EXISTS lost_at timestamptz")
    ops.run_frozen(revision, "upgrade")


def downgrade() -> None:
    """Drop the triggers and the column."""
    lock()
    ops.run_frozen(revision, "downgrade")
    op.execute("ALTER TABLE mesh_node_state DROP COLUMN lost_at")
