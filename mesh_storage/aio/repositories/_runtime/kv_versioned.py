"""The base class of the three key-value repositories with row versions and prefixes."""

from __future__ import annotations

import builtins
from collections.abc import AsyncGenerator
from typing import Any

from mesh_storage._features.call_modes import autocommits, reads
from mesh_storage._features.kv.prefix_range import key_range
from mesh_storage._features.kv.sql import VersionedEntries
from mesh_storage._mapping.pagination import Page, Position
from mesh_storage._mapping.row_loader import M
from mesh_storage._mapping.table_sql import values_by_key
from mesh_storage._postgres.statement import Row
from mesh_storage.aio.repositories._runtime.base import AsyncPaginator
from mesh_storage.aio.repositories._runtime.kv_base import AsyncEntryRepository
from mesh_storage.errors import ConflictError, MeshStorageError, NotFoundError


class AsyncVersionedRepository(AsyncEntryRepository[M]):
    """A repository of entries with a row version. The keys of a prefix sort in code point order."""

    _statements: VersionedEntries[M]  # pyright: ignore[reportIncompatibleVariableOverride] - never reassigned
    _uses_database_collation = False
    """Whether a listing without a prefix sorts in the database's collation instead."""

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
        return int(await self._fetch_value(self._statements.count_range, **key_range(prefix)))

    @reads
    async def list(self, prefix: str = "", *, limit: int | None = None, offset: int = 0) -> builtins.list[M]:
        """Return all entries whose key starts with `prefix`, or at most `limit` of them after the first `offset`."""
        if prefix == "" and self._uses_database_collation:
            return await self._fetch_slice(self._statements.slice, limit, offset)
        return await self._fetch_slice(self._statements.slice_range, limit, offset, **key_range(prefix))

    @autocommits
    async def delete_prefix(self, prefix: str) -> int:
        """Delete all entries whose key starts with `prefix` in one statement, and return how many were deleted."""
        return await self._transaction.execute(self._statements.delete_range, key_range(prefix))

    async def _explain_failed_update(self, key: str, expected: int | None, /) -> MeshStorageError:
        conflict = await self._conflict(key, expected or 0)
        return conflict if expected is not None and conflict.actual else NotFoundError(self._statements.name, key)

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
        if prefix == "" and self._uses_database_collation:
            return self._by_key()
        whole = key_range(prefix)

        async def fetch(after: Position | None, limit: int) -> list[Row]:
            # The page starts at the smallest string that sorts after the previous page's last key. That string is the
            # key followed by U+0001, because PostgreSQL strings cannot contain NUL.
            start = prefix
            if after is not None:
                (last_key,) = after
                start = max(prefix, f"{last_key}\x01")
            return await self._transaction.fetch_all(
                self._statements.page_range, {**whole, "start": start, "limit": limit}
            )

        return AsyncPaginator(fetch, self._load_many)
