"""The loop that implements `lead`. It campaigns for a lease, and calls the work whenever it holds that lease."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

from mesh_storage._kv.timing import CampaignStoppedError
from mesh_storage._queue.handlers import Stop, check_stop
from mesh_storage._util.arguments import Duration, check_arguments, check_done
from mesh_storage.aio._changes.waiter import STOP_CHECK_S
from mesh_storage.aio._concurrency.callbacks import call_work, check_work
from mesh_storage.aio._concurrency.primitives import run_cancellable
from mesh_storage.aio._leases.lease import AsyncLease
from mesh_storage.aio._postgres.pool import AsyncPool
from mesh_storage.errors import ClosedError, InvalidInputError, MeshStorageError


class AsyncLeader:
    """One candidate for a lease."""

    def __init__(
        self,
        storage: object,
        pool: AsyncPool,
        work: Callable[[AsyncLease], Awaitable[object]],
        *,
        name: str,
        holder: bytes,
        ttl: Duration,
        stop: Stop | None,
    ) -> None:
        self._pool = pool
        self._create_lease = partial(AsyncLease, storage, pool, name, holder, ttl=ttl, wait=None)
        check_work("work", work)
        check_arguments("work", work, "lease")
        self._work = work
        self._stop = check_stop(stop)
        self._has_ended = False

    async def run(self) -> None:
        """Lead until the loop is stopped, or until the work returns while the lease is held."""
        with suppress(CampaignStoppedError):
            while await self._serve_term():
                pass

    def _end(self) -> None:
        self._has_ended = True

    def _is_stopping(self) -> bool:
        # A request is final. Otherwise, clearing the event would make `held` true again.
        if self._pool.closed or (self._stop is not None and self._stop.is_set()):
            self._end()
        return self._has_ended

    async def _serve_term(self) -> bool:
        """Acquire the lease, call the work and release the lease. Return whether the lease was lost."""
        # Each term has its own lease, so that a thread or task of an earlier term cannot commit with the new token.
        lease = self._create_lease(is_stopping=self._is_stopping)
        error = None
        try:
            async with lease:
                if lease.held:
                    reasons = (self._is_stopping, lambda: lease.term.is_lost)
                    error = await run_cancellable(partial(self._call_work, lease), reasons, STOP_CHECK_S, self._end)
        except ClosedError:
            return False
        # Decide only now, because the release discovers a loss that a fenced commit has met before the next renewal.
        if error is not None and not lease.term.is_lost and not self._pool.closed:
            raise error
        return lease.term.is_lost

    async def _call_work(self, lease: AsyncLease) -> Exception | None:
        """Call the work. Return its error instead of raising it, if a loss of the lease could explain it."""
        try:
            check_done("work", await call_work(self._work, lease))
        except MeshStorageError as error:
            # A plain function blocks the event loop until the lease is lost, and would otherwise be called forever.
            if isinstance(error, InvalidInputError) and error.field == "work":
                raise
            return error
        except ExceptionGroup as group:  # A task group wraps the errors of its tasks.
            _, others = group.split((MeshStorageError, CampaignStoppedError))
            if others is not None:
                raise
            return group.subgroup(MeshStorageError)
        return None
