"""What the worker loop does with deliveries beside `messages`: an attempt counts from when it is begun."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime, timedelta

from mesh_storage.aio.repositories.delivery_queue import AsyncDeliveryQueue
from mesh_storage.messaging import scan_hints
from mesh_storage.messaging.consumer_options import ConsumeOptions
from mesh_storage.messaging.scan_hints import BEGINNING, queue_of
from mesh_storage.messaging.sql import claim as claim_sql
from mesh_storage.messaging.sql import settle as settle_sql
from mesh_storage.messaging.sql.claim import Claimed
from mesh_storage.messaging.types import Delivery
from mesh_storage.postgres.types.timestamps import MAX_TIME
from mesh_storage.util import clock


class AsyncConsumerQueue(AsyncDeliveryQueue):
    """Deliveries that are claimed together and handled one by one.

    If the worker dies, only the one in hand has paid with an attempt; so a message that kills its workers ends as dead,
    and takes no other with it.
    """

    async def claim_batch(self, options: ConsumeOptions) -> list[Delivery]:
        """Claim deliveries, each with the number that its attempt will have."""
        claimed = await self._claim_for(options.receivers, options.batch, options.lease, options.max_attempts, (0, 0))
        return [replace(each.delivery, attempts=each.delivery.attempts + 1) for each in claimed]

    async def claim_many(self, options: ConsumeOptions, limit: int) -> list[Claimed]:
        """Do the same for those that are begun at once; but one whose lease has lapsed may have to wait its turn."""
        claimed = await self._claim_for(options.receivers, limit, options.lease, options.max_attempts, (1, 0))
        return [
            each._replace(delivery=replace(each.delivery, attempts=each.delivery.attempts + each.has_lapsed))
            for each in claimed
        ]

    async def attempt(self, delivery: Delivery) -> bool:
        """Count an attempt at a delivery; return False if its lease was lost."""
        return (
            await self._transaction.execute(
                settle_sql.ATTEMPT, {**settle_sql.lease(delivery), "attempts": delivery.attempts}
            )
            > 0
        )

    async def ack_and_attempt(self, delivery: Delivery, following: Delivery) -> bool:
        """Acknowledge a delivery as `ack` does, and do for the following one what `attempt` does."""
        several = delivery.receiver != following.receiver
        if delivery.key is not None or (several and not await self._is_single_server()):
            self._transaction.require_transaction()
            await self.ack([delivery])
            return await self.attempt(following)
        parameters = {
            **settle_sql.lease(delivery),
            "next_receiver": following.receiver,
            "next_message_id": following.message.id,
            "next_token": following.token,
            "attempts": following.attempts,
        }
        # Lock the two deliveries in the same order as `cancel` and `delete`, which prevents a deadlock with them.
        next_first = (following.receiver, following.message.id) < (delivery.receiver, delivery.message.id)
        (counts,) = await self._transaction.fetch_all(settle_sql.ACK_AND_ATTEMPT[several, next_first], parameters)
        held, attempted = reversed(counts) if next_first else counts
        if not held:
            self._check_held([], [delivery])
        return bool(attempted)

    async def requeue_uncounted(self, delivery: Delivery, delay: timedelta) -> None:
        """Give back a delivery whose attempt does not count; errors are those of `nack`."""
        await self._settle(settle_sql.PUT_BACK, [delivery], delay=delay, attempts=[delivery.attempts - 1])

    async def release_unstarted(self, deliveries: Sequence[Delivery]) -> None:
        """Give back those deliveries whose leases are held, as if they had not been claimed."""
        for group in await self._group_for_statement(deliveries):
            attempts = [each.attempts - 1 for each in group]
            await self._on_leases(settle_sql.PUT_BACK, group, delay=timedelta(0), attempts=attempts)

    async def extend_held(self, deliveries: Sequence[Delivery], lease: timedelta) -> None:
        """Extend the leases of those deliveries that are held, and wait for none that its handler has settled."""
        for group in await self._group_for_statement(deliveries):
            await self._on_leases(settle_sql.EXTEND_UNLOCKED, group, lease=lease)

    async def next_due(self, receivers: Sequence[str]) -> tuple[bool, datetime | None]:
        """Return whether anything may be due, which costs less than a claim in vain; if not, until when that holds.

        That is None if it is not known. In a distributed database it never is, and a claim begins with this question.
        """
        if not await self._is_single_server():
            return True, None
        marks, queue = scan_hints.low_water_marks(self._transaction.connection), queue_of(receivers)
        floor, begun = marks.of(queue), clock.now()
        ((now, due_at),) = await self._transaction.fetch_all(
            claim_sql.NEXT_DUE, {"receiver": receivers, "floor": floor}
        )
        is_due, seconds = due_at is not None and due_at <= now, clock.now() - begun
        if floor == BEGINNING and not is_due and seconds > scan_hints.LONG_S:
            marks.note(queue, now, floor, 0, seconds)
        return is_due, None if is_due or floor != BEGINNING else due_at or MAX_TIME

    async def is_open(self, delivery: Delivery) -> bool:
        """Return whether a delivery is still there, whoever has it."""
        return await self._transaction.fetch_one(settle_sql.IS_OPEN, settle_sql.lease(delivery)) is not None
