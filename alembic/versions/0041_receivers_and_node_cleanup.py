"""Record the receivers of each message, and remove the runtime data of a deleted node for every writer."""

from mesh_storage._adapters.alembic import op
from mesh_storage.schema.migrations import ops

revision = "0041"
down_revision = "0040"
oldest_release = "0028"

LOST_BY_DOWNGRADE = dict[str, str]()
"""A later upgrade treats the messages without a digest like those of earlier releases."""
DOWNGRADE_EXCEPTIONS = {"ban-drop-column": "earlier releases do not read the digest"}


def upgrade() -> None:
    """Replace the trigger function of `nodes`, and add the column, which does not rewrite the table."""
    ops.set_short_lock_timeout()
    ops.run_frozen(revision, "triggers")
    ops.lock("mesh_messages")
    op.execute("ALTER TABLE mesh_messages ADD COLUMN IF NOT EXISTS mesh_receivers_digest bytea")
    # The existing rows stay NULL, because their receivers are unknown.
    op.execute("ALTER TABLE mesh_messages ALTER COLUMN mesh_receivers_digest SET DEFAULT ''::bytea")
    ops.run_frozen(revision, "senders")


def downgrade() -> None:
    """Restore the previous trigger function, and drop the column with its grants."""
    ops.set_short_lock_timeout()
    ops.run_frozen(revision, "downgrade")
    ops.lock("mesh_messages")
    op.execute("ALTER TABLE mesh_messages DROP COLUMN IF EXISTS mesh_receivers_digest")
