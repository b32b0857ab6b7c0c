"""Add `nodes.mesh_labels` with a NOT VALID check constraint, which the next revision validates.

The column is not called `labels`, because an application may have added a column with that name.
"""

from mesh_storage._adapters.alembic import op
from mesh_storage.schema.migrations import ops

revision = "0033"
down_revision = "0032"
oldest_release = "0028"

EXCEPTIONS = {"ban-drop-constraint": "the same transaction recreates the constraint"}
LOST_BY_DOWNGRADE = {"label sets of nodes": "SELECT count(*) FROM nodes WHERE mesh_labels <> '{}'"}
DOWNGRADE_EXCEPTIONS = {"ban-drop-column": "nodes have no labels in the previous revision"}


def upgrade() -> None:
    """Add the column and its constraint. A constant default does not rewrite the table."""
    ops.lock("nodes")
    op.execute("ALTER TABLE nodes ADD COLUMN IF NOT EXISTS mesh_labels jsonb NOT NULL DEFAULT '{}'")
    # Citus rejects ADD CONSTRAINT in a statement that has other subcommands.
    op.execute("ALTER TABLE nodes DROP CONSTRAINT IF EXISTS nodes_mesh_labels_check")
    op.execute(
        """
        ALTER TABLE nodes ADD CONSTRAINT nodes_mesh_labels_check CHECK (
            mesh_labels = '{}' OR jsonb_typeof(mesh_labels) = 'object'
            AND NOT mesh_labels @? 'strict $.* ? (@.type() != "string")'
            AND jsonb_array_length(jsonb_path_query_array(mesh_labels, '$.*')) <= 64
        ) NOT VALID
        """
    )


def downgrade() -> None:
    """Drop the column, which also drops its constraint."""
    ops.lock("nodes")
    op.execute("ALTER TABLE nodes DROP COLUMN IF EXISTS mesh_labels")
