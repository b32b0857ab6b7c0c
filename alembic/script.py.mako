<%! from mesh_storage.schema import releases %>\
"""${message}."""

from alembic import op

from mesh_storage.schema import migration

revision = "${up_revision}"
down_revision = "${down_revision}"
oldest_release = "${releases.oldest_release(down_revision)}"


def upgrade() -> None:
    """Apply the revision."""
    migration.lock("table")
    ${upgrades if upgrades else "raise NotImplementedError"}


def downgrade() -> None:
    """Revert the revision."""
    migration.lock("table")
    ${downgrades if downgrades else "raise NotImplementedError"}
