"""The base class of the two repositories with expiring entries and compare-and-set."""

from __future__ import annotations

from collections.abc import Mapping

from mesh_storage._features.call_modes import autocommits
from mesh_storage._features.kv.sql import ExpiringEntries, check_ttl
from mesh_storage._mapping import validation
from mesh_storage._mapping.row_loader import M
from mesh_storage._util.durations import Duration
from mesh_storage.aio.repositories._runtime.kv_versioned import AsyncVersionedRepository


class AsyncExpiringRepository(AsyncVersionedRepository[M]):
    """A repository of entries that can expire. All methods ignore expired entries. Keys sort in code point order."""

    _statements: ExpiringEntries[M]  # pyright: ignore[reportIncompatibleVariableOverride] - never reassigned

    @autocommits
    async def delete(self, key: str, *, if_version: int | None = None) -> None:
        """Delete the entry with this key. If `if_version` is given, the entry must have that version.

        Raises:
            NotFoundError: The key does not exist and `if_version` was not given.
            ConflictError: The entry does not exist or has a different version. See the error's `actual` attribute.
        """
        if if_version is None:
            await super().delete(key)
            return
        validation.integer("if_version", if_version, 1)
        parameters = {"key": self._statements.check_key.one(key), "expected_version": if_version}
        self._note_write((key,))
        if not await self._transaction.execute(self._statements.delete_expected, parameters):
            raise await self._conflict(key, if_version)

    @autocommits
    async def touch(self, key: str, *, if_version: int, ttl: Duration | None) -> M:
        """Set the entry to expire `ttl` from now, or never if `ttl` is None. The entry's version does not change.

        Raises:
            ConflictError: The entry does not exist or its version is not `if_version`. See the error's `actual`
                attribute.
        """
        validation.integer("if_version", if_version, 1)
        expected = {"key": self._statements.check_key.one(key), "expected_version": if_version}
        touched = await self._fetch_one(self._statements.touch, **expected, ttl=check_ttl(ttl))
        # If `ttl` is None and the entry already has no expiry time, the UPDATE skips the entry to keep its version
        # unchanged. Read the entry instead in that case.
        if touched is None and ttl is None:
            touched = await self._fetch_one(self._statements.select_expected, **expected)
        if touched is None:
            raise await self._conflict(key, if_version)
        return touched

    async def _put_if(self, key: str, value: object, if_version: int | None, ttl: Duration | None) -> M:
        """Store a value with an optional version check and an optional TTL."""
        if if_version is None and ttl is None:
            entry = await self._put_by(self._statements.put, key, value)
        elif if_version is None:
            entry = await self._put_by(self._statements.put_expiring, key, value, ttl=check_ttl(ttl))
        elif validation.integer("if_version", if_version, 0) == 0:
            entry = await self._put_by(self._statements.put_new, key, value, ttl=check_ttl(ttl))
        else:
            entry = await self._put_by(
                self._statements.put_expected, key, value, ttl=check_ttl(ttl), expected_version=if_version
            )
        if entry is None:
            assert if_version is not None, "without a condition, an upsert returns its row"
            raise await self._conflict(key, if_version)
        return entry

    async def _put_many_until(self, entries: Mapping[str, object], ttl: Duration | None) -> list[M]:
        if ttl is None:
            return await self._put_many_by(self._statements.put_many, entries)
        return await self._put_many_by(self._statements.put_many_expiring, entries, ttl=check_ttl(ttl))
