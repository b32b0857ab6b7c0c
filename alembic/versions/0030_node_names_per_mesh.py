"""Drop the constraint that makes node names unique across all meshes.

The unique index on the mesh and the name takes over the name of the dropped constraint. The server therefore reports
`nodes_node_name_key` for a duplicate name to every client, including processes of the previous release. The trigger
function of `nodes` starts to delete a state that is stored under a shared name when a node gives up that name.
"""

# ruff: noqa: S608 - the SQL is built from constants

from mesh_storage._adapters.alembic import is_offline, op
from mesh_storage.errors import ConflictError
from mesh_storage.schema.migrations import ops
from mesh_storage.schema.sql_helpers import column

revision = "0030"
down_revision = "0029"
# Earlier releases assume that a name identifies one node.
oldest_release = "0028"

KEY = "nodes_node_name_key"
PER_MESH = "nodes_mesh_id_node_name_idx"
REBUILT = "nodes_node_name_downgrade_idx"
EXCEPTIONS = {"ban-drop-constraint": "the release whose head revision is 0028 works without the constraint"}
DOWNGRADE_EXCEPTIONS = {
    "require-concurrent-index-deletion": "the constraint takes the index name in the same transaction"
}

REPEATED = "node_name IN (SELECT node_name FROM nodes GROUP BY node_name HAVING count(*) > 1)"
LOST_BY_DOWNGRADE = {
    "the names of nodes that share their name with another node": f"SELECT count(*) FROM nodes WHERE {REPEATED}",
}
DOWNGRADE_ADVICE = (
    "Rename the nodes that share a name first; otherwise the downgrade appends each node's id to its name"
)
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
    """Drop the constraint and rename the index in one transaction. The statements change only the catalog."""
    if not is_offline() and (dependents := column(op.get_bind(), DEPENDENTS)):
        raise ConflictError(
            f"node names become unique per mesh, but these objects need the constraint {KEY}: {', '.join(dependents)}. "
            "Make them use nodes.node_id instead of nodes.node_name, and run the same command again"
        )
    ops.lock("nodes")
    ops.run_frozen(revision, "upgrade")
    op.execute(f"ALTER TABLE nodes DROP CONSTRAINT IF EXISTS {KEY}")
    # An interrupted downgrade leaves the two other indexes behind.
    op.execute(f"""
        DO $do$ BEGIN
            IF to_regclass('{KEY}') IS NULL THEN ALTER INDEX {PER_MESH} RENAME TO {KEY}; END IF;
            DROP INDEX IF EXISTS {PER_MESH}, {REBUILT};
        END $do$
    """)


def downgrade() -> None:
    """Append the node id to each repeated name, build the indexes concurrently, and restore the constraint."""
    with ops.outside_transaction():
        ops.create_index(REBUILT, "nodes", "node_name", unique=True, repair=RENAME)
        # The server checks the older index first. The per-mesh index is therefore rebuilt instead of renamed, so that
        # a duplicate name is reported for the constraint.
        ops.create_index(PER_MESH, "nodes", "mesh_id, node_name", unique=True, nulls_distinct=False)
    ops.lock("nodes")
    ops.run_frozen(revision, "downgrade")
    op.execute(f"DROP INDEX IF EXISTS {KEY}")
    op.execute(f"ALTER TABLE nodes ADD CONSTRAINT {KEY} UNIQUE USING INDEX {REBUILT}")
