"""Add an index on `mesh_deliveries.expires_at`, which `maintain` uses to find expired, unclaimed deliveries."""

from mesh_storage.schema.migrations import ops

revision = "0028"
down_revision = "0027"
oldest_release = "0014"

INDEX = "mesh_deliveries_expires_at_idx"


def upgrade() -> None:
    """Create the index concurrently."""
    with ops.outside_transaction():
        ops.create_index(INDEX, "mesh_deliveries", "expires_at", where="expires_at IS NOT NULL")


def downgrade() -> None:
    """Drop the index concurrently."""
    with ops.outside_transaction():
        ops.drop_index(INDEX)
