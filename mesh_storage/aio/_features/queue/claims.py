"""Claim deliveries, and discard the expired, orphaned and exhausted ones that a claim meets."""

from abc import abstractmethod
from collections.abc import AsyncIterator, Collection, Iterable
from itertools import filterfalse
from operator import attrgetter
from typing import Any

from mesh_storage._call_modes import CallForm, autocommits, called_as
from mesh_storage._features.queue import scan_hints
from mesh_storage._features.queue.handlers import identify_lease
from mesh_storage._features.queue.scan_hints import BEGINNING, DuePosition, queue_of
from mesh_storage._features.queue.sql import claim as claim_sql
from mesh_storage._features.queue.sql import delete as delete_sql
from mesh_storage._features.queue.sql import outcomes
from mesh_storage._features.queue.sql import settle as settle_sql
from mesh_storage._features.queue.sql.claim import Claimed, Counted
from mesh_storage._features.queue.sql.common import ByReceivers
from mesh_storage._features.queue.types import (
    LEASE,
    MAX_ATTEMPTS,
    Delivery,
    check_lease,
    check_receivers,
    check_wait,
    get_message_id,
)
from mesh_storage._mapping import validation
from mesh_storage._mapping.pagination import MAX_ROWS
from mesh_storage._postgres.statement import Parameters, Row, Statement
from mesh_storage._util import clock
from mesh_storage._util.arguments import Duration
from mesh_storage.aio._features.citus.shards import is_single_server, load_shard_map
from mesh_storage.aio._features.citus.worker_monitor import AsyncWatchdog
from mesh_storage.aio._features.citus.writers import AsyncWriter
from mesh_storage.aio._features.queue.settlement import AsyncDeliverySettlement, split_by_receiver
from mesh_storage.errors import InvalidInputError, UnavailableError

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


class AsyncDeliveryClaims(AsyncDeliverySettlement):
    """The operations that lease due deliveries, and discard those that can no longer be delivered."""

    @autocommits
    @called_as(CallForm.LONG_POLL)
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

        After the commit, they are yours until their leases expire. A delivery that was already claimed `max_attempts`
        times is dead-lettered instead.

        `receiver` is one name or up to 10,000 names, which take one statement, or on Citus one for each receiver with
        due deliveries. A claim skips locked deliveries and ordering keys.

        With `wait`, which only a direct call accepts, the call is a long poll: it waits up to that long without a
        connection, and may return `[]`.

        Raises:
            InvalidInputError: An argument is invalid. The error names the argument.
        """
        if wait is not None and check_wait(wait):
            raise InvalidInputError(
                "a unit of work would hold its connection for the whole wait; call storage.messages.claim() instead",
                field="wait",
            )
        claimed = await self._claim_for(check_receivers("receiver", receiver), limit, lease, max_attempts, _EACH_CLAIM)
        if self._transaction.objects.is_callers:
            for claim in claimed:
                self._transaction.objects.watch(claim.delivery.message)
        return [claim.delivery for claim in claimed]

    @called_as(CallForm.SUBSCRIPTION)
    def subscribe(
        self,
        receiver: str | Iterable[str],  # noqa: ARG002 - the storage's proxy implements this signature
        *,
        lease: Duration = LEASE,  # noqa: ARG002
        max_attempts: int = 10,  # noqa: ARG002
    ) -> AsyncDeliveryIterator:
        """Iterate over deliveries as they become due. Call it on a storage or a view, not on a unit of work.

        The iterator claims a delivery only when you ask for one, so leaving the loop strands nothing. Settle each with
        `ack`, `nack` or `bury`.

        It waits through outages, holds no connection meanwhile, and ends with `end_long_polls` or when the storage is
        closed.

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
        # On Citus, one statement claims for one receiver. There is no shard map on a single server.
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
        failed = await monitor.find_failed(groups, fresh=transaction.checkout.needs_begin)
        workers = groups.keys() - failed
        receivers = [name for worker in workers for name in groups[worker]]
        claimed: list[Claimed] = []
        try:
            async with AsyncWatchdog(monitor, groups, workers, lambda: transaction):
                await self._claim_one_by_one(claimed, receivers, limit, parameters)
        except UnavailableError:
            if not claimed or transaction.checkout.needs_begin or not transaction.is_reusable():
                raise
            # A worker has failed partway through a direct call. Each earlier claim has committed by itself, so the
            # caller must receive those leases.
            transaction.clear_failure()
        return sorted(claimed, key=attrgetter("due_at"))

    async def _claim_one_by_one(
        self, claimed: list[Claimed], receivers: list[str], limit: int, parameters: dict[str, Any]
    ) -> None:
        """Add deliveries to `claimed`, with one statement for each receiver that has due deliveries."""
        # Other consumers may be claiming the earliest deliveries. Each round therefore examines more deliveries than
        # the previous round.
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
                marks.record_scan(queue, DuePosition(locked[0].due_at, locked[0].seq), floor, len(locked), seconds)
            elif floor == BEGINNING and seconds > scan_hints.LONG_S:
                # A slow scan that found nothing has probably read many dead index entries. Set the mark to the time at
                # which it began, so that the next scans skip them.
                before = await self._fetch_value(claim_sql.BEFORE, seconds=clock.now() - started)
                marks.record_scan(queue, DuePosition(before), floor, 0, seconds)
            leased = [claim for claim in locked if claim.outcome == "leased"]
            claimed |= {(claim.delivery.receiver, get_message_id(claim.delivery)): claim for claim in leased}
            remaining = limit - len(claimed)
            if any(claim.outcome == "dead" for claim in locked):
                # The scan has dead-lettered deliveries that had no attempts left. If that happens a second time, many
                # more may follow, so handle them in bulk.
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
                # The scan has reached the last due delivery. If it began at a mark, it may have missed one that was
                # committed late, so the loop ends only if a scan from the beginning is not allowed yet.
                break
        # Sort by due time, because a later scan may have found deliveries that became due before those of the first
        # scan.
        return sorted(claimed.values(), key=attrgetter("due_at"))

    def _get_marks(self) -> scan_hints.LowWaterMarks:
        """Return the connection's low-water marks, or new ones if another tenant may have moved them."""
        # A session can select a tenant too, with SET LOCAL or in an `after_begin` listener.
        if not self._transaction.connection.has_session_state and self._transaction.pool.allow_sharing():
            return scan_hints.low_water_marks(self._transaction.connection)
        return scan_hints.LowWaterMarks()

    async def _scan(self, statement: Statement, parameters: dict[str, Any]) -> list[Claimed]:
        """Run a claim statement, then fetch any messages that are missing from its result.

        The messages of expired deliveries are not fetched.
        """
        rows = await self._transaction.fetch_all(statement, parameters)
        if lacking := claim_sql.missing_message_ids(filterfalse(claim_sql.has_expired, rows)):
            rows = await add_messages(self._writer, rows, lacking)
        return [claim_sql.read_claimed(row) for row in rows]

    async def _discard_claimed(self, undeliverable: list[Claimed], counted: Counted) -> int:
        """Remove the expired and orphaned deliveries that a scan found, and return the number removed.

        If a delivery without a visible message must stay, its claim is undone.
        """
        expired = [_identify_claim(claim) for claim in undeliverable if claim.outcome == "expired"]
        gone = [claim for claim in undeliverable if claim.outcome == "gone"]
        removed: list[Row] = []
        if gone and await self._may_hide_messages():
            # Under row-level security, a message that looks deleted may belong to another tenant.
            scan_hints.low_water_marks(self._transaction.connection).has_met_hidden = True
        else:
            removed = await self._discard(delete_sql.discard_orphaned, [*map(_identify_claim, gone)])
        if len(removed) < len(gone):
            # Return each remaining delivery to its state before the claim, and take back the attempt.
            for has_lapsed, state, added in ((False, "queued", counted.queued), (True, "leased", counted.lapsed)):
                claims = [(*_identify_claim(claim), claim.due_at) for claim in gone if claim.has_lapsed == has_lapsed]
                if claims:
                    await self._run_on_claims(delete_sql.release_orphaned, claims, state=state, counted=added)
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
            many_receivers, receiver = await self._bind_receivers(receivers)
            parameters = {"receiver": receiver, "limit": _SWEEP_LIMIT}
            orphaned = await self._transaction.fetch_all(
                delete_sql.find_orphaned(many_receivers=many_receivers), parameters
            )
            await self._discard(delete_sql.discard_orphaned, orphaned)
        expired = await self._find_expired(receivers)
        return await self._discard_expired(expired)

    async def _find_expired(self, receivers: list[str]) -> list[Row]:
        """Return up to `_SWEEP_LIMIT` expired deliveries of the receivers.

        One index has all expired deliveries, and another has those of the receivers. Either may have far more, so both
        are searched with a growing limit until one search is complete.
        """
        many_receivers, receiver = await self._bind_receivers(receivers)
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
        many_receivers, receiver = await self._bind_receivers(receivers)
        parameters = {"receiver": receiver, "limit": _SWEEP_LIMIT, "wanted": wanted, "max_attempts": max_attempts}
        await self._transaction.execute(claim_sql.bury_exhausted(many_receivers=many_receivers), parameters)

    async def _discard(self, build: ByReceivers, claims: list[Row]) -> list[Row]:
        """Remove deliveries with the statement of `build`, unblock their ordering groups, and return the removed rows.

        Each item of `claims` is a (receiver, message id, token) tuple. This method never waits for a lock.
        """
        if not claims:
            return []
        # Use a transaction, so that each ordering group stays locked until its next delivery has been unblocked.
        self._transaction.require_transaction()
        removed = await self._run_on_claims(build, claims)
        await self._unblock_next(settle_sql.heads(removed))
        return removed

    async def _discard_expired(self, claims: list[Row]) -> int:
        """Remove expired deliveries like `_discard`, record their outcomes, and return the number removed."""
        if not claims:
            return 0
        # Use a transaction, so that existing outcome rows stay locked until they are replaced.
        self._transaction.require_transaction()
        claims = await self._run_on_claims(outcomes.lock_writable, claims)
        tenant_columns: list[str] = await self._fetch_value(outcomes.TENANT_COLUMNS) or []
        sources: list[Row] = []
        if tenant_columns:
            # The outcomes copy these columns from their deliveries, so read the deliveries before they are deleted.
            sources = await self._run_on_claims(outcomes.select_as_json, claims)
        removed = await self._discard(delete_sql.discard_expired, claims)
        if not removed:
            return 0
        parameters = outcomes.of_removed(removed)
        if tenant_columns:
            as_json = {(receiver, message_id): delivery for receiver, message_id, delivery in sources}
            parameters["delivery"] = [as_json[receiver, message_id] for receiver, message_id, *_ in removed]
        return await self._transaction.execute(outcomes.build_keep(*tenant_columns), parameters)

    async def _discard_expired_of(self, message_id: str, after: str) -> str | None:
        """Remove a message's next expired deliveries, if the session may write. Return where to continue, or None."""
        if not await self._fetch_value(outcomes.MAY_REMOVE_EXPIRED):
            return None
        parameters = {"message_id": message_id, "after": after, "limit": _SWEEP_LIMIT}
        expired = await self._transaction.fetch_all(outcomes.EXPIRED_OF_MESSAGE, parameters)
        await self._discard_expired(expired)
        if len(expired) < _SWEEP_LIMIT:
            return None
        receiver, _, _ = expired[-1]
        return str(receiver)

    async def _run_on_claims(self, build: ByReceivers, claims: list[Row], **parameters: object) -> list[Row]:
        """Run a statement once for all `claims`, or once per receiver in a distributed database."""
        rows: list[Row] = []
        for group in await self._combine(split_by_receiver(claims)):
            many_receivers, receiver = await self._bind_receivers([name for name, *_ in group])
            values = {**settle_sql.claim_arrays(group), **parameters, "receiver": receiver}
            rows += await self._transaction.fetch_all(build(many_receivers=many_receivers), values)
        return rows

    async def _cancel_by(self, statement: Statement, parameters: Parameters, receivers: Collection[str] = ()) -> int:
        """Run a statement that cancels deliveries, record their outcomes, and return their number."""
        ((names, ids, tokens, app_columns, has_expired, *heads),) = await self._transaction.fetch_all(
            statement, parameters
        )
        await self._unblock_from_arrays(heads)
        if ids:
            cancelled: list[Row] = [*zip(names, ids, tokens, strict=True)]
            has_app_columns = app_columns[0] != "{}"
            if has_app_columns and (tenant_columns := await self._fetch_value(outcomes.TENANT_COLUMNS)):
                outcome = {**outcomes.of_claims(cancelled, "cancelled", None), "delivery": app_columns}
                await self._transaction.execute(outcomes.build_keep(*tenant_columns), outcome)
            else:  # On Citus, the writer's statement avoids a two-phase commit.
                await self._writer.record_results(cancelled, "cancelled", None)
        while has_expired:
            has_expired = await self._sweep([*receivers], met=[])
        return len(ids or ())


async def add_messages(writer: AsyncWriter, rows: list[Row], lacking: list[str]) -> list[Row]:
    """Fetch the messages that a statement's join has not found, and add them to the rows of their deliveries."""
    messages = await writer.fetch_messages(lacking, {receiver for receiver, *_ in rows})
    return claim_sql.with_messages(rows, messages)


def _identify_claim(claimed: Claimed) -> Row:
    return identify_lease(claimed.delivery)
