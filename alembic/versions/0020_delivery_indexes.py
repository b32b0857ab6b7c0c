"""Add indexes on `mesh_deliveries` for claiming across many receivers and for listing unacknowledged deliveries."""

from mesh_storage.schema.migrations import ops

revision = "0020"
down_revision = "0019"
oldest_release = "0014"

TABLE = "mesh_deliveries"
INDEXES = {
    "mesh_deliveries_due_idx": ("available_at, seq", "state COLLATE \"C\" IN ('queued', 'leased')"),
    "mesh_deliveries_open_idx": ('(state COLLATE "C"), seq', ""),
    "mesh_deliveries_open_of_one_idx": ('(state COLLATE "C"), receiver, seq', ""),
}


def upgrade() -> None:
    """Create the indexes concurrently."""
    with ops.outside_transaction():
        for name, (columns, where) in INDEXES.items():
            ops.create_index(name, TABLE, columns, where=where)


def downgrade() -> None:
    """Drop the indexes concurrently."""
    with ops.outside_transaction():
        for name in reversed(INDEXES):
            ops.drop_index(name)
