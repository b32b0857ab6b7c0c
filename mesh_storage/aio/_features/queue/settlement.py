"""Settle claimed deliveries: acknowledge, fail, requeue, extend and dead-letter them."""

from collections.abc import Collection, Iterable
from dataclasses import replace
from functools import partial
from itertools import groupby
from operator import itemgetter
from typing import Any

from mesh_storage._call_modes import autocommits_if, settles_one
from mesh_storage._features.queue.handlers import CURRENT_CALL, identify_lease
from mesh_storage._features.queue.sql import ack as ack_sql
from mesh_storage._features.queue.sql import claim as claim_sql
from mesh_storage._features.queue.sql import outcomes
from mesh_storage._features.queue.sql import settle as settle_sql
from mesh_storage._features.queue.sql.common import ByReceivers
from mesh_storage._features.queue.types import (
    Claims,
    Delivery,
    by_receiver,
    check_delay,
    check_lease,
    check_reason,
    check_receiver,
    check_result,
    get_message_id,
)
from mesh_storage._postgres.channels import RESULTS
from mesh_storage._postgres.statement import Row
from mesh_storage._util.arguments import Duration
from mesh_storage._util.backoff import with_jitter
from mesh_storage._util.json_bytes import UNSET
from mesh_storage.aio._mapping.runtime_repository import AsyncKeyedRepository
from mesh_storage.errors import ConflictError
from mesh_storage.models import Message
from mesh_storage.models.runtime import CLAIMED_ROW


class AsyncDeliverySettlement(AsyncKeyedRepository[Message]):
    """The operations that end or extend the lease of a delivery."""

    _statements = claim_sql.MESSAGES

    @autocommits_if(settles_one)
    async def ack(
        self, deliveries: Claims, *, receiver: str | None = None, result: bytes | None = None, json: object = UNSET
    ) -> bool:
        """Acknowledge deliveries as processed.

        Call this in the unit of work that applies them. If it returns False, nothing changed, so do not apply the
        effects again.

        Args:
            deliveries: One or several deliveries, or their receipts.
            receiver: The receiver that the deliveries must belong to. Pass it with receipts, which can be forged.
            result: A result of up to 256 MiB, which `results` returns. You may repeat the call with the same result.
            json: The result as a JSON value, a pydantic model or a dataclass, instead of `result`. None is null.

        Raises:
            ConflictError: A delivery has lost its lease, belongs to another receiver, or has a different result. The
                unit of work must be rolled back.
            InvalidInputError: An argument is invalid. The error names the argument.
        """
        checked_result = check_result(result, json)
        groups = await self._group_for_statement(deliveries, receiver)
        if checked_result is not None:
            match groups:
                case [[delivery]] if delivery.key is None:
                    return await self._acknowledge_with_result(delivery, checked_result)
                case _:
                    return await self._end_with_outcome(groups, "done", checked_result)
        for group in groups:
            self._check_settled(await self._acknowledge(group), group)
        return any(groups)

    async def fail(
        self, claims: Claims, *, result: bytes | None = None, json: object = UNSET, receiver: str | None = None
    ) -> bool:
        """End deliveries in the state `failed`. Unlike `bury`, this frees their ordering keys, and allows no redrive.

        You may repeat the call with the same result, or again without one. It then changes nothing and returns False.

        Args:
            claims: One or several deliveries, or their receipts.
            result: A result of up to 256 MiB, such as the error, which `results` and `history` return.
            json: The result as a JSON value, a pydantic model or a dataclass, instead of `result`. None is null.
            receiver: The receiver that the deliveries must belong to. Pass it with receipts, which can be forged.

        Raises:
            ConflictError: A delivery has lost its lease, belongs to another receiver, or has a different result. The
                unit of work must be rolled back.
            InvalidInputError: An argument is invalid. The error names the argument.
        """
        checked_result = check_result(result, json)
        return await self._end_with_outcome(await self._group_for_statement(claims, receiver), "failed", checked_result)

    @autocommits_if(settles_one)
    async def nack(self, deliveries: Claims, *, delay: Duration | None = None, receiver: str | None = None) -> None:
        """Requeue deliveries, so that they are delivered again after a delay.

        The default delay starts at 1 s, and doubles with each attempt up to 5 minutes. Random jitter shortens it by up
        to half.

        Args:
            deliveries: One or several deliveries, or their receipts.
            delay: The time until the deliveries are due again.
            receiver: The receiver that the deliveries must belong to. Pass it with receipts, which can be forged.

        Raises:
            ConflictError: A delivery has lost its lease, or belongs to another receiver.
            InvalidInputError: An argument is invalid. The error names the argument.
        """
        fixed_delay = None if delay is None else check_delay(delay)
        for group in await self._group_for_statement(deliveries, receiver):
            if fixed_delay is None:
                await self._settle(settle_sql.retry, group, share=[with_jitter(1.0) for _ in group])
            else:
                if not fixed_delay:  # The deliveries are due as soon as this commits.
                    self._transaction.notifications.wake_receivers(delivery.receiver for delivery in group)
                await self._settle(settle_sql.nack, group, delay=fixed_delay)

    @autocommits_if(settles_one)
    async def extend(self, deliveries: Claims, lease: Duration, *, receiver: str | None = None) -> list[Delivery]:
        """Extend the leases to `lease` from now, and return the deliveries with their new `leased_until`.

        Args:
            deliveries: One or several deliveries, or their receipts.
            lease: The new duration of the leases, counted from now.
            receiver: The receiver that the deliveries must belong to. Pass it with receipts, which can be forged.

        Raises:
            ConflictError: A delivery has lost its lease, or belongs to another receiver.
            InvalidInputError: An argument is invalid. The error names the argument.
        """
        extended: list[Delivery] = []
        for group in await self._group_for_statement(deliveries, receiver):
            await self._count_batch_attempts(group)
            rows = await self._run_on_leases(settle_sql.extend, group, lease=check_lease(lease))
            self._check_held(rows, group)
            stored = {(name, message_id, token): rest for name, message_id, token, *rest in rows}
            for delivery in await self._load_messages(group):
                attempts, end, key = stored[delivery.receiver, get_message_id(delivery), delivery.token]
                extended.append(replace(delivery, attempts=attempts, leased_until=end, key=key, state="leased"))
        return extended

    @autocommits_if(settles_one)
    async def bury(self, deliveries: Claims, reason: str, *, receiver: str | None = None) -> None:
        """Dead-letter the deliveries, recording `reason` (at most 10,000 characters).

        Args:
            deliveries: One or several deliveries, or their receipts.
            reason: The explanation that `dead` and `results` return.
            receiver: The receiver that the deliveries must belong to. Pass it with receipts, which can be forged.

        Raises:
            ConflictError: A delivery has lost its lease, or belongs to another receiver.
            InvalidInputError: An argument is invalid. The error names the argument.
        """
        self._transaction.notifications.add_channels(RESULTS)
        for group in await self._group_for_statement(deliveries, receiver):
            await self._settle(settle_sql.bury, group, reason=check_reason(reason))

    async def _bind_receivers(self, receivers: list[str]) -> tuple[bool, list[str] | str]:
        return (await self._load_writer()).bind_receivers(receivers)

    async def _combine[T](self, groups: list[list[T]]) -> list[list[T]]:
        """Combine one list for each receiver into one list for each statement."""
        return (await self._load_writer()).combine(groups) if len(groups) > 1 else groups

    async def _group_for_statement(self, deliveries: Claims, receiver: str | None = None) -> list[list[Delivery]]:
        """Group deliveries for settling: one group on a single server, or one per receiver in a distributed database.

        Raises:
            ConflictError: `receiver` is given, and a delivery does not belong to it.
        """
        grouped = by_receiver(deliveries)
        if receiver is not None and grouped.keys() - {check_receiver("receiver", receiver)}:
            problem = f"receiver {receiver!r} cannot settle another receiver's delivery"
            raise self._transaction.fail(ConflictError(f"{problem}; pass only receipts from its own claims"))
        return await self._combine([*grouped.values()])

    async def _acknowledge(self, group: list[Delivery]) -> list[Row]:
        """Remove the deliveries whose leases are still held, and return their receivers and message ids.

        Deliveries without an ordering key are removed by a cheaper statement, which skips any row that turns out to
        have a key. The cheaper statement is not used for a batch that contains receipts, because a receipt does not
        reveal its ordering key. For deliveries with a key, that statement would take locks in the wrong order
        (deliveries before ordering groups).
        """
        held: list[Row] = []
        if len(group) == 1 and group[0].key is None:
            if await self._transaction.execute(ack_sql.ACK_ONE, settle_sql.lease(group[0])):
                return [(group[0].receiver, get_message_id(group[0]))]
        elif all(delivery.key is None and delivery.message.to_node for delivery in group):
            held = await self._run_on_leases(ack_sql.ack_unkeyed, group)
        if len(held) < len(group):
            # The remaining deliveries may have an ordering key, or have lost their leases.
            held += await self._acknowledge_keyed(group)
        return held

    async def _acknowledge_keyed(self, group: list[Delivery]) -> list[Row]:
        # Use a transaction, so that each ordering group stays locked until its next delivery has been unblocked.
        self._transaction.require_transaction()
        held = await self._run_on_leases(ack_sql.ack, group)
        await self._unblock_next(settle_sql.heads(held))
        return held

    async def _acknowledge_with_result(self, delivery: Delivery, result: bytes) -> bool:
        """Acknowledge one delivery like `ack`, which is cheaper unless it has an ordering key or a lost lease."""
        if self._transaction.options.timeout is not None:  # A call that times out must know that it changed nothing.
            self._transaction.require_transaction()
        writer = await self._load_writer()
        held = answered = await writer.acknowledge_with_result(delivery, result)
        if not held:
            held = await self._acknowledge_keyed([delivery])
            answered = await self._record_results(held, [delivery], "done", result)
        self._check_settled(answered, [delivery])
        return bool(held)

    async def _end_with_outcome(self, groups: list[list[Delivery]], state: str, result: bytes | None) -> bool:
        """Remove deliveries and record their outcome. Return False if all of them had that outcome already."""
        self._transaction.require_transaction()
        has_changed = False
        for group in groups:
            held = await self._acknowledge(group)
            has_changed = has_changed or bool(held)
            answered = await self._record_results(held, group, state, result)
            self._check_settled(answered, group)
        return has_changed

    async def _record_results(
        self, held: list[Row], group: list[Delivery], state: str, result: bytes | None
    ) -> list[Row]:
        """Store `state` and `result` for the deliveries that were just removed.

        Returns those deliveries, plus any that had already ended with the same state and result.
        """
        names = {(receiver, message_id) for receiver, message_id, *_ in held}
        # The caller may pass two claims of the same delivery, if the delivery was claimed again after its lease
        # expired. Only the newer claim can still be valid, so the result is recorded for the newer claim.
        latest = {(delivery.receiver, get_message_id(delivery)): delivery for delivery in group}
        if kept := [identify_lease(delivery) for name, delivery in latest.items() if name in names]:
            writer = await self._load_writer()
            await writer.record_results(kept, state, result)
        if len(held) == len(group):
            return held
        # Some leases are gone. The caller may be repeating a call that has already succeeded, which is allowed if the
        # stored outcome is the same.
        before = await self._run_on_leases(outcomes.select_answered, group, state=state, result=result)
        for receiver, message_id, is_same in before:
            if not is_same:
                ended = "was acknowledged" if state == "done" else "has failed"
                error = ConflictError(f"message {message_id!r} to {receiver!r} {ended} with another result")
                raise self._transaction.fail(error)
        return before

    async def _load_messages(self, group: list[Delivery]) -> list[Delivery]:
        """Return the deliveries with their messages loaded, because a receipt does not contain the message."""
        lacking = sorted({get_message_id(delivery) for delivery in group if not delivery.message.to_node})
        rows: list[Row] = []
        if lacking:
            rows = await self._writer.fetch_messages(lacking, {delivery.receiver for delivery in group})
        messages = list(claim_sql.MESSAGES.load.many([row[1:] for row in rows]))
        for message, row in zip(messages, rows, strict=True):
            setattr(message, CLAIMED_ROW, row[1:])
        # In a distributed database, an id is unique only for each `to_node`, so prefer the receiver's own message.
        by_id = {message.id: message for message in messages}
        by_id_and_node = {(message.id, message.to_node): message for message in messages}
        loaded: list[Delivery] = []
        for delivery in group:
            message_id = get_message_id(delivery)
            message = by_id_and_node.get((message_id, delivery.receiver)) or by_id.get(message_id, delivery.message)
            loaded.append(replace(delivery, message=message))
        return loaded

    async def _cancel_current_deliveries(self, ids: list[str] | None, receivers: Collection[str] = ()) -> int:
        """End the deliveries that the consumer is handling, if the caller is about to delete or cancel them.

        Unlike the caller's statement, this verifies that the consumer still holds the leases.
        """
        call = CURRENT_CALL.get(self._transaction)
        if call is None:
            return 0
        wanted = None if ids is None else set(ids)
        current = [
            delivery
            for delivery in call.unsettled.values()
            if (wanted is None or get_message_id(delivery) in wanted)
            and (not receivers or delivery.receiver in receivers)
        ]
        if current and receivers:
            await self._end_with_outcome(await self._group_for_statement(current), "cancelled", None)
        elif current:  # The caller deletes the messages, and with them all outcomes.
            await self.ack(current)
        return len(current)

    async def _unblock_from_arrays(self, heads: list[Any]) -> None:
        """Like `_unblock_next`, for the three arrays that a statement returns. They are NULL if it removed no head."""
        receivers, keys, numbers = heads
        if receivers is not None:
            await self._unblock_next(list(zip(receivers, keys, numbers, strict=True)))

    async def _unblock_next(self, heads: list[tuple[str, str, int]]) -> None:
        """Unblock the next delivery in each ordering group whose first delivery was removed.

        Each of `heads` is the receiver, key and sequence number of such a delivery. The caller must have locked the
        ordering groups.
        """
        for group in await self._combine(split_by_receiver(heads)):
            receivers, keys, numbers = map(list, zip(*group, strict=True))
            many_receivers = receivers[0] != receivers[-1]  # They are sorted.
            parameters = {"receiver": receivers if many_receivers else receivers[0], "key": keys, "seq": numbers}
            emptied = await self._transaction.execute(settle_sql.advance(many_receivers=many_receivers), parameters)
            if emptied < len(group):  # At least one ordering group has a next delivery.
                self._transaction.notifications.wake_receivers(receivers)

    async def _run_on_leases(self, build: ByReceivers, group: list[Delivery], **parameters: object) -> list[Row]:
        """Run the single-receiver or the multi-receiver variant of a statement on the leased deliveries in `group`."""
        statement = build(many_receivers=settle_sql.has_many_receivers(group))
        return await self._transaction.fetch_all(statement, {**settle_sql.leases(group), **parameters})

    async def _settle(self, build: ByReceivers, group: list[Delivery], **parameters: object) -> None:
        await self._count_batch_attempts(group)
        self._check_settled(await self._run_on_leases(build, group, **parameters), group)

    async def _count_batch_attempts(self, group: list[Delivery]) -> None:
        """Store the attempt counts of those deliveries in `group` that a handler received in a batch."""
        call = CURRENT_CALL.get(self._transaction)
        if call is None or call.is_counted:
            return
        own = [call.unsettled[lease] for lease in map(identify_lease, group) if lease in call.unsettled]
        if own:
            await self._run_on_leases(settle_sql.count_attempts, own, attempts=[delivery.attempts for delivery in own])

    def _check_settled(self, held: list[Row], group: list[Delivery]) -> None:
        """Raise if any lease was lost, and otherwise record which of its deliveries a handler has settled itself."""
        self._check_held(held, group)
        if (call := CURRENT_CALL.get(self._transaction)) is not None:
            # The consumer acknowledges only what is still unsettled when the handler returns. If the handler rolls back
            # before that, these deliveries are unsettled again.
            unsettled = call.unsettled
            settled = {lease: unsettled.pop(lease) for lease in map(identify_lease, group) if lease in unsettled}
            self._transaction.objects.scopes.on_rollback(partial(unsettled.update, settled))

    def _check_held(self, held: list[Row], group: list[Delivery]) -> None:
        """Raise `ConflictError` unless `held` has a row (receiver, message id, ...) for each delivery in `group`."""
        if len(held) < len(group):
            names = {(receiver, message_id) for receiver, message_id, *_ in held}
            missing = (delivery for delivery in group if (delivery.receiver, get_message_id(delivery)) not in names)
            lost = next(missing, group[0])  # No name is missing if the group has two claims of one delivery.
            number = len(group) - len(held)
            described = f"message {get_message_id(lost)!r} to {lost.receiver!r}"
            if number > 1:
                described += f" and {number - 1} more"
            raise self._transaction.fail(
                ConflictError(
                    f"{number} of {len(group)} leases are not held ({described}): the leases expired, another worker "
                    "claimed the deliveries, or the deliveries were settled, cancelled, or deleted with their "
                    "messages"
                )
            )


def split_by_receiver(rows: Iterable[Row]) -> list[list[Row]]:
    return [[*group] for _, group in groupby(sorted(rows), itemgetter(0))]
