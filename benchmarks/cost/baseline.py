"""The counted calls in handwritten SQL. Each one borrows a connection from a psycopg pool, and returns named tuples."""

import itertools
from collections.abc import Callable
from typing import Any

from psycopg.rows import namedtuple_row
from psycopg.types.json import Jsonb, set_json_dumps, set_json_loads
from psycopg_pool import ConnectionPool
from pydantic_core import from_json, to_json

from benchmarks.cost.calls import CONTENT, DOCUMENT, NODE, ROWS, Call, new_name
from mesh_storage.models.base import new_id, new_ids

_NODES = "nodes (node_id, node_name, ip_address)"


def build_calls(url: str) -> dict[str, Call]:
    """Return the calls by name."""
    set_json_dumps(to_json)
    set_json_loads(from_json)
    options = {"prepare_threshold": 0, "options": "-c timezone=UTC"}
    pools = {mode: ConnectionPool(url, min_size=1, open=True, kwargs=options | {"autocommit": mode}) for mode in (0, 1)}
    new_index = itertools.count(ROWS + 1).__next__

    def unit(work: Callable[[Any], object], *, autocommit: bool = False) -> Call:
        def borrow() -> None:
            with pools[autocommit].connection() as connection:
                work(connection.cursor(binary=True, row_factory=namedtuple_row).execute)

        return borrow

    def read(sql: str, *values: object) -> Call:
        return unit(lambda execute: execute(sql, values).fetchall(), autocommit=True)

    def write(sql: str, build_values: Call, *, autocommit: bool = False) -> Call:
        return unit(lambda execute: execute(sql, build_values()).fetchall(), autocommit=autocommit)

    def update(execute: Any) -> None:
        port, version, *_ = execute(
            "SELECT port AS p, version AS v, * FROM nodes WHERE node_id = %s", [NODE]
        ).fetchone()
        sql = "UPDATE nodes SET port = %s, updated = now() WHERE node_id = %s AND version = %s RETURNING *"
        execute(sql, [port + 1, NODE, version]).fetchone()

    def claim_and_ack(execute: Any) -> None:
        sql = """
            UPDATE mesh_deliveries AS d SET state = 'leased', attempts = attempts + 1, token = token + 1,
                available_at = now() + interval '5 minutes'
            FROM mesh_messages AS m WHERE m.id = d.message_id AND (d.message_id, d.receiver) = (
                SELECT message_id, receiver FROM mesh_deliveries
                WHERE receiver = %s AND state IN ('queued', 'leased') AND available_at <= now()
                ORDER BY available_at, seq LIMIT 1 FOR UPDATE SKIP LOCKED
            ) RETURNING d.message_id, d.receiver, d.token, d.attempts, m.*"""
        claimed = execute(sql, ["b"]).fetchone()
        execute("DELETE FROM mesh_deliveries WHERE message_id = %s AND receiver = %s AND token = %s", claimed[:3])

    def add(target: str, count: int, *build_ids: Call) -> Call:
        arrays = ", ".join(["%b::text[]"] * (len(build_ids) + 2))
        return write(
            f"INSERT INTO {target} SELECT * FROM unnest({arrays}) RETURNING *",
            lambda: [*(build() for build in build_ids), [new_name() for _ in range(count)], ["192.0.2.1"] * count],
        )

    return {
        "get message": read("SELECT * FROM mesh_messages WHERE id = %s", "1"),
        "store message": write(
            "INSERT INTO mesh_messages (id, from_node, to_node, content) VALUES (%s, %s, %s, %s) "
            "ON CONFLICT DO NOTHING RETURNING timestamp, created_at",
            lambda: (new_name(), "a", "c", CONTENT),
        ),
        "get state": read("SELECT * FROM mesh_state WHERE key = %s AND (expires_at <= now()) IS NOT TRUE", "1"),
        "put state": write(
            "INSERT INTO mesh_state (key, value) VALUES (%s, %s) ON CONFLICT (key) "
            "DO UPDATE SET value = excluded.value, updated_at = now() RETURNING created_at, updated_at, version",
            lambda: ("2", CONTENT),
        ),
        "heartbeat (direct)": write(
            "INSERT INTO mesh_node_state (node_id, state) VALUES (%s, %s) ON CONFLICT (node_id) "
            "DO UPDATE SET state = excluded.state, updated_at = now(), lost_at = NULL RETURNING created_at, updated_at",
            lambda: (NODE, Jsonb(DOCUMENT)),
            autocommit=True,
        ),
        "append log entry": write(  # Unlike the library, this does not maintain the hard state.
            "INSERT INTO mesh_consensus_log (term, index, entry) SELECT %(term)s, %(index)s, %(entry)s "
            "FROM (SELECT term, index FROM mesh_consensus_log ORDER BY index DESC LIMIT 1) AS last "
            "WHERE last.index = %(index)s - 1 AND last.term <= %(term)s RETURNING created_at",
            lambda: {"term": 1, "index": new_index(), "entry": Jsonb(DOCUMENT)},
        ),
        "read 100 log entries": read(
            "SELECT * FROM mesh_consensus_log WHERE index BETWEEN %s AND %s ORDER BY index", 1, 100
        ),
        "look up route": read("SELECT * FROM mesh_routing_table WHERE destination = %s", "1"),
        "get node": read("SELECT * FROM nodes WHERE node_id = %s", NODE),
        "get and update node": unit(update),
        "page of 50 devices": read(
            "SELECT * FROM devices WHERE status = %s AND port > %s AND platform = %s ORDER BY name, id LIMIT 51",
            *("new", 0, "linux"),
        ),
        "claim and ack (direct)": unit(claim_and_ack, autocommit=True),
        # The ids come from the function that the library uses for this number of nodes.
        "add 100 nodes": add(_NODES, 100, lambda: [new_id("node") for _ in range(100)]),
        "add 1,000 nodes": add(_NODES, 1000, lambda: new_ids("node", 1000)),
        "add 1,000 devices": add("devices (name, ip_address)", 1000),
    }
