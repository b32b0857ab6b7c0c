"""Add authentication key columns to `mesh`, and a default for `mesh_messages.timestamp`."""

from mesh_storage._adapters.alembic import op
from mesh_storage.schema.migrations import ops

revision = "0002"
down_revision = "0001"
oldest_release = "0002"

_DOWNGRADE_REASON = "the downgrade drops what the upgrade added"
LOST_BY_DOWNGRADE = {
    "keys of meshes": "SELECT count(*) FROM mesh WHERE mesh_public_key <> '' OR mesh_join_key_hash IS NOT NULL"
}
DOWNGRADE_EXCEPTIONS = {"ban-drop-column": _DOWNGRADE_REASON, "ban-drop-default": _DOWNGRADE_REASON}


def upgrade() -> None:
    """Add the columns and the default. Adding a column with a constant default does not rewrite the table."""
    ops.lock("mesh_messages")
    op.execute("ALTER TABLE mesh_messages ALTER COLUMN timestamp SET DEFAULT EXTRACT(epoch FROM now())::bigint")
    ops.lock("mesh")
    op.execute("ALTER TABLE mesh ADD COLUMN IF NOT EXISTS mesh_public_key text NOT NULL DEFAULT ''")
    op.execute("ALTER TABLE mesh ADD COLUMN IF NOT EXISTS mesh_join_key_hash text")


def downgrade() -> None:
    """Drop the columns and the default."""
    ops.lock("mesh_messages")
    op.execute("ALTER TABLE mesh_messages ALTER COLUMN timestamp DROP DEFAULT")
    ops.lock("mesh")
    op.execute("ALTER TABLE mesh DROP COLUMN IF EXISTS mesh_join_key_hash")
    op.execute("ALTER TABLE mesh DROP COLUMN IF EXISTS mesh_public_key")
