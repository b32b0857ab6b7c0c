"""Add indexes on `expires_at`, which `maintain` uses to find expired entries."""

from mesh_storage.schema.migrations import ops

revision = "0011"
down_revision = "0010"
oldest_release = "0011"

INDEXES = {f"{table}_expires_at_idx": table for table in ("mesh_state", "mesh_runtime_config")}


def upgrade() -> None:
    """Create the indexes concurrently. They are partial indexes that cover only entries with an expiry time."""
    with ops.outside_transaction():
        for name, table in INDEXES.items():
            ops.create_index(name, table, "expires_at", where="expires_at IS NOT NULL")


def downgrade() -> None:
    """Drop the indexes concurrently."""
    with ops.outside_transaction():
        for name in reversed(INDEXES):
            ops.drop_index(name)
