"""Queue operations for the consumer loop, which increments a delivery's attempt count when the handler starts."""

from collections.abc import Sequence
from datetime import datetime, timedelta

from mesh_storage._features.citus import worker_calls
from mesh_storage._features.queue import scan_hints
from mesh_storage._features.queue.handlers import ConsumeOptions, HandlerCall, identify_lease, make_batches
from mesh_storage._features.queue.scan_hints import BEGINNING, DuePosition, queue_of
from mesh_storage._features.queue.sql import ack as ack_sql
from mesh_storage._features.queue.sql import claim as claim_sql
from mesh_storage._features.queue.sql import settle as settle_sql
from mesh_storage._features.queue.types import Delivery, by_receiver, get_message_id
from mesh_storage._postgres.timestamps import MAX_TIME
from mesh_storage._util import clock
from mesh_storage.aio._features.citus.shards import is_single_server, load_shard_map
from mesh_storage.aio._features.queue.claims import AsyncDeliveryClaims

_SUSPECT_FROM = 3
"""The attempt number from which `consume` suspects a delivery with an expired lease of crashing its workers.

A delivery with an expired lease is also suspected on its last attempt.
"""


class AsyncConsumerQueue(AsyncDeliveryClaims):
    """Operations on the deliveries that a consumer claims.

    If the worker dies, only a delivery that has its own running handler uses up an attempt. A message that crashes its
    workers is therefore dead-lettered without affecting the rest of its batch.
    """

    async def claim_calls(self, options: ConsumeOptions, receivers: list[str], limit: int) -> list[HandlerCall]:
        """Claim up to `limit` deliveries, and divide them into calls of the handler.

        On each returned delivery, `attempts` is the number of the upcoming attempt. The claim stores that number only
        if the delivery gets its own call, and that call is certain to start immediately.
        """
        # A delivery whose lease has expired is never counted here, because it may have to wait for other suspects.
        starts_immediately = options.concurrency > 1 and not options.handles_batches
        counted = claim_sql.Counted(queued=int(starts_immediately), lapsed=0)
        suspect_from = 1 if options.handles_batches else min(_SUSPECT_FROM, options.max_attempts)
        together: list[Delivery] = []
        alone: list[HandlerCall] = []
        for claimed in await self._claim_for(receivers, limit, options.lease, options.max_attempts, counted):
            is_counted = bool(counted.queued) and not claimed.has_lapsed
            delivery = claimed.delivery
            if not is_counted:
                # No other code has seen this object yet, and copying it would slow down every batch.
                object.__setattr__(delivery, "attempts", delivery.attempts + 1)
            if options.handles_batches and not claimed.has_lapsed:
                together.append(delivery)
            else:
                is_suspect = claimed.has_lapsed and delivery.attempts >= suspect_from
                alone.append(HandlerCall([delivery], is_counted=is_counted, is_suspect=is_suspect))
        return make_batches(together, options.batch) + alone

    async def find_lost(self, deliveries: Sequence[Delivery]) -> set[Delivery]:
        """Return the deliveries whose leases are no longer held."""
        lost: set[Delivery] = set()
        for group in await self._group_for_statement(deliveries):
            held = set(await self._run_on_leases(settle_sql.select_held, group))
            lost.update(delivery for delivery in group if identify_lease(delivery) not in held)
        return lost

    async def count_attempt(self, delivery: Delivery) -> bool:
        """Store `delivery.attempts`, which includes the upcoming attempt. Return False if the lease was lost."""
        parameters = {**settle_sql.lease(delivery), "attempts": delivery.attempts}
        return await self._transaction.execute(settle_sql.ATTEMPT, parameters) > 0

    async def ack_and_attempt(self, delivery: Delivery, following: Delivery) -> bool:
        """Acknowledge `delivery`, and increment the attempt count of the next delivery, `following`.

        Returns False if the lease on `following` was lost.
        """
        many_receivers = delivery.receiver != following.receiver
        if delivery.key is not None or (many_receivers and not await is_single_server(self._transaction)):
            # The combined statement can neither unblock an ordering group, nor change two receivers on Citus.
            self._transaction.require_transaction()
            await self.ack([delivery])
            return await self.count_attempt(following)
        parameters = {
            **settle_sql.lease(delivery),
            "next_receiver": following.receiver,
            "next_message_id": get_message_id(following),
            "next_token": following.token,
            "attempts": following.attempts,
        }
        # Lock the two deliveries in the same order as `cancel` and `delete`, which prevents a deadlock with them.
        next_first = (following.receiver, get_message_id(following)) < (delivery.receiver, get_message_id(delivery))
        statement = ack_sql.ack_and_attempt(many_receivers=many_receivers, next_first=next_first)
        (counts,) = await self._transaction.fetch_all(statement, parameters)
        held, attempted = reversed(counts) if next_first else counts
        if not held:
            self._check_held([], [delivery])
        return bool(attempted)

    async def requeue_uncounted(self, delivery: Delivery, delay: timedelta) -> None:
        """Requeue a delivery without counting the attempt. Raises the same errors as `nack`."""
        if not delay:
            self._transaction.notifications.wake_receivers([delivery.receiver])
        await self._settle(settle_sql.put_back, [delivery], delay=delay, attempts=[delivery.attempts - 1])

    async def release_unstarted(self, deliveries: Sequence[Delivery]) -> None:
        """Requeue the deliveries whose leases are still held, as if they had never been claimed."""
        self._transaction.notifications.wake_receivers(delivery.receiver for delivery in deliveries)
        for group in await self._group_for_statement(deliveries):
            attempts = [delivery.attempts - 1 for delivery in group]
            await self._run_on_leases(settle_sql.put_back, group, delay=timedelta(0), attempts=attempts)

    async def extend_held(self, deliveries: Sequence[Delivery], lease: timedelta) -> None:
        """Extend the leases that are still held, skipping rows that a handler has locked by settling the delivery."""
        if not lease:
            self._transaction.notifications.wake_receivers(delivery.receiver for delivery in deliveries)
        for group in await self._group_for_statement(deliveries):
            await self._run_on_leases(settle_sql.extend_unlocked, group, lease=lease)

    async def revive(self, deliveries: Sequence[Delivery], lease: timedelta) -> None:
        """Extend the leases that a handler's lock has kept from being extended, unless they have been claimed since."""
        for group in by_receiver(deliveries).values():
            statement = settle_sql.ignore_expiry(settle_sql.extend_unlocked(many_receivers=False))
            await self._transaction.execute(statement, {**settle_sql.leases(group), "lease": lease})

    async def next_due(self, receivers: Sequence[str]) -> tuple[bool, datetime | None]:
        """Return whether a delivery may be due and, if not, the earliest time at which one can become due.

        This query is cheaper than a claim that finds nothing. The returned time is None if it is unknown. In a
        distributed database the result is always `(True, None)`, because a claim there begins by checking for due
        deliveries anyway.
        """
        if not await is_single_server(self._transaction):
            return True, None
        marks = self._get_marks()
        queue = queue_of(receivers)
        floor = marks.of(queue)
        started = clock.now()
        ((now, due_at),) = await self._transaction.fetch_all(
            claim_sql.NEXT_DUE, {"receiver": receivers, "floor": floor.due_at, "floor_seq": floor.seq}
        )
        is_due = due_at is not None and due_at <= now
        seconds = clock.now() - started
        if floor == BEGINNING and not is_due and seconds > scan_hints.LONG_S:
            # As in `_claim`, a slow scan that found nothing lets the next ones skip the dead index entries.
            marks.record_scan(queue, DuePosition(now), floor, 0, seconds)
        if is_due:
            return True, None
        if floor != BEGINNING:  # A delivery that was committed late may sort before the mark.
            return False, None
        return False, due_at or MAX_TIME

    async def may_have_due(self, receivers: Sequence[str]) -> bool:
        """Return False if no delivery is due for these receivers, which must be on one Citus worker.

        The worker lists its due deliveries in one call, whereas a claim sends all of the names to each shard.
        """
        shards = await load_shard_map(self._transaction)
        if shards is None or not shards.has_functions:
            return True
        floor = BEGINNING.due_at
        parameters = {"anchor": receivers[0], "floor": floor, "receiver": list[str](), "limit": claim_sql.AHEAD}
        row = await self._transaction.fetch_one(worker_calls.POLL, parameters)
        if row is None:
            return True
        *_, due, _ = row
        is_truncated = len(due) == claim_sql.AHEAD
        return is_truncated or not set(due).isdisjoint(receivers)

    async def is_open(self, delivery: Delivery) -> bool:
        """Return whether a delivery still exists, regardless of which worker holds its lease."""
        return await self._transaction.fetch_one(settle_sql.IS_OPEN, settle_sql.lease(delivery)) is not None
