"""The base class of the two repositories with expiring entries, compare-and-set and prefix listing."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping
from typing import Any

from mesh_storage._features.call_modes import autocommits, reads
from mesh_storage._features.kv.prefix_range import key_range
from mesh_storage._features.kv.sql import ExpiringEntries, check_ttl
from mesh_storage._mapping import validation
from mesh_storage._mapping.pagination import Page, Position
from mesh_storage._mapping.row_loader import M
from mesh_storage._mapping.table_sql import values_by_key
from mesh_storage._postgres.statement import Row
from mesh_storage._util.durations import Duration
from mesh_storage.aio.repositories._runtime.base import AsyncPaginator
from mesh_storage.aio.repositories._runtime.kv_base import AsyncEntryRepository
from mesh_storage.errors import ConflictError


class AsyncExpiringRepository(AsyncEntryRepository[M]):
    """A repository of entries that can expire. All methods ignore expired entries. Keys sort in code point order."""

    _statements: ExpiringEntries[M]  # pyright: ignore[reportIncompatibleVariableOverride] - never reassigned

    @reads
    async def page(self, prefix: str = "", *, after: str | None = None, limit: int = 100) -> Page[M]:
        """Return up to `limit` (at most 10,000) entries whose key starts with `prefix`, after the cursor `after`."""
        return await self._by_prefix(prefix).page(after, limit)

    @reads
    def stream(self, prefix: str = "", *, batch_size: int = 1000) -> AsyncGenerator[M, None]:
        """Yield all entries whose key starts with `prefix`, in key order, with at most `batch_size` in memory."""
        return self._by_prefix(prefix).stream(batch_size)

    @reads
    async def count(self, prefix: str = "") -> int:
        """Return the exact number of entries whose key starts with `prefix`. This requires an index scan."""
        return int(await self._fetch_value(self._statements.count, **key_range(prefix)))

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
        if not await self._transaction.execute(self._statements.delete_expected, parameters):
            raise await self._conflict(key, if_version)

    @autocommits
    async def delete_prefix(self, prefix: str) -> int:
        """Delete all entries whose key starts with `prefix` in one statement, and return how many were deleted."""
        return await self._transaction.execute(self._statements.delete_range, key_range(prefix))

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
            return await self._put(key, value)
        checked_ttl = check_ttl(ttl)
        if if_version is None:
            entry = await self._put_by(self._statements.put_expiring, key, value, ttl=checked_ttl)
        elif validation.integer("if_version", if_version, 0) == 0:
            entry = await self._put_by(self._statements.put_new, key, value, ttl=checked_ttl)
        else:
            entry = await self._put_by(
                self._statements.put_expected, key, value, ttl=checked_ttl, expected_version=if_version
            )
        if entry is None:
            assert if_version is not None, "without a condition, an upsert returns its row"
            raise await self._conflict(key, if_version)
        return entry

    async def _put_many_until(self, entries: Mapping[str, object], ttl: Duration | None) -> list[M]:
        if ttl is None:
            return await self._put_many(entries)
        return await self._put_many_by(self._statements.put_many_expiring, entries, ttl=check_ttl(ttl))

    async def _conflict(self, key: str, expected: int) -> ConflictError:
        """Build the `ConflictError` for an entry that does not have the expected version."""
        row = await self._transaction.fetch_one(self._statements.version, {"key": key})
        (actual,) = row or (0,)
        stored = "there is no such entry" if row is None else f"it has version {actual}"
        wanted = f"version {expected} of {self._statements.name} {key!r} was expected"
        if not expected:
            wanted = f"no {self._statements.name} {key!r} was expected"
            if row is None:
                stored = "its key was taken by an entry that has just been deleted, or that belongs to another tenant"
        # A conflict is retried only if no earlier attempt had the same `compared` value. A caller that expects no entry
        # may hit a new conflict on each attempt, because other writers can create and delete the entry repeatedly. To
        # tell those conflicts apart, use the entry's actual version instead of the expected version.
        compared = (self._statements.name, key, expected or -actual)
        return ConflictError(f"{wanted}, but {stored}", actual=actual, compared=compared)

    async def _all(self, prefix: str) -> dict[str, Any]:
        """Return all keys and values with a single statement, which sees a consistent snapshot of the table."""
        return values_by_key(await self._transaction.fetch_all(self._statements.all, key_range(prefix)))

    def _by_prefix(self, prefix: str) -> AsyncPaginator[M]:
        whole = key_range(prefix)

        async def fetch(after: Position | None, limit: int) -> list[Row]:
            # The page starts at the smallest string that sorts after the previous page's last key. That string is the
            # key followed by U+0001, because PostgreSQL strings cannot contain NUL.
            start = prefix
            if after is not None:
                (last_key,) = after
                start = max(prefix, f"{last_key}\x01")
            return await self._transaction.fetch_all(self._statements.page, {**whole, "start": start, "limit": limit})

        return AsyncPaginator(fetch, self._statements.load.many)
