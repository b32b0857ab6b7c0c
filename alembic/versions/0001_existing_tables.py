"""Create the tables of the legacy Go service, or adopt them if they exist.

Existing tables are adopted unchanged. In an empty database, the tables are created with IDs that the library generates.
The ID columns are text columns with the same check constraint as the Go service's `ulid` domain.
"""

from contextlib import nullcontext

from mesh_storage._adapters.alembic import is_offline, op
from mesh_storage.schema.migrations import legacy_preflight, ops

revision = "0001"
down_revision = None
oldest_release = "0001"

_LEGACY_REASON = "the tables must match those of the legacy Go service; later revisions improve them"
EXCEPTIONS = {
    "prefer-text-field": _LEGACY_REASON,
    "prefer-bigint-over-int": _LEGACY_REASON,
    "prefer-timestamp-tz": _LEGACY_REASON,
}

_ULID = "~ '^[a-z]{2,10}_[0-9A-HJKMNP-TV-Z]{26}$'"
_NODE = "text NOT NULL REFERENCES nodes (node_id) ON DELETE CASCADE ON UPDATE CASCADE"
_STATUS = "varchar(255) DEFAULT 'STATUS_PENDING'"
_TIMESTAMP = "timestamp DEFAULT CURRENT_TIMESTAMP"
_TIMESTAMPTZ = "timestamptz DEFAULT CURRENT_TIMESTAMP"

TABLES = {
    "mesh": {
        "mesh_id": f"text PRIMARY KEY CHECK (mesh_id {_ULID})",
        "mesh_name": "varchar(255) UNIQUE NOT NULL",
        "mesh_description": "text DEFAULT ''",
        "allow_join": "boolean DEFAULT false",
        "status": _STATUS,
        "created": _TIMESTAMP,
        "updated": _TIMESTAMP,
    },
    "nodes": {
        "node_id": f"text PRIMARY KEY CHECK (node_id {_ULID})",
        "node_name": "varchar(255) UNIQUE NOT NULL",
        "node_description": "text DEFAULT ''",
        "node_platform": "varchar(255) DEFAULT 'linux-amd64'",
        "node_version": "varchar(255) DEFAULT '1.0.0'",
        "region_id": "text",
        "node_public_key": "text DEFAULT ''",
        "ip_address": "varchar(255) NOT NULL",
        "port": "integer DEFAULT 8443",
        "status": _STATUS,
        "created": _TIMESTAMP,
        "updated": _TIMESTAMP,
    },
    "routes": {
        "route_id": f"text PRIMARY KEY CHECK (route_id {_ULID})",
        "source_node_id": _NODE,
        "target_node_id": _NODE,
        "route_bidirectional": "boolean DEFAULT false",
        "route_latency": "decimal DEFAULT 0",
        "route_bandwidth": "decimal DEFAULT 0",
        "route_cost": "integer DEFAULT 100",
        "status": _STATUS,
        "created": _TIMESTAMP,
        "updated": _TIMESTAMP,
    },
    "mesh_messages": {
        "id": "varchar(64) PRIMARY KEY",
        "from_node": "varchar(64) NOT NULL",
        "to_node": "varchar(64) NOT NULL",
        "content": "bytea NOT NULL",
        "timestamp": "bigint NOT NULL",
        "created_at": _TIMESTAMPTZ,
    },
    "mesh_state": {
        "key": "varchar(255) PRIMARY KEY",
        "value": "bytea NOT NULL",
        "created_at": _TIMESTAMPTZ,
        "updated_at": _TIMESTAMPTZ,
    },
    "mesh_node_state": {
        "node_id": "varchar(64) PRIMARY KEY",
        "state": "jsonb NOT NULL",
        "created_at": _TIMESTAMPTZ,
        "updated_at": _TIMESTAMPTZ,
    },
    "mesh_consensus_log": {
        "term": "bigint NOT NULL",
        "index": "bigint NOT NULL",
        "entry": "jsonb NOT NULL",
        "created_at": _TIMESTAMPTZ,
        "PRIMARY KEY": "(term, index)",
    },
    "mesh_routing_table": {
        "destination": "varchar(255) PRIMARY KEY",
        "route": "jsonb NOT NULL",
        "created_at": _TIMESTAMPTZ,
        "updated_at": _TIMESTAMPTZ,
    },
    "mesh_runtime_config": {
        "key": "varchar(255) PRIMARY KEY",
        "value": "jsonb NOT NULL",
        "created_at": _TIMESTAMPTZ,
        "updated_at": _TIMESTAMPTZ,
    },
}

INDEXES = {
    "mesh_messages": {
        "idx_mesh_messages_timestamp": "timestamp",
        "idx_mesh_messages_from_node": "from_node",
        "idx_mesh_messages_to_node": "to_node",
        "idx_mesh_messages_from_to": "from_node, to_node",
    },
    "mesh_state": {"idx_mesh_state_key": "key"},
    "mesh_node_state": {"idx_mesh_node_state_node_id": "node_id"},
    "mesh_consensus_log": {
        "idx_mesh_consensus_log_term": "term",
        "idx_mesh_consensus_log_index": "index",
        "idx_mesh_consensus_log_term_index": "term, index",
    },
    "mesh_routing_table": {"idx_mesh_routing_table_destination": "destination"},
    "mesh_runtime_config": {"idx_mesh_runtime_config_key": "key"},
}

LONGER = {"mesh_messages": ("from_node", "to_node"), "mesh_node_state": ("node_id",)}
"""The columns that revision 0023 widens to allow longer node names."""
LOST_BY_DOWNGRADE = {
    f"rows of {table}": f"SELECT count(*) FROM {table} WHERE to_regtype('ulid') IS NULL"  # noqa: S608 - constant names
    for table in TABLES
}


def upgrade() -> None:
    """Create the missing tables and their indexes.

    If a table already exists, its missing indexes are not created. This revision cannot build indexes concurrently, and
    a later revision would drop those indexes anyway.
    """
    ops.set_short_lock_timeout()
    for table, columns in TABLES.items():
        if _exists(table):
            continue
        listed = ", ".join(f"{name} {definition}" for name, definition in columns.items())
        op.execute(f"CREATE TABLE IF NOT EXISTS {table} ({listed})")
        for index, keys in INDEXES.get(table, {}).items():
            op.execute(f"CREATE INDEX IF NOT EXISTS {index} ON {table} ({keys})")


def downgrade() -> None:
    """Drop the tables, unless the legacy Go service created them.

    A database of the Go service is recognized by its `ulid` domain. In such a database, the columns that revision 0023
    widened are changed back to `varchar(64)`, which rewrites their tables.
    """
    stay = _is_of_the_go_service()
    longer = LONGER
    if stay:
        longer = {table: columns for table, columns in LONGER.items() if _is_longer(table, columns[0])}
        legacy_preflight.check_dependents(op.get_bind(), longer)
    else:
        ops.announce_lost_grants(*TABLES)
    for table in reversed(TABLES):
        ops.lock(table)
        shorter = ", ".join(f"ALTER {column} TYPE varchar(64)" for column in longer.get(table, ()))
        kept = f"ELSE ALTER TABLE {table} {shorter};" if shorter else ""
        with ops.without_policies(table) if stay and shorter else nullcontext():
            op.execute(
                f"DO $$ BEGIN IF to_regtype('ulid') IS NULL THEN DROP TABLE IF EXISTS {table}; {kept} END IF; END $$"
            )


def _is_of_the_go_service() -> bool:
    if is_offline():
        return False
    return op.get_bind().exec_driver_sql("SELECT to_regtype('ulid')").scalar() is not None


def _is_longer(table: str, column: str) -> bool:
    # constant names
    query = f"SELECT atttypmod > 68 FROM pg_attribute WHERE attrelid = '{table}'::regclass AND attname = '{column}'"  # noqa: S608
    return bool(op.get_bind().exec_driver_sql(query).scalar())


def _exists(table: str) -> bool:
    if is_offline():
        return False
    return op.get_bind().exec_driver_sql(f"SELECT to_regclass('{table}')").scalar() is not None
