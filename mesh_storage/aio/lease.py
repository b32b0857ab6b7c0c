"""A lease: an entry of the shared state that one process at a time has, and renews in the background."""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import Self
from weakref import WeakMethod

from mesh_storage.aio.concurrency import AsyncPeriodicTask, uninterrupted
from mesh_storage.aio.postgres.pool import AsyncPool
from mesh_storage.aio.unit_of_work_context import AsyncUnitOfWorkContext
from mesh_storage.aio.waiter import AsyncWaiter
from mesh_storage.errors import ClosedError, ConflictError, InvalidInputError, MeshStorageError, StorageTimeoutError
from mesh_storage.kv.lease_timer import LeaseTerm
from mesh_storage.models import StateEntry
from mesh_storage.postgres.transaction.fence import Fence
from mesh_storage.postgres.transaction.options import TransactionOptions
from mesh_storage.postgres.transaction.outage import is_unavailable_or_timed_out
from mesh_storage.postgres.types.timestamps import MAX_TIME
from mesh_storage.tables import validation
from mesh_storage.util.clock import now
from mesh_storage.util.durations import CENTURY_S, YEAR_S, Duration, check_duration, check_seconds

logger = logging.getLogger("mesh_storage")

_NAME_LENGTH = 255
_SHORTEST_TTL_S = 0.1
_POLL_S = 0.25
"""Longest time between two attempts, so that it is soon seen that another gave the lease back."""
_LONGEST_ATTEMPT_S = 5.0
_SHORTEST_ATTEMPT_S = 1.0


class AsyncLease:
    """The lease of a name, held by one process at a time; see `MeshStorage.lease`.

    `held` and `token` may be read by any thread or task.
    """

    def __init__(
        self, storage: object, pool: AsyncPool, name: str, holder: bytes, *, ttl: Duration, wait: Duration | None
    ) -> None:
        self._storage = storage  # keeps the bundled server running
        self._pool = pool
        self._name = validation.text("name", name, _NAME_LENGTH)
        self._holder = validation.content("holder", holder)
        self._ttl = check_duration("ttl", ttl, CENTURY_S, shortest=_SHORTEST_TTL_S)
        self._wait = None if wait is None else check_seconds("wait", wait, YEAR_S, shortest=0)
        self._term: LeaseTerm | None = None
        self._renewal: AsyncPeriodicTask | None = None

    @property
    def held(self) -> bool:
        """Whether it is held for certain; False as soon as it may be lost, and in a forked child."""
        return self._term is not None and self._term.left > 0

    @property
    def token(self) -> int:
        """The version of the entry, which is larger for each later holder; for what `begin(lease=...)` does not reach.

        Raises:
            MeshStorageError: The lease was never acquired.
        """
        if self._term is None:
            raise MeshStorageError("this lease was not acquired yet: use it in a `with` block")
        return self._term.token

    def fence(self, storage: object) -> Fence:
        """Return what lets a storage commit only while this lease is held."""
        if storage is not self._storage:
            raise InvalidInputError("the lease is of another storage: acquire it by this one's lease()", field="lease")
        return Fence(self._name, self.token)

    async def __aenter__(self) -> Self:
        """Acquire the lease, and renew it from now on."""
        if self._renewal is not None:
            raise MeshStorageError("this lease is already acquired; call lease() again for another one")
        try:
            await self._await_turn()
        except BaseException:
            await self.__aexit__(None, None, None)  # it may have been acquired before the interruption
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        """Give the lease back; if that fails it is logged, and the lease expires by itself."""
        term, renewal = self._term, self._renewal
        self._renewal = None
        if term is None or renewal is None or term.process.is_inherited:  # in a forked child, it is the parent's
            return
        await uninterrupted(self, self._leave, term, renewal)

    async def _await_turn(self) -> None:
        end = None if self._wait is None else now() + self._wait
        waiter = AsyncWaiter(self._pool, _POLL_S)
        refusal: MeshStorageError | None = None
        while True:
            try:
                if await waiter.should_query():
                    present = await self._attempt(end)
                    if present is None:
                        return
                    message = f"another holds the lease {self._name!r}; see `holder`"
                    refusal = ConflictError(message, actual=present.version, holder=present.value)
                    waiter.mark_valid(present.expires_at or MAX_TIME)
            except MeshStorageError as error:
                if not is_unavailable_or_timed_out(error):  # what is committed here alone was given back
                    raise
                refusal = error
            assert refusal is not None, "the first time, there are always news"
            left = _POLL_S if end is None else end - now()
            if left <= 0:
                raise refusal
            await asyncio.sleep(min(waiter.next_delay, left))

    async def _attempt(self, end: float | None) -> StateEntry | None:
        """Acquire the lease, or return the entry of who has it."""
        longest = min(_LONGEST_ATTEMPT_S, self._ttl.total_seconds())
        while True:
            left = longest if end is None else min(longest, end - now())
            timeout = max(_SHORTEST_ATTEMPT_S, left)
            # Reading first, since an upsert in vain locks the row and takes a transaction id.
            async with self._unit_of_work(timeout, read_only=True) as uow:
                present = await uow.state.find(self._name)
            if present is not None:
                return present
            with suppress(ConflictError):  # another was faster
                await self._acquire(timeout)
                return None

    async def _acquire(self, timeout: float) -> None:
        token = None
        try:
            async with self._unit_of_work(timeout) as uow:
                asked = now()
                entry = await uow.state.put(self._name, self._holder, if_version=0, ttl=self._ttl)
                token = entry.version
                # An insert draws its version before it waits for the key, so a holder of meanwhile may have a larger
                # one. An update draws it with the row locked.
                entry = await uow.state.put(self._name, self._holder, if_version=token, ttl=self._ttl)
                token = entry.version
            assert token is not None, "it is stored"
            self._hold(LeaseTerm(token, self._ttl.total_seconds(), asked))
        except BaseException:
            # Also if the outcome of the commit is unknown: nobody else ever has this version.
            if token is not None and self._renewal is None:
                if self._term is not None:
                    self._term.end()
                await uninterrupted(self, self._give_back, token)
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
        """Renew the lease; return the seconds until the next attempt, or None if it is lost."""
        term = self._term
        assert term is not None, "only what was acquired is renewed"
        if term.over:
            return None
        if not (left := term.left):
            term.end()
            self._lost(term, "expired")
            return None
        try:
            async with self._unit_of_work(min(left, self._request_timeout), autocommit=True) as uow:
                asked = now()
                await uow.state.touch(self._name, if_version=term.token, ttl=self._ttl)
        except ConflictError:
            term.end()
            self._lost(term, "taken")
            return None
        except ClosedError:
            self._lost(term, "closed")  # nobody else has it before it expires
            return None
        except MeshStorageError as error:
            logger.debug("renewal failed", exc_info=error)
            return min(term.left, self._request_timeout / 4)
        term.renew(asked)
        return self._pause(term)

    async def _leave(self, term: LeaseTerm, renewal: AsyncPeriodicTask) -> None:
        was_lost = term.over
        term.end()
        try:
            await renewal.stop()
        finally:
            if not await self._give_back(term.token) and not was_lost:
                self._lost(term, "taken")

    async def _give_back(self, token: int) -> bool:
        """Delete the entry of this version; return False if there was none."""
        try:
            async with self._unit_of_work(self._request_timeout, autocommit=True) as uow:
                await uow.state.delete(self._name, if_version=token)
        except ConflictError:
            return False
        except MeshStorageError as error:
            logger.warning(
                "lease not released, so it expires by itself",
                extra={"event": "lease", "lease": self._name, "token": token, "error": type(error).__name__},
            )
        else:
            logger.info("lease released", extra={"event": "lease", "lease": self._name, "token": token})
        return True

    def _lost(self, term: LeaseTerm, reason: str) -> None:
        logger.warning(
            "lease lost", extra={"event": "lease", "lease": self._name, "token": term.token, "reason": reason}
        )
        if self._pool.observer is not None:
            self._pool.observer.lost_lease(self._name, reason)

    @property
    def _request_timeout(self) -> float:
        """The seconds for one request: another can still follow, and a frozen one locks the entry for no longer."""
        return min(self._ttl.total_seconds() / 3, _LONGEST_ATTEMPT_S)

    def _pause(self, term: LeaseTerm) -> float:
        """Return the seconds until a third of the time is over, counted from the last request."""
        return max(0.0, term.left - self._ttl.total_seconds() * 2 / 3)

    def _unit_of_work(
        self, timeout: float, *, read_only: bool = False, autocommit: bool = False
    ) -> AsyncUnitOfWorkContext:
        options = TransactionOptions(read_only=read_only, timeout=timeout, autocommit=autocommit, overflow=True)
        return AsyncUnitOfWorkContext(self._storage, self._pool, options)
