"""Calls of the functions that run a batch or a poll for one Citus worker. alembic/sql/0032.sql defines them.

Most calls return the same columns as the statement that they replace on a single server. Citus delegates a poll to the
worker of the name `anchor`. The other functions run on the coordinator, and so take the locks that Citus's maintenance
relies on.

The functions repeat the rules of `_features/queue/sql/`, whose templates Citus can route only for one receiver at a
time.
"""

import threading

from mesh_storage._features.nodes.sql import NODE_STATES
from mesh_storage._postgres.channels import ACKNOWLEDGEMENTS
from mesh_storage._postgres.statement import Plan, Statement
from mesh_storage._util.clock import now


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
ACK.channels = ACKNOWLEDGEMENTS
POLL = _call("mesh_worker_poll", writes=False, floor="timestamptz", receiver="text[]", limit="integer")
"""Returns no row if Citus could not delegate the call."""

# Sequence numbers that a process has drawn in advance, so that a send to a worker needs no call to the coordinator.
# Numbers from a worker's clock or sequence could be higher than the next one that the coordinator gives to the same
# ordering key, and a sender of the previous release would not notice. A reserved number can only be too low, which
# its own sender detects with `enqueue.OVERTAKEN`.
_MAX_AGE_S = 1.0
"""Listings sort by sequence number, so this time limits how far they can deviate from the send order."""
_MIN_SIZE = 64
_MAX_SIZE = 10_000


class NumberReserve:
    """Ascending numbers, each of which is handed out once."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._numbers: list[int] = []
        self._used = 0
        self._drawn_at = self._discarded_at = 0.0

    def take(self, count: int) -> list[int] | None:
        """Return the next numbers, or None if the reserve must be refilled."""
        with self._lock:
            is_current = self._drawn_at > max(self._discarded_at, now() - _MAX_AGE_S)
            if not is_current or self._used + count > len(self._numbers):
                return None
            self._used += count
            return self._numbers[self._used - count : self._used]

    def choose_size(self, count: int) -> int:
        """Return how many numbers to draw, given the recent demand and the `count` that is needed now."""
        return min(count + max(_MIN_SIZE, 2 * self._used), _MAX_SIZE)

    def refill(self, numbers: list[int], drawn_at: float) -> None:
        """Replace the numbers with those of a query that began at `drawn_at`."""
        with self._lock:
            self._numbers = numbers
            self._used = 0
            self._drawn_at = drawn_at

    def discard(self) -> None:
        """Give up the numbers, because a delivery has got a higher one."""
        self._discarded_at = now()
