"""The repository of the shared state, a key-value store of bytes that all nodes share."""

from collections.abc import Mapping

from mesh_storage._call_modes import autocommits, locks
from mesh_storage._features.kv.sql import STATE
from mesh_storage._mapping import validation
from mesh_storage._postgres.statement import Statement
from mesh_storage._util.arguments import Duration
from mesh_storage.aio._features.kv import AsyncExpiringRepository
from mesh_storage.models import StateEntry

_IDLE = "idle_in_transaction_session_timeout"
# This statement locks the lease's row, which stops other processes from taking over the lease. A stalled transaction
# must not hold that lock indefinitely. The statement therefore limits the transaction's idle time to the lease's
# remaining TTL.
_LOCK_HELD = Statement(
    f"""
    WITH held AS MATERIALIZED (
        SELECT expires_at FROM mesh_state
        WHERE key = :key AND version = :version AND (expires_at IS NULL OR expires_at > clock_timestamp())
        FOR SHARE
    )
    SELECT expires_at,
    CASE WHEN expires_at IS NOT NULL THEN set_config('{_IDLE}', ceil(greatest(1, 1000 * extract(epoch FROM
        least(expires_at - clock_timestamp(), nullif(current_setting('{_IDLE}')::interval, '0'))
    )))::text, true) END
    FROM held
    """
)


class AsyncStateRepository(AsyncExpiringRepository[StateEntry]):
    """The repository of the shared state.

    The keys of periodic tasks begin with `mesh_storage/`. A `prefix`, also a watch's, covers them only if it begins
    with that text too.
    """

    _statements = STATE

    @autocommits
    async def put(
        self, key: str, value: bytes, *, if_version: int | None = None, ttl: Duration | None = None
    ) -> StateEntry:
        """Store a value under a key, replacing any existing value.

        Args:
            key: The key, of 1 to 255 characters.
            value: The value, of up to 256 MiB.
            if_version: The version that the entry must have, or 0 if it must not exist.
            ttl: The time until the entry expires, or None for never.

        Raises:
            ConflictError: The entry is missing or has another version.
        """
        return await self._put_if(key, value, if_version, ttl)

    @autocommits
    async def put_many(self, entries: Mapping[str, bytes], *, ttl: Duration | None = None) -> list[StateEntry]:
        """Store many values atomically. They expire `ttl` from now, or never if `ttl` is None."""
        return await self._put_many_until(entries, ttl)

    @locks
    async def check(self, key: str, *, version: int) -> None:
        """Check that the entry has this version, and lock it against changes until the unit of work ends.

        The lock blocks all writers of the entry, including a lease's renewal. The server therefore ends a unit of work
        that then stays idle for longer than the entry's remaining TTL.

        Raises:
            ConflictError: The entry is missing or has another version. The error's `holder` is its current value.
        """
        validation.integer("version", version, 1)
        parameters = {"key": self._statements.check_key.one(key), "version": version}
        if await self._transaction.fetch_one(_LOCK_HELD, parameters) is None:
            conflict = await self._conflict(key, version)
            present = await self.find(key)
            conflict.holder = None if present is None else present.value
            raise conflict
