"""The receiving side of messages: claimed under a lease, then acknowledged, given back or set aside."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from functools import partial
from itertools import chain, groupby
from operator import attrgetter, itemgetter
from typing import Any

from mesh_storage.aio.repositories.runtime.open_deliveries import AsyncOpenDeliveries
from mesh_storage.errors import ConflictError
from mesh_storage.postgres import clock, low_water_marks
from mesh_storage.postgres.backoff import with_jitter
from mesh_storage.postgres.durations import Duration
from mesh_storage.postgres.low_water_marks import BEGINNING
from mesh_storage.postgres.statement import Row, Statement
from mesh_storage.statements import checks, claiming, outcomes
from mesh_storage.statements import settling as sql
from mesh_storage.statements.claiming import Claimed
from mesh_storage.statements.deliveries import (
    LEASE,
    MOST_ATTEMPTS,
    Claims,
    Delivery,
    by_receiver,
    check_delay,
    check_lease,
    check_reason,
    check_receiver,
    check_receivers,
)
from mesh_storage.statements.pages import MAX_ROWS

_SWEPT, _MOST_SWEEPS = 1_000, 11
"""A claim removes so many expired deliveries at a time, ten times at most: what it has done is kept for the next."""


class AsyncDeliveryRepository(AsyncOpenDeliveries):
    """The deliveries of messages, each to one receiver."""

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

    async def ack(self, deliveries: Claims, *, receiver: str | None = None, result: bytes | None = None) -> bool:
        """Acknowledge deliveries, which are then done; in the unit of work of their effects, so that these happen once.

        Returns False if nothing has changed, as when an answer comes a second time: then leave out its effects.

        Args:
            deliveries: One or several, or their receipts.
            receiver: Whose they must be, since whoever has a receipt can send it.
            result: The answer, up to 256 MiB, which `results` lists. With it, the same call again succeeds.

        Raises:
            ConflictError: A lease was lost: it is over, or another has claimed it since. Or it is another receiver's,
                or was acknowledged with another result. The unit of work can only be rolled back.
            InvalidInputError: An argument is invalid; names it.
        """
        answer = None if result is None else checks.content("result", result)
        groups, has_changed = await self._together(deliveries), False
        if receiver is not None and {each.receiver for each in chain(*groups)} - {check_receiver("receiver", receiver)}:
            raise self._transaction.fail(ConflictError(f"a delivery is another receiver's than {receiver!r}"))
        if answer is not None:
            self._transaction.keep_together()
        for group in groups:
            held = await self._acknowledge(group)
            has_changed = has_changed or bool(held)
            self._settled(held if answer is None else await self._answered(held, group, answer), group)
        return has_changed

    async def nack(self, deliveries: Claims, *, delay: Duration | None = None) -> None:
        """Give deliveries back, to be delivered again after a delay.

        Without one, they wait for 1 s after the first attempt, twice as long after each further one and at most 5
        minutes, minus up to half of that at random.

        Raises:
            ConflictError: A lease was lost, as for `ack`.
            InvalidInputError: An argument is invalid; names it.
        """
        fixed = None if delay is None else check_delay(delay)
        for group in await self._together(deliveries):
            if fixed is None:
                await self._settle(sql.RETRY, group, share=[with_jitter(1.0) for _ in group])
            else:
                await self._settle(sql.NACK, group, delay=fixed)

    async def extend(self, deliveries: Claims, lease: Duration) -> list[Delivery]:
        """Let the leases of deliveries last for `lease` from now, and return the deliveries with their new end.

        Raises:
            ConflictError: A lease was lost, as for `ack`.
            InvalidInputError: An argument is invalid; names it.
        """
        extended: list[Delivery] = []
        for group in await self._together(deliveries):
            given = {**sql.leases(group), "lease": check_lease(lease)}
            rows = await self._transaction.fetch_all(sql.EXTEND[sql.of_several(group)], given)
            self._check_held(rows, group)
            found = {row[:3]: row[3:] for row in rows}
            for each in await self._whole(group):
                attempts, end, key = found[each.receiver, each.message.id, each.token]
                extended.append(replace(each, attempts=attempts, leased_until=end, key=key, state="leased"))
        return extended

    async def bury(self, deliveries: Claims, reason: str) -> None:
        """Set deliveries aside as dead, for a reason of up to 10,000 characters; a key stays held by one.

        Raises:
            ConflictError: A lease was lost, as for `ack`.
            InvalidInputError: An argument is invalid; names it.
        """
        for group in await self._together(deliveries):
            await self._settle(sql.BURY, group, reason=check_reason(reason))

    async def _claim_for(
        self, receivers: list[str], limit: int, lease: Duration, max_attempts: int, counted: tuple[int, int]
    ) -> list[Claimed]:
        """Claim, which counts as so many attempts: of most, and of those whose lease has lapsed."""
        given = {
            "lease": check_lease(lease),
            "max_attempts": checks.integer("max_attempts", max_attempts, 1, MOST_ATTEMPTS),
            "counted": counted[0],
            "counted_again": counted[1],
        }
        limit = checks.integer("limit", limit, 1, MAX_ROWS)
        if len(receivers) == 1:
            claimed = await self._claim(claiming.CLAIM, receivers[0], limit, {"receiver": receivers[0], **given})
        elif not receivers:
            claimed = []
        elif await self._takes_several():
            queue = hash(tuple(receivers))
            claimed = await self._claim(claiming.CLAIM_OF_SEVERAL, queue, limit, {"receiver": receivers, **given})
        else:
            claimed = await self._claim_one_by_one(receivers, limit, given)
        return claimed

    async def _claim_one_by_one(self, receivers: list[str], limit: int, given: dict[str, Any]) -> list[Claimed]:
        """Claim for several receivers by a statement for each that gets something."""
        claimed: list[Claimed] = []
        for ahead in (0, claiming.AHEAD, 2 * MAX_ROWS):  # others may be claiming the first ones
            looked_at = limit + ahead
            due = await self._transaction.fetch_all(
                claiming.DUE_BY_RECEIVER, {"receiver": receivers, "limit": looked_at}
            )
            for name, number in due:
                if left := min(number, limit - len(claimed)):
                    claimed += await self._claim(claiming.CLAIM, name, left, {"receiver": name, **given})
            if len(claimed) == limit or sum(number for _, number in due) < looked_at:
                break
        return sorted(claimed, key=attrgetter("due_at"))

    async def _claim(self, statement: Statement, queue: str | int, limit: int, given: dict[str, Any]) -> list[Claimed]:
        """Claim from what the connection knows as a queue, beginning where the last look did."""
        marks, left, sweeps = self._transaction.connection.low_water_marks, limit, 0
        claimed: dict[tuple[str, str], Claimed] = {}  # one whose lease lapses meanwhile is claimed again
        while left:
            begun, since, asked = marks.of(queue), clock.now(), left
            rows = await self._with_messages(statement, {**given, "limit": left, "floor": begun})
            seconds = clock.now() - since
            found = [claiming.claimed(row) for row in rows]
            if found:
                marks.note(queue, found[0].due_at, begun, len(found), seconds)
            elif begun == BEGINNING and seconds > low_water_marks.LONG_S:
                before = await self._fetch_value(claiming.BEFORE, seconds=clock.now() - since)
                marks.note(queue, before, begun, 0, seconds)
            claimed |= {(each.delivery.receiver, each.delivery.message.id): each for each in await self._leased(found)}
            left = limit - len(claimed)
            if any(each.outcome == "expired" for each in found):  # the next of its key may be due now
                if sweeps == _MOST_SWEEPS:
                    break
                if sweeps:  # there may be many, as for a device that was away
                    names = [queue] if isinstance(queue, str) else given["receiver"]
                    await self._expire(outcomes.EXPIRED_OF, {"receiver": names, "limit": _SWEPT})
                sweeps += 1
            elif len(rows) < asked and (begun == BEGINNING or not marks.begin_anew(queue)):
                break
        return [*claimed.values()]

    async def _together(self, deliveries: Claims) -> list[list[Delivery]]:
        """Return deliveries in the groups that one statement settles: all, or in a distributed database by receiver."""
        groups = [*by_receiver(deliveries).values()]
        if len(groups) > 1 and await self._takes_several():
            return [[*chain.from_iterable(groups)]]
        return groups

    async def _leased(self, found: list[Claimed]) -> list[Claimed]:
        """Return what was claimed, without what was set aside; remove what has expired or lost its message."""
        for group in by_receiver(each.delivery for each in found if each.outcome == "gone").values():
            await self._remove(sql.DROP, group)
        for group in by_receiver(each.delivery for each in found if each.outcome == "expired").values():
            await self._keep_expired(await self._remove(sql.DROP, group))
        return [each for each in found if each.outcome == "leased"]

    async def _acknowledge(self, group: list[Delivery]) -> list[Row]:
        """Remove deliveries whose leases are held, and return their receivers and message ids.

        Those that seem to have no key go by a cheaper statement, which leaves what has one after all.
        """
        held: list[Row] = []
        if len(group) == 1 and group[0].key is None:
            if await self._transaction.execute(sql.ACK_ONE, sql.lease(group[0])):
                return [(group[0].receiver, group[0].message.id)]
        elif all(each.key is None for each in group):
            held = await self._transaction.fetch_all(sql.ACK[sql.of_several(group)], sql.leases(group))
        if len(held) < len(group):
            held += await self._remove(sql.ACK_ANY[sql.of_several(group)], group)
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

    async def _drop(self, statement: Statement, rows: list[Row]) -> list[Row]:
        """Remove deliveries by their receivers, ids and tokens, and let the next ones of their keys follow."""
        removed: list[Row] = []
        for receiver, group in groupby(sorted(rows), itemgetter(0)):
            self._transaction.keep_together()  # the lanes stay locked until the next ones follow
            _, ids, tokens = map(list, zip(*group, strict=True))
            removed += await self._transaction.fetch_all(
                statement, {"receiver": receiver, "message_id": ids, "token": tokens}
            )
        await self._advance([(receiver, key, seq) for receiver, _, key, seq, *_ in removed if key is not None])
        return removed

    async def _expire(self, expired: Statement, given: dict[str, Any]) -> int:
        return await self._keep_expired(await self._drop(sql.EXPIRE, await self._transaction.fetch_all(expired, given)))

    async def _keep_expired(self, removed: list[Row]) -> int:
        return await self._transaction.execute(outcomes.KEEP, outcomes.of_removed(removed)) if removed else 0

    async def _whole(self, group: list[Delivery]) -> list[Delivery]:
        """Return deliveries with their messages, which those of receipts lack."""
        lacking = sorted({each.message.id for each in group if not each.message.to_node})
        rows = await self._transaction.fetch_all(claiming.MESSAGES_OF, {"id": lacking}) if lacking else []
        messages = list(claiming.MESSAGES.load.many([row[1:] for row in rows]))
        stored = {each.id: each for each in messages} | {(each.id, each.to_node): each for each in messages}
        return [
            replace(
                each, message=stored.get((each.message.id, each.receiver)) or stored.get(each.message.id, each.message)
            )
            for each in group
        ]

    async def _remove(self, statement: Statement, group: list[Delivery]) -> list[Row]:
        """Remove deliveries, let the next of their keys follow, and return their receivers and message ids."""
        self._transaction.keep_together()  # the lanes stay locked until the next ones follow
        rows = await self._transaction.fetch_all(statement, sql.leases(group))
        await self._advance([(receiver, key, seq) for receiver, _, key, seq, *_ in rows if key is not None])
        return rows

    async def _advance(self, heads: list[tuple[str, str, int]]) -> None:
        """Let the next message of each key follow the removed first one; its lane is locked."""
        groups = [[*group] for _, group in groupby(sorted(heads), itemgetter(0))]
        if several := len(groups) > 1 and await self._takes_several():
            groups = [sorted(heads)]
        for group in groups:
            receivers, keys, numbers = map(list, zip(*group, strict=True))
            parameters = {"receiver": receivers if several else receivers[0], "key": keys, "seq": numbers}
            await self._transaction.execute(sql.ADVANCE[several], parameters)

    async def _settle(self, statements: dict[bool, Statement], group: list[Delivery], **parameters: object) -> None:
        statement = statements[sql.of_several(group)]
        self._settled(await self._transaction.fetch_all(statement, {**sql.leases(group), **parameters}), group)

    def _settled(self, held: list[Row], group: list[Delivery]) -> None:
        """Check that all leases were held, and note if one is what a worker has in hand."""
        self._check_held(held, group)
        in_hand = self._transaction.in_hand
        if in_hand is not None and sql.lease(in_hand) in map(sql.lease, group):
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
