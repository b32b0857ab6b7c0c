"""Widen the node name columns of messages and node states to 255 characters, to fit names such as cloud host names.

Widening a varchar column changes only the catalog. However, PostgreSQL would revalidate the columns' check constraints
while holding the table lock. The constraints are therefore recreated as NOT VALID, and revision 0024 validates them. In
a distributed database the columns are not changed, because Citus cannot change the type of a distribution column.
"""

from mesh_storage._adapters.alembic import is_offline, op
from mesh_storage.schema.migrations import legacy_preflight, ops

revision = "0023"
down_revision = "0022"
oldest_release = "0014"

EXCEPTIONS = {
    "ban-drop-constraint": "the same statement recreates the constraint",
    "changing-column-type": "widening a varchar column rewrites neither the table nor its indexes",
    "prefer-text-field": "the columns must have the same type and length as a node name",
}

COLUMNS = {"mesh_messages": ("from_node", "to_node"), "mesh_node_state": ("node_id",)}
SHORTER = """
    SELECT count(*) FROM pg_attribute WHERE atttypmod < 259 AND (attrelid, attname) IN (
        ('mesh_messages'::regclass, 'from_node'), ('mesh_messages'::regclass, 'to_node'),
        ('mesh_node_state'::regclass, 'node_id')
    )
"""
LOST_BY_DOWNGRADE = {
    "messages from or to names of more than 64 characters": (
        "SELECT count(*) FROM mesh_messages WHERE char_length(from_node) > 64 OR char_length(to_node) > 64"
    ),
    "deliveries to names of more than 64 characters": (
        "SELECT count(*) FROM mesh_deliveries WHERE char_length(receiver) > 64"
    ),
    "node states with names of more than 64 characters": (
        "SELECT count(*) FROM mesh_node_state WHERE char_length(node_id) > 64"
    ),
}


def upgrade() -> None:
    """Widen the columns to 255 characters, unless they are still wide after an earlier downgrade."""
    if not is_offline():
        if ops.is_distributed() or not op.get_bind().exec_driver_sql(SHORTER).scalar():
            return
        # A restore passes its own connection, and skips the check for dependent objects. A restore has exclusive access
        # to the tables, so a slow type change is acceptable.
        if "connection" not in op.get_context().config.attributes:
            legacy_preflight.check_dependents(op.get_bind(), COLUMNS)
    for table, columns in COLUMNS.items():
        ops.lock(table)
        steps = [f"DROP CONSTRAINT IF EXISTS {table}_{column}_check" for column in columns]
        steps += [f"ALTER {column} TYPE varchar(255)" for column in columns]
        steps += [f"ADD CONSTRAINT {table}_{column}_check CHECK ({column} <> '') NOT VALID" for column in columns]
        with ops.without_policies(table):
            op.execute(f"ALTER TABLE {table} {', '.join(steps)}")


def downgrade() -> None:
    """Delete the rows with names that are too long. The columns stay wide, because narrowing rewrites the tables."""
    for query in LOST_BY_DOWNGRADE.values():
        op.execute(query.replace("SELECT count(*)", "DELETE"))
    op.execute("DELETE FROM mesh_delivery_lanes WHERE char_length(receiver) > 64")
