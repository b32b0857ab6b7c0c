"""What the worker loop does with deliveries beside `messages`: an attempt counts from when it is begun."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime, timedelta

from mesh_storage.aio.repositories.runtime.deliveries import AsyncDeliveryRepository
from mesh_storage.postgres import clock, low_water_marks
from mesh_storage.postgres.low_water_marks import BEGINNING
from mesh_storage.postgres.timestamps import LAST
from mesh_storage.statements import claiming, outcomes
from mesh_storage.statements import settling as sql
from mesh_storage.statements.claiming import Claimed
from mesh_storage.statements.consuming import ConsumeOptions
from mesh_storage.statements.deliveries import Delivery


class AsyncHandling(AsyncDeliveryRepository):
    """Deliveries that are claimed together and handled one by one.

    If the worker dies, only the one in hand has paid with an attempt; so a message that kills its workers ends as dead,
    and takes no other with it.
    """

    _aggregate = claiming.MESSAGES

    async def claim_batch(self, options: ConsumeOptions) -> list[Delivery]:
        """Claim deliveries, each with the number that its attempt will have."""
        found = await self._claim_for(options.receivers, options.batch, options.lease, options.max_attempts, (0, 0))
        return [replace(each.delivery, attempts=each.delivery.attempts + 1) for each in found]

    async def claim_many(self, options: ConsumeOptions, limit: int) -> list[Claimed]:
        """Do the same for those that are begun at once; but one whose lease has lapsed may have to wait its turn."""
        found = await self._claim_for(options.receivers, limit, options.lease, options.max_attempts, (1, 0))
        return [
            each._replace(delivery=replace(each.delivery, attempts=each.delivery.attempts + each.has_lapsed))
            for each in found
        ]

    async def attempt(self, delivery: Delivery) -> bool:
        """Count an attempt at a delivery; return False if its lease was lost."""
        return await self._transaction.execute(sql.ATTEMPT, {**sql.lease(delivery), "attempts": delivery.attempts}) > 0

    async def ack_and_attempt(self, delivery: Delivery, following: Delivery) -> list[Delivery]:
        """Acknowledge a delivery, and count an attempt at the following one; errors are those of `ack`.

        Return the following one, unless its lease was lost.
        """
        several = delivery.receiver != following.receiver
        if delivery.key is not None or (several and not await self._takes_several()):
            self._transaction.keep_together()
            await self.ack([delivery])
            return [following] if await self.attempt(following) else []
        parameters = {
            "next_receiver": following.receiver,
            "next_message_id": following.message.id,
            "next_token": following.token,
            "attempts": following.attempts,
        }
        row = await self._transaction.fetch_one(sql.ACK_AND_ATTEMPT[several], {**sql.lease(delivery), **parameters})
        assert row is not None, "the statement always returns one row"
        held, attempted = row
        if not held:
            self._check_held([], [delivery])
        return [following] if attempted else []

    async def put_back(self, delivery: Delivery, delay: timedelta) -> None:
        """Give back a delivery whose attempt does not count; errors are those of `nack`."""
        await self._settle(sql.PUT_BACK, [delivery], delay=delay, attempts=[delivery.attempts - 1])

    async def return_held(self, deliveries: Sequence[Delivery]) -> None:
        """Give back those deliveries whose leases are held, as if they had not been claimed."""
        for group in await self._together(deliveries):
            given = {**sql.leases(group), "delay": timedelta(0), "attempts": [each.attempts - 1 for each in group]}
            await self._transaction.execute(sql.PUT_BACK[sql.of_several(group)], given)

    async def extend_held(self, deliveries: Sequence[Delivery], lease: timedelta) -> None:
        """Extend the leases of those deliveries that are held, and wait for none that its handler has settled."""
        for group in await self._together(deliveries):
            given = {**sql.leases(group), "lease": lease}
            await self._transaction.execute(sql.EXTEND_UNLOCKED[sql.of_several(group)], given)

    async def next_due(self, receivers: Sequence[str]) -> tuple[bool, datetime | None]:
        """Return whether anything may be due, which costs less than a claim in vain; if not, until when that holds.

        That is None if it is not known. In a distributed database it never is, and a claim begins with this question.
        """
        if not await self._takes_several():
            return True, None
        marks = self._transaction.connection.low_water_marks
        queue = receivers[0] if len(receivers) == 1 else hash(tuple(receivers))
        begun, since = marks.of(queue), clock.now()
        ((now, due_at),) = await self._transaction.fetch_all(claiming.NEXT_DUE, {"receiver": receivers, "floor": begun})
        is_due, seconds = due_at is not None and due_at <= now, clock.now() - since
        if begun == BEGINNING and not is_due and seconds > low_water_marks.LONG_S:
            marks.note(queue, now, begun, 0, seconds)
        return is_due, None if is_due or begun != BEGINNING else due_at or LAST

    async def is_open(self, delivery: Delivery) -> bool:
        """Return whether a delivery is still there, whoever has it."""
        parameters = {"receiver": delivery.receiver, "message_id": delivery.message.id}
        return await self._transaction.fetch_one(sql.IS_OPEN, parameters) is not None

    async def drop_abandoned(self, limit: int, *, distributed: bool) -> None:
        """Remove dead deliveries whose messages somebody has deleted, so that the next ones of their keys follow."""
        rows = await self._transaction.fetch_all(sql.ABANDONED[distributed], {"limit": limit})
        await self._drop(sql.DROP_DEAD, rows)

    async def expire(self, limit: int) -> int:
        """Remove deliveries that have expired while nobody claimed them, and return how many."""
        return await self._expire(outcomes.EXPIRED, {"limit": limit})

    async def forget_outcomes(self) -> None:
        """Remove some of the outcomes whose messages were deleted without them."""
        if ids := [row[0] for row in await self._transaction.fetch_all(outcomes.SOME)]:
            ((now, stored),) = await self._transaction.fetch_all(outcomes.STORED, {"id": ids})
            if gone := sorted({*ids} - {*stored}):
                await self._transaction.execute(outcomes.FORGET, {"id": gone, "before": now})
