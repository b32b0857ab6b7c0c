"""Add `nodes.mesh_id` with a NOT VALID foreign key, which the next revision validates for existing rows."""

from mesh_storage._adapters.alembic import op
from mesh_storage.schema.migrations import ops

revision = "0025"
down_revision = "0024"
oldest_release = "0014"

EXCEPTIONS = {
    "ban-drop-constraint": "the same statement recreates the constraint",
    "dropping-foreign-key-constraint": "both tables are already locked, with a lock timeout",
}
LOST_BY_DOWNGRADE = {"memberships of nodes in meshes": "SELECT count(*) FROM nodes WHERE mesh_id IS NOT NULL"}
DOWNGRADE_EXCEPTIONS = {"ban-drop-column": "the previous revision does not assign nodes to meshes"}


def upgrade() -> None:
    """Add the column, which does not rewrite the table, and then add its foreign key."""
    ops.lock("nodes")
    op.execute("ALTER TABLE nodes ADD COLUMN IF NOT EXISTS mesh_id text")
    ops.lock("mesh", "nodes")
    op.execute(
        "ALTER TABLE nodes DROP CONSTRAINT IF EXISTS nodes_mesh_id_fkey, ADD CONSTRAINT nodes_mesh_id_fkey "
        "FOREIGN KEY (mesh_id) REFERENCES mesh (mesh_id) ON DELETE CASCADE ON UPDATE CASCADE NOT VALID"
    )


def downgrade() -> None:
    """Drop the column, which also drops its foreign key."""
    ops.lock("mesh", "nodes")
    op.execute("ALTER TABLE nodes DROP COLUMN IF EXISTS mesh_id")
