"""Replica routing: connect a unit of work to a sufficiently fresh replica, or fall back to the primary."""

import asyncio
import logging
import math
import random
from collections import defaultdict
from contextlib import suppress
from functools import partial

from mesh_storage._postgres.connect.target import Server, replica_settings
from mesh_storage._postgres.replication import (
    FRESH_S,
    REPLAYED,
    PrimaryPositions,
    Reason,
    ReplicaBackoff,
    ReplicaRequirements,
    ServerState,
    WalPosition,
    after_replay,
    is_of_replica,
)
from mesh_storage._postgres.transaction.options import TransactionOptions
from mesh_storage._postgres.transaction.retry import LogThrottle
from mesh_storage._postgres.transaction.states import CommitToken
from mesh_storage._util.clock import now
from mesh_storage.aio._postgres.pool import AsyncPool
from mesh_storage.aio._postgres.server_state import fetch_outside, query_server_state
from mesh_storage.aio._postgres.transaction import AsyncTransaction
from mesh_storage.errors import ClosedError, ConfigurationError, MeshStorageError, UnavailableError
from mesh_storage.settings import Settings

logger = logging.getLogger("mesh_storage")

_FLUSH_PAUSE_S = 0.004
"""When its pauses reach this length, a waiting read checks once that the primary has sent the WAL."""
_INITIAL_DELAY_S = 0.001
_MAX_DELAY_S = 0.025
_STATUS_QUERY_S = 0.01
"""The time in seconds within which a replica status query normally finishes. If less time remains, the query is
skipped, because it would be cancelled anyway."""


class AsyncReplica:
    """One host from `replica_url`, with its connection pool."""

    def __init__(self, pool: AsyncPool) -> None:
        self.pool = pool
        self.address = pool.server.address
        self.backoff = ReplicaBackoff()

    @property
    def is_busy(self) -> bool:
        return self.pool.in_use >= self.pool.size

    async def check(self, timeout: float) -> ServerState | MeshStorageError:
        """Return the server's state, or the error if the query fails or takes longer than `timeout` seconds."""
        try:
            return await _state_of(self.pool, timeout)
        except MeshStorageError as error:
            return error

    async def poll(self, transaction: AsyncTransaction, needed: int, until: float) -> ServerState:
        """Query the replica's state.

        The WAL timeline is queried only if the cached value is outdated or has expired.
        """
        known = transaction.connection.state
        if known is None or known.position.timeline < needed or now() - known.at >= FRESH_S:
            state = await query_server_state(transaction, until)
            if known is not None:
                state = state.on_timeline(known.position.timeline)
        else:
            state = after_replay(known, await fetch_outside(transaction, REPLAYED, until))
        transaction.connection.state = state
        return state


class AsyncReplicas:
    """The replicas of a storage, and the primary that serves reads when no replica can."""

    def __init__(self, primary: AsyncPool, settings: Settings, server: Server) -> None:
        self.primary = primary
        self.timeout = settings.replica_timeout
        self.positions = PrimaryPositions()
        self._in_order = server.replicas_in_order
        settings = replica_settings(settings)
        observer = primary.observer
        create_pool = partial(AsyncPool, tenant=None if primary.tenancy is None else primary.tenancy.variable)
        self.all = [
            AsyncReplica(create_pool(settings, replica, observer and observer.of_replica(replica), primary.sessions))
            for replica in server.replicas
        ]
        self._records = defaultdict[Reason, LogThrottle](LogThrottle)
        self._query_deadline = 0.0
        self._flush_at = 0.0

    async def close(self) -> None:
        for replica in self.all:
            await replica.pool.close()

    def candidates(self) -> list[AsyncReplica]:
        """Return the replicas in the order in which to try them, with busy replicas last.

        Unless the replica order is fixed, the list starts at a random replica.
        """
        replicas = [replica for replica in self.all if not replica.backoff.is_backing_off]
        if len(replicas) > 1:
            if not self._in_order:
                first = int(random.random() * len(replicas))  # noqa: S311 - not used for security
                replicas = [*replicas[first:], *replicas[:first]]
            replicas.sort(key=lambda replica: replica.is_busy)
        return replicas

    def fall_back(self, reason: Reason) -> None:
        if number := self._records[reason].due():
            logger.warning(
                "no replica can serve the read; falling back to the primary",
                extra={"event": "replica", "reason": reason, "number": number},
            )
        if self.primary.observer is not None:
            self.primary.observer.fell_back(reason)

    async def locate_primary(self, oldest: float, until: float) -> None:
        """Query the primary's WAL position, unless the cached position is at most `oldest` seconds old.

        Concurrent callers do not repeat a query that is in progress. If the query fails or is not done by `until`, the
        cached position is kept.
        """
        newest = self.positions.newest
        current_time = now()
        if newest is not None and (now() - newest.at <= oldest or current_time < self._query_deadline):
            return
        self._query_deadline = until
        try:
            await self._query_primary(max(0.001, until - current_time))
        except ClosedError:
            raise
        except MeshStorageError:
            return
        finally:
            self._query_deadline = 0.0

    async def flush_primary(self, position: WalPosition, until: float) -> None:
        """Make the primary flush its WAL up to a position, because replicas receive only flushed WAL.

        A relaxed commit or a notification leaves WAL behind, which a quiet server would flush only 200 ms later.
        """
        if now() < self._flush_at or self.primary.is_distributed:
            return
        self._flush_at = now() + _FLUSH_PAUSE_S
        # Any durable write will do. Every role may store a commit token, and tokens expire by themselves.
        token = CommitToken(self.primary.server.namespace, self.primary.server.clock_offset, 0.0)
        write = b"BEGIN; SET LOCAL synchronous_commit = local; " + token.add_to(b"COMMIT", has_written=True)
        options = TransactionOptions(timeout=max(0.001, until - now()), overflow=True)
        with suppress(MeshStorageError):
            async with await self.primary.acquire(options) as transaction:
                flushed = (await query_server_state(transaction)).flushed
                if flushed is not None and flushed < position.lsn:
                    await transaction.perform(transaction.connection.send_commit, write)

    async def position(self) -> str:
        return str((await self._query_primary(None)).position)

    async def _query_primary(self, timeout: float | None) -> ServerState:
        state = await _state_of(self.primary, timeout)
        if state.standby:
            raise ConfigurationError(
                "the server is a standby, so it cannot report the primary's WAL position; add "
                "target_session_attrs=read-write to the URL if it names several hosts"
            )
        self.positions.add(state)
        return state


class AsyncReplicaReader:
    """Chooses a replica for one unit of work, and moves the unit of work to the primary if the replica fails."""

    failed_before = False
    """Whether the previous attempt failed, in which case this attempt reads from the primary."""

    def __init__(self, replicas: AsyncReplicas, wanted: ReplicaRequirements, options: TransactionOptions) -> None:
        wanted.check(options)
        self._replicas = replicas
        self._wanted = wanted
        self._options = options
        self._deadline: float | None = None
        self._limit = replicas.timeout

    async def acquire(self, options: TransactionOptions) -> AsyncTransaction:
        """Acquire a connection to a replica that meets the requirements, or else to the primary."""
        self._options = options
        self._deadline = None if options.timeout is None else now() + options.timeout
        if not self._replicas.all:
            return await self._from_primary()
        await self._replicas.primary.checked_server(self._deadline)
        outcome: AsyncTransaction | Reason = "failed"
        if not self.failed_before:
            outcome = await self._from_replica()
        if isinstance(outcome, AsyncTransaction):
            return outcome
        self._replicas.fall_back(outcome)
        return await self._from_primary()

    async def _from_replica(self) -> AsyncTransaction | Reason:
        """Return a transaction on the first suitable replica, or the reason why no replica is suitable."""
        max_wait = self._replicas.timeout
        timeout = self._options.timeout
        # Half of the timeout is reserved for the fallback to the primary.
        self._limit = max_wait if timeout is None else min(max_wait, timeout / 2)
        end = now() + self._limit
        pause = _INITIAL_DELAY_S
        while True:
            reason: Reason = "unreachable"
            waiting: list[AsyncReplica] = []
            # Wait for the primary for at most half of the remaining time. If the primary does not respond, there is
            # still time to try the replicas.
            await self._replicas.locate_primary(self._wanted.max_age / 2, _share(end, 2))
            if await self._is_of_another_cluster(end):
                return "foreign"
            candidates = self._replicas.candidates()
            for number, replica in enumerate(candidates):
                if replica.backoff.silent.would_time_out(self._limit) or not replica.backoff.may_try():
                    continue
                # Divide the remaining time among the replicas. If one replica does not respond, there is still time to
                # try the next.
                outcome = await self._try(replica, _share(end, len(candidates) - number))
                if isinstance(outcome, AsyncTransaction):
                    return outcome
                if outcome in ("behind", "lagging"):
                    waiting.append(replica)
                reason = outcome if outcome != "unreachable" else reason
            if now() + pause + _STATUS_QUERY_S >= end:
                for replica in waiting:
                    replica.backoff.behind.note(self._limit)
                return reason
            # Waiting is pointless if no replica is merely behind, or if earlier reads have waited as long for each in
            # vain.
            if all(replica.backoff.behind.would_time_out(self._limit) for replica in waiting):
                return reason
            pause = await self._wait_for_replay(pause, end)

    async def _wait_for_replay(self, pause: float, end: float) -> float:
        """Sleep, and return the next pause."""
        following = min(_MAX_DELAY_S, pause * 1.5)
        if self._wanted.after is not None and pause < _FLUSH_PAUSE_S <= following:
            await self._replicas.flush_primary(self._wanted.after, _share(end, 2))
        await asyncio.sleep(pause)
        return following

    async def _is_of_another_cluster(self, end: float) -> bool:
        """Return whether the WAL position `after` belongs to a different PostgreSQL cluster than the current primary.

        The primary is checked again before True is returned, because the primary may have been replaced.
        """
        if not self._wanted.is_of_another_cluster(self._replicas.positions):
            return False
        await self._replicas.locate_primary(FRESH_S, _share(end, 2))
        return self._wanted.is_of_another_cluster(self._replicas.positions)

    async def _try(self, replica: AsyncReplica, end: float) -> AsyncTransaction | Reason:
        """Return a transaction on this replica, or the reason why it cannot serve the read."""
        started = now()
        try:
            transaction = await replica.pool.acquire(self._options_left(), end)
        except ClosedError:
            raise
        except MeshStorageError:
            if replica.is_busy:
                return "busy"
            self._fail(replica, started, end)
            return "unreachable"
        reason: Reason | None = "unreachable"
        try:
            reason = await self._reason_against(replica, transaction, end)
        except ClosedError:
            raise
        except MeshStorageError:
            pass
        finally:
            if reason is not None:
                await replica.pool.release(transaction)
        if reason in ("unreachable", "promoted", "foreign"):
            self._fail(replica, started, end)
        else:
            replica.backoff.succeed()
        if reason is None:
            if self._wanted.needs_freshness:
                replica.backoff.behind.forget()
            transaction.checkout.allow_fall_back(partial(self._move, replica))
        return reason or transaction

    def _fail(self, replica: AsyncReplica, begun: float, end: float) -> None:
        """Stop using a replica for a while after a failure.

        If the replica only missed a caller's short timeout, callers with a longer timeout may still use the replica.
        """
        current_time = now()
        if current_time < end or self._limit == self._replicas.timeout:
            replica.backoff.fail(current_time - begun)
        else:
            replica.backoff.silent.note(self._limit)

    async def _reason_against(self, replica: AsyncReplica, transaction: AsyncTransaction, end: float) -> Reason | None:
        """Return the reason why a replica cannot serve the read, or None if it can.

        The replica is not queried if its cached state already meets the requirements.
        """
        wanted = self._wanted
        positions = self._replicas.positions
        known = transaction.connection.state
        if known is not None and now() - known.at < FRESH_S and wanted.reason_against(known, positions) is None:
            return None
        needed = 0 if wanted.after is None else wanted.after.timeline
        if positions.newest is not None and wanted.max_age < math.inf:
            needed = max(needed, positions.newest.position.timeline)
        known = await replica.poll(transaction, needed, end)
        reason = wanted.reason_against(known, positions)
        if reason == "foreign":  # The primary may have been replaced, so refresh its position and check again.
            await self._replicas.locate_primary(FRESH_S, end)
            reason = wanted.reason_against(known, positions)
        # A delayed cancel request could cancel a later statement.
        if reason is None and transaction.connection.cancelled:
            return "unreachable"
        return reason

    async def _move(self, replica: AsyncReplica, failed: AsyncTransaction, error: MeshStorageError) -> bool:
        """Move a transaction to the primary after a replica error, if possible, and return whether it was moved.

        At READ COMMITTED the move is invisible, because each statement takes a new snapshot and the primary has the
        newest data. At higher isolation levels, a transaction can move only on its first statement. A transaction whose
        connection SQLAlchemy has used never moves.
        """
        if failed.failure is not error or failed.connection.is_shared or failed.connection.is_overdue:
            return False
        if not is_of_replica(error):
            return False
        if failed.checkout.is_lost:
            replica.backoff.fail(0.0)
        self._replicas.fall_back("failed")
        async with await self._from_primary() as other:  # After the move, this releases the replica's connection.
            if failed.checkout.fall_back is None:  # The unit of work has ended in the meantime.
                return False
            failed.move_to_primary(other)
        return True

    async def _from_primary(self) -> AsyncTransaction:
        """Acquire a connection to the primary.

        Reconnect once if the server is a standby or has not reached the required WAL position.
        """
        transaction = await self._from_server() or await self._from_server()
        if transaction is None:
            raise UnavailableError("the server that the URL points to is a standby or a demoted primary")
        return transaction

    async def _from_server(self) -> AsyncTransaction | None:
        primary = self._replicas.primary
        wanted = self._wanted
        transaction = await primary.acquire(self._options_left())
        if not wanted.needs_freshness:
            return transaction
        connection = transaction.connection
        is_usable = False
        try:
            if connection.state is None or now() - connection.state.at > FRESH_S or not wanted.is_met(connection.state):
                connection.state = await query_server_state(transaction)
            is_usable = wanted.can_serve(connection.state)
            if not is_usable:
                await transaction.checkout.discard_as_lost()
        finally:
            if not is_usable:
                await primary.release(transaction)
        return transaction if is_usable else None

    def _options_left(self) -> TransactionOptions:
        if self._deadline is None:
            return self._options
        return self._options._replace(timeout=max(0.001, self._deadline - now()))


async def _state_of(pool: AsyncPool, timeout: float | None) -> ServerState:
    async with await pool.acquire(TransactionOptions(read_only=True, timeout=timeout, overflow=True)) as transaction:
        return await query_server_state(transaction)


def _share(end: float, number: int) -> float:
    """Split the time until `end` evenly among `number` attempts, and return the deadline of the first attempt."""
    started = now()
    return started + max(0.0, end - started) / number
