"""The authentication keys of a mesh, and a default for the timestamp of messages."""

from alembic import op

from mesh_storage.schema.migrations import ops

revision = "0002"
down_revision = "0001"
oldest_release = "0002"

_AS_ASKED = "the downgrade drops what the upgrade added"
LOST_BY_DOWNGRADE = {
    "keys of meshes": "SELECT count(*) FROM mesh WHERE mesh_public_key <> '' OR mesh_join_key_hash IS NOT NULL"
}
DOWNGRADE_EXCEPTIONS = {"ban-drop-column": _AS_ASKED, "ban-drop-default": _AS_ASKED}


def upgrade() -> None:
    """Add the columns; a constant default does not rewrite the table."""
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
