"""What the worker loop does with deliveries beside `messages`: an attempt counts from when it is begun."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from datetime import timedelta
from itertools import groupby
from operator import itemgetter

from mesh_storage.aio.repositories.runtime.deliveries import AsyncDeliveryRepository
from mesh_storage.postgres import clock, low_water_marks
from mesh_storage.postgres.low_water_marks import BEGINNING
from mesh_storage.statements import claiming
from mesh_storage.statements import settling as sql
from mesh_storage.statements.consuming import ConsumeOptions
from mesh_storage.statements.deliveries import Delivery


class AsyncHandling(AsyncDeliveryRepository):
    """Deliveries that are claimed together and handled one by one.

    If the worker dies, only the one in hand has paid with an attempt; so a message that kills its workers ends as dead,
    and takes no other with it.
    """

    _counted = 0

    _aggregate = claiming.MESSAGES

    async def claim_batch(self, terms: ConsumeOptions) -> list[Delivery]:
        """Claim deliveries, each with the number that its attempt will have."""
        found = await self.claim(terms.receivers, limit=terms.batch, lease=terms.lease, max_attempts=terms.max_attempts)
        return [replace(each, attempts=each.attempts + 1) for each in found]

    def take(self, delivery: Delivery) -> None:
        """Begin to handle a delivery, which may be settled in this unit of work."""
        self._transaction.in_hand = delivery

    def is_settled(self) -> bool:
        """Return whether the delivery was settled, so that nothing is left but the commit."""
        in_hand, self._transaction.in_hand = self._transaction.in_hand, None
        return in_hand is None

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

    async def is_due(self, receivers: Sequence[str]) -> bool:
        """Return whether anything is due for several receivers, which costs less than a claim that finds nothing.

        In a distributed database it may be, since a claim begins with the same question.
        """
        if not await self._takes_several():
            return True
        marks, queue = self._transaction.connection.low_water_marks, hash(tuple(receivers))
        begun, since = marks.of(queue), clock.now()
        row = await self._transaction.fetch_one(claiming.IS_DUE, {"receiver": receivers, "floor": begun})
        assert row is not None, "the statement always returns one row"
        (now, is_due), seconds = row, clock.now() - since
        if begun == BEGINNING and not is_due and seconds > low_water_marks.LONG_S:
            marks.note(queue, now, begun, 0, seconds)
        return bool(is_due)

    async def is_open(self, delivery: Delivery) -> bool:
        """Return whether a delivery is still there, whoever has it."""
        parameters = {"receiver": delivery.receiver, "message_id": delivery.message.id}
        return await self._transaction.fetch_one(sql.IS_OPEN, parameters) is not None

    async def drop_abandoned(self, limit: int, *, distributed: bool) -> None:
        """Remove dead deliveries whose messages somebody has deleted, so that the next ones of their keys follow."""
        rows = await self._transaction.fetch_all(sql.ABANDONED[distributed], {"limit": limit})
        self._transaction.keep_together()  # the lanes stay locked until the next ones follow
        for receiver, group in groupby(sorted(rows), itemgetter(0)):
            _, ids, tokens = map(list, zip(*group, strict=True))
            parameters = {"receiver": receiver, "message_id": ids, "token": tokens}
            dropped = await self._transaction.fetch_all(sql.DROP_DEAD, parameters)
            await self._advance([(receiver, key, seq) for _, _, key, seq in dropped])
