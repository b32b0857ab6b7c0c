"""The base classes of the runtime key-value repositories: state, node states, routing table and runtime config."""

import builtins
from collections.abc import AsyncGenerator, Iterable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

from sqlalchemy.orm.attributes import instance_state, set_committed_value

from mesh_storage._adapters.sqlalchemy import STATE, originals_of
from mesh_storage._call_modes import autocommits, reads, streams_pages_of
from mesh_storage._features.kv.sql import ExpiringEntries, VersionedEntries, check_ttl, key_range
from mesh_storage._mapping import validation
from mesh_storage._mapping.column_codecs import is_sql
from mesh_storage._mapping.column_values import preparer_of
from mesh_storage._mapping.model_info import model_of
from mesh_storage._mapping.outside_objects.snapshots import check_not_undone, mark_undone
from mesh_storage._mapping.pagination import Page, Position
from mesh_storage._mapping.table_sql import KeyValueStatements, values_by_key
from mesh_storage._postgres.statement import Row, Statement, split_arrays
from mesh_storage._util.arguments import Duration
from mesh_storage.aio._mapping.runtime_repository import AsyncKeyedRepository, AsyncPaginator
from mesh_storage.aio._postgres.pipelines import fetch_in_parts
from mesh_storage.aio._postgres.transaction import without_autoflush
from mesh_storage.errors import ConflictError, InvalidInputError, MeshStorageError, NotFoundError
from mesh_storage.models.base import Base, mark_stored
from mesh_storage.models.shared_objects import check_not_shared

_REMEDIES = {
    "expires_at": "set the expiry with touch(key, if_version=..., ttl=...) or put(key, value, ttl=...)",
    "lost_at": "use node_states.mark_lost() to mark nodes as lost",
}


class AsyncEntryRepository[M: Base](AsyncKeyedRepository[M]):
    """A repository of key-value entries."""

    _statements: KeyValueStatements[M]  # pyright: ignore[reportIncompatibleVariableOverride] - never reassigned

    @autocommits
    async def update(self, entry: M) -> M:
        """Write the value of an entry that you have read and changed, and return the entry as it is now stored.

        An entry with an expiry keeps it. For a node state, this call counts as a heartbeat, like `put`. An object that
        you built without a version overwrites whichever version is stored.

        Raises:
            NotFoundError: The entry no longer exists, or has expired.
            ConflictError: The entry has been changed since you read it. Node states have no version, so only a
                unit of work that has committed or written the state since its read compares it.
            InvalidInputError: You have changed the key, `expires_at`, `lost_at` or another time.
        """
        statements = self._statements
        transaction = self._transaction
        (attributes,) = statements.attributes("entry", [entry])
        preparer = preparer_of(model_of(statements.model))
        if hasattr(entry, STATE):
            check_not_shared(instance_state(entry))
        try:
            (key,) = preparer.find_key(entry)
            expected = preparer.find_expected_version(entry)
            if (state := attributes.get(STATE)) and state.has_identity and state.identity != (key,):
                field = f"{statements.name}.{statements.names[0]}"
                raise InvalidInputError(
                    f"{field} was changed, but update uses it to find the row; use put", field=field
                )
            if (name := statements.names[1]) not in attributes and not (state and state.persistent):
                field = f"{statements.name}.{name}"
                raise InvalidInputError(f"{field} is neither loaded nor set; assign it before the update", field=field)
            state = instance_state(entry)
            check_not_undone(state, name)
            is_in_place = isinstance(attributes.get(name), (dict, list)) and not state.attrs[name].history.has_changes()
            sent, stored = statements.check_value(getattr(entry, name))
            parameters = {"key": statements.check_key.one(key), "value": sent, "expected_version": expected}
            with without_autoflush(transaction, [entry]):
                await self._reject_other_changes(entry, key)
                await self._check_unchanged(entry, key)
                if (row := await transaction.fetch_one(statements.update, parameters)) is None:
                    raise await self._explain_failed_update(key, expected)
        finally:  # An error tells the caller that the change is not stored.
            if transaction.objects.entries is not None:
                transaction.objects.entries.accept_entry(entry)
        if entry not in (transaction.session or ()):
            transaction.objects.scopes.restore_on_rollback(state)
            if is_in_place:
                transaction.objects.scopes.on_savepoint_rollback(partial(mark_undone, state, name))
                stored = attributes[name]  # The caller may hold this value, and change it again.
        for name, value in zip(statements.names, (key, stored, *row), strict=True):
            set_committed_value(entry, name, value)
        mark_stored(entry)
        return self._transaction.objects.watch(entry)

    async def _reject_other_changes(self, entry: M, key: str) -> None:
        """Raise `InvalidInputError` if the caller has assigned a time that the database sets."""
        state = instance_state(entry)
        # A constructed entry may repeat the times of the row that it overwrites.
        names = originals_of(state).keys() & (self._statements.names[2:] if state.has_identity else _REMEDIES)
        given: dict[str, Any] = {
            name: state.dict.get(name) for name in names - {"version"} if state.attrs[name].history.added
        }
        if given and (row := await self._transaction.fetch_one(self._statements.select, {"key": key})):
            stored = vars(self._statements.load.one(row))
            for name, value in given.items():
                is_reset = name == "lost_at" and value is None and not state.has_identity  # As by any heartbeat.
                if (is_sql(value.__class__) or value != stored[name]) and not is_reset:
                    field = f"{self._statements.name}.{name}"
                    remedy = _REMEDIES.get(name, "the database sets that time")
                    raise InvalidInputError(f"update() cannot store {field}; {remedy}", field=field)

    async def _check_unchanged(self, entry: M, key: str) -> None:
        """Raise `ConflictError` if the row has changed. An entry with a version leaves that to its UPDATE."""

    async def _explain_failed_update(self, key: str, _expected: int | None, /) -> MeshStorageError:
        return NotFoundError(self._statements.name, key)

    async def _put(self, key: str, value: object) -> M:
        entry = await self._put_by(self._statements.put, key, value)
        assert entry is not None, "an upsert returns its row"
        return entry

    async def _put_by(self, statement: Statement, key: str, value: object, **parameters: object) -> M | None:
        """Store a value with `statement`, and return the entry, or None if the statement's condition was not met."""
        statements = self._statements
        transaction = self._transaction
        parameters["value"], stored = statements.check_value(value)
        parameters["key"] = statements.check_key.one(key)
        if transaction.objects.entries is not None:
            self._accept_edits((key,), statements.names[1:2])
        rows = await transaction.fetch_all(statement, parameters)
        return transaction.objects.watch(statements.load.of_values((key, stored, *rows[0]))) if rows else None

    async def _put_many_by(self, statement: Statement, entries: Mapping[str, object], **parameters: object) -> list[M]:
        arrays, stored = self._arrays(entries)
        self._accept_edits(entries, self._statements.names[1:2])
        if not entries:
            return []
        rows = await fetch_in_parts(self._transaction, statement, split_arrays(arrays | parameters, ["value"]))
        return self._load_written(entries, arrays["key"], stored, rows)

    def _load_written(self, entries: Iterable[str], sent: list[str], stored: list[Any], rows: list[Row]) -> list[M]:
        """Combine the sent keys and their values with the returned rows, in the order of `entries`."""
        keys, *generated = zip(*rows, strict=True)
        # A distributed database may return the rows in a different order than the input, grouped by shard.
        if list(keys) != sent:
            stored = list(map(dict(zip(sent, stored, strict=True)).__getitem__, keys))
        loaded = self._statements.load.many_of_values(zip(keys, stored, *generated, strict=True))
        return [*map(self._transaction.objects.watch, map(dict(zip(keys, loaded, strict=True)).__getitem__, entries))]

    def _arrays(self, entries: Mapping[str, object]) -> tuple[dict[str, list[Any]], list[Any]]:
        """Validate entries and sort them by key, so that concurrent upserts of the same keys cannot deadlock.

        Returns the statement parameters and the stored values.
        """
        if not isinstance(entries, Mapping):
            raise InvalidInputError(f"entries must be a mapping, not {type(entries).__name__}", field="entries")
        keys = self._statements.check_key.column(list(entries))
        keys.sort()
        try:
            sent, stored = self._statements.check_values([entries[key] for key in keys], keys)
        except InvalidInputError as error:
            if error.index is not None:  # It refers to the sorted keys.
                error.index = [*entries].index(keys[error.index])
            raise
        return {"key": keys, "value": sent}, stored


class AsyncVersionedRepository[M: Base](AsyncEntryRepository[M]):
    """A repository of entries with a row version. The keys of a prefix sort in code point order."""

    _statements: VersionedEntries[M]  # pyright: ignore[reportIncompatibleVariableOverride] - never reassigned
    _uses_database_collation = False
    """Whether a listing without a prefix sorts in the database's collation instead."""

    @reads
    async def page(
        self, prefix: str = "", *, after: str | None = None, limit: int = 100, total: bool = False
    ) -> Page[M]:
        """Return up to `limit` (at most 10,000) entries whose key starts with `prefix`, after the cursor `after`.

        With `total=True`, `Page.total` is the number of entries on all pages.
        """
        page = await self._by_prefix(prefix).page(after, limit)
        return replace(page, total=await self.count(prefix)) if validation.flag("total", total) else page

    @reads
    @streams_pages_of(page)
    def stream(self, prefix: str = "", *, batch_size: int = 1000) -> AsyncGenerator[M]:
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
        """Delete all entries whose key starts with `prefix` in one statement, and return how many were deleted.

        A lease that is held stays.
        """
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


class AsyncExpiringRepository[M: Base](AsyncVersionedRepository[M]):
    """A repository of entries that can expire. All methods ignore expired entries. Keys sort in code point order."""

    _statements: ExpiringEntries[M]  # pyright: ignore[reportIncompatibleVariableOverride] - never reassigned

    @autocommits
    async def delete(self, key: str, *, if_version: int | None = None) -> None:
        """Delete the entry with this key. If `if_version` is given, the entry must have that version.

        Raises:
            NotFoundError: The key does not exist and `if_version` was not given.
            ConflictError: The entry is missing or has another version.
        """
        if if_version is None:
            await super().delete(key)
            return
        validation.integer("if_version", if_version, 1)
        parameters = {"key": self._statements.check_key.one(key), "expected_version": if_version}
        self._accept_edits((key,))
        if not await self._transaction.execute(self._statements.delete_expected, parameters):
            raise await self._conflict(key, if_version)

    @autocommits
    async def touch(self, key: str, *, if_version: int, ttl: Duration | None) -> M:
        """Set the entry to expire `ttl` from now, or never if `ttl` is None. The entry's version does not change.

        Raises:
            ConflictError: The entry is missing or has another version.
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
