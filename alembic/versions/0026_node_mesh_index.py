"""Index the nodes by mesh. Node names also remain unique across all meshes until revision 0030."""

from mesh_storage._adapters.alembic import op
from mesh_storage.schema.migrations import ops

revision = "0026"
down_revision = "0025"
oldest_release = "0014"

BY_NAME = "nodes_mesh_id_node_name_idx"
BY_ID = "nodes_mesh_id_node_id_idx"


def upgrade() -> None:
    """Create the indexes concurrently, and validate the foreign key."""
    with ops.outside_transaction():
        ops.create_index(BY_NAME, "nodes", "mesh_id, node_name", unique=True, nulls_distinct=False)
        ops.create_index(BY_ID, "nodes", "mesh_id, node_id", where="mesh_id IS NOT NULL")
    ops.set_long_lock_timeout()
    op.execute("ALTER TABLE nodes VALIDATE CONSTRAINT nodes_mesh_id_fkey")


def downgrade() -> None:
    """Drop the indexes concurrently."""
    with ops.outside_transaction():
        ops.drop_index(BY_ID)
        ops.drop_index(BY_NAME)
