"""Prevent the release whose head revision is 0014 from downgrading a newer schema, on which that release can run."""

from mesh_storage._adapters.alembic import op
from mesh_storage.models.table_names import VERSION_TABLE
from mesh_storage.schema.migrations import ops

revision = "0017"
down_revision = "0016"
oldest_release = "0014"

CONSTRAINT = f"{VERSION_TABLE}_downgrade_by_newer_release_check"
EXCEPTIONS = {
    "ban-drop-constraint": "the constraint is recreated, because a restored backup may already contain it",
    "constraint-missing-not-valid": "the table has a single row",
}
DOWNGRADE_EXCEPTIONS = {"ban-drop-constraint": "the downgrade drops what the upgrade added"}


def upgrade() -> None:
    """Add a check constraint that rejects the value 0013 in the version table.

    The release whose head revision is 0014 writes 0013 when it starts a downgrade or restores an older backup.
    """
    ops.lock(VERSION_TABLE)
    op.execute(f"ALTER TABLE {VERSION_TABLE} DROP CONSTRAINT IF EXISTS {CONSTRAINT}")
    op.execute(f"ALTER TABLE {VERSION_TABLE} ADD CONSTRAINT {CONSTRAINT} CHECK (version_num <> '0013')")


def downgrade() -> None:
    """Drop the constraint that rejects revision 0013."""
    ops.lock(VERSION_TABLE)
    op.execute(f"ALTER TABLE {VERSION_TABLE} DROP CONSTRAINT {CONSTRAINT}")
