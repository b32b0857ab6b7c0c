"""Leases: shared state entries that one process at a time holds and renews in the background."""

import asyncio
import logging
import math
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, closing
from contextvars import Context, copy_context
from datetime import datetime
from typing import NamedTuple, Self
from weakref import WeakMethod, ref

from mesh_storage._features.kv.sql import MARK_LEASE
from mesh_storage._features.kv.timing import CampaignStoppedError, LeaseTerm
from mesh_storage._mapping import validation
from mesh_storage._postgres.channels import LEASES
from mesh_storage._postgres.transaction.error_mapping import has_met_hidden_row
from mesh_storage._postgres.transaction.options import Fence, TransactionOptions
from mesh_storage._postgres.transaction.retry import is_unavailable_or_timed_out
from mesh_storage._postgres.transaction.tenants import Tenant
from mesh_storage._util.arguments import CENTURY_S, YEAR_S, Duration, check_duration, check_seconds
from mesh_storage._util.clock import now
from mesh_storage._util.fork_safety import Process
from mesh_storage.aio._concurrency.primitives import AsyncPeriodicTask, run_in_context, uninterrupted
from mesh_storage.aio._features.changes.waiter import STOP_CHECK_S, AsyncNotifications, AsyncWaiter, yield_to_leader
from mesh_storage.aio._features.leases.renewal_group import AsyncRenewalGroup
from mesh_storage.aio._features.leases.requests import begin_request
from mesh_storage.aio._postgres.pool import AsyncPool, WaiterKind
from mesh_storage.aio._postgres.transaction import AsyncTransaction
from mesh_storage.aio._unit_of_work_context import AsyncUnitOfWorkContext
from mesh_storage.aio.unit_of_work import AsyncUnitOfWork
from mesh_storage.errors import ClosedError, ConflictError, InvalidInputError, MeshStorageError, StorageTimeoutError
from mesh_storage.models import StateEntry

logger = logging.getLogger("mesh_storage")

_NAME_LENGTH = 255
_MIN_TTL_S = 0.1
_POLL_S = 0.25
"""Maximum seconds between acquisition attempts, for a release that was not announced."""
_MAX_ATTEMPT_S = 5.0
_MIN_ATTEMPT_S = 1.0


class _Entry(NamedTuple):
    """Identifies one acquisition. The version is not enough, because another holder may get it after a failover."""

    version: int
    updated_at: datetime
    process: Process
    """The entry of a parent process is not that of its forked child."""


class AsyncLease:
    """A named lease, held by one process at a time.

    `held` and `token` may be read by any thread or task.
    """

    def __init__(
        self,
        storage: object,
        pool: AsyncPool,
        name: str,
        holder: bytes,
        *,
        ttl: Duration,
        wait: Duration | None,
        is_stopping: Callable[[], bool] | None = None,
        predecessor: AsyncLease | None = None,
    ) -> None:
        self._storage = storage  # This reference keeps the bundled server running.
        self._pool = pool
        self._name = validation.text("name", name, _NAME_LENGTH)
        self._holder = validation.content("holder", holder)
        self._ttl = check_duration("ttl", ttl, CENTURY_S, shortest=_MIN_TTL_S)
        self._wait = None if wait is None else check_seconds("wait", wait, YEAR_S, shortest=0)
        self._is_stopping = is_stopping
        self._term: LeaseTerm | None = None
        self._reported_loss: LeaseTerm | None = None
        self._renewal: AsyncPeriodicTask | None = None
        self._group: AsyncRenewalGroup | None = None
        self._seen_renewal = 0.0
        """The term's `renewed_at` when the next renewal was scheduled. The group may have renewed it since."""
        self._context = Context()
        """The context variables at the acquisition, which may select the lease's tenant."""
        self._owner: Tenant | None = None
        self._own_entry: _Entry | None = None if predecessor is None else predecessor._own_entry  # noqa: SLF001
        """The last entry that this candidate has written. An outage may have kept it from releasing that entry."""

    @property
    def held(self) -> bool:
        """Whether the lease is definitely held by this process.

        It turns false as soon as the lease may have been lost, or `lead` is stopped.
        """
        term = self._term
        return term is not None and term.left > 0 and not term.is_stopping

    @property
    def token(self) -> int:
        """The fencing token, for resources that `begin(lease=...)` cannot protect.

        It is the version of the lease's entry, and larger for each later holder.

        Raises:
            MeshStorageError: The lease was never acquired.
        """
        return self.term.token

    @property
    def term(self) -> LeaseTerm:
        """The state of the latest acquisition, for the library's loops."""
        if self._term is None:
            raise MeshStorageError("this lease was not acquired yet: use it in a `with` block")
        return self._term

    async def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Wait until the lease is lost or released, and return True. Return False if the timeout ends first.

        The wait sends no query. It also returns True when the storage is closed or `lead` is stopped.

        Args:
            timeout: How long to wait, at most one year. None waits indefinitely.

        Raises:
            InvalidInputError: `timeout` is invalid.
            MeshStorageError: The lease was never acquired.
        """
        end = math.inf if timeout is None else now() + check_seconds("timeout", timeout, YEAR_S, shortest=0)
        term = self.term
        while term.left and not term.is_stopping and not self._pool.closed:
            if (left := end - now()) <= 0:
                return False
            await asyncio.sleep(min(STOP_CHECK_S, term.left, left))
        await yield_to_leader(term)
        return True

    def fence(self, storage: object) -> Fence:
        """Return a fence that allows a unit of work to commit only while this lease is held."""
        if storage is not self._storage:
            raise InvalidInputError(
                "the lease belongs to another storage: acquire it with this storage's lease()", field="lease"
            )
        term = self.term
        if term.process.is_inherited:
            raise ConflictError(
                f"the lease {self._name!r} belongs to the parent process; commit there, or acquire one after the fork"
            )

        async def is_held() -> bool:
            return await run_in_context(self._context, self._is_held, term)

        return Fence(self._name, term.token, term.note_refused_commit, is_held, owner=self._owner)

    async def __aenter__(self) -> Self:
        """Acquire the lease and start renewing it in the background."""
        if self._renewal is not None:
            raise MeshStorageError("this lease is already acquired; call lease() again for another one")
        self._context = copy_context()
        self._owner = None if self._pool.tenancy is None else self._pool.tenancy.read_owner()
        try:
            with closing(AsyncNotifications(self._pool)) as releases:
                await self._wait_and_acquire(releases)
        except BaseException:
            await self.__aexit__(None, None, None)  # The lease may have been acquired just before the interruption.
            raise
        reference = ref(self)
        self.term.enter_block(lambda: (lease := reference()) is not None and not lease._pool.closed)  # noqa: SLF001
        return self

    async def __aexit__(self, *_: object) -> None:
        """Release the lease. If that fails, a warning is logged and the lease expires after its TTL."""
        term = self._term
        renewal = self._renewal
        self._renewal = None
        if term is None or renewal is None:
            return
        term.leave_block()
        if not term.process.is_inherited:  # In a forked child, the lease belongs to the parent process.
            await run_in_context(self._context, uninterrupted, self, self._leave, term, renewal)

    async def _wait_and_acquire(self, releases: AsyncNotifications) -> None:
        end = None if self._wait is None else now() + self._wait
        waiter = AsyncWaiter(self._pool, _POLL_S)
        last_error: MeshStorageError | None = None
        is_notified = False
        while True:
            if self._should_stop():
                raise CampaignStoppedError
            try:
                if is_notified or await waiter.should_query():
                    releases.event.clear()
                    async with self._pool.limit_waiters("leases"):
                        present = await self._attempt(end)
                    if present is None:
                        return
                    message = f"lease {self._name!r} is held by another holder; retry, or increase `wait`"
                    last_error = ConflictError(message, actual=present.version, holder=present.value)
                    waiter.mark_valid(present.expires_at)
            except MeshStorageError as error:
                # Timeouts and outages are retried. So is a commit that the synchronous standby did not confirm. In that
                # case `_acquire` has already released the lease, so the retry is safe.
                if not is_unavailable_or_timed_out(error):
                    raise
                last_error = error
                waiter.mark_valid(None)
            assert last_error is not None, "the first iteration always queries"
            left = _POLL_S if end is None else end - now()
            if left <= 0:
                raise last_error
            if isinstance(last_error, ConflictError):
                releases.listen(LEASES)
            is_notified = await releases.wait(min(waiter.next_delay, left), self._should_stop)

    def _should_stop(self) -> bool:
        return self._is_stopping is not None and self._is_stopping()

    async def _attempt(self, end: float | None) -> StateEntry | None:
        """Acquire the lease and return None, or return the current holder's entry.

        Raises:
            ConflictError: The name is taken by an entry that never expires, or that row-level security hides.
        """
        max_timeout = min(_MAX_ATTEMPT_S, self._ttl.total_seconds())
        while True:
            left = max_timeout if end is None else min(max_timeout, end - now())
            timeout = max(_MIN_ATTEMPT_S, left)
            # Read first, because even an upsert that changes nothing locks the row and uses a transaction ID.
            async with self._unit_of_work(timeout, read_only=True) as uow:
                present = await uow.state.find(self._name)
            if present is not None and present.expires_at is None:
                raise ConflictError(
                    f"the state entry {self._name!r} is not a lease, and never expires; delete it, or rename the lease",
                    actual=present.version,
                    holder=present.value,
                )
            if present is not None and (present.version, present.updated_at, Process.current) != self._own_entry:
                return present
            try:
                if await self._try_acquire(present, timeout):
                    return None
            except MeshStorageError as error:
                if not has_met_hidden_row(error):
                    raise
                raise ConflictError(
                    f"lease {self._name!r} is taken by a holder that row-level security hides from this role; "
                    "use names that are unique across tenants"
                ) from error

    async def _try_acquire(self, unreleased: StateEntry | None, timeout: float) -> bool:
        """Acquire the lease, or return False if another process has acquired it first."""
        try:
            if unreleased is not None:
                async with self._unit_of_work(timeout, autocommit=True) as uow:
                    await uow.state.delete(self._name, if_version=unreleased.version)
            await self._acquire(timeout)
        except ConflictError as error:
            if not error.actual:
                # The entry was released just now, or is hidden. An unconditional write fails only if it is hidden.
                async with self._unit_of_work(timeout) as uow:
                    await uow.state.put(self._name, self._holder, ttl=self._ttl)
                    await uow.rollback()
            return False
        return True

    async def _acquire(self, timeout: float) -> None:
        token = None
        try:
            context = self._unit_of_work(timeout)
            async with context as uow:
                requested_at = now()
                entry = await uow.state.put(self._name, self._holder, if_version=0, ttl=self._ttl)
                token = entry.version
                # Write the entry a second time, so that its version can serve as a fencing token. The version from the
                # INSERT is not safe to use, because it is allocated before the INSERT waits for a conflicting row.
                # During that wait, another holder may receive a larger version. An UPDATE allocates its version while
                # the row is locked.
                ((version, updated_at),) = await context.transaction.fetch_all(MARK_LEASE, {"key": self._name})
                self._own_entry = _Entry(version, updated_at, Process.current)
                token = self._own_entry.version
            assert token is not None, "the entry was stored"
            self._hold(LeaseTerm(self._name, token, self._ttl.total_seconds(), requested_at, self._is_stopping))
        except BaseException:
            # The commit may or may not have succeeded, so try to release the lease. This cannot release another
            # holder's lease, because every holder has a different fencing token.
            if token is not None and self._renewal is None:
                if self._term is not None:
                    self._term.release()
                await uninterrupted(self, self._release, token)
            raise

    def _hold(self, term: LeaseTerm) -> None:
        if not term.left:
            raise StorageTimeoutError("the lease expired before the server responded", retryable=True)
        self._term = term
        self._seen_renewal = term.renewed_at
        group: AsyncRenewalGroup = self._pool.renewal_groups.setdefault(
            (self._ttl, self._owner), AsyncRenewalGroup(self._ttl)
        )
        group.add(term)
        self._group = group
        self._renewal = AsyncPeriodicTask(WeakMethod(self._renew), self._pause(term))
        if self._pool.observer is not None:
            self._pool.observer.track_lease(self, self._name)
        logger.info("lease acquired", extra={"event": "lease", "lease": self._name, "token": term.token})

    async def _renew(self) -> float | None:
        """Renew the lease. Return the seconds until the next attempt, or None if the lease is lost."""
        term = self._term
        assert term is not None, "only an acquired lease is renewed"
        if term.over:
            return None
        if not term.left:
            self._lose(term, "expired")
            return None
        started = now()
        try:
            await self._extend(term)
        except ConflictError:
            self._lose(term, "taken")
            return None
        except ClosedError:
            # The storage is closed, so the lease cannot be released. Other processes must wait until the lease expires.
            self._report_loss(term, "closed")
            return None
        except MeshStorageError as error:
            logger.debug("renewal failed", exc_info=error)
            return min(term.left, max(0.0, started + self._request_timeout / 4 - now()))
        return self._pause(term)

    async def _extend(self, term: LeaseTerm) -> None:
        """Renew the lease with its group, or else alone, which waits for a lock and finds out about a loss."""
        assert self._group is not None, "an acquired lease has a group"
        if term.renewed_at == self._seen_renewal:
            try:
                await self._group.renew(self._storage, self._pool, term, self._request_timeout)
            except MeshStorageError as error:
                if is_unavailable_or_timed_out(error):  # Any other error may concern only another lease's row.
                    raise
        if term.renewed_at == self._seen_renewal and term.left:
            async with self._begin_request("renewals", min(term.left, self._request_timeout)) as (uow, _):
                requested_at = now()
                await uow.state.touch(self._name, if_version=term.token, ttl=self._ttl)
            term.renew(requested_at)
        self._seen_renewal = term.renewed_at

    async def _is_held(self, term: LeaseTerm) -> bool:
        """Return whether the server confirms the lease."""
        if not term.left:
            return False
        try:
            async with self._begin_request("leases", self._request_timeout) as (uow, _):
                present = await uow.state.find(self._name)
        except MeshStorageError as error:
            logger.debug("the lease could not be checked", exc_info=error)
            return False
        return present is not None and present.version == term.token

    async def _leave(self, term: LeaseTerm, renewal: AsyncPeriodicTask) -> None:
        if not term.over and not term.left:  # The holder may notice an expiry before the renewal does.
            self._lose(term, "expired")
        term.release()
        if self._group is not None:
            self._group.discard(term)
        try:
            await renewal.stop()
        finally:
            if not await self._release(term.token):
                self._lose(term, "taken")

    async def _release(self, token: int) -> bool:
        """Delete the lease entry with this version. Return False if no such entry exists."""
        try:
            await self._delete_entry(token)
        except ConflictError:
            return False
        except MeshStorageError as error:
            logger.warning(
                "lease could not be released and will expire after its TTL",
                extra={"event": "lease", "lease": self._name, "token": token, "error": type(error).__name__},
            )
        else:
            logger.info("lease released", extra={"event": "lease", "lease": self._name, "token": token})
        return True

    async def _delete_entry(self, token: int) -> None:
        """Delete the entry with its group, or else alone, which waits for a lock and finds out about a loss."""
        timeout = self._request_timeout
        group = self._group
        if group is None or not await group.releases.release(self._storage, self._pool, self._name, token, timeout):
            async with self._begin_request("releases", timeout) as (uow, _):
                await uow.state.delete(self._name, if_version=token)

    def _lose(self, term: LeaseTerm, reason: str) -> None:
        term.lose()
        self._report_loss(term, reason)

    def _report_loss(self, term: LeaseTerm, reason: str) -> None:
        if self._reported_loss is term:
            return
        self._reported_loss = term
        logger.warning(
            "lease lost", extra={"event": "lease", "lease": self._name, "token": term.token, "reason": reason}
        )
        if self._pool.observer is not None:
            self._pool.observer.lost_lease(self._name, reason)

    @property
    def _request_timeout(self) -> float:
        """The timeout of one database request for the lease, in seconds.

        The timeout is short enough to allow a retry, and limits how long a stalled request can keep the lease's row
        locked.
        """
        return min(self._ttl.total_seconds() / 3, _MAX_ATTEMPT_S)

    def _pause(self, term: LeaseTerm) -> float:
        """Return the seconds until a third of the TTL has elapsed since the last request."""
        return max(0.0, term.left - self._ttl.total_seconds() * 2 / 3)

    def _begin_request(
        self, kind: WaiterKind, timeout: float
    ) -> AbstractAsyncContextManager[tuple[AsyncUnitOfWork, AsyncTransaction]]:
        return begin_request(self._storage, self._pool, kind, TransactionOptions(timeout=timeout, autocommit=True))

    def _unit_of_work(
        self, timeout: float, *, read_only: bool = False, autocommit: bool = False
    ) -> AsyncUnitOfWorkContext:
        """Return a unit of work for one step of an attempt to acquire the lease, which already has its turn."""
        options = TransactionOptions(read_only=read_only, timeout=timeout, autocommit=autocommit, overflow=True)
        return AsyncUnitOfWorkContext(self._storage, self._pool, self._pool.assign_owner(options))
