"""The mesh of a node. Its foreign key holds for new rows at once, and the next revision validates it."""

from alembic import op

from mesh_storage.schema.migrations import ops

revision = "0025"
down_revision = "0024"
oldest_release = "0014"

EXCEPTIONS = {"ban-drop-constraint": "the same statement adds it again"}
LOST_BY_DOWNGRADE = {"memberships of nodes in meshes": "SELECT count(*) FROM nodes WHERE mesh_id IS NOT NULL"}
DOWNGRADE_EXCEPTIONS = {"ban-drop-column": "the earlier revision knows no mesh of a node"}


def upgrade() -> None:
    """Add the column, which rewrites no row, and then its key."""
    ops.lock("nodes")
    op.execute("ALTER TABLE nodes ADD COLUMN IF NOT EXISTS mesh_id text")
    ops.lock("mesh", "nodes")
    op.execute(
        "ALTER TABLE nodes DROP CONSTRAINT IF EXISTS nodes_mesh_id_fkey, ADD CONSTRAINT nodes_mesh_id_fkey "
        "FOREIGN KEY (mesh_id) REFERENCES mesh (mesh_id) ON DELETE CASCADE ON UPDATE CASCADE NOT VALID"
    )


def downgrade() -> None:
    """Drop the column, and with it the key."""
    ops.lock("mesh", "nodes")
    op.execute("ALTER TABLE nodes DROP COLUMN IF EXISTS mesh_id")
