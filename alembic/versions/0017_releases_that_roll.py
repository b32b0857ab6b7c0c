"""The release of revision 0014 may work on later schemas, and so must not revert what it does not know."""

from alembic import op

from mesh_storage.models.table_names import VERSION_TABLE
from mesh_storage.schema.migrations import ops

revision = "0017"
down_revision = "0016"
oldest_release = "0014"

CONSTRAINT = f"{VERSION_TABLE}_downgrade_by_newer_release_check"
EXCEPTIONS = {
    "ban-drop-constraint": "it is made anew, since a backup may have come with it",
    "constraint-missing-not-valid": "the table has a single row",
}
DOWNGRADE_EXCEPTIONS = {"ban-drop-constraint": "the downgrade drops what the upgrade added"}


def upgrade() -> None:
    """Refuse what that release writes when it begins to downgrade, or to restore a backup of an earlier revision."""
    ops.lock(VERSION_TABLE)
    op.execute(f"ALTER TABLE {VERSION_TABLE} DROP CONSTRAINT IF EXISTS {CONSTRAINT}")
    op.execute(f"ALTER TABLE {VERSION_TABLE} ADD CONSTRAINT {CONSTRAINT} CHECK (version_num <> '0013')")


def downgrade() -> None:
    """Allow it again."""
    ops.lock(VERSION_TABLE)
    op.execute(f"ALTER TABLE {VERSION_TABLE} DROP CONSTRAINT {CONSTRAINT}")
