"""Leases: shared state entries that one process at a time holds and renews in the background."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable
from contextlib import closing
from typing import Self
from weakref import WeakMethod, ref

from mesh_storage._kv.timing import CampaignStoppedError, LeaseTerm
from mesh_storage._mapping import validation
from mesh_storage._postgres.channels import LEASES
from mesh_storage._postgres.timestamps import MAX_TIME
from mesh_storage._postgres.transaction.error_mapping import has_met_hidden_row
from mesh_storage._postgres.transaction.options import Fence, TransactionOptions
from mesh_storage._postgres.transaction.retry import is_unavailable_or_timed_out
from mesh_storage._util.arguments import CENTURY_S, YEAR_S, Duration, check_duration, check_seconds
from mesh_storage._util.clock import now
from mesh_storage.aio._changes.waiter import STOP_CHECK_S, AsyncNotifications, AsyncWaiter, yield_to_leader
from mesh_storage.aio._concurrency.primitives import AsyncPeriodicTask, uninterrupted
from mesh_storage.aio._postgres.pool import AsyncPool
from mesh_storage.aio._unit_of_work_context import AsyncUnitOfWorkContext
from mesh_storage.errors import ClosedError, ConflictError, InvalidInputError, MeshStorageError, StorageTimeoutError
from mesh_storage.models import StateEntry

logger = logging.getLogger("mesh_storage")

_NAME_LENGTH = 255
_MIN_TTL_S = 0.1
_POLL_S = 0.25
"""Maximum seconds between acquisition attempts, for a release that was not announced."""
_MAX_ATTEMPT_S = 5.0
_MIN_ATTEMPT_S = 1.0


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
        self._in_doubt: StateEntry | None = None
        """The entry of the last failed acquisition, whose commit may have succeeded."""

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
        return Fence(self._name, self.token, self.term.note_refused_commit)

    async def __aenter__(self) -> Self:
        """Acquire the lease and start renewing it in the background."""
        if self._renewal is not None:
            raise MeshStorageError("this lease is already acquired; call lease() again for another one")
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
            await uninterrupted(self, self._leave, term, renewal)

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
                    waiter.mark_valid(present.expires_at or MAX_TIME)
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
            ConflictError: The name is taken by an entry that row-level security hides.
        """
        max_timeout = min(_MAX_ATTEMPT_S, self._ttl.total_seconds())
        while True:
            left = max_timeout if end is None else min(max_timeout, end - now())
            timeout = max(_MIN_ATTEMPT_S, left)
            # Read first, because even an upsert that changes nothing locks the row and uses a transaction ID.
            async with self._unit_of_work(timeout, read_only=True) as uow:
                present = await uow.state.find(self._name)
            if present is not None and not self._is_in_doubt(present):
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

    async def _try_acquire(self, in_doubt: StateEntry | None, timeout: float) -> bool:
        """Acquire the lease, or return False if another process has acquired it first."""
        try:
            if in_doubt is not None:
                async with self._unit_of_work(timeout, autocommit=True) as uow:
                    await uow.state.delete(self._name, if_version=in_doubt.version)
            await self._acquire(timeout)
        except ConflictError as error:
            if not error.actual:
                # The entry was released just now, or is hidden. An unconditional write fails only if it is hidden.
                async with self._unit_of_work(timeout) as uow:
                    await uow.state.put(self._name, self._holder, ttl=self._ttl)
                    await uow.rollback()
            return False
        return True

    def _is_in_doubt(self, present: StateEntry) -> bool:
        # After a failover, another holder may get the same version.
        own = self._in_doubt
        return own is not None and (own.version, own.expires_at) == (present.version, present.expires_at)

    async def _acquire(self, timeout: float) -> None:
        token = None
        try:
            async with self._unit_of_work(timeout) as uow:
                requested_at = now()
                entry = await uow.state.put(self._name, self._holder, if_version=0, ttl=self._ttl)
                token = entry.version
                # Write the entry a second time, so that its version can serve as a fencing token. The version from the
                # INSERT is not safe to use, because it is allocated before the INSERT waits for a conflicting row.
                # During that wait, another holder may receive a larger version. An UPDATE allocates its version while
                # the row is locked.
                entry = await uow.state.put(self._name, self._holder, if_version=token, ttl=self._ttl)
                token = entry.version
                self._in_doubt = entry
            assert token is not None, "the entry was stored"
            self._hold(LeaseTerm(self._name, token, self._ttl.total_seconds(), requested_at, self._is_stopping))
            self._in_doubt = None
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
        if not (left := term.left):
            self._lose(term, "expired")
            return None
        try:
            async with self._unit_of_work(min(left, self._request_timeout), autocommit=True) as uow:
                requested_at = now()
                await uow.state.touch(self._name, if_version=term.token, ttl=self._ttl)
        except ConflictError:
            self._lose(term, "taken")
            return None
        except ClosedError:
            # The storage is closed, so the lease cannot be released. Other processes must wait until the lease expires.
            self._report_loss(term, "closed")
            return None
        except MeshStorageError as error:
            logger.debug("renewal failed", exc_info=error)
            return min(term.left, self._request_timeout / 4)
        term.renew(requested_at)
        return self._pause(term)

    async def _leave(self, term: LeaseTerm, renewal: AsyncPeriodicTask) -> None:
        if not term.over and not term.left:  # The holder may notice an expiry before the renewal does.
            self._lose(term, "expired")
        term.release()
        try:
            await renewal.stop()
        finally:
            if not await self._release(term.token):
                self._lose(term, "taken")

    async def _release(self, token: int) -> bool:
        """Delete the lease entry with this version. Return False if no such entry exists."""
        try:
            async with self._unit_of_work(self._request_timeout, autocommit=True) as uow:
                await uow.state.delete(self._name, if_version=token)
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

    def _unit_of_work(
        self, timeout: float, *, read_only: bool = False, autocommit: bool = False
    ) -> AsyncUnitOfWorkContext:
        options = TransactionOptions(read_only=read_only, timeout=timeout, autocommit=autocommit, overflow=True)
        return AsyncUnitOfWorkContext(self._storage, self._pool, options)
