"""A database of the legacy Go service: its schema, edge-case rows, other systems' tables and its statements."""

from typing import Any

from psycopg.types.json import Jsonb

from mesh_storage.models import Base, table_names
from mesh_storage.models.inspection import LIBRARY_OBJECTS
from mesh_storage.models.name_collisions import ORIGINAL_COLUMNS
from mesh_storage.schema.triggers import library_tables as library_triggers
from tests.support import schema_helpers
from tests.support.schema_helpers import Connection

_IDS = """
CREATE FUNCTION generate_ulid(prefix text) RETURNS text LANGUAGE sql VOLATILE AS $$
    SELECT prefix || '_0' || string_agg(
        substr('0123456789ABCDEFGHJKMNPQRSTVWXYZ', get_byte(bytes, place) % 32 + 1, 1), '' ORDER BY place
    ) FROM (SELECT uuid_send(gen_random_uuid()) || uuid_send(gen_random_uuid()) AS bytes) AS random,
        generate_series(0, 24) AS place
$$;
CREATE DOMAIN ulid AS text CHECK (VALUE ~ '^[a-z]{2,10}_[0-9A-HJKMNP-TV-Z]{26}$');
"""
_TABLES = """
CREATE TABLE regions (region_id ulid PRIMARY KEY DEFAULT generate_ulid('region'), region_name text NOT NULL);
CREATE TABLE mesh (
    mesh_id ulid PRIMARY KEY DEFAULT generate_ulid('mesh'),
    mesh_name varchar(255) UNIQUE NOT NULL,
    mesh_description text DEFAULT '',
    allow_join bool DEFAULT false,
    status varchar(255) DEFAULT 'STATUS_PENDING',
    created timestamp DEFAULT CURRENT_TIMESTAMP,
    updated timestamp DEFAULT CURRENT_TIMESTAMP
);
CREATE TABLE nodes (
    node_id ulid PRIMARY KEY DEFAULT generate_ulid('node'),
    node_name varchar(255) UNIQUE NOT NULL,
    node_description text DEFAULT '',
    node_platform varchar(255) DEFAULT 'linux-amd64',
    node_version varchar(255) DEFAULT '1.0.0',
    region_id ulid NULL REFERENCES regions (region_id),
    node_public_key text DEFAULT '',
    ip_address varchar(255) NOT NULL,
    port int DEFAULT 8443,
    status varchar(255) DEFAULT 'STATUS_PENDING',
    created timestamp DEFAULT CURRENT_TIMESTAMP,
    updated timestamp DEFAULT CURRENT_TIMESTAMP
);
CREATE TABLE routes (
    route_id ulid PRIMARY KEY DEFAULT generate_ulid('route'),
    source_node_id ulid NOT NULL REFERENCES nodes (node_id) ON DELETE CASCADE ON UPDATE CASCADE,
    target_node_id ulid NOT NULL REFERENCES nodes (node_id) ON DELETE CASCADE ON UPDATE CASCADE,
    route_bidirectional bool DEFAULT false,
    route_latency decimal DEFAULT 0,
    route_bandwidth decimal DEFAULT 0,
    route_cost int DEFAULT 100,
    status varchar(255) DEFAULT 'STATUS_PENDING',
    created timestamp DEFAULT CURRENT_TIMESTAMP,
    updated timestamp DEFAULT CURRENT_TIMESTAMP
);
CREATE TABLE mesh_messages (
    id varchar(64) PRIMARY KEY,
    from_node varchar(64) NOT NULL,
    to_node varchar(64) NOT NULL,
    content bytea NOT NULL,
    timestamp bigint NOT NULL,
    created_at timestamptz DEFAULT CURRENT_TIMESTAMP
);
CREATE INDEX idx_mesh_messages_timestamp ON mesh_messages (timestamp);
CREATE INDEX idx_mesh_messages_from_node ON mesh_messages (from_node);
CREATE INDEX idx_mesh_messages_to_node ON mesh_messages (to_node);
CREATE INDEX idx_mesh_messages_from_to ON mesh_messages (from_node, to_node);
CREATE TABLE mesh_consensus_log (
    term bigint,
    index bigint,
    entry jsonb NOT NULL,
    created_at timestamptz DEFAULT CURRENT_TIMESTAMP,
    PRIMARY KEY (term, index)
);
CREATE INDEX idx_mesh_consensus_log_term ON mesh_consensus_log (term);
CREATE INDEX idx_mesh_consensus_log_index ON mesh_consensus_log (index);
CREATE INDEX idx_mesh_consensus_log_term_index ON mesh_consensus_log (term, index);
"""
_KEYED_TABLES = "".join(
    f"""
    CREATE TABLE {table} (
        {key} varchar({length}) PRIMARY KEY,
        {value} NOT NULL,
        created_at timestamptz DEFAULT CURRENT_TIMESTAMP,
        updated_at timestamptz DEFAULT CURRENT_TIMESTAMP
    );
    CREATE INDEX idx_{table}_{key} ON {table} ({key});
    """
    for table, key, length, value in (
        ("mesh_state", "key", 255, "value bytea"),
        ("mesh_node_state", "node_id", 64, "state jsonb"),
        ("mesh_routing_table", "destination", 255, "route jsonb"),
        ("mesh_runtime_config", "key", 255, "value jsonb"),
    )
)

_OTHER_SYSTEMS = """
CREATE TABLE billing (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    node_id ulid NOT NULL REFERENCES nodes (node_id) ON DELETE RESTRICT,
    mesh_id ulid REFERENCES mesh (mesh_id) ON UPDATE CASCADE,
    amount decimal CHECK (amount >= 0),
    billed timestamp DEFAULT CURRENT_TIMESTAMP
);
CREATE INDEX billing_by_node ON billing (node_id, billed);
CREATE TABLE inventory (node_id ulid PRIMARY KEY CONSTRAINT theirs REFERENCES nodes DEFERRABLE, note text);
CREATE VIEW node_names AS SELECT node_id, node_name FROM nodes WHERE status IS NOT NULL;
CREATE FUNCTION touch() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN NEW.updated = now(); RETURN NEW; END $$;
CREATE TRIGGER touch_mesh BEFORE UPDATE ON mesh FOR EACH ROW EXECUTE FUNCTION touch();
"""

# Valid rows with extreme or unusual values.
_ROWS = r"""
CREATE TEMP TABLE moments ON COMMIT DROP AS SELECT number - 1 AS n, moment FROM unnest(ARRAY[
    '2024-03-31 02:30:00', -- no such time in Berlin
    '2024-10-27 02:30:00.123456', -- twice in Berlin
    '0044-03-15 12:00:00 BC', '294276-12-31 23:59:59.999999', 'infinity', '-infinity', NULL
]::timestamp[]) WITH ORDINALITY AS given (moment, number);
INSERT INTO regions SELECT 'region_01J' || lpad(n::text, 23, '0'), 'region ' || n FROM moments;
INSERT INTO mesh SELECT
    'mesh_01J' || lpad(n::text, 23, '0'),
    (ARRAY['mesh', ' ', repeat('m', 255), 'größer 🕸', 'a''b"c\d%e:f', E'\t\n', 'NULL'])[n + 1],
    (ARRAY[NULL, '', repeat(E'text\n', 1000)])[n % 3 + 1],
    (ARRAY[NULL, true, false])[n % 3 + 1],
    (ARRAY[NULL, 'STATUS_ACTIVE', 'STATUS_A_B'])[n % 3 + 1], moment, moment
FROM moments;
INSERT INTO nodes SELECT
    (ARRAY['node', 'ab', 'abcdefghij'])[n % 3 + 1] || '_01J' || lpad(n::text, 23, '0'), 'node ' || n || ' ö',
    (ARRAY[NULL, '', repeat('d', 100000)])[n % 3 + 1],
    (ARRAY[NULL, '', repeat('p', 255)])[n % 3 + 1], (ARRAY[NULL, '', repeat('v', 255)])[n % 3 + 1],
    CASE n % 2 WHEN 1 THEN 'region_01J' || lpad(n::text, 23, '0') END,
    (ARRAY[NULL, '', repeat('k', 5000)])[n % 3 + 1],
    (ARRAY['10.0.0.1', '::1', 'not an address', repeat('i', 255)])[n % 4 + 1], (ARRAY[NULL, 1, 65535])[n % 3 + 1],
    (ARRAY[NULL, 'STATUS_CONNECTED', 'STATUS_' || repeat('A', 248)])[n % 3 + 1], moment, moment
FROM moments;
INSERT INTO routes SELECT
    'route_01J' || lpad(n::text, 23, '0'), ends[n % 3 + 1], ends[(n + 1) % 3 + 1],
    (ARRAY[NULL, true, false])[n % 3 + 1], latencies[n + 1], latencies[n + 1],
    (ARRAY[NULL, 0, 2147483647])[n % 3 + 1], (ARRAY[NULL, 'STATUS_PENDING'])[n % 2 + 1], moment, moment
FROM moments,
    (SELECT array_agg(node_id::text ORDER BY node_name) AS ends FROM nodes WHERE node_name ~ '[013]') AS nodes,
    (VALUES (ARRAY[NULL, 0, 1e-30, 1e200, 1.50])) AS given (latencies)
WHERE n < 5;
INSERT INTO nodes (node_name, ip_address) VALUES ('by the defaults', '10.0.0.2');
INSERT INTO mesh (mesh_name) VALUES ('by the defaults');
INSERT INTO routes (source_node_id, target_node_id) SELECT source_node_id, target_node_id FROM routes LIMIT 1;
INSERT INTO mesh_messages SELECT 'msg-' || n, 'node-' || n % 7, 'node-' || n % 5, sha256(n::text::bytea), n
FROM generate_series(1, 200) AS n;
INSERT INTO mesh_runtime_config VALUES ('exact', '[1e400, 123456789012345678901234567890.10]');
INSERT INTO mesh_consensus_log SELECT term, index, jsonb_build_object('term', term, 'index', index) FROM (VALUES
    (0, 1), (1, 1), (1, 2), (1, 3), (2, 3), (7, 3), (2, 4), (3, 5), (7, 9), (9223372036854775807, 9223372036854775807)
) AS log (term, index);
INSERT INTO billing (node_id, mesh_id, amount) SELECT node_id, mesh_id, 1.5 FROM nodes, mesh
WHERE node_name = 'node 0 ö' AND mesh_name = ' ';
INSERT INTO inventory SELECT node_id, 'theirs' FROM nodes WHERE node_name = 'node 1 ö';
"""
_MESSAGES = [
    ("a" * 64, "n" * 64, "n" * 64, b"", 0),
    ("%s 'x' \\ :y", "ö" * 64, " ", bytes(range(256)), -(2**63)),
    ("\t", "same", "same", b"\0" * 100_000, 2**63 - 1),
]
_VALUES: dict[str, Any] = {
    "k" * 255: None,
    " ": True,
    "ö" * 255: "",
    "%": "null",
    "a.b": "1e400",
    "A.B": [[], {}, [{}]],
    "_": {"": {"a": None}, "ö 🕸": "\u0001"},
    "é": 0.1,
    "e\u0301": "x" * 99_999,
}

TABLES = tuple(name for name, since in table_names.SINCE.items() if since == "0001")
OTHER_TABLES = ("regions", "billing", "inventory")


def ulid(prefix: str, number: int) -> str:
    return f"{prefix}_01J{number:023}"


def create(connection: Connection) -> None:
    """Create the legacy schema."""
    connection.execute((_IDS + _TABLES + _KEYED_TABLES + _OTHER_SYSTEMS).encode())


def fill(connection: Connection) -> None:
    """Insert the sample rows."""
    connection.execute(_ROWS.encode())
    for message in _MESSAGES:
        connection.execute("INSERT INTO mesh_messages VALUES (%s, %s, %s, %s, %s, NULL)", message)
    for key, value in _VALUES.items():
        connection.execute("INSERT INTO mesh_state VALUES (%s, %s)", [key, str(value).encode()])
        connection.execute("INSERT INTO mesh_node_state VALUES (%s, %s, NULL, NULL)", [key[:64], Jsonb(value)])
        connection.execute("INSERT INTO mesh_routing_table VALUES (%s, %s)", [key, Jsonb(value)])
        connection.execute("INSERT INTO mesh_runtime_config VALUES (%s, %s)", [key, Jsonb(value)])


STALE = [(0, 1), (1, 3), (2, 3)]
"""The (term, index) of each log entry that is superseded by an entry with a higher term."""


def list_later_columns(table: str, *kept: str) -> str:
    """Return an SQL array of the columns that revisions have added to a table, except for those in `kept`."""
    if table not in TABLES:
        return "ARRAY[]::text[]"
    later = {column.name for column in Base.metadata.tables[table].columns if column in LIBRARY_OBJECTS}
    return f"ARRAY{sorted(later - {*ORIGINAL_COLUMNS[table], *kept})}::text[]"


def rows(url: str) -> dict[str, list[tuple[Any, ...]]]:
    """Return all rows as JSON, without columns added by later revisions and including archived stale log entries."""
    found = {}
    for table in (*TABLES, *OTHER_TABLES):
        query = f"SELECT to_jsonb(t) - {list_later_columns(table)} FROM {table} AS t"
        if table == "mesh_consensus_log" and exists(url, "mesh_consensus_log_stale"):
            query += " UNION ALL SELECT to_jsonb(t) - 'set_aside_at' FROM mesh_consensus_log_stale AS t"
        # A later revision adds a time zone to the timestamps.
        in_utc = f"SELECT replace(row::text, '+00:00', '') FROM ({query}) AS found (row)"
        found[table] = sorted(schema_helpers.rows(f"{url}&options=-ctimezone%3DUTC", in_utc))
    return found


def exists(url: str, table: str) -> bool:
    return schema_helpers.rows(url, f"SELECT to_regclass('{table}')") != [(None,)]


def structure(url: str) -> list[tuple[Any, ...]]:
    """Return all columns, constraints, indexes and storage parameters of all tables, and all functions."""
    return schema_helpers.rows(
        url,
        """
        SELECT 'column', attrelid::regclass::text, attname::text, format_type(atttypid, atttypmod),
               pg_get_expr(adbin, adrelid), attnotnull
        FROM pg_attribute JOIN pg_class ON pg_class.oid = attrelid
        LEFT JOIN pg_attrdef ON adrelid = attrelid AND adnum = attnum
        WHERE relnamespace = 'public'::regnamespace AND relkind = 'r' AND attnum > 0 AND NOT attisdropped
        UNION ALL SELECT 'constraint', conrelid::regclass::text, conname, pg_get_constraintdef(oid), NULL, convalidated
        FROM pg_constraint WHERE connamespace = 'public'::regnamespace AND contype <> 'n'
        UNION ALL SELECT 'index', indrelid::regclass::text, indexrelid::regclass::text, pg_get_indexdef(indexrelid),
               NULL, indisvalid
        FROM pg_index JOIN pg_class ON pg_class.oid = indexrelid WHERE relnamespace = 'public'::regnamespace
        UNION ALL SELECT 'storage', relname, reloptions::text, '', NULL, NULL
        FROM pg_class WHERE relnamespace = 'public'::regnamespace AND reloptions IS NOT NULL
        UNION ALL SELECT 'function', proname, prosrc, '', NULL, NULL
        FROM pg_proc WHERE pronamespace = 'public'::regnamespace
        ORDER BY 1, 2, 3
        """,
    )


def names(url: str, kind: str) -> set[str]:
    """Return the names of all objects of a kind, such as "constraint" or "index"."""
    return {row[2] for row in structure(url) if row[0] == kind}


def others(url: str) -> list[tuple[Any, ...]]:
    """Return all non-library objects: tables, their foreign keys, views, triggers, functions, types and extensions."""
    ours = ", ".join(f"'{name}'" for name in (*library_triggers.TRIGGERS, *library_triggers.OF_NODE_STATES))
    beside = schema_helpers.rows(
        url,
        f"""
        SELECT 'view', viewname, definition FROM pg_views WHERE schemaname = 'public'
        UNION ALL SELECT 'trigger', tgname, concat(tgenabled, pg_get_triggerdef(oid)) FROM pg_trigger
        WHERE NOT tgisinternal AND tgname NOT IN ({ours})
        UNION ALL SELECT 'function', proname, prosrc FROM pg_proc WHERE pronamespace = 'public'::regnamespace
        AND oid NOT IN (SELECT tgfoid FROM pg_trigger WHERE tgname IN ({ours}))
        AND proname NOT IN ('mesh_log_change', 'mesh_delivery_hint') AND proname !~ '^mesh_.*_commits?$'
        UNION ALL SELECT 'extension', extname, extversion FROM pg_extension
        ORDER BY 1, 2
        """,
    )
    named = (*OTHER_TABLES, "-")  # The constraints of a domain have "-" as their table.
    theirs = [row for row in structure(url) if row[1] in named or row[3] == "ulid" or "REFERENCES regions" in row[3]]
    return beside + theirs


FIRST_LOG_INDEX = 1_000_000


def statements(number: int) -> list[tuple[str, list[Any]]]:
    """Return the legacy Go service's statements with their parameters. `number` must be unique for each round."""
    name, index, node = f"go-{number}", FIRST_LOG_INDEX + number, ulid("node", 0)
    puts = [
        (
            f"""INSERT INTO {table} ({key}, {column}) VALUES (%s, %s)
            ON CONFLICT ({key}) DO UPDATE SET {column} = EXCLUDED.{column}, updated_at = CURRENT_TIMESTAMP""",
            [name, value],
        )
        for table, key, column, value in (
            ("mesh_state", "key", "value", b"value"),
            ("mesh_node_state", "node_id", "state", Jsonb({"status": "active"})),
            ("mesh_routing_table", "destination", "route", Jsonb({"next_hop": "node-a"})),
            ("mesh_runtime_config", "key", "value", Jsonb(1)),
        )
    ]
    return [
        *puts,
        (
            """INSERT INTO mesh_messages (id, from_node, to_node, content, timestamp) VALUES (%s, %s, %s, %s, %s)
            ON CONFLICT (id) DO UPDATE SET from_node = EXCLUDED.from_node, to_node = EXCLUDED.to_node,
            content = EXCLUDED.content, timestamp = EXCLUDED.timestamp""",
            [name, "node-a", "node-b", b"content", 1_700_000_000],
        ),
        ("INSERT INTO mesh_consensus_log (term, index, entry) VALUES (9000000, %s, '{}')", [index]),
        ("SELECT term, index, entry FROM mesh_consensus_log WHERE index >= %s ORDER BY index LIMIT 10", [index]),
        (
            """SELECT route_id, source_node_id, target_node_id, route_cost FROM routes
            WHERE source_node_id = %s OR (target_node_id = %s AND route_bidirectional)""",
            [node, node],
        ),
        ("SELECT mesh_id, mesh_name, allow_join, status FROM mesh WHERE mesh_name = 'mesh'", []),
        ("INSERT INTO nodes (node_name, ip_address, port) VALUES (%s, '10.0.0.9', 8443)", [name]),
        ("UPDATE nodes SET status = 'STATUS_CONNECTED', updated = CURRENT_TIMESTAMP WHERE node_name = %s", [name]),
        (
            """INSERT INTO routes (source_node_id, target_node_id, route_latency)
            SELECT %s, node_id, 1.5 FROM nodes WHERE node_name = %s""",
            [node, name],
        ),
        ("INSERT INTO mesh (mesh_name, allow_join) VALUES (%s, true)", [name]),
        ("DELETE FROM routes WHERE target_node_id IN (SELECT node_id FROM nodes WHERE node_name = %s)", [name]),
        ("DELETE FROM nodes WHERE node_name = %s", [name]),
        ("DELETE FROM mesh_state WHERE key = %s", [name]),
        ("DELETE FROM mesh_messages WHERE id = %s", [name]),
    ]
