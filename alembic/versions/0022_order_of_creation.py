"""An index of the nodes in the order in which they were created."""

from __future__ import annotations

from mesh_storage.models.columns import in_python
from mesh_storage.schema import migration

revision = "0022"
down_revision = "0021"
oldest_release = "0014"

INDEX = "nodes_created_node_id_idx"


def upgrade() -> None:
    """Create the index concurrently."""
    with migration.beside_traffic():
        migration.create_index(INDEX, "nodes", f"({in_python('created')}), node_id")


def downgrade() -> None:
    """Drop the index concurrently."""
    with migration.beside_traffic():
        migration.drop_index(INDEX)
