"""The delivery queue: claim, acknowledge, requeue, extend, dead-letter and list deliveries."""

from __future__ import annotations

from abc import abstractmethod
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Iterable
from dataclasses import replace
from functools import partial
from itertools import filterfalse, groupby, starmap
from operator import attrgetter, itemgetter
from typing import Any

from mesh_storage._call_modes import autocommits, autocommits_if, reads, settles_one
from mesh_storage._mapping import validation
from mesh_storage._mapping.pagination import MAX_ROWS, Page, Position
from mesh_storage._postgres.statement import Parameters, Row, Statement
from mesh_storage._queue import scan_hints
from mesh_storage._queue.handlers import CURRENT_CALL, identify_lease
from mesh_storage._queue.scan_hints import BEGINNING, DuePosition, queue_of
from mesh_storage._queue.sql import ack as ack_sql
from mesh_storage._queue.sql import backlog as backlog_sql
from mesh_storage._queue.sql import claim as claim_sql
from mesh_storage._queue.sql import delete as delete_sql
from mesh_storage._queue.sql import outcomes
from mesh_storage._queue.sql import settle as settle_sql
from mesh_storage._queue.sql.claim import Claimed, Counted
from mesh_storage._queue.sql.common import ByReceivers
from mesh_storage._queue.sql.outcomes import Result
from mesh_storage._queue.sql.store import CREATED_AT
from mesh_storage._queue.types import (
    LEASE,
    MAX_ATTEMPTS,
    Backlog,
    Claims,
    Delivery,
    State,
    by_receiver,
    check_delay,
    check_lease,
    check_reason,
    check_receiver,
    check_receivers,
    check_wait,
    get_message_id,
)
from mesh_storage._util import clock
from mesh_storage._util.arguments import Duration
from mesh_storage._util.backoff import with_jitter
from mesh_storage.aio._citus.shards import is_single_server, load_shard_map
from mesh_storage.aio._citus.worker_monitor import AsyncWatchdog
from mesh_storage.aio._citus.writers import T
from mesh_storage.aio._mapping.runtime_repository import AsyncKeyedRepository, AsyncPaginator
from mesh_storage.errors import ConflictError, InvalidInputError, UnavailableError
from mesh_storage.models import Message
from mesh_storage.models.runtime import CLAIMED_ROW

_EACH_CLAIM = Counted(queued=1, lapsed=1)
_SWEEP_LIMIT = 10_000
"""The maximum number of rows examined by one bulk cleanup of deliveries that are expired, orphaned or out of attempts.
"""
_FIRST_SEARCH_LIMIT = 40
"""More deliveries than one device usually has, so that its first search is complete."""


class AsyncDeliveryIterator(AsyncIterator[Delivery]):
    """The result of `subscribe`, which you can close like a generator."""

    __slots__ = ()

    @abstractmethod
    async def aclose(self) -> None:
        """End the iteration after any pending wait."""


class AsyncDeliveryQueue(AsyncKeyedRepository[Message]):
    """The queue operations that the message repository, the consumer and maintenance share."""

    _statements = claim_sql.MESSAGES

    @autocommits
    async def claim(
        self,
        receiver: str | Iterable[str],
        *,
        limit: int = 1,
        lease: Duration = LEASE,
        max_attempts: int = 10,
        wait: Duration | None = None,
    ) -> list[Delivery]:
        """Claim up to `limit` (at most 10,000) due deliveries, earliest due time first.

        After the commit, no other worker can claim these deliveries until their leases expire. A delivery that was
        already claimed `max_attempts` times without being acknowledged is dead-lettered instead.

        `receiver` is one name or up to 10,000 names. Claiming for several receivers takes a single statement. In a
        distributed database, it takes one statement for each receiver that has due deliveries. A claim never waits for
        a row lock: it skips the deliveries and ordering keys that other transactions have locked. It also skips the
        receivers on a failed Citus worker, as long as the worker of another receiver is available.

        With `wait`, a direct call is a long poll. The call returns as soon as it has claimed a delivery, or returns an
        empty list after `wait`. A waiting call holds no connection. A unit of work does not accept `wait`.

        Raises:
            InvalidInputError: An argument is invalid. The error names the argument.
        """
        if wait is not None and check_wait(wait):
            raise InvalidInputError(
                "a unit of work would hold its connection for the whole wait; call storage.messages.claim() instead",
                field="wait",
            )
        claimed = await self._claim_for(check_receivers("receiver", receiver), limit, lease, max_attempts, _EACH_CLAIM)
        for claim in claimed if self._transaction.is_callers else ():
            self._transaction.watch(claim.delivery.message)
        return [claim.delivery for claim in claimed]

    def subscribe(
        self,
        receiver: str | Iterable[str],  # noqa: ARG002 - the storage's proxy implements this signature
        *,
        lease: Duration = LEASE,  # noqa: ARG002
        max_attempts: int = 10,  # noqa: ARG002
    ) -> AsyncDeliveryIterator:
        """Iterate over deliveries as they become due. Call it on a storage or a view, not on a unit of work.

        The iterator claims one delivery each time you ask for the next, so leaving the loop strands nothing. Settle
        each delivery with `ack`, `nack` or `bury`. Otherwise, it returns when its lease expires.

        While it waits, the iterator holds no connection. It waits through outages, raises permanent errors such as a
        missing privilege, and ends when `end_long_polls` is called or the storage is closed.

        Args:
            receiver: One receiver name, or up to 10,000 names.
            lease: The time that you have to settle each delivery.
            max_attempts: The number of unacknowledged claims after which a delivery is dead-lettered.

        Raises:
            InvalidInputError: An argument is invalid. The error names the argument.
        """
        raise InvalidInputError(
            "a unit of work would hold its connection while it waits; call storage.messages.subscribe() instead"
        )

    @autocommits_if(settles_one)
    async def ack(self, deliveries: Claims, *, receiver: str | None = None, result: bytes | None = None) -> bool:
        """Acknowledge deliveries as processed.

        Call this in the same unit of work as the deliveries' effects, so that the effects are committed only once.
        Returns False if nothing changed, for example when the same result is acknowledged a second time. In that case,
        do not apply the effects again.

        Args:
            deliveries: One or several deliveries, or their receipts.
            receiver: The receiver that the deliveries must belong to. Pass it with receipts, which can be forged.
            result: A result of up to 256 MiB, which `results` returns. If a result is given, repeating the
                acknowledgment with the same result does not raise an error.

        Raises:
            ConflictError: A lease expired or another worker claimed the delivery, a delivery does not belong to
                `receiver`, or a delivery was acknowledged with a different result. The unit of work must be rolled
                back.
            InvalidInputError: An argument is invalid. The error names the argument.
        """
        checked_result = None if result is None else validation.content("result", result)
        groups = await self._group_for_statement(deliveries, receiver)
        has_changed = False
        if checked_result is not None:
            match groups:
                case [[delivery]] if delivery.key is None:
                    return await self._acknowledge_with_result(delivery, checked_result)
                case _:
                    self._transaction.require_transaction()
        for group in groups:
            held = await self._acknowledge(group)
            has_changed = has_changed or bool(held)
            self._check_settled(
                held if checked_result is None else await self._record_results(held, group, checked_result), group
            )
        return has_changed

    @autocommits_if(settles_one)
    async def nack(self, deliveries: Claims, *, delay: Duration | None = None, receiver: str | None = None) -> None:
        """Requeue deliveries, so that they are delivered again after a delay.

        By default, the delay is 1 s after the first attempt and doubles with each further attempt, up to 5 minutes.
        Random jitter then shortens the default delay by up to half.

        Args:
            deliveries: One or several deliveries, or their receipts.
            delay: The time until the deliveries are due again.
            receiver: The receiver that the deliveries must belong to. Pass it with receipts, which can be forged.

        Raises:
            ConflictError: A lease was lost, as for `ack`, or a delivery does not belong to `receiver`.
            InvalidInputError: An argument is invalid. The error names the argument.
        """
        fixed = None if delay is None else check_delay(delay)
        for group in await self._group_for_statement(deliveries, receiver):
            if fixed is None:
                await self._settle(settle_sql.retry, group, share=[with_jitter(1.0) for _ in group])
            else:
                if not fixed:
                    self._transaction.wake_receivers(delivery.receiver for delivery in group)
                await self._settle(settle_sql.nack, group, delay=fixed)

    @autocommits_if(settles_one)
    async def extend(self, deliveries: Claims, lease: Duration, *, receiver: str | None = None) -> list[Delivery]:
        """Extend the leases to `lease` from now, and return the deliveries with their new `leased_until`.

        Args:
            deliveries: One or several deliveries, or their receipts.
            lease: The new duration of the leases, counted from now.
            receiver: The receiver that the deliveries must belong to. Pass it with receipts, which can be forged.

        Raises:
            ConflictError: A lease was lost, as for `ack`, or a delivery does not belong to `receiver`.
            InvalidInputError: An argument is invalid. The error names the argument.
        """
        extended: list[Delivery] = []
        for group in await self._group_for_statement(deliveries, receiver):
            await self._count_batch_attempts(group)
            rows = await self._on_leases(settle_sql.extend, group, lease=check_lease(lease))
            self._check_held(rows, group)
            stored = {(name, message_id, token): rest for name, message_id, token, *rest in rows}
            for delivery in await self._load_messages(group):
                attempts, end, key = stored[delivery.receiver, get_message_id(delivery), delivery.token]
                extended.append(replace(delivery, attempts=attempts, leased_until=end, key=key, state="leased"))
        return extended

    @autocommits_if(settles_one)
    async def bury(self, deliveries: Claims, reason: str, *, receiver: str | None = None) -> None:
        """Dead-letter the deliveries, recording `reason` (at most 10,000 characters).

        A dead delivery continues to block later messages with the same receiver and key.

        Args:
            deliveries: One or several deliveries, or their receipts.
            reason: The explanation that `dead` and `results` return.
            receiver: The receiver that the deliveries must belong to. Pass it with receipts, which can be forged.

        Raises:
            ConflictError: A lease was lost, as for `ack`, or a delivery does not belong to `receiver`.
            InvalidInputError: An argument is invalid. The error names the argument.
        """
        for group in await self._group_for_statement(deliveries, receiver):
            await self._settle(settle_sql.bury, group, reason=check_reason(reason))

    @reads
    async def deliveries(
        self,
        receiver: str | None = None,
        *,
        state: State | None = None,
        newest_first: bool = False,
        after: str | None = None,
        limit: int = 100,
    ) -> Page[Delivery]:
        """Return a page of unacknowledged deliveries, in the order in which they were sent.

        Args:
            receiver: The receiver whose deliveries to list, or None for all receivers.
            state: List only deliveries in this state: `due`, `delayed`, `leased`, `waiting` (for an earlier delivery
                with the same key) or `dead`.
            newest_first: Whether to list the most recently sent deliveries first.
            after: The cursor from a previous page with the same sort order.
            limit: The maximum number of deliveries to return, up to 10,000.

        Raises:
            InvalidInputError: An argument is invalid. The error names the argument.
        """
        begin = backlog_sql.check_listing(state, newest_first=newest_first)
        build = partial(backlog_sql.list_open, state, of_one=receiver is not None, newest_first=newest_first)
        return await self._in_order(build, receiver, begin, backlog_sql.read_open).page(after, limit)

    @reads
    async def dead(self, receiver: str | None = None, *, after: str | None = None, limit: int = 100) -> Page[Delivery]:
        """Return one page of up to `limit` (at most 10,000) dead deliveries, ordered by receiver and send order."""
        return await self._paginate_dead(receiver).page(after, limit)

    @reads
    def stream_dead(self, receiver: str | None = None, *, batch_size: int = 1000) -> AsyncGenerator[Delivery, None]:
        """Yield all deliveries that `dead` lists, with at most `batch_size` in memory."""
        return self._paginate_dead(receiver).stream(batch_size)

    @reads
    async def results(self, message_id: str, *, after: str | None = None, limit: int = 100) -> Page[Result]:
        """Return one page of a message's outcomes, for up to `limit` (at most 10,000) receivers in name order.

        Names are compared by code point, whatever the database's collation is.
        To cover all receivers, use `stream_results` or `count_results`. Cancelled deliveries and deliveries that were
        acknowledged without a result are not listed. The page is empty if the message was deleted.
        """
        return await self._paginate_results(message_id).page(after, limit)

    @reads
    def stream_results(self, message_id: str, *, batch_size: int = 1000) -> AsyncGenerator[Result, None]:
        """Yield all outcomes that `results` lists, with at most `batch_size` in memory."""
        return self._paginate_results(message_id).stream(batch_size)

    @reads
    async def count_results(self, message_id: str) -> Counter[str]:
        """Count the receivers that `results` lists by their `Result.state`, on the server."""
        message_id = self._statements.check_key.one(message_id)
        stored = await self._transaction.fetch_one(CREATED_AT, {"id": message_id})
        if stored is None:
            return Counter()
        (stored_at,) = stored
        parameters = {"message_id": message_id, "stored_at": stored_at}
        statement = outcomes.COUNT
        if not await is_single_server(self._transaction):
            ((receivers, states),) = await self._transaction.fetch_all(outcomes.OPEN_STATES, parameters)
            parameters.update(receiver=receivers or [], state=states or [])
            statement = outcomes.COUNT_GIVEN
        return Counter(dict(await self._transaction.fetch_all(statement, parameters)))

    @autocommits
    async def redrive(self, receiver: str, ids: Iterable[str] | None = None) -> int:
        """Requeue a receiver's dead-lettered deliveries with their attempts reset, and return how many were requeued.

        If `ids` is given, only the deliveries of those messages are requeued.
        """
        parameters: dict[str, object] = {"receiver": check_receiver("receiver", receiver)}
        self._transaction.wake_receivers([receiver])
        if ids is None:
            return int(await self._fetch_value(backlog_sql.REDRIVE_ALL, **parameters))
        parameters["id"] = self._statements.check_key.column(validation.many("ids", ids))
        return int(await self._fetch_value(backlog_sql.REDRIVE, **parameters))

    @reads
    async def backlog(self, receiver: str | None = None) -> Backlog:
        """Count the unacknowledged deliveries of one receiver, or of all receivers."""
        parameters = {} if receiver is None else {"receiver": check_receiver("receiver", receiver)}
        (row,) = await self._transaction.fetch_all(
            backlog_sql.BACKLOG_OF_ALL if receiver is None else backlog_sql.BACKLOG, parameters
        )
        return backlog_sql.read_backlog(row)

    async def _claim_for(
        self, receivers: list[str], limit: int, lease: Duration, max_attempts: int, counted: Counted
    ) -> list[Claimed]:
        parameters = {
            "lease": check_lease(lease),
            "max_attempts": validation.integer("max_attempts", max_attempts, 1, MAX_ATTEMPTS),
            "counted": counted.queued,
            "counted_again": counted.lapsed,
        }
        limit = validation.integer("limit", limit, 1, MAX_ROWS)
        if not receivers:
            return []
        await self._transaction.connect()
        if scan_hints.low_water_marks(self._transaction.connection).has_met_hidden:
            # Undo the claim of another tenant's delivery before any other transaction can see it.
            self._transaction.require_transaction()
        if len(receivers) == 1 or (shards := await load_shard_map(self._transaction)) is None:
            return await self._claim(receivers, limit, parameters)
        return await self._claim_from_workers(shards.receivers.group(receivers), limit, parameters)

    async def _claim_from_workers(
        self, groups: dict[int, list[str]], limit: int, parameters: dict[str, Any]
    ) -> list[Claimed]:
        """Claim for those receivers whose Citus workers are available."""
        transaction = self._transaction
        monitor = transaction.pool.workers
        # An error would abort the caller's transaction, whereas a direct call is simply retried.
        workers = groups.keys() - await monitor.find_failed(groups, fresh=transaction.needs_begin)
        receivers = [name for worker in workers for name in groups[worker]]
        claimed: list[Claimed] = []
        try:
            async with AsyncWatchdog(monitor, groups, workers, lambda: transaction):
                await self._claim_one_by_one(claimed, receivers, limit, parameters)
        except UnavailableError:
            if not (claimed and transaction.recover_if_committed()):  # The caller must receive the committed leases.
                raise
        return sorted(claimed, key=attrgetter("due_at"))

    async def _claim_one_by_one(
        self, claimed: list[Claimed], receivers: list[str], limit: int, parameters: dict[str, Any]
    ) -> None:
        """Add deliveries to `claimed`, with one statement for each receiver that has due deliveries."""
        # Other workers may be claiming the earliest deliveries. Each round therefore examines more deliveries than the
        # previous round.
        for ahead in (0, claim_sql.AHEAD, 2 * MAX_ROWS):
            scan_limit = limit + ahead
            due = await self._transaction.fetch_all(
                claim_sql.DUE_BY_RECEIVER, {"receiver": receivers, "limit": scan_limit}
            )
            for name, number in due:
                if remaining := min(number, limit - len(claimed)):
                    claimed += await self._claim([name], remaining, parameters)
            if len(claimed) == limit or sum(number for _, number in due) < scan_limit:
                break

    async def _claim(self, receivers: list[str], limit: int, parameters: dict[str, Any]) -> list[Claimed]:
        """Claim deliveries for all of the given receivers with one statement.

        The index scan starts at the earliest delivery that this connection last saw (the low-water mark). If the
        statement finds expired or orphaned deliveries, they are removed and the statement is repeated. If more such
        deliveries turn up, or another transaction blocks their removal, `_sweep` removes them in bulk once. After that
        bulk removal, the claim skips any expired or orphaned deliveries that remain.
        """
        queue = queue_of(receivers)
        many_receivers = len(receivers) > 1
        statement = claim_sql.CLAIM_OF_MANY if many_receivers else claim_sql.CLAIM
        parameters["receiver"] = receivers if many_receivers else receivers[0]
        marks = self._get_marks()
        remaining = limit
        has_discarded = has_buried = has_swept = False
        # A lease may expire while this loop runs, and the loop may then claim the same delivery again. The dict keeps
        # only one claim per delivery.
        claimed: dict[tuple[str, str], Claimed] = {}
        while remaining:
            floor = marks.of(queue)
            started = clock.now()
            requested = remaining
            bounds = {"limit": remaining, "floor": floor.due_at, "floor_seq": floor.seq}
            locked = await self._scan(statement, parameters | bounds)
            seconds = clock.now() - started
            if locked:
                marks.note(queue, DuePosition(locked[0].due_at, locked[0].seq), floor, len(locked), seconds)
            elif floor == BEGINNING and seconds > scan_hints.LONG_S:
                before = await self._fetch_value(claim_sql.BEFORE, seconds=clock.now() - started)
                marks.note(queue, DuePosition(before), floor, 0, seconds)
            leased = [claim for claim in locked if claim.outcome == "leased"]
            claimed |= {(claim.delivery.receiver, get_message_id(claim.delivery)): claim for claim in leased}
            remaining = limit - len(claimed)
            if any(claim.outcome == "dead" for claim in locked):
                if has_buried:
                    await self._bury_exhausted(receivers, remaining, parameters["max_attempts"])
                has_buried = True
            if undeliverable := [claim for claim in locked if claim.outcome in ("expired", "gone")]:
                counted = Counted(parameters["counted"], parameters["counted_again"])
                is_blocked = await self._discard_claimed(undeliverable, counted) < len(undeliverable)
                if (has_discarded or is_blocked) and not has_swept:
                    if await self._sweep(receivers, undeliverable) == _SWEEP_LIMIT:
                        break  # Limit the duration of this call by leaving the remaining cleanup to the next claim.
                    statement = claim_sql.claim_deliverable(
                        many_receivers=many_receivers, is_single_server=await is_single_server(self._transaction)
                    )
                    has_swept = True
                has_discarded = True
            elif len(locked) < requested and (floor == BEGINNING or not marks.restart_scan(queue)):
                break
        # Sort by due time, because a later scan may have found deliveries that became due before those of the first
        # scan.
        return sorted(claimed.values(), key=attrgetter("due_at"))

    def _get_marks(self) -> scan_hints.LowWaterMarks:
        """Return the connection's low-water marks, or new ones if another tenant may have moved them."""
        # A session can select a tenant too, with SET LOCAL or in an `after_begin` listener.
        if not self._transaction.connection.has_session_state and self._transaction.pool.listeners.allow_sharing():
            return scan_hints.low_water_marks(self._transaction.connection)
        return scan_hints.LowWaterMarks()

    async def _scan(self, statement: Statement, parameters: dict[str, Any]) -> list[Claimed]:
        """Run a claim statement, then fetch any messages that are missing from its result.

        The messages of expired deliveries are not fetched.
        """
        rows = await self._transaction.fetch_all(statement, parameters)
        if lacking := claim_sql.missing_message_ids(filterfalse(claim_sql.has_expired, rows)):
            rows = await self._add_messages(rows, lacking)
        return [claim_sql.read_claimed(row) for row in rows]

    async def _discard_claimed(self, undeliverable: list[Claimed], counted: Counted) -> int:
        """Remove the expired and orphaned deliveries that a scan found, and return the number removed.

        If a delivery without a visible message must stay, its claim is undone.
        """
        expired = [_identity(claim) for claim in undeliverable if claim.outcome == "expired"]
        gone = [claim for claim in undeliverable if claim.outcome == "gone"]
        removed: list[Row] = []
        if gone and await self._may_hide_messages():
            scan_hints.low_water_marks(self._transaction.connection).has_met_hidden = True
        else:
            removed = await self._discard(delete_sql.discard_orphaned, [*map(_identity, gone)])
        if len(removed) < len(gone):
            for has_lapsed, state, added in ((False, "queued", counted.queued), (True, "leased", counted.lapsed)):
                if claims := [(*_identity(claim), claim.due_at) for claim in gone if claim.has_lapsed == has_lapsed]:
                    await self._for_claims(delete_sql.release_orphaned, claims, state=state, counted=added)
        return len(removed) + await self._discard_expired(expired)

    async def _may_hide_messages(self) -> bool:
        """Query whether a missing message may belong to another tenant. The role can differ in each transaction."""
        return bool(await self._fetch_value(delete_sql.MAY_HIDE_MESSAGES))

    async def _sweep(self, receivers: list[str], met: list[Claimed]) -> int:
        """Delete the expired and orphaned deliveries of `receivers` in bulk.

        The return value counts only the expired deliveries that were deleted. No index covers orphaned deliveries, so
        this method searches for them only if the last claim found at least one.
        """
        if any(claim.outcome == "gone" for claim in met) and not await self._may_hide_messages():
            many_receivers, receiver = await self._receiver_parameter(receivers)
            parameters = {"receiver": receiver, "limit": _SWEEP_LIMIT}
            orphaned = await self._transaction.fetch_all(
                delete_sql.find_orphaned(many_receivers=many_receivers), parameters
            )
            await self._discard(delete_sql.discard_orphaned, orphaned)
        return await self._discard_expired(await self._find_expired(receivers))

    async def _find_expired(self, receivers: list[str]) -> list[Row]:
        """Return up to `_SWEEP_LIMIT` expired deliveries of the receivers.

        One index has all expired deliveries, and another has those of the receivers. Either may have far more, so both
        are searched with a growing limit until one search is complete.
        """
        many_receivers, receiver = await self._receiver_parameter(receivers)
        searches = [(outcomes.search_own(many_receivers=many_receivers), receiver)]
        if await is_single_server(self._transaction):
            searches.insert(0, (outcomes.SEARCH_EXPIRED, receivers))
        limit = _FIRST_SEARCH_LIMIT
        while True:
            for statement, receiver in searches:
                parameters = {"receiver": receiver, "limit": limit, "wanted": _SWEEP_LIMIT}
                ((examined, names, ids, tokens),) = await self._transaction.fetch_all(statement, parameters)
                found = [*zip(names, ids, tokens, strict=True)] if names else []
                if examined < limit or len(found) == _SWEEP_LIMIT:
                    return found
            limit *= 4

    async def _bury_exhausted(self, receivers: list[str], wanted: int, max_attempts: int) -> None:
        """Dead-letter deliveries that have no attempts left, until `wanted` claimable deliveries are found."""
        many_receivers, receiver = await self._receiver_parameter(receivers)
        parameters = {"receiver": receiver, "limit": _SWEEP_LIMIT, "wanted": wanted, "max_attempts": max_attempts}
        await self._transaction.execute(claim_sql.bury_exhausted(many_receivers=many_receivers), parameters)

    async def _receiver_parameter(self, receivers: list[str]) -> tuple[bool, list[str] | str]:
        return (await self._load_writer()).bind_receivers(receivers)

    async def _combine(self, groups: list[list[T]]) -> list[list[T]]:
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
            held = await self._on_leases(ack_sql.ack_unkeyed, group)
        if len(held) < len(group):
            held += await self._acknowledge_keyed(group)
        return held

    async def _acknowledge_keyed(self, group: list[Delivery]) -> list[Row]:
        # Use a transaction, so that each ordering group stays locked until its next delivery has been unblocked.
        self._transaction.require_transaction()
        held = await self._on_leases(ack_sql.ack, group)
        await self._advance(settle_sql.heads(held))
        return held

    async def _acknowledge_with_result(self, delivery: Delivery, result: bytes) -> bool:
        """Acknowledge one delivery like `ack`, which is cheaper unless it has an ordering key or a lost lease."""
        if self._transaction.options.timeout is not None:  # A call that times out must know that it changed nothing.
            self._transaction.require_transaction()
        writer = await self._load_writer()
        held = answered = await writer.acknowledge_with_result(delivery, result)
        if not held:
            held = await self._acknowledge_keyed([delivery])
            answered = await self._record_results(held, [delivery], result)
        self._check_settled(answered, [delivery])
        return bool(held)

    async def _record_results(self, held: list[Row], group: list[Delivery], result: bytes) -> list[Row]:
        """Store `result` for the deliveries that were just acknowledged.

        Returns those deliveries, plus any that had already been acknowledged with the same result.
        """
        names = {(receiver, message_id) for receiver, message_id, *_ in held}
        # The caller may pass two claims of the same delivery, if the delivery was claimed again after its lease
        # expired. Only the newer claim can still be valid, so the result is recorded for the newer claim.
        latest = {(delivery.receiver, get_message_id(delivery)): delivery for delivery in group}
        if kept := [delivery for name, delivery in latest.items() if name in names]:
            await self._writer.record_results(kept, result)
        if len(held) == len(group):
            return held
        before = await self._on_leases(outcomes.select_answered, group, result=result)
        for receiver, message_id, is_same in before:
            if not is_same:
                error = ConflictError(f"message {message_id!r} to {receiver!r} was acknowledged with another result")
                raise self._transaction.fail(error)
        return before

    async def _discard(self, build: ByReceivers, claims: list[Row]) -> list[Row]:
        """Remove deliveries with a `discard_sql` statement, unblock their ordering groups, and return the removed rows.

        Each item of `claims` is a (receiver, message id, token) tuple. This method never waits for a lock.
        """
        if not claims:
            return []
        # Use a transaction, so that each ordering group stays locked until its next delivery has been unblocked.
        self._transaction.require_transaction()
        removed = await self._for_claims(build, claims)
        await self._advance(settle_sql.heads(removed))
        return removed

    async def _discard_expired(self, claims: list[Row]) -> int:
        """Remove expired deliveries like `_discard`, record their outcomes, and return the number removed."""
        if not claims:
            return 0
        # Use a transaction, so that existing outcome rows stay locked until they are replaced.
        self._transaction.require_transaction()
        claims = await self._for_claims(outcomes.lock_writable, claims)
        tenant_columns: list[str] = await self._fetch_value(outcomes.TENANT_COLUMNS) or []
        sources = await self._for_claims(outcomes.select_as_json, claims) if tenant_columns else []
        removed = await self._discard(delete_sql.discard_expired, claims)
        if not removed:
            return 0
        parameters = outcomes.of_removed(removed)
        if tenant_columns:
            as_json = {(receiver, message_id): delivery for receiver, message_id, delivery in sources}
            parameters["delivery"] = [as_json[receiver, message_id] for receiver, message_id, *_ in removed]
        return await self._transaction.execute(outcomes.build_keep(*tenant_columns), parameters)

    async def _for_claims(self, build: ByReceivers, claims: list[Row], **parameters: object) -> list[Row]:
        """Run a statement once for all `claims`, or once per receiver in a distributed database."""
        rows: list[Row] = []
        for group in await self._combine(_split_by_receiver(claims)):
            many_receivers, receiver = await self._receiver_parameter([name for name, *_ in group])
            values = {**settle_sql.claim_arrays(group), **parameters, "receiver": receiver}
            rows += await self._transaction.fetch_all(build(many_receivers=many_receivers), values)
        return rows

    async def _load_messages(self, group: list[Delivery]) -> list[Delivery]:
        """Return the deliveries with their messages loaded, because a receipt does not contain the message."""
        lacking = sorted({get_message_id(delivery) for delivery in group if not delivery.message.to_node})
        rows = await self._writer.fetch_messages(lacking, {delivery.receiver for delivery in group}) if lacking else []
        messages = list(claim_sql.MESSAGES.load.many([row[1:] for row in rows]))
        for message, row in zip(messages, rows, strict=True):
            setattr(message, CLAIMED_ROW, row[1:])
        stored = {message.id: message for message in messages} | {
            (message.id, message.to_node): message for message in messages
        }
        return [
            replace(
                delivery,
                message=stored.get((get_message_id(delivery), delivery.receiver))
                or stored.get(get_message_id(delivery), delivery.message),
            )
            for delivery in group
        ]

    async def _ack_current_deliveries(self, ids: list[str] | None, receivers: Collection[str] = ()) -> int:
        """Acknowledge the deliveries that the consumer is handling, if the caller is about to delete or cancel them.

        The acknowledgment verifies that the consumer still holds the leases.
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
        if current:
            await self.ack(current)
        return len(current)

    async def _cancel_by(self, statement: Statement, parameters: Parameters, receivers: Collection[str] = ()) -> int:
        ((cancelled, has_expired, *heads),) = await self._transaction.fetch_all(statement, parameters)
        await self._follow(heads)
        while has_expired:
            has_expired = await self._sweep([*receivers], met=[])
        return int(cancelled)

    async def _follow(self, heads: list[Any]) -> None:
        """Unblock the next delivery in each ordering group whose first delivery was removed."""
        receivers, keys, numbers = heads
        if receivers is not None:
            await self._advance(list(zip(receivers, keys, numbers, strict=True)))

    async def _advance(self, heads: list[tuple[str, str, int]]) -> None:
        """Unblock the next delivery in each ordering group whose first delivery was removed.

        The caller must have locked the ordering groups.
        """
        for group in await self._combine(_split_by_receiver(heads)):
            receivers, keys, numbers = map(list, zip(*group, strict=True))
            many_receivers = receivers[0] != receivers[-1]
            parameters = {"receiver": receivers if many_receivers else receivers[0], "key": keys, "seq": numbers}
            emptied = await self._transaction.execute(settle_sql.advance(many_receivers=many_receivers), parameters)
            if emptied < len(group):
                self._transaction.wake_receivers(receivers)

    async def _on_leases(self, build: ByReceivers, group: list[Delivery], **parameters: object) -> list[Row]:
        """Run the single-receiver or the multi-receiver variant of a statement on the leased deliveries in `group`."""
        statement = build(many_receivers=settle_sql.has_many_receivers(group))
        return await self._transaction.fetch_all(statement, {**settle_sql.leases(group), **parameters})

    async def _settle(self, build: ByReceivers, group: list[Delivery], **parameters: object) -> None:
        await self._count_batch_attempts(group)
        self._check_settled(await self._on_leases(build, group, **parameters), group)

    async def _count_batch_attempts(self, group: list[Delivery]) -> None:
        """Store the attempt counts of those deliveries in `group` that a handler received in a batch."""
        call = CURRENT_CALL.get(self._transaction)
        if call is None or call.is_counted:
            return
        if own := [call.unsettled[lease] for lease in map(identify_lease, group) if lease in call.unsettled]:
            await self._on_leases(settle_sql.count_attempts, own, attempts=[delivery.attempts for delivery in own])

    def _check_settled(self, held: list[Row], group: list[Delivery]) -> None:
        """Raise if any lease was lost.

        Also record which of the deliveries that the consumer is handling have been settled.
        """
        self._check_held(held, group)
        if (call := CURRENT_CALL.get(self._transaction)) is not None:
            unsettled = call.unsettled
            settled = {lease: unsettled.pop(lease) for lease in map(identify_lease, group) if lease in unsettled}
            self._transaction.scopes.on_rollback(partial(unsettled.update, settled))

    def _check_held(self, held: list[Row], group: list[Delivery]) -> None:
        """Raise `ConflictError` unless `held` has a row (receiver, message id, ...) for each delivery in `group`."""
        if len(held) < len(group):
            names = {(receiver, message_id) for receiver, message_id, *_ in held}
            lost = next(
                (delivery for delivery in group if (delivery.receiver, get_message_id(delivery)) not in names), group[0]
            )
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

    def _paginate_results(self, message_id: str) -> AsyncPaginator[Result]:
        message_id = self._statements.check_key.one(message_id)

        async def fetch(position: Position | None, number: int) -> list[Row]:
            stored = await self._transaction.fetch_one(CREATED_AT, {"id": message_id})
            if stored is None:
                return []
            (stored_at,) = stored
            (after,) = position or ("",)
            parameters = {"message_id": message_id, "after": after, "limit": number}
            # Query the unsettled deliveries before the settled deliveries. In the opposite order, both queries would
            # miss a delivery that is settled between them.
            rows = await self._transaction.fetch_all(outcomes.OPEN, parameters)
            rows += await self._transaction.fetch_all(outcomes.SETTLED, {**parameters, "stored_at": stored_at})
            latest = {receiver: (receiver, *outcome) for receiver, *outcome in rows}
            return sorted(latest.values())[:number]

        return AsyncPaginator(fetch, lambda rows: starmap(Result, rows))

    def _paginate_dead(self, receiver: str | None) -> AsyncPaginator[Delivery]:
        build = partial(backlog_sql.list_dead, of_one=receiver is not None)
        return self._in_order(build, receiver, 0, claim_sql.read_delivery)

    def _in_order(
        self, build: Callable[..., Statement], receiver: str | None, begin: int, read: Callable[[Row], Delivery]
    ) -> AsyncPaginator[Delivery]:
        """Return a paginator that starts after sequence number `begin` and skips deliveries of deleted messages."""
        if receiver is not None:
            check_receiver("receiver", receiver)

        async def fetch(position: Position | None, number: int) -> list[Row]:
            name, seq = ("", begin) if position is None else position
            listed: list[Row] = []
            omits_orphans = False
            while (remaining := number - len(listed)) > 0:
                parameters = {"receiver": receiver or name, "seq": seq, "limit": remaining}
                rows = await self._transaction.fetch_all(build(omits_orphans=omits_orphans), parameters)
                if lacking := claim_sql.missing_message_ids(rows):
                    rows = await self._add_messages(rows, lacking)
                listed += filter(claim_sql.has_message, rows)
                if len(rows) < remaining:
                    break
                name, seq = claim_sql.read_position(rows[-1])
                # Some deliveries were dropped from the page because their messages no longer exist. Many more such
                # deliveries may follow, so let the server filter them out from now on. A distributed database does not
                # support that filter.
                if len(listed) < number:
                    omits_orphans = await is_single_server(self._transaction)
            return listed

        return AsyncPaginator(fetch, lambda rows: map(read, rows), claim_sql.read_position, (str, int))

    async def _add_messages(self, rows: list[Row], lacking: list[str]) -> list[Row]:
        """Fetch the messages that a statement's join has not found, and add them to the rows of their deliveries."""
        messages = await self._writer.fetch_messages(lacking, {receiver for receiver, *_ in rows})
        return claim_sql.with_messages(rows, messages)


def _split_by_receiver(rows: Iterable[Row]) -> list[list[Row]]:
    return [[*group] for _, group in groupby(sorted(rows), itemgetter(0))]


def _identity(claimed: Claimed) -> Row:
    return identify_lease(claimed.delivery)
