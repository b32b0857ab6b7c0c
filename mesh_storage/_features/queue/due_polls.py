"""The shared queries of long polls, which find newly due deliveries without reading the older backlog.

If callers may see different rows, such a query is only a hint for each of them.

A poll reads the index of due times from where the previous poll ended. That would miss a transaction that commits late,
because its deliveries are due from the time of their statement. The cursor therefore tracks the server's open
transactions, and goes back to the start of each one when it ends.

Under a listener that could select a tenant, the shared query runs without listeners and sees all tenants' deliveries.
Its result is only a hint: a woken caller claims in its own context, and may find nothing.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import lru_cache
from hashlib import sha256
from itertools import islice

from mesh_storage._features.queue.sql.common import statement
from mesh_storage._postgres.statement import Parameters, Row, Statement
from mesh_storage._util import clock
from mesh_storage.models.tables import STATE_OF_LISTS

MAX_NAMES = 20_000
"""The maximum number of new deliveries that one poll reads, and of receivers that it looks up."""
_OVERLAP = timedelta(seconds=0.25)
"""A statement may read the clock shortly before its transaction gets an id, so successive polls overlap."""

# A snapshot does not list the open transactions from `xmax` onward. `age` counts them without allocating an id.
_POSITION = """
    statement_timestamp(), pg_postmaster_start_time(), CAST(pg_current_snapshot() AS text),
    age(CAST(pg_snapshot_xmax(pg_current_snapshot()) AS xid))
"""

HINT = statement(
    f"""
    SELECT queue, NOT EXISTS (SELECT FROM pg_class WHERE relname = 'mesh_deliveries' AND oid <> queue),
        {_POSITION}, recent, looked_up
    FROM mesh_delivery_hint(:floor, :receiver, {MAX_NAMES})
    """,
    receiver="text[]",
)
"""Selects the table's OID, whether its name is unique, and the columns of `POLL` with checksums in place of receivers.

It returns no row if deliveries may be hidden from it.
"""
_TABLE = "CAST(CAST('mesh_deliveries' AS regclass) AS oid)"
_SCOPE = f"""
    {_TABLE}, row_security_active({_TABLE}) OR row_security_active(CAST('mesh_messages' AS regclass))
    OR NOT has_table_privilege({_TABLE}, 'SELECT')
"""
SCOPE = statement(f"SELECT {_SCOPE}, true")
"""The variant of `PROBE` for a distributed database, where a worker would answer a query that reads deliveries."""
PROBE = statement(
    f"""
    SELECT {_SCOPE}, EXISTS (
        SELECT FROM unnest(:receiver) AS name CROSS JOIN LATERAL (
            SELECT FROM mesh_deliveries
            WHERE receiver = name AND state IN ('queued', 'leased') AND available_at <= statement_timestamp()
            ORDER BY available_at, seq LIMIT 1
        ) AS due
    )
    """
)
"""Selects the caller's table of deliveries, whether policies apply to the caller, and whether a delivery may be due."""

_TURNS = 15
"""The number of callers that each of the two queues may wake per poll."""
_MIN_DELAY_S = 0.2
_MAX_DELAY_S = 5.0


def build_poll(tables: Mapping[str, str]) -> Statement:
    """Return the query for the receivers of deliveries that became due since `floor`, or are due for given receivers.

    `tables` maps each table of deliveries to the condition that it stores the receiver `name`.
    """
    recent = " UNION ALL ".join(
        f"""(
            SELECT CAST(receiver AS text) FROM {table} WHERE {STATE_OF_LISTS} IN ('queued', 'leased')
            AND available_at >= (SELECT :floor) AND available_at <= (SELECT statement_timestamp())
            ORDER BY available_at, seq LIMIT (SELECT {MAX_NAMES})
        )"""
        for table in tables
    )
    looked_up = " UNION ALL ".join(
        f"""
        SELECT name FROM unnest(:receiver) AS name CROSS JOIN LATERAL (
            SELECT FROM {table}
            WHERE receiver = name AND state IN ('queued', 'leased') AND available_at <= statement_timestamp()
            ORDER BY available_at, seq LIMIT (SELECT 1000)
        ) AS due WHERE {stores_name}
        """
        for table, stores_name in tables.items()
    )
    if len(tables) > 1:
        recent += f" LIMIT {MAX_NAMES}"
    return statement(f"SELECT {_POSITION}, ARRAY({recent}), ARRAY({looked_up})")


POLL = build_poll({"mesh_deliveries": "true"})


class DueCursor:
    """The position of one sequence of polls."""

    def __init__(self, skew: timedelta = timedelta(0)) -> None:
        self._overlap = _OVERLAP + skew
        self._floor: datetime | None = None
        self._polled_at: datetime | None = None
        self._server_start: object = None
        self._open: dict[int, datetime | None] = {}
        """For each open transaction, the last time at which it had not begun to write, if that is known."""
        self.has_gap = False
        """Whether a delivery may have been skipped, so that all waiting receivers have to be looked up."""

    def parameters(self, receivers: list[str]) -> Parameters:
        return {"floor": self._floor, "receiver": receivers}

    def advance(self, row: Row) -> Counter[str]:
        """Move past the result of `POLL`, and return a lower bound on the due deliveries of each receiver in it."""
        now, server_start, snapshot, unlisted, recent, looked_up = row
        previous = self._polled_at
        self.has_gap = len(recent) >= MAX_NAMES
        if previous is not None and (server_start != self._server_start or now < previous):
            self.has_gap = True  # The server or a worker's shards have changed, or the clock has been set back.
            self._open.clear()
            previous = None
        _, xmax, listed = str(snapshot).split(":")
        open_ids = [*map(int, filter(None, listed.split(","))), *range(int(xmax), int(xmax) + min(unlisted, MAX_NAMES))]
        still_open = {xid: self._open.pop(xid, previous) for xid in open_ids}
        starts_of_ended = self._open.values()
        self.has_gap |= None in starts_of_ended
        self._floor = min([now, *filter(None, starts_of_ended)]) - self._overlap
        self._open = still_open
        self._polled_at = now
        self._server_start = server_start
        return Counter[str](recent) | Counter[str](looked_up)


@dataclass(slots=True)
class CallerScope:
    """What a long poll has learned about the rows that its caller sees."""

    receivers: tuple[str, ...]
    table: int | None = None
    """The OID of the caller's `mesh_deliveries`, which differs between tenants that have their own schemas."""
    is_restricted: bool = True
    is_expecting: bool = False
    """Whether the hint has just announced a delivery, so that the claim needs no probe."""
    misled_at: float | None = None
    """When the hint first announced a delivery that this caller did not get, from `clock.now()`."""


class ChecksumIndex:
    """The waiting receivers by the checksum that `HINT` returns for them."""

    def __init__(self) -> None:
        self._names: dict[int, tuple[str, ...]] = {}

    def add(self, name: str) -> None:
        checksum = compute_checksum(name)
        if name not in (names := self._names.get(checksum, ())):
            self._names[checksum] = (*names, name)

    def discard(self, name: str) -> None:
        checksum = compute_checksum(name)
        if others := tuple(other for other in self._names.pop(checksum, ()) if other != name):
            self._names[checksum] = others

    def find(self, checksums: Iterable[int]) -> list[str]:
        return [name for checksum in checksums for name in self._names.get(checksum, ())]


def compute_checksum(name: str) -> int:
    """Return 20 bits of a digest, with which one in 200 unrelated deliveries wakes one of 5,000 waiting receivers."""
    return int(sha256(name.encode()).hexdigest()[:5], 16)


class PollBudget[T]:
    """The callers that wait for their turn to look for deliveries themselves, in arrival order."""

    def __init__(self) -> None:
        self._urgent: dict[T, None] = {}
        self._ready_at: dict[T, float] = {}

    def add_urgent(self, caller: T) -> None:
        """Queue a caller that may have a new delivery, so that it does not wait behind routine checks."""
        self._urgent[caller] = None

    def add(self, caller: T, delay: float = 0.0) -> None:
        """Queue a routine check, unless the caller already waits for one."""
        self._ready_at.setdefault(caller, clock.now() + min(max(delay, _MIN_DELAY_S), _MAX_DELAY_S))

    def discard(self, caller: T) -> None:
        self._urgent.pop(caller, None)
        self._ready_at.pop(caller, None)

    def take(self) -> list[T]:
        """Remove and return the callers whose turn has come."""
        now = clock.now()
        ready = (caller for caller, ready_at in self._ready_at.items() if ready_at <= now)
        callers = [*islice(self._urgent, _TURNS), *islice(ready, _TURNS)]
        for caller in callers:
            self.discard(caller)
        return callers


@lru_cache(maxsize=256)
def build_shard_poll(*shards: tuple[str, int, int]) -> Statement:
    """Return the poll of a Citus worker's shards. It needs no guard, because it only tells callers when to claim."""
    # A connection recognizes a prepared statement by its identity, so the statement is cached.
    return build_poll(
        {table.replace(":", r"\:"): f"hashtext(name) BETWEEN {low} AND {high}" for table, low, high in shards}
    )
