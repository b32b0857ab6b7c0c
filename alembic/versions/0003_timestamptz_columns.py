"""Change the timestamps of `mesh`, `nodes` and `routes` to timestamptz, interpreting existing values as UTC.

When the session time zone is UTC, both types have the same representation, so PostgreSQL changes the type without
rewriting the table (see the PostgreSQL 12 release notes).
"""

from mesh_storage._adapters.alembic import op
from mesh_storage.schema.migrations import ops

revision = "0003"
down_revision = "0002"
oldest_release = "0003"

EXCEPTIONS = {"changing-column-type": "the table is not rewritten when the time zone is UTC, which a test verifies"}
DOWNGRADE_EXCEPTIONS = {
    **EXCEPTIONS,
    "prefer-timestamp-tz": "the downgrade restores the Go service's type",
}

TABLES = ("mesh", "nodes", "routes")


def upgrade() -> None:
    """Change the type of `created` and `updated` to timestamptz."""
    _change("timestamptz")


def downgrade() -> None:
    """Change the type of `created` and `updated` back to timestamp."""
    _change("timestamp")


def _change(kind: str) -> None:
    for table in TABLES:
        ops.lock(table)
        op.execute("SET LOCAL timezone TO 'UTC'")
        changes = ", ".join(
            f"ALTER COLUMN {column} TYPE {kind}, ALTER COLUMN {column} SET DEFAULT CURRENT_TIMESTAMP"
            for column in ("created", "updated")
        )
        op.execute(f"ALTER TABLE {table} {changes}")
