"""Add check constraints as NOT VALID. The next revision validates the existing rows.

Existing primary key, unique and foreign key constraints are renamed to the names that the library uses to classify
errors.
"""

from mesh_storage._adapters.alembic import op
from mesh_storage.schema.migrations import ops

revision = "0004"
down_revision = "0003"
oldest_release = "0004"

EXCEPTIONS = {"ban-drop-constraint": "the same statement recreates the constraint, or the constraint never existed"}
DOWNGRADE_EXCEPTIONS = {"ban-drop-constraint": "the downgrade drops what the upgrade added"}

_ULID = "~ '^[a-z]{2,10}_[0-9A-HJKMNP-TV-Z]{26}$'"
_STATUS = "status ~ '^STATUS_[A-Z_]+$'"

CHECKS = {
    "mesh": {"mesh_id": f"mesh_id {_ULID}", "mesh_name": "mesh_name <> ''", "status": _STATUS},
    "nodes": {
        "node_id": f"node_id {_ULID}",
        "node_name": "node_name <> ''",
        "ip_address": "ip_address <> ''",
        "port": "port BETWEEN 1 AND 65535",
        "status": _STATUS,
    },
    "routes": {
        "route_id": f"route_id {_ULID}",
        "target_node_id": "source_node_id <> target_node_id",
        "route_latency": "route_latency >= 0 AND route_latency < 'Infinity'",
        "route_bandwidth": "route_bandwidth >= 0 AND route_bandwidth < 'Infinity'",
        "route_cost": "route_cost >= 0",
        "status": _STATUS,
    },
    "mesh_messages": {"id": "id <> ''", "from_node": "from_node <> ''", "to_node": "to_node <> ''"},
    "mesh_state": {"key": "key <> ''"},
    "mesh_node_state": {"node_id": "node_id <> ''"},
    "mesh_consensus_log": {"term": "term >= 0", "index": "index >= 1"},
    "mesh_routing_table": {"destination": "destination <> ''"},
    "mesh_runtime_config": {"key": "key <> ''"},
}

# Existing key constraints may have any name. The library uses PostgreSQL's default names, so most databases need no
# change. Renaming a constraint also renames its index.
RENAME_KEYS = """
    DO $$
    DECLARE key record;
    BEGIN
        FOR key IN
            SELECT relname, conname, relname || CASE contype WHEN 'p' THEN '' ELSE '_' || columns END || ending AS name
            FROM pg_constraint JOIN pg_class ON pg_class.oid = conrelid,
                LATERAL (SELECT string_agg(attname, '_' ORDER BY position) AS columns
                         FROM unnest(conkey) WITH ORDINALITY AS part (number, position)
                         JOIN pg_attribute ON attrelid = conrelid AND attnum = number) AS columns,
                (VALUES ('p', '_pkey'), ('u', '_key'), ('f', '_fkey')) AS endings (kind, ending)
            WHERE kind = contype::text AND conrelid = '{table}'::regclass
            AND (contype = 'p' OR (relname, columns) IN (('mesh', 'mesh_name'), ('nodes', 'node_name'))
                 OR (relname, columns) IN (('routes', 'source_node_id'), ('routes', 'target_node_id'))
                 AND confrelid = 'nodes'::regclass)
        LOOP
            IF key.conname <> key.name AND NOT EXISTS (
                SELECT FROM pg_constraint WHERE conrelid = key.relname::regclass AND conname = key.name
            ) THEN
                EXECUTE format('ALTER TABLE %I RENAME CONSTRAINT %I TO %I', key.relname, key.conname, key.name);
            END IF;
        END LOOP;
    END $$
"""


def upgrade() -> None:
    """Add the check constraints, replacing any ID check that the first revision created."""
    for table, checks in CHECKS.items():
        ops.lock(table)
        changes = [f"DROP CONSTRAINT IF EXISTS {table}_{name}_check" for name in checks]
        changes += [f"ADD CONSTRAINT {table}_{name}_check CHECK ({rule}) NOT VALID" for name, rule in checks.items()]
        op.execute(f"ALTER TABLE {table} {', '.join(changes)}")
        op.execute(RENAME_KEYS.format(table=table))


def downgrade() -> None:
    """Drop the check constraints.

    The check constraints on ID columns are kept if revision 0001 created them, which is the case in a database without
    the `ulid` domain. Renamed key constraints keep their new names, because nothing depends on the old names.
    """
    for table, checks in CHECKS.items():
        ops.lock(table)
        ids = [name for name, rule in checks.items() if rule.endswith(_ULID)]
        drops = [f"DROP CONSTRAINT IF EXISTS {table}_{name}_check" for name in checks if name not in ids]
        op.execute(f"ALTER TABLE {table} {', '.join(drops)}")
        for name in ids:
            drop = f"ALTER TABLE {table} DROP CONSTRAINT IF EXISTS {table}_{name}_check"
            op.execute(f"DO $$ BEGIN IF to_regtype('ulid') IS NOT NULL THEN {drop}; END IF; END $$")
