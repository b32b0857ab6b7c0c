"""How a receiver gets deliveries: under a lease, those that have been due for longest first."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import filterfalse
from operator import attrgetter
from typing import Any

from mesh_storage.aio.repositories.delivery_queue import AsyncDeliveryRepository
from mesh_storage.messaging.sql import claim as claim_sql
from mesh_storage.messaging.sql import discard as discard_sql
from mesh_storage.messaging.sql import outcomes
from mesh_storage.messaging.sql.claim import Claimed
from mesh_storage.messaging.types import LEASE, MOST_ATTEMPTS, Delivery, check_lease, check_receivers
from mesh_storage.postgres import scan_hints
from mesh_storage.postgres.scan_hints import BEGINNING, queue_of
from mesh_storage.postgres.statement import Row, Statement
from mesh_storage.tables import validation
from mesh_storage.tables.pagination import MAX_ROWS
from mesh_storage.util import clock
from mesh_storage.util.durations import Duration

_SWEPT = 10_000
"""The maximum number of deliveries that one sweep for expired, orphaned or exhausted deliveries examines."""


class AsyncClaiming(AsyncDeliveryRepository):
    """The deliveries that are due."""

    async def claim(
        self,
        receiver: str | Iterable[str],
        *,
        limit: int = 1,
        lease: Duration = LEASE,
        max_attempts: int = 10,
    ) -> list[Delivery]:
        """Claim up to `limit` (at most 10,000) deliveries that are due, those that have been due for longest first.

        From the commit on, nobody else gets them until the lease is over. One that was claimed `max_attempts` times and
        never acknowledged is set aside as dead instead. `receiver` may be up to 10,000 names, which cost one statement
        as well; in a distributed database, one for each of them that gets something. A claim never waits for a row
        lock: it skips the deliveries and ordering keys that other transactions have locked.

        Raises:
            InvalidInputError: An argument is invalid; names it.
        """
        claimed = await self._claim_for(check_receivers("receiver", receiver), limit, lease, max_attempts, (1, 1))
        return [each.delivery for each in claimed]

    async def _claim_for(
        self, receivers: list[str], limit: int, lease: Duration, max_attempts: int, counted: tuple[int, int]
    ) -> list[Claimed]:
        """Claim; `counted` is what is added to the attempts of a queued delivery, and of one whose lease has lapsed."""
        parameters = {
            "lease": check_lease(lease),
            "max_attempts": validation.integer("max_attempts", max_attempts, 1, MOST_ATTEMPTS),
            "counted": counted[0],
            "counted_again": counted[1],
        }
        limit = validation.integer("limit", limit, 1, MAX_ROWS)
        if not receivers:
            return []
        if len(receivers) == 1 or await self._takes_several():
            return await self._claim(receivers, limit, parameters)
        return await self._claim_one_by_one(receivers, limit, parameters)

    async def _claim_one_by_one(self, receivers: list[str], limit: int, parameters: dict[str, Any]) -> list[Claimed]:
        """Claim for several receivers by a statement for each that gets something."""
        claimed: list[Claimed] = []
        for ahead in (0, claim_sql.AHEAD, 2 * MAX_ROWS):  # others may be claiming the first ones
            looked_at = limit + ahead
            due = await self._transaction.fetch_all(
                claim_sql.DUE_BY_RECEIVER, {"receiver": receivers, "limit": looked_at}
            )
            for name, number in due:
                if left := min(number, limit - len(claimed)):
                    claimed += await self._claim([name], left, parameters)
            if len(claimed) == limit or sum(number for _, number in due) < looked_at:
                break
        return sorted(claimed, key=attrgetter("due_at"))

    async def _claim(self, receivers: list[str], limit: int, parameters: dict[str, Any]) -> list[Claimed]:
        """Claim with one statement for all receivers, starting at the low-water mark of this connection.

        A scan that meets undeliverable deliveries removes them and is repeated. If the next scan meets more, or if
        another transaction blocks their removal, one sweep removes all that it can, and later scans skip the rest.
        """
        queue, several = queue_of(receivers), len(receivers) > 1
        statement = claim_sql.CLAIM_OF_SEVERAL if several else claim_sql.CLAIM
        parameters["receiver"] = receivers if several else receivers[0]
        marks, left = self._transaction.connection.low_water_marks, limit
        has_discarded = has_buried = has_swept = False
        claimed: dict[tuple[str, str], Claimed] = {}  # one whose lease lapses meanwhile is claimed again
        while left:
            floor, begun, asked = marks.of(queue), clock.now(), left
            locked = await self._scan(statement, {**parameters, "limit": left, "floor": floor})
            seconds = clock.now() - begun
            if locked:
                marks.note(queue, locked[0].due_at, floor, len(locked), seconds)
            elif floor == BEGINNING and seconds > scan_hints.LONG_S:
                before = await self._fetch_value(claim_sql.BEFORE, seconds=clock.now() - begun)
                marks.note(queue, before, floor, 0, seconds)
            leased = [each for each in locked if each.outcome == "leased"]
            claimed |= {(each.delivery.receiver, each.delivery.message.id): each for each in leased}
            left = limit - len(claimed)
            if any(each.outcome == "dead" for each in locked):
                if has_buried:
                    await self._bury_exhausted(receivers, left, parameters["max_attempts"])
                has_buried = True
            if undeliverable := [each for each in locked if each.outcome in ("expired", "gone")]:
                is_blocked = await self._discard_claimed(undeliverable) < len(undeliverable)
                if (has_discarded or is_blocked) and not has_swept:
                    if await self._sweep(receivers, undeliverable) == _SWEPT:
                        break  # The next claim continues, which limits the duration of this one.
                    several, parameters["receiver"] = await self._receiver_parameter(receivers)
                    statement, has_swept = claim_sql.CLAIM_DELIVERABLE[several], True
                has_discarded = True
            elif len(locked) < asked and (floor == BEGINNING or not marks.begin_anew(queue)):
                break
        return sorted(claimed.values(), key=attrgetter("due_at"))  # a second look may have found earlier ones

    async def _scan(self, statement: Statement, parameters: dict[str, Any]) -> list[Claimed]:
        """Run a claim statement, and fetch the messages that it could not join, except those of expired deliveries."""
        rows = await self._transaction.fetch_all(statement, parameters)
        if lacking := claim_sql.lacking_message_ids(filterfalse(claim_sql.has_expired, rows)):
            rows = await self._add_messages(rows, lacking)
        return [claim_sql.read_claimed(row) for row in rows]

    async def _discard_claimed(self, undeliverable: list[Claimed]) -> int:
        """Remove the expired and orphaned deliveries that a scan has met, and return the number removed."""
        expired = [_identity(each) for each in undeliverable if each.outcome == "expired"]
        orphaned = {_identity(each): each.due_at for each in undeliverable if each.outcome == "gone"}
        removed = await self._discard(discard_sql.DISCARD_ORPHANED, [*orphaned])
        if len(removed) < len(orphaned):
            await self._for_claims(discard_sql.RELEASE, [(*claim, due_at) for claim, due_at in orphaned.items()])
        return len(removed) + await self._discard_expired(expired)

    async def _sweep(self, receivers: list[str], met: list[Claimed]) -> int:
        """Remove undeliverable deliveries of `receivers` in bulk, and return the number of expired ones removed.

        No index finds orphaned deliveries, so the sweep searches for them only if the last scan has `met` one.
        """
        if any(each.outcome == "gone" for each in met):
            several, receiver = await self._receiver_parameter(receivers)
            parameters = {"receiver": receiver, "limit": _SWEPT}
            orphaned = await self._transaction.fetch_all(discard_sql.FIND_ORPHANED[several], parameters)
            await self._discard(discard_sql.DISCARD_ORPHANED, orphaned)
        several = len(receivers) > 1
        parameters = {"receiver": receivers if several else receivers[0], "limit": _SWEPT}
        return await self._discard_expired(await self._transaction.fetch_all(outcomes.EXPIRED_OF[several], parameters))

    async def _bury_exhausted(self, receivers: list[str], wanted: int, max_attempts: int) -> None:
        """Dead-letter the deliveries without attempts left that precede the next `wanted` claimable deliveries."""
        several, receiver = await self._receiver_parameter(receivers)
        parameters = {"receiver": receiver, "limit": _SWEPT, "wanted": wanted, "max_attempts": max_attempts}
        await self._transaction.execute(claim_sql.BURY_EXHAUSTED[several], parameters)

    async def _receiver_parameter(self, receivers: list[str]) -> tuple[bool, list[str] | str]:
        """Return the form of a statement and its `receiver`; in a distributed database, `receivers` has one name."""
        several = await self._takes_several()
        return several, receivers if several else receivers[0]


def _identity(claimed: Claimed) -> Row:
    return claimed.delivery.receiver, claimed.delivery.message.id, claimed.delivery.token
