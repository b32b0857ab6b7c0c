"""Room for the names of nodes, such as host names of clouds, wherever something is addressed to one.

A longer varchar changes the catalog only. The checks depend on the type and would be verified anew under the lock, so
they are added without that, and the next revision validates them. Citus distributes two of the tables by these columns,
whose types it does not change; there they stay as they are.
"""

from alembic import context, op

from mesh_storage.schema.migrations import legacy_preflight, ops

revision = "0023"
down_revision = "0022"
oldest_release = "0014"

EXCEPTIONS = {
    "ban-drop-constraint": "the same statement adds it again",
    "changing-column-type": "a longer varchar rewrites neither the table nor its indexes",
    "prefer-text-field": "they are as long as the name of a node, which has this type",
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
    "states of nodes under names of more than 64 characters": (
        "SELECT count(*) FROM mesh_node_state WHERE char_length(node_id) > 64"
    ),
}


def upgrade() -> None:
    """Let the columns be as long as the names of nodes, unless they are since before a downgrade."""
    if not op.get_context().as_sql:
        if ops.is_distributed() or not op.get_bind().exec_driver_sql(SHORTER).scalar():
            return
        if "connection" not in context.config.attributes:  # a restore has the tables to itself, so it may take long
            legacy_preflight.check_dependents(op.get_bind(), COLUMNS)
    for table, columns in COLUMNS.items():
        ops.lock(table)
        steps = [f"DROP CONSTRAINT IF EXISTS {table}_{column}_check" for column in columns]
        steps += [f"ALTER {column} TYPE varchar(255)" for column in columns]
        steps += [f"ADD CONSTRAINT {table}_{column}_check CHECK ({column} <> '') NOT VALID" for column in columns]
        with ops.without_policies(table):
            op.execute(f"ALTER TABLE {table} {', '.join(steps)}")


def downgrade() -> None:
    """Delete what the earlier revision cannot hold; the columns stay as long, since less would rewrite the tables."""
    for query in LOST_BY_DOWNGRADE.values():
        op.execute(query.replace("SELECT count(*)", "DELETE"))
    op.execute("DELETE FROM mesh_delivery_lanes WHERE char_length(receiver) > 64")
