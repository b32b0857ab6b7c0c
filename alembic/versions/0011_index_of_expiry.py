"""Indexes of the entries that expire, by which `maintain` finds those that have."""

from mesh_storage.schema.migrations import ops

revision = "0011"
down_revision = "0010"
oldest_release = "0011"

INDEXES = {f"{table}_expires_at_idx": table for table in ("mesh_state", "mesh_runtime_config")}


def upgrade() -> None:
    """Create the indexes concurrently; they contain only the entries that expire."""
    with ops.outside_transaction():
        for name, table in INDEXES.items():
            ops.create_index(name, table, "expires_at", where="expires_at IS NOT NULL")


def downgrade() -> None:
    """Drop the indexes concurrently."""
    with ops.outside_transaction():
        for name in reversed(INDEXES):
            ops.drop_index(name)
