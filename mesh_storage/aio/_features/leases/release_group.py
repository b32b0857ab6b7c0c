"""Release the leases that end together with one statement, so that none expires while it waits for a connection."""

from dataclasses import dataclass

from mesh_storage._features.kv.sql import RELEASE_LEASES
from mesh_storage._postgres.transaction.options import TransactionOptions
from mesh_storage._postgres.transaction.retry import is_unavailable_or_timed_out
from mesh_storage.aio._features.leases.requests import PATIENCE_S, begin_request
from mesh_storage.aio._postgres.connection_limit import AsyncFairSemaphore
from mesh_storage.aio._postgres.pool import AsyncPool
from mesh_storage.errors import MeshStorageError, StorageTimeoutError


@dataclass(eq=False)
class _Release:
    name: str
    token: int
    is_released: bool = False
    error: MeshStorageError | None = None


class AsyncReleaseGroup:
    """The pending releases of one storage's leases with the same TTL and tenant. The first in turn sends all."""

    def __init__(self) -> None:
        self._pending: set[_Release] = set()
        self._turn = AsyncFairSemaphore(1)

    async def release(self, storage: object, pool: AsyncPool, name: str, token: int, timeout: float) -> bool:
        """Try to release a lease with the others, and return whether that succeeded. This skips a locked or lost one.

        Raises:
            MeshStorageError: The server is unavailable, or has not answered in time.
        """
        # Under a tenant's listener, each lease is visible only in the context that has acquired it.
        if not pool.listeners.are_shareable():
            return False
        own = _Release(name, token)
        patience = 2 * (PATIENCE_S + timeout)  # The running statement comes first, and then the one with this lease.
        try:
            self._pending.add(own)
            async with self._turn.hold(patience, lambda: StorageTimeoutError("another release has not ended")):
                if own in self._pending:
                    await self._send_pending(storage, pool, timeout)
        except StorageTimeoutError:
            if not own.is_released:  # In a very long line, the statement may have run long before this turn.
                raise
        finally:
            self._pending.discard(own)
        if own.error is not None:
            raise own.error.with_traceback(None)  # The shared error would otherwise collect the frames of all callers.
        return own.is_released

    async def _send_pending(self, storage: object, pool: AsyncPool, timeout: float) -> None:
        releases = self._pending.copy()
        self._pending.difference_update(releases)
        parameters = {
            "key": [release.name for release in releases],
            "version": [release.token for release in releases],
        }
        options = TransactionOptions(timeout=timeout, autocommit=True)
        try:
            async with begin_request(storage, pool, "releases", options) as (_, transaction):
                released = {*await transaction.fetch_all(RELEASE_LEASES, parameters)}
        except MeshStorageError as error:
            if is_unavailable_or_timed_out(error):  # Any other error may concern only one lease's row.
                for release in releases:
                    release.error = error
            return
        for release in releases:
            release.is_released = (release.name, release.token) in released
