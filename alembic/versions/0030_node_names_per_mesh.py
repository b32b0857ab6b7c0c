"""Drop the constraint that makes node names unique across all meshes.

The unique index on the mesh and the name takes over the name of the dropped constraint. The server therefore reports
`nodes_node_name_key` for a duplicate name to every client, including processes of the previous release.
"""

# ruff: noqa: S608 - the SQL is built from constants

from alembic import op

from mesh_storage.errors import ConflictError
from mesh_storage.schema.migrations import ops
from mesh_storage.schema.sql_helpers import column

revision = "0030"
down_revision = "0029"
# Earlier releases assume that a name identifies one node.
oldest_release = "0028"

KEY, PER_MESH, REBUILT = "nodes_node_name_key", "nodes_mesh_id_node_name_idx", "nodes_node_name_downgrade_idx"
EXCEPTIONS = {"ban-drop-constraint": "the release whose head revision is 0028 works without the constraint"}

REPEATED = "node_name IN (SELECT node_name FROM nodes GROUP BY node_name HAVING count(*) > 1)"
LOST_BY_DOWNGRADE = {
    "node names that are repeated in different meshes": f"SELECT count(*) FROM nodes WHERE {REPEATED}",
}
# No node keeps the repeated name, because a state that is stored under that name may belong to any of the nodes.
RENAME = f"UPDATE nodes SET node_name = left(node_name, 254 - length(node_id)) || '-' || node_id WHERE {REPEATED}"
DEPENDENTS = f"""
    WITH global AS (
        SELECT conindid FROM pg_constraint WHERE conrelid = 'nodes'::regclass AND conname = '{KEY}'
    )
    SELECT concat('foreign key ', conname, ' of ', conrelid::regclass)
    FROM pg_constraint JOIN global USING (conindid) WHERE contype = 'f' AND conparentid = 0
    UNION ALL
    SELECT 'the replica identity of nodes' FROM pg_index JOIN global ON indexrelid = conindid WHERE indisreplident
"""


def upgrade() -> None:
    """Drop the constraint and rename the index in one transaction. Both statements change only the catalog."""
    if not op.get_context().as_sql and (dependents := column(op.get_bind(), DEPENDENTS)):
        raise ConflictError(
            f"node names become unique per mesh, but these objects need the constraint {KEY}: {', '.join(dependents)}. "
            "Make them use nodes.node_id instead of nodes.node_name, and run the same command again"
        )
    ops.lock("nodes")
    op.execute(f"DROP INDEX IF EXISTS {REBUILT}")  # An interrupted downgrade leaves this index behind.
    op.execute(f"ALTER TABLE nodes DROP CONSTRAINT IF EXISTS {KEY}")
    op.execute(f"ALTER INDEX IF EXISTS {PER_MESH} RENAME TO {KEY}")


def downgrade() -> None:
    """Append the node id to each repeated name, build the unique index concurrently, and restore the constraint."""
    with ops.outside_transaction():
        ops.create_index(REBUILT, "nodes", "node_name", unique=True, repair=RENAME)
    ops.lock("nodes")
    op.execute(f"ALTER INDEX {KEY} RENAME TO {PER_MESH}")
    op.execute(f"ALTER TABLE nodes ADD CONSTRAINT {KEY} UNIQUE USING INDEX {REBUILT}")
