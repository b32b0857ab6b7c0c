"""How a receiver gets deliveries: under a lease, those that have been due for longest first."""

from __future__ import annotations

from collections.abc import Iterable
from operator import attrgetter
from typing import Any

from mesh_storage.aio.repositories.runtime.deliveries import AsyncDeliveryRepository
from mesh_storage.postgres import clock, low_water_marks
from mesh_storage.postgres.durations import Duration
from mesh_storage.postgres.low_water_marks import BEGINNING, queue_of
from mesh_storage.statements import checks, claiming, outcomes
from mesh_storage.statements import settling as sql
from mesh_storage.statements.claiming import Claimed
from mesh_storage.statements.deliveries import LEASE, MOST_ATTEMPTS, Delivery, check_lease, check_receivers
from mesh_storage.statements.pages import MAX_ROWS

_MOST_SWEEPS, _SWEPT = 11, 1_000
"""A claim that meets expired deliveries looks again so often, and from the second time on removes so many more."""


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
        as well; in a distributed database, one for each of them that gets something.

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
            "max_attempts": checks.integer("max_attempts", max_attempts, 1, MOST_ATTEMPTS),
            "counted": counted[0],
            "counted_again": counted[1],
        }
        limit = checks.integer("limit", limit, 1, MAX_ROWS)
        if not receivers:
            return []
        if len(receivers) == 1 or await self._takes_several():
            return await self._claim(receivers, limit, parameters)
        return await self._claim_one_by_one(receivers, limit, parameters)

    async def _claim_one_by_one(self, receivers: list[str], limit: int, parameters: dict[str, Any]) -> list[Claimed]:
        """Claim for several receivers by a statement for each that gets something."""
        claimed: list[Claimed] = []
        for ahead in (0, claiming.AHEAD, 2 * MAX_ROWS):  # others may be claiming the first ones
            looked_at = limit + ahead
            due = await self._transaction.fetch_all(
                claiming.DUE_BY_RECEIVER, {"receiver": receivers, "limit": looked_at}
            )
            for name, number in due:
                if left := min(number, limit - len(claimed)):
                    claimed += await self._claim([name], left, parameters)
            if len(claimed) == limit or sum(number for _, number in due) < looked_at:
                break
        return sorted(claimed, key=attrgetter("due_at"))

    async def _claim(self, receivers: list[str], limit: int, parameters: dict[str, Any]) -> list[Claimed]:
        """Claim by one statement for all receivers, beginning where the last look of this connection did."""
        queue, several = queue_of(receivers), len(receivers) > 1
        statement = claiming.CLAIM_OF_SEVERAL if several else claiming.CLAIM
        parameters["receiver"] = receivers if several else receivers[0]
        marks, left, sweeps = self._transaction.connection.low_water_marks, limit, 0
        claimed: dict[tuple[str, str], Claimed] = {}  # one whose lease lapses meanwhile is claimed again
        while left:
            floor, begun, asked = marks.of(queue), clock.now(), left
            rows = await self._with_messages(statement, {**parameters, "limit": left, "floor": floor})
            seconds = clock.now() - begun
            locked = [claiming.read_claimed(row) for row in rows]
            if locked:
                marks.note(queue, locked[0].due_at, floor, len(locked), seconds)
            elif floor == BEGINNING and seconds > low_water_marks.LONG_S:
                before = await self._fetch_value(claiming.BEFORE, seconds=clock.now() - begun)
                marks.note(queue, before, floor, 0, seconds)
            leased = await self._leased(locked)
            claimed |= {(each.delivery.receiver, each.delivery.message.id): each for each in leased}
            left = limit - len(claimed)
            if any(each.outcome == "expired" for each in locked):  # the next of its key may be due now
                if sweeps == _MOST_SWEEPS:
                    break
                if sweeps:  # there may be many, as for a device that was away
                    await self._expire(outcomes.EXPIRED_OF, {"receiver": receivers, "limit": _SWEPT})
                sweeps += 1
            elif len(rows) < asked and (floor == BEGINNING or not marks.begin_anew(queue)):
                break
        return sorted(claimed.values(), key=attrgetter("due_at"))  # a second look may have found earlier ones

    async def _leased(self, locked: list[Claimed]) -> list[Claimed]:
        """Return what was claimed, without what was set aside; remove what has expired or lost its message."""
        if gone := [each.delivery for each in locked if each.outcome == "gone"]:
            await self._drop(sql.DROP, [(each.receiver, each.message.id, each.token) for each in gone])
        if expired := [each.delivery for each in locked if each.outcome == "expired"]:
            leases = [(each.receiver, each.message.id, each.token) for each in expired]
            await self._keep_expired(await self._drop(sql.DROP, leases))
        return [each for each in locked if each.outcome == "leased"]
