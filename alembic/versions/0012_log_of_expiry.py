"""A log of what was given a new expiry and nothing else, which a cache must know."""

from mesh_storage.schema.migrations import ops

revision = "0012"
down_revision = "0011"
oldest_release = "0012"


def upgrade() -> None:
    """Replace the functions of the triggers, which locks no table."""
    ops.run_frozen(revision, "upgrade")


def downgrade() -> None:
    """Put the earlier functions back."""
    ops.run_frozen(revision, "downgrade")
