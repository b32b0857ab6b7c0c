"""The shared query of long polls whose callers may see different rows, and what it can tell each of them.

Under a listener that could select a tenant, the shared query runs without listeners and sees all tenants' deliveries.
Its result is only a hint: a woken caller claims in its own context, and may find nothing.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from hashlib import sha256
from itertools import islice
from typing import Generic, TypeVar

from mesh_storage._queue.due_cursor import MAX_NAMES, POSITION
from mesh_storage._queue.sql.common import statement
from mesh_storage._util import clock

HINT = statement(
    f"""
    SELECT queue, NOT EXISTS (SELECT FROM pg_class WHERE relname = 'mesh_deliveries' AND oid <> queue),
        {POSITION}, recent, looked_up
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
T = TypeVar("T")

_TURNS = 15
"""The number of callers that each of the two queues may wake per poll."""
_MIN_DELAY_S = 0.2
_MAX_DELAY_S = 5.0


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


class PollBudget(Generic[T]):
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
