"""Renew many leases with one statement, so that their number does not decide how many connections a storage needs."""

from datetime import timedelta

from mesh_storage._features.kv.sql import RENEW_LEASES
from mesh_storage._features.kv.timing import LeaseTerm
from mesh_storage._postgres.transaction.options import TransactionOptions
from mesh_storage._util.clock import now
from mesh_storage.aio._features.leases.release_group import AsyncReleaseGroup
from mesh_storage.aio._features.leases.requests import begin_request
from mesh_storage.aio._postgres.connection_limit import AsyncFairSemaphore
from mesh_storage.aio._postgres.pool import AsyncPool
from mesh_storage.errors import StorageTimeoutError

_EARLIEST_RENEWAL = 1 / 6
"""The part of the TTL after which a lease may be renewed with another one. It is due after twice that time."""


class AsyncRenewalGroup:
    """The leases of one storage with the same TTL and tenant. The first one that is due renews the others too."""

    def __init__(self, ttl: timedelta) -> None:
        self._ttl = ttl
        self._terms: set[LeaseTerm] = set()
        self._turn = AsyncFairSemaphore(1)
        self.releases = AsyncReleaseGroup()

    def add(self, term: LeaseTerm) -> None:
        self._terms.add(term)

    def discard(self, term: LeaseTerm) -> None:
        self._terms.discard(term)

    async def renew(self, storage: object, pool: AsyncPool, own: LeaseTerm, timeout: float) -> None:
        """Try to renew a lease with the others. This skips a lease that is alone, locked or lost."""
        # Under a tenant's listener, each lease is visible only in the context that has acquired it.
        if len(self._terms) == 1 or not pool.listeners.are_shareable():
            return
        async with self._turn.hold(own.left, lambda: StorageTimeoutError("another renewal has not ended")):
            due = self._list_due()
            if own not in due or len(due) == 1:
                return
            parameters = {"key": [term.name for term in due], "version": [term.token for term in due], "ttl": self._ttl}
            options = TransactionOptions(timeout=timeout, autocommit=True)
            async with begin_request(storage, pool, "renewals", options) as (_, transaction):
                requested_at = now()
                renewed = {*await transaction.fetch_all(RENEW_LEASES, parameters)}
            for term in due:
                if (term.name, term.token) in renewed:
                    term.renew(requested_at)

    def _list_due(self) -> list[LeaseTerm]:
        """Return the leases to renew. One that the application has abandoned without a release has to expire."""
        self._terms -= {term for term in self._terms.copy() if not term.left}
        longest = self._ttl.total_seconds() * (1 - _EARLIEST_RENEWAL)
        return [term for term in self._terms.copy() if 0 < term.left < longest and term.is_in_block()]
