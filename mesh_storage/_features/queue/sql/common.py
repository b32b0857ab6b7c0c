"""Helpers shared by the delivery statements: parameter types, and lookups by primary key."""

import re
from typing import Protocol

from mesh_storage._postgres.query_plans import as_filter, in_shard, seek, seek_next
from mesh_storage._postgres.statement import Plan, Statement
from mesh_storage.models.tables import HAS_LISTED_STATE, STATE_OF_LISTS

_TYPES = {
    **dict.fromkeys(("token", "next_token", "floor_seq"), "bigint"),
    **dict.fromkeys(("floor", "stored_at", "settled_at"), "timestamptz"),
}
_ELEMENTS = {
    **dict.fromkeys(("id", "message_id", "receiver", "receivers", "from_node", "to_node", "key"), "text"),
    **dict.fromkeys(("token", "seq", "attempts", "timestamp", "position", "count"), "bigint"),
    "state": "text",
    "delivery": "text",
    "content": "bytea",
    "share": "float",
    "delay": "interval",
    "lease": "interval",
    "expires": "interval",
    "at": "timestamptz",
}
_OF_ARRAYS = re.compile(r"(?:unnest|ANY)\((:[\w:, ]+)\)")


class ByReceivers(Protocol):
    """A statement with two variants.

    With `many_receivers`, its parameter `receiver` is an array, which only a single server accepts. Otherwise, it is
    one name, so that Citus can send the statement to one shard.
    """

    def __call__(self, *, many_receivers: bool) -> Statement: ...


def statement(sql: str, *, planned_by_length: bool = False, plan: Plan | None = None, **types: str) -> Statement:
    """Build a statement, inferring parameter types from their names. Parameters of `unnest` and `ANY` are arrays."""
    arrays = {name: f"{_ELEMENTS[name]}[]" for name in re.findall(r"\w+", " ".join(_OF_ARRAYS.findall(sql)))}
    return Statement(sql, planned_by_length=planned_by_length, plan=plan, **(_TYPES | arrays | types))


def is_delivery(row: str, condition: str = "true", *, many_receivers: bool) -> str:
    """Return the condition that `d` has the primary key in `row`, and meets `condition`.

    Unless the statement is for many receivers, the receiver is the parameter `:receiver`.
    """
    receiver = _receiver_of(row, "message_id", many_receivers=many_receivers)
    key = f"{seek('d.message_id', f'{row}.message_id')} AND d.receiver = {receiver}"
    return f"{key} AND {as_filter(condition)}" + ("" if many_receivers else f" AND {in_shard('d.receiver')}")


def is_lane(row: str, *, many_receivers: bool) -> str:
    """Return the condition that `lane` is the ordering group of `row`."""
    key = f"{seek('lane.receiver', _receiver_of(row, 'key', many_receivers=many_receivers))} AND lane.key = {row}.key"
    return key + ("" if many_receivers else f" AND {in_shard('lane.receiver')}")


def _receiver_of(row: str, column: str, *, many_receivers: bool) -> str:
    if many_receivers:
        return f"{row}.receiver"
    # A value that did not depend on `row` would let the planner begin by searching the whole index for it.
    return f"CASE WHEN {row}.{column} IS NOT NULL THEN CAST(:receiver AS text) END"


def is_listed(state: str, receiver: str = ":receiver") -> str:
    """Return the condition for a receiver's deliveries in a stored state, which must be ordered by `receiver, seq`."""
    return f"{STATE_OF_LISTS} = {state} AND {HAS_LISTED_STATE} AND {seek_next('receiver', receiver)}"


def lock_lanes(deliveries: str, *, many_receivers: bool) -> str:
    """Return the query that locks the ordering groups of the deliveries `d`, which a FROM and WHERE clause select."""
    return f"""
        SELECT locked.key FROM (
            SELECT d.receiver, d.key FROM {deliveries} AND {as_filter("length(d.key) >= 0")}
            GROUP BY d.receiver, d.key ORDER BY d.receiver COLLATE "C", d.key COLLATE "C"
        ) AS keyed CROSS JOIN LATERAL (
            SELECT key FROM mesh_delivery_lanes AS lane
            WHERE {is_lane("keyed", many_receivers=many_receivers)} FOR UPDATE
        ) AS locked
    """


def find_message(columns: str, message_id: str, to_node: str | None = None) -> str:
    """Return the query for the message `m` with an id. In a distributed database, thousands may have the same id."""
    of_node = "" if to_node is None else f"AND {in_shard('m.to_node', to_node)}"
    return f"SELECT {columns} FROM mesh_messages AS m WHERE {seek('m.id', message_id)} {of_node} ORDER BY m.id LIMIT 1"


def find_messages(columns: str, condition: str = "true", ids: str = ":id") -> str:
    """Return the query for the messages `m` with the ids in an array."""
    return f"SELECT {columns} FROM mesh_messages AS m WHERE m.id = ANY({ids}) AND {condition} ORDER BY m.id"


LANES_ARE_LOCKED = "(SELECT count(*) FROM lanes) >= 0"
"""An always-true condition that forces the server to run the CTE `lanes` to completion first."""
LOCK_IN_ORDER = 'ORDER BY receiver COLLATE "C", message_id COLLATE "C" FOR UPDATE'
"""SQL clause that locks deliveries in the order that `messaging.types.by_receiver` returns them.

Every call that waits for locks takes them in the same order: rows of `mesh_delivery_lanes`, then deliveries, then
messages, and finally outcomes.
"""
