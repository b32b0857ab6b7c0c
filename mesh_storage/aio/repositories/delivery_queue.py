"""What becomes of a delivery that was claimed: it is acknowledged, given back, extended or set aside."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from itertools import chain, groupby
from operator import itemgetter

from mesh_storage.aio.repositories.open_deliveries import AsyncOpenDeliveries
from mesh_storage.errors import ConflictError
from mesh_storage.messaging.sql import claim as claim_sql
from mesh_storage.messaging.sql import discard as discard_sql
from mesh_storage.messaging.sql import outcomes
from mesh_storage.messaging.sql import settle as settle_sql
from mesh_storage.messaging.types import (
    Claims,
    Delivery,
    by_receiver,
    check_delay,
    check_lease,
    check_reason,
    check_receiver,
)
from mesh_storage.postgres.statement import Row
from mesh_storage.tables import validation
from mesh_storage.util.backoff import with_jitter
from mesh_storage.util.durations import Duration


class AsyncDeliveryRepository(AsyncOpenDeliveries):
    """The deliveries of messages, each to one receiver."""

    async def ack(self, deliveries: Claims, *, receiver: str | None = None, result: bytes | None = None) -> bool:
        """Acknowledge deliveries, which are then done; in the unit of work of their effects, so that these happen once.

        Returns False if nothing has changed, as when an answer comes a second time: then leave out its effects.

        Args:
            deliveries: One or several, or their receipts.
            receiver: The receiver that the deliveries must belong to. Pass it with receipts, which can be forged.
            result: The answer, up to 256 MiB, which `results` lists. With it, the same call again succeeds.

        Raises:
            ConflictError: A lease was lost: it is over, or another has claimed it since. Or it is another receiver's,
                or was acknowledged with another result. The unit of work can only be rolled back.
            InvalidInputError: An argument is invalid; names it.
        """
        answer = None if result is None else validation.content("result", result)
        groups, has_changed = await self._together(deliveries, receiver), False
        if answer is not None:
            self._transaction.keep_together()
        for group in groups:
            held = await self._acknowledge(group)
            has_changed = has_changed or bool(held)
            self._settled(held if answer is None else await self._answered(held, group, answer), group)
        return has_changed

    async def nack(self, deliveries: Claims, *, delay: Duration | None = None, receiver: str | None = None) -> None:
        """Give deliveries back, to be delivered again after a delay.

        Without one, they wait for 1 s after the first attempt, twice as long after each further one and at most 5
        minutes, minus up to half of that at random.

        Args:
            deliveries: One or several deliveries, or their receipts.
            delay: The time until the deliveries are due again.
            receiver: The receiver that the deliveries must belong to. Pass it with receipts, which can be forged.

        Raises:
            ConflictError: A lease was lost, as for `ack`, or a delivery does not belong to `receiver`.
            InvalidInputError: An argument is invalid; names it.
        """
        fixed = None if delay is None else check_delay(delay)
        for group in await self._together(deliveries, receiver):
            if fixed is None:
                await self._settle(settle_sql.RETRY, group, share=[with_jitter(1.0) for _ in group])
            else:
                await self._settle(settle_sql.NACK, group, delay=fixed)

    async def extend(self, deliveries: Claims, lease: Duration, *, receiver: str | None = None) -> list[Delivery]:
        """Let the leases of deliveries last for `lease` from now, and return the deliveries with their new end.

        Args:
            deliveries: One or several deliveries, or their receipts.
            lease: The new duration of the leases, counted from now.
            receiver: The receiver that the deliveries must belong to. Pass it with receipts, which can be forged.

        Raises:
            ConflictError: A lease was lost, as for `ack`, or a delivery does not belong to `receiver`.
            InvalidInputError: An argument is invalid; names it.
        """
        extended: list[Delivery] = []
        for group in await self._together(deliveries, receiver):
            rows = await self._on_leases(settle_sql.EXTEND, group, lease=check_lease(lease))
            self._check_held(rows, group)
            stored = {row[:3]: row[3:] for row in rows}
            for each in await self._whole(group):
                attempts, end, key = stored[each.receiver, each.message.id, each.token]
                extended.append(replace(each, attempts=attempts, leased_until=end, key=key, state="leased"))
        return extended

    async def bury(self, deliveries: Claims, reason: str, *, receiver: str | None = None) -> None:
        """Set deliveries aside as dead, for a reason of up to 10,000 characters; a key stays held by one.

        Args:
            deliveries: One or several deliveries, or their receipts.
            reason: The explanation that `dead` and `results` return.
            receiver: The receiver that the deliveries must belong to. Pass it with receipts, which can be forged.

        Raises:
            ConflictError: A lease was lost, as for `ack`, or a delivery does not belong to `receiver`.
            InvalidInputError: An argument is invalid; names it.
        """
        for group in await self._together(deliveries, receiver):
            await self._settle(settle_sql.BURY, group, reason=check_reason(reason))

    async def _together(self, deliveries: Claims, receiver: str | None = None) -> list[list[Delivery]]:
        """Return deliveries in the groups that one statement settles: all, or in a distributed database by receiver.

        Raises:
            ConflictError: `receiver` is given, and a delivery does not belong to it.
        """
        grouped = by_receiver(deliveries)
        if receiver is not None and grouped.keys() - {check_receiver("receiver", receiver)}:
            problem = f"receiver {receiver!r} cannot settle another receiver's delivery"
            raise self._transaction.fail(ConflictError(f"{problem}; pass only receipts from its own claims"))
        groups = [*grouped.values()]
        if len(groups) > 1 and await self._takes_several():
            return [[*chain.from_iterable(groups)]]
        return groups

    async def _acknowledge(self, group: list[Delivery]) -> list[Row]:
        """Remove deliveries whose leases are held, and return their receivers and message ids.

        Deliveries that appear to have no key use a cheaper statement, which skips any that has one. A receipt does
        not carry its key, so several receipts never use that statement: it would lock deliveries before the lanes.
        """
        held: list[Row] = []
        if len(group) == 1 and group[0].key is None:
            if await self._transaction.execute(settle_sql.ACK_ONE, settle_sql.lease(group[0])):
                return [(group[0].receiver, group[0].message.id)]
        elif all(each.key is None and each.message.to_node for each in group):
            held = await self._on_leases(settle_sql.ACK, group)
        if len(held) < len(group):
            self._transaction.keep_together()  # the lanes stay locked until the next ones follow
            keyed = await self._on_leases(settle_sql.ACK_ANY, group)
            await self._advance(settle_sql.heads(keyed))
            held += keyed
        return held

    async def _answered(self, held: list[Row], group: list[Delivery], result: bytes) -> list[Row]:
        """Keep the result of those that were held, and return them with those that had this result before."""
        names = {row[:2] for row in held}
        # Of two claims of one delivery, only the later one can have been held.
        latest = {(each.receiver, each.message.id): each for each in group}
        if kept := [each for name, each in latest.items() if name in names]:
            outcome: dict[str, object] = {**outcomes.claims(kept), "at": [], "state": "done", "result": result}
            await self._transaction.execute(outcomes.KEEP, outcome)
        if len(held) == len(group):
            return held
        before = await self._transaction.fetch_all(outcomes.ANSWERED, {**outcomes.claims(group), "result": result})
        if other := next((row for row in before if not row[2]), None):
            error = ConflictError(f"message {other[1]!r} to {other[0]!r} was acknowledged with another result")
            raise self._transaction.fail(error)
        return before

    async def _discard(self, forms: settle_sql.ByReceivers, claims: list[Row]) -> list[Row]:
        """Remove deliveries with a statement of `discarding`, advance their keys, and return the removed rows.

        Each of `claims` is a receiver, a message id and a token. This method never waits for a lock.
        """
        if not claims:
            return []
        self._transaction.keep_together()  # The lanes must stay locked until their keys have advanced.
        removed = await self._for_claims(forms, claims)
        await self._advance(settle_sql.heads(removed))
        return removed

    async def _discard_expired(self, claims: list[Row]) -> int:
        """Remove expired deliveries like `_discard`, record their outcomes, and return the number removed."""
        if not claims:
            return 0
        self._transaction.keep_together()  # Earlier outcomes must stay locked until they are replaced.
        writable = await self._transaction.fetch_all(outcomes.WRITABLE, settle_sql.claim_arrays(claims))
        removed = await self._discard(discard_sql.DISCARD_EXPIRED, writable)
        return await self._transaction.execute(outcomes.KEEP, outcomes.of_removed(removed)) if removed else 0

    async def _for_claims(self, forms: settle_sql.ByReceivers, claims: list[Row]) -> list[Row]:
        """Run a statement once for all `claims`, or once per receiver in a distributed database."""
        claims = sorted(claims)
        if await self._takes_several():
            return await self._transaction.fetch_all(forms[True], settle_sql.claim_arrays(claims))
        rows: list[Row] = []
        for receiver, group in groupby(claims, itemgetter(0)):
            rows += await self._transaction.fetch_all(
                forms[False], settle_sql.claim_arrays([*group]) | {"receiver": receiver}
            )
        return rows

    async def _whole(self, group: list[Delivery]) -> list[Delivery]:
        """Return deliveries with their messages, which those of receipts lack."""
        lacking = sorted({each.message.id for each in group if not each.message.to_node})
        rows = await self._transaction.fetch_all(claim_sql.MESSAGES_OF, {"id": lacking}) if lacking else []
        messages = list(claim_sql.MESSAGES.load.many([row[1:] for row in rows]))
        stored = {each.id: each for each in messages} | {(each.id, each.to_node): each for each in messages}
        return [
            replace(
                each, message=stored.get((each.message.id, each.receiver)) or stored.get(each.message.id, each.message)
            )
            for each in group
        ]

    async def _advance(self, heads: list[tuple[str, str, int]]) -> None:
        """Let the next message of each key follow the removed first one; its lane is locked."""
        groups = [[*group] for _, group in groupby(sorted(heads), itemgetter(0))]
        if several := len(groups) > 1 and await self._takes_several():
            groups = [sorted(heads)]
        for group in groups:
            receivers, keys, numbers = map(list, zip(*group, strict=True))
            parameters = {"receiver": receivers if several else receivers[0], "key": keys, "seq": numbers}
            await self._transaction.execute(settle_sql.ADVANCE[several], parameters)

    async def _on_leases(self, forms: settle_sql.ByReceivers, group: list[Delivery], **parameters: object) -> list[Row]:
        """Run a statement about the leases of a group, in the form that this needs."""
        return await self._transaction.fetch_all(
            forms[settle_sql.of_several(group)], {**settle_sql.leases(group), **parameters}
        )

    async def _settle(self, forms: settle_sql.ByReceivers, group: list[Delivery], **parameters: object) -> None:
        self._settled(await self._on_leases(forms, group, **parameters), group)

    def _settled(self, held: list[Row], group: list[Delivery]) -> None:
        """Check that all leases were held, and note if one is what a worker has in hand."""
        self._check_held(held, group)
        in_hand = self._transaction.in_hand
        if in_hand is not None and settle_sql.lease(in_hand) in map(settle_sql.lease, group):
            self._transaction.in_hand = None
            self._transaction.writes.before.append(partial(setattr, self._transaction, "in_hand", in_hand))

    def _check_held(self, held: list[Row], group: list[Delivery]) -> None:
        """Raise unless there is a row for each delivery, which begins with its receiver and its message id."""
        if len(held) < len(group):
            names = {row[:2] for row in held}
            lost = next((each for each in group if (each.receiver, each.message.id) not in names), group[0])
            number = len(group) - len(held)
            those = f"message {lost.message.id!r} to {lost.receiver!r}" + (f" and {number - 1} more" * (number > 1))
            raise self._transaction.fail(
                ConflictError(
                    f"{number} of {len(group)} leases are not held ({those}): they are over, another has claimed the "
                    "deliveries since, or these are settled, cancelled, or deleted with their messages"
                )
            )
