"""Calls of the functions that run a batch or a poll for one Citus worker. alembic/sql/0032.sql defines them.

Most calls return the same columns as the statement that they replace on a single server. Citus delegates a poll to the
worker of the name `anchor`. The other functions run on the coordinator, and so take the locks that Citus's maintenance
relies on.

The functions repeat the rules of `_features/messaging/sql/`, whose templates Citus can route only for one receiver at a
time.
"""

from __future__ import annotations

from mesh_storage._features.nodes.heartbeat_sql import NODE_STATES
from mesh_storage._postgres.statement import Plan, Statement


def _call(function: str, table: str = "", *, writes: bool = True, **types: str) -> Statement:
    arguments = "".join(f", :{name}" for name in types)
    # Citus delegates a poll only if its arguments are constants, so the arrays must not be wrapped in subqueries.
    sql = f"SELECT * FROM {function}(:anchor{arguments})"
    statement = Statement(sql, planned_by_length=True, plan=None, anchor="text", **types)
    statement.writes = writes
    if table:  # This passes the planner settings on to the workers.
        statement.plan = Plan.FORCED
        statement.tables = frozenset({table})
    return statement


WRITE_STATES = _call("mesh_worker_write_states", wait_ms="integer", merges="boolean", states="text")
"""Returns one row: arrays of the written node ids, merged states and creation times, and the time of the update."""
GET_STATES = Statement(
    f"SELECT {NODE_STATES.columns} FROM mesh_node_state WHERE node_id = ANY(:key)", planned_by_length=True, key="text[]"
)
DELIVERY_NUMBERS = Statement("SELECT mesh_delivery_numbers(:count)", count="integer")
SEND = _call(
    "mesh_worker_send",
    "mesh_deliveries",
    wait_ms="integer",
    id="text[]",
    from_node="text[]",
    to_node="text[]",
    content="bytea[]",
    timestamp="bigint[]",
    delay="interval[]",
    expires="interval[]",
    key="text[]",
    position="integer[]",
    numbers="bigint[]",
)
CLAIM = _call(
    "mesh_worker_claim",
    "mesh_deliveries",
    receiver="text[]",
    count="integer[]",
    lease="interval[]",
    attempts="bigint[]",
    largest="integer",
)
ACK = _call(
    "mesh_worker_ack",
    "mesh_deliveries",
    wait_ms="integer",
    receiver="text[]",
    message_id="text[]",
    token="bigint[]",  # noqa: S106
)
POLL = _call("mesh_worker_poll", writes=False, floor="timestamptz", receiver="text[]", limit="integer")
"""Returns no row if Citus could not delegate the call."""
