"""The rows among which the cases run. Each kind has `size` rows, so a wrong index reads more in a larger database."""

ITEMS = 20
"""The number of items in a bulk call or a page."""


def choose_numbers(size):
    """Return the numbers of the rows that the cases use. A scan from either end reaches them late."""
    return range(size // 2, size // 2 + min(ITEMS, size // 2))


def list_tables(admin):
    """Return the library's tables, except those that always have one row."""
    rows = admin.execute("SELECT tablename FROM pg_tables WHERE schemaname = 'public'")
    return sorted({name for (name,) in rows} - {"mesh_alembic_version", "mesh_revision", "mesh_changes_epoch"})


def sql_id(kind, number="n"):
    return f"'{kind}_' || lpad(({number})::text, 26, '0')"


def render_deliveries(message, receiver, state, *, key="NULL", due="-1 hour", expires="NULL", where="true"):
    return f"""
        INSERT INTO mesh_deliveries (message_id, receiver, state, key, token, attempts, available_at, expires_at)
        SELECT {message}, {receiver}, '{state}', {key}, n, 1, now() + interval '{due}' + n * interval '1 ms', {expires}
        FROM numbers WHERE {where}
    """


# In `numbers`, `padded` is `n` with five digits, and `chosen` marks the rows that the cases use.
_MESSAGE, _HEAD, _NEXT, _NODE, _KEY = (f"'{kind}-' || padded" for kind in ("msg", "head", "next", "node", "key"))
_ENTRY_KEY = "CASE WHEN chosen THEN 'key-' || first || '/' ELSE 'key-' END || padded"
_TOMORROW = "now() + interval '1 day'"
_INSERTS = (
    f"""INSERT INTO mesh (mesh_id, mesh_name, allow_join, mesh_join_key_hash)
        SELECT {sql_id("mesh")}, 'mesh-' || padded, true, 'scrypt$2$1$1$00$00' FROM numbers""",
    # Mesh 1 has most nodes. The chosen nodes have their own mesh, status, region and label.
    f"""INSERT INTO nodes (node_id, node_name, ip_address, status, region_id, mesh_id, mesh_labels, created)
        SELECT {sql_id("node")}, {_NODE}, '10.0.0.1', CASE WHEN chosen THEN 'STATUS_RARE' ELSE 'STATUS_ACTIVE' END,
            {sql_id("region", "chosen::int")}, {sql_id("mesh", "CASE WHEN chosen THEN first::int ELSE 1 END")},
            jsonb_build_object('site', CASE WHEN chosen THEN 'rare' ELSE 'common' END), to_timestamp(n)
        FROM numbers""",
    f"""INSERT INTO routes (route_id, source_node_id, target_node_id, route_bidirectional)
        SELECT {sql_id("route")}, {sql_id("node")}, {sql_id("node", "n % size + 1")}, n % 2 = 0 FROM numbers""",
    f"""INSERT INTO mesh_node_state (node_id, state, updated_at, lost_at)
        SELECT {sql_id("node")}, '{{}}', now() - interval '1 hour', CASE WHEN n % 2 = 0 THEN now() END FROM numbers""",
    f"INSERT INTO mesh_state (key, value, expires_at) SELECT {_ENTRY_KEY}, '', {_TOMORROW} FROM numbers",
    f"INSERT INTO mesh_runtime_config (key, value, expires_at) SELECT {_ENTRY_KEY}, '1', {_TOMORROW} FROM numbers",
    f"INSERT INTO mesh_routing_table (destination, route) SELECT {_ENTRY_KEY}, '1' FROM numbers",
    # The oldest messages have no deliveries.
    """INSERT INTO mesh_messages (id, from_node, to_node, content, timestamp)
       SELECT 'stored-' || padded, CASE WHEN chosen THEN 'rare' ELSE 'api' END,
           CASE WHEN chosen THEN 'rare' ELSE 'busy' END, '', n FROM numbers""",
    """INSERT INTO mesh_messages (id, from_node, to_node, content, timestamp, queued)
       SELECT kind || padded, 'api', 'busy', ''::bytea, 100000 + n, true
       FROM numbers, unnest(ARRAY['msg-', 'head-', 'next-']) AS kind
       UNION ALL SELECT 'broadcast', 'api', 'fleet', '', 200000, true""",
    render_deliveries("'broadcast'", _NODE, "queued"),
    render_deliveries(_MESSAGE, "'busy'", "queued", due="-2 hours"),
    render_deliveries(_MESSAGE, "'worker'", "leased", due="1 day"),
    render_deliveries(_MESSAGE, _NODE, "leased", due="1 day", expires=_TOMORROW),
    render_deliveries(_MESSAGE, "'later'", "queued", due="2 days"),
    render_deliveries(_MESSAGE, "'failing'", "dead"),
    render_deliveries(_HEAD, "'few'", "dead", key=_KEY, where="chosen"),
    # One receiver with many keys, many receivers with one key, and one long ordering group.
    render_deliveries(_HEAD, "'keyed'", "leased", key=_KEY, due="1 day"),
    render_deliveries(_NEXT, "'keyed'", "waiting", key=_KEY, where="chosen"),
    render_deliveries(_HEAD, _NODE, "leased", key="'key'", due="1 day"),
    render_deliveries(_NEXT, _NODE, "waiting", key="'key'", where="chosen"),
    render_deliveries(_NEXT, "'ordered'", "queued", key="'key'", where="n = 1"),
    render_deliveries(_NEXT, "'ordered'", "waiting", key="'key'", where="n > 1"),
    """INSERT INTO mesh_delivery_lanes (receiver, key)
       SELECT DISTINCT receiver, key FROM mesh_deliveries WHERE key IS NOT NULL ORDER BY 1, 2""",
    *(
        f"""INSERT INTO mesh_outcomes (message_id, receiver, state, token, settled_at, result)
            SELECT {pair}, 'done', n, now(), '' FROM numbers"""
        for pair in (f"'broadcast', {_NODE} || '-done'", f"{_MESSAGE}, 'done'")
    ),
    # The default Raft group and the group "long" have long logs. Each of the others has one entry.
    "INSERT INTO mesh_consensus_log (term, index, entry) SELECT 1, n, '{}' FROM numbers",
    """INSERT INTO mesh_consensus_entries (group_name, index, term, entry)
       SELECT 'long', n, 1, '{}'::jsonb FROM numbers UNION ALL SELECT 'group-' || padded, 1, 1, '{}' FROM numbers""",
    """INSERT INTO mesh_consensus_groups (group_name)
       SELECT 'group-' || padded FROM numbers UNION ALL VALUES (''), ('long') ON CONFLICT DO NOTHING""",
    """INSERT INTO mesh_consensus_state (group_name, version, term, last_index, last_term)
       SELECT group_name, version, 1, CASE WHEN group_name IN ('', 'long') THEN size ELSE 1 END, 1
       FROM mesh_consensus_groups, generate_series(0, 1) AS version, numbers WHERE n = 1 ON CONFLICT DO NOTHING""",
)


def fill(admin, size):
    """Insert the rows. The triggers fill the change log."""
    insert(admin, size, _INSERTS)


def insert(admin, size, statements):
    chosen = choose_numbers(size)
    numbers = f"""
        SELECT n, lpad(n::text, 5, '0') AS padded, n BETWEEN {chosen[0]} AND {chosen[-1]} AS chosen,
            '{chosen[0]:05}' AS first, {size} AS size
        FROM generate_series(1, {size}) AS n
    """
    admin.execute("DISCARD PLANS")
    for statement in statements:
        admin.execute(f"WITH numbers AS ({numbers}) {statement}")
