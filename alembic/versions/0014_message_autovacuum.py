"""Make autovacuum process `mesh_messages` sooner, because listing the oldest messages must skip all deleted rows.

Storage parameters that the table owner has already set are not changed.
"""

from mesh_storage._adapters.alembic import op
from mesh_storage.schema.migrations import ops

revision = "0014"
down_revision = "0013"
oldest_release = "0014"

STORAGE = {"autovacuum_vacuum_scale_factor": "0.02", "autovacuum_vacuum_threshold": "1000"}


def upgrade() -> None:
    """Trigger autovacuum when dead rows exceed 1,000 plus 2% of the table, instead of the default 20%."""
    ops.set_long_lock_timeout()
    for name, value in STORAGE.items():
        _alter(f"SET ({name} = {value})", unless=f"split_part(option, '=', 1) = '{name}'")


def downgrade() -> None:
    """Reset the storage parameters that the upgrade sets. A parameter with a custom value is left unchanged."""
    ops.set_long_lock_timeout()
    for name, value in STORAGE.items():
        _alter(f"RESET ({name})", unless=f"split_part(option, '=', 1) = '{name}' AND option <> '{name}={value}'")


def _alter(change: str, *, unless: str) -> None:
    op.execute(
        f"""
        DO $$ BEGIN
            IF NOT EXISTS (
                SELECT FROM pg_class, unnest(reloptions) AS option WHERE oid = 'mesh_messages'::regclass AND {unless}
            ) THEN
                ALTER TABLE mesh_messages {change};
            END IF;
        END $$
        """
    )
