"""The loop that implements `lead`. It campaigns for a lease, and calls the work whenever it holds that lease."""

from collections.abc import Awaitable, Callable
from contextlib import nullcontext, suppress
from functools import partial

from mesh_storage._features.kv.leader_threads import track_helpers
from mesh_storage._features.kv.restarts import FATAL, Restarts, find_transient
from mesh_storage._features.kv.timing import CampaignStoppedError
from mesh_storage._features.queue.handlers import Stop, choose_stop
from mesh_storage._util.arguments import CENTURY_S, Duration, check_arguments, check_done, check_seconds
from mesh_storage._util.clock import now
from mesh_storage.aio._concurrency.callbacks import call_work, check_work
from mesh_storage.aio._concurrency.primitives import IS_CANCELLABLE, run_cancellable
from mesh_storage.aio._features.changes.waiter import STOP_CHECK_S, interruptible_sleep
from mesh_storage.aio._features.leases.lease import AsyncLease
from mesh_storage.aio._postgres.pool import AsyncPool
from mesh_storage.errors import (
    ClosedError,
    InvalidInputError,
    MeshStorageError,
)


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
        self._stop = choose_stop(stop)
        self._has_ended = False
        self._lease = self._create_lease()  # This validates the arguments.
        # After an outage, the work must not resume later than another candidate could have taken over.
        longest_pause = check_seconds("ttl", ttl, CENTURY_S) + 1
        self._restarts = Restarts(f"leader {name!r}", lease=name, longest_pause=longest_pause)

    async def run(self) -> None:
        """Lead until the loop is stopped, or until the work returns while the lease is held."""
        with suppress(CampaignStoppedError):
            while await self._serve_term():
                await interruptible_sleep(self._is_stopping, self._restarts.next_pause(), STOP_CHECK_S)

    def _end(self) -> None:
        self._has_ended = True

    def _is_stopping(self) -> bool:
        # A request is final. Otherwise, clearing the event would make `held` true again.
        if self._pool.closed or (self._stop is not None and self._stop.is_set()):
            self._end()
        return self._has_ended

    async def _serve_term(self) -> bool:
        """Acquire the lease, call the work and release the lease. Return whether to call the work again."""
        # Each term has its own lease, so that a thread or task of an earlier term cannot commit with the new token.
        # After an error, the release also lets a candidate take over that does not have the problem.
        lease = self._lease = self._create_lease(is_stopping=self._is_stopping, predecessor=self._lease)
        error = None
        try:
            async with lease:
                started = now()
                if lease.held:
                    reasons = (self._is_stopping, lambda: lease.term.is_lost)
                    with nullcontext() if IS_CANCELLABLE else track_helpers(lease.term):
                        error = await run_cancellable(partial(self._call_work, lease), reasons, STOP_CHECK_S, self._end)
                self._restarts.note_duration(now() - started)
        except ClosedError:
            if self._pool.closed:
                return False
            raise
        # Decide only now, because the release discovers a loss that a fenced commit has met before the next renewal.
        if error is None and not lease.term.is_lost:
            return False
        if not self._pool.closed and (error is not None or not self._is_stopping()):
            self._restarts.log(error)
        return not self._is_stopping()

    async def _call_work(self, lease: AsyncLease) -> MeshStorageError | None:
        """Call the work. Return its error instead of raising it, if another call may succeed."""
        try:
            check_done("work", await call_work(self._work, lease))
        except (MeshStorageError, ExceptionGroup) as error:
            return find_transient(error, self._is_fatal)
        return None

    def _is_fatal(self, error: MeshStorageError) -> bool:
        # A plain function blocks the event loop until the lease is lost, and would otherwise be called forever.
        is_wrong_kind = isinstance(error, InvalidInputError) and error.field == "work"
        is_forked = self._lease.term.process.is_inherited
        return is_wrong_kind or is_forked or (isinstance(error, FATAL) and not self._pool.closed)
