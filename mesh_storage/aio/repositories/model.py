"""The generic repository for any mapped class, and the base class of the mesh, node and route repositories."""

from __future__ import annotations

import asyncio
import builtins
from collections import defaultdict
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import groupby
from typing import Any, Generic, TypeAlias, TypeVar, cast

from sqlalchemy import BigInteger, ClauseElement, literal
from sqlalchemy.orm import QueryableAttribute

from mesh_storage.aio.postgres.private_session import (
    ALL_ROWS,
    NO_ROWS,
    AsyncPrivateSession,
    StaleRowError,
    change_in_session,
    read_in_session,
    write_in_session,
)
from mesh_storage.aio.postgres.transaction import AsyncTransaction
from mesh_storage.errors import ConflictError, InvalidInputError, MeshStorageError, MissingReferenceError, NotFoundError
from mesh_storage.models.base import UNDONE, Base
from mesh_storage.models.hidden_attributes import only_hidden_changed
from mesh_storage.models.inspection import LIBRARY_OBJECTS
from mesh_storage.orm.allowlist import allowlist_of, allows_load
from mesh_storage.orm.bulk_add import MIN_BATCH_SIZE, UniformBatch
from mesh_storage.orm.column_codecs import is_sql
from mesh_storage.orm.column_defaults import Names
from mesh_storage.orm.criteria_cache import Bound, Criterion
from mesh_storage.orm.eager_loading import Related, checked_load
from mesh_storage.orm.error_field_lookup import with_field
from mesh_storage.orm.fallback import bulk
from mesh_storage.orm.fallback import reading as fallback
from mesh_storage.orm.fallback.writing import Writer
from mesh_storage.orm.keyset import KeysetPosition, Listing, OrderBy
from mesh_storage.orm.listeners import ALL_CALLS, DELETES, READS, WRITES
from mesh_storage.orm.lookups import match_unique
from mesh_storage.orm.model_info import ForUpdate, M, ModelInfo, model_of
from mesh_storage.orm.write_sql import Deferrable, Sent
from mesh_storage.orm.write_values import DefaultNeedsSessionError, Originals, preparer_of
from mesh_storage.postgres.statement import Parameters, Row, Statement
from mesh_storage.tables import validation
from mesh_storage.tables.call_modes import autocommits, reads
from mesh_storage.tables.pagination import MAX_ROWS, Page

Load: TypeAlias = Iterable[object]
"""Relationships such as `[Node.state]`, or loader options such as `selectinload(...)`. Accessing a relationship that
was not loaded raises SQLAlchemy's `DetachedInstanceError`. Type checkers accept any items, because they see an SQLModel
relationship as a value of its annotated type."""
EXPRESSIONS: tuple[type, ...] = (ClauseElement, QueryableAttribute)
"""The types that distinguish a criterion from a primary key value."""

_MAX_PUT_ROUNDS = 5
"""The maximum number of attempts that `put` makes while other transactions keep inserting and deleting the same rows.
"""
_CHUNK_SIZE = 1_000
_ADD_CRITERION = "add a criterion, or use first() or list()"
T = TypeVar("T")


async def _in_chunks(length: int, work: Callable[[slice], list[T]]) -> list[T]:
    """Process rows in chunks, yielding to other tasks between chunks."""
    done = work(slice(_CHUNK_SIZE))
    for begin in range(_CHUNK_SIZE, length, _CHUNK_SIZE):
        await asyncio.sleep(0)
        done += work(slice(begin, begin + _CHUNK_SIZE))
    return done


def _require_criteria(call: str, criteria: Sequence[Criterion]) -> None:
    if not criteria:
        raise InvalidInputError(
            f"{call} takes at least one criterion; pass sqlalchemy.true() for all rows", field="criteria"
        )


def _group_by_shape(rows: Sequence[Sent], by: Names) -> tuple[list[int], list[list[int]]]:
    """Return the indexes of the rows that have no key, and groups of indexes whose rows can share a statement.

    The rows of a group set the same attributes, and have NULL in the same parts of the key.
    """
    keyless: list[int] = []
    by_shape = defaultdict[object, list[int]](list)
    for index, row in enumerate(rows):
        if row:
            shape = (*row, *(row[name] is None for name in by))
            by_shape[shape].append(index)
        else:
            keyless.append(index)
    return keyless, [group for _, group in sorted(by_shape.items(), key=repr)]


class AsyncModelRepository(Generic[M]):
    """The repository for a mapped class, as returned by `uow.repository(Device)`."""

    _model: ModelInfo[M]
    _cascade_locks: Sequence[Statement] = ()
    """The statements that lock the rows of a deletion. Each takes the ids that the previous one returns."""
    _ignores_listeners = False
    _ambiguous_name_remedy = _ADD_CRITERION

    def __init__(self, transaction: AsyncTransaction, model: ModelInfo[M] | None = None) -> None:
        self._transaction = transaction
        if model is not None:
            self._model = model

    @property
    def fallback_reasons(self) -> tuple[str, ...]:
        """The reasons why repository calls currently go through a Session instead of executing SQL directly.

        An example is `writes: before_insert listener`. The tuple is empty if all calls execute SQL directly, which is
        faster. Loader options, SQL expression values and related objects require a Session only for the call that uses
        them.
        """
        session = self._transaction.session
        calls_by_reason = dict[str, dict[str, None]]()
        mapper = self._model.mapper
        for call in ALL_CALLS:
            reasons = [
                *allowlist_of(self._model).reasons(call, mapper),
                *self._transaction.pool.sessions.reasons(call, mapper),
            ]
            for reason in reasons if session is None else [*reasons, *session.fallback_reasons(call)]:
                calls_by_reason.setdefault(reason, {})[call] = None
        return tuple(f"{', '.join(calls)}: {reason}" for reason, calls in calls_by_reason.items())

    @reads
    async def find(self, key: Any, *more: Any, load: Load = (), for_update: ForUpdate = False) -> M | None:
        """Return the object with this primary key, or the only object that matches the criteria, or None.

        `load` names the relationships to load, each with one additional statement. `for_update` locks the row.

        Raises:
            ConflictError: More than one object matches.
        """
        model = self._model
        if isinstance(key, EXPRESSIONS):
            return await self._find_one((key, *more), load, for_update)
        whole = (key, *more) if len(model.keys) == 1 else model.whole_key(key, more)
        parameters = model.key(whole)
        related = (
            self._validate_read_options(load, for_update=for_update) if load != () or for_update is not False else ()
        )
        if self._needs_session(READS, related):
            return await read_in_session(
                self._transaction, model, fallback.by_key, model, whole, related, for_update, rows=parameters
            )
        rows = await self._transaction.fetch_all(
            *(model.find_locked(for_update) if for_update else model.find).bound(parameters)
        )
        if rows and related:
            return (await self._load_objects(rows, related))[0]
        return model.one(rows[0]) if rows else None

    @reads
    async def get(self, key: Any, *more: Any, load: Load = (), for_update: ForUpdate = False) -> M:
        """Return the object with this primary key, or the only object that matches the criteria.

        `load` names the relationships to load, each with one additional statement. `for_update` locks the row.

        Raises:
            NotFoundError: No object matches.
            ConflictError: More than one object matches.
        """
        entity = await self.find(key, *more, load=load, for_update=for_update)
        if entity is not None:
            return entity
        model = self._model
        raise (
            model.no_match((key, *more))
            if isinstance(key, EXPRESSIONS)
            else model.not_found(model.whole_key(key, more))
        )

    @reads
    async def get_many(self, keys: Iterable[Any], *, load: Load = ()) -> dict[Any, M]:
        """Return a dict of the objects with these primary keys, in the order of `keys`.

        The call takes one statement, plus one for each relationship in `load`.
        Pass a composite key as a tuple. Keys that do not exist are omitted.
        """
        model = self._model
        given = validation.many("keys", keys)
        is_composite = len(model.keys) > 1
        whole: builtins.list[Any] = [
            key if is_composite and issubclass(key.__class__, tuple) else (key,) for key in given
        ]
        for key in whole:
            model.key(key)
        listing = Listing(model, [model.has_any_key(whole)], None, is_paged=False) if whole else None
        entities = (
            [] if listing is None else await self._list(listing, load, None, False, is_ordered=model.is_library_table)
        )
        stored = {model.canonical_key([vars(entity)[name] for name in model.keys]): entity for entity in entities}
        wanted = dict(zip(given, map(model.canonical_key, whole), strict=True))
        found = {key: stored[canonical] for key, canonical in wanted.items() if canonical in stored}
        # The server may consider two keys equal although they differ in Python. An object found in this way is returned
        # under its stored key instead of the requested key.
        for canonical in stored.keys() - wanted.values():
            key = tuple(vars(stored[canonical])[name] for name in model.keys)
            found[key if is_composite else key[0]] = stored[canonical]
        return found

    @reads
    async def first(
        self, *criteria: Criterion, order_by: OrderBy = None, load: Load = (), for_update: ForUpdate = False
    ) -> M | None:
        """Return the first object that `list` returns, or None."""
        entities = await self._list(Listing(self._model, criteria, order_by, is_paged=False), load, 1, for_update)
        return entities[0] if entities else None

    @reads
    async def list(
        self,
        *criteria: Criterion,
        order_by: OrderBy = None,
        load: Load = (),
        limit: int | None = None,
        offset: int = 0,
        for_update: ForUpdate = False,
    ) -> builtins.list[M]:
        """Return all objects that match the criteria.

        The call takes one statement, plus one for each relationship in `load`.
        For large results, `stream` uses less memory.

        Args:
            criteria: Conditions on the model's attributes, such as `Route.cost < 10`.
            order_by: The sort order, as for `page`, except that any expression is allowed.
            load: Relationships to load, or loader options.
            limit: The maximum number of objects, or None for no limit.
            offset: The number of objects to skip. The server still reads them, so `page` is faster for deep pages.
            for_update: Whether to lock the rows until the transaction ends. `"skip_locked"` skips rows that are already
                locked.

        Raises:
            InvalidInputError: An argument is invalid. The error names the argument.
        """
        listing = Listing(self._model, criteria, order_by, is_paged=False)
        return await self._list(listing, load, limit, for_update, offset=offset)

    @reads
    async def exists(self, *criteria: Criterion) -> bool:
        """Return whether any object matches all criteria."""
        model = self._model
        if self._needs_session(READS):
            return await read_in_session(self._transaction, model, fallback.exists, model, criteria)
        return bool(await self._transaction.fetch_all(*model.matching("exists", criteria)))

    @reads
    async def page(
        self,
        *criteria: Criterion,
        order_by: OrderBy = None,
        load: Load = (),
        after: str | None = None,
        limit: int = 100,
    ) -> Page[M]:
        """Return up to `limit` (at most 10,000) objects that match all criteria, starting after the cursor `after`.

        Args:
            criteria: Conditions on the model's attributes, such as `Route.cost < 10`.
            order_by: An attribute's name, an attribute or expression (optionally with `desc()`), or a tuple of them.
                The primary key breaks ties. NULL sorts last in both directions.
            load: Relationships to load (one additional statement each), or loader options.
            after: The `next` cursor of a previous page with the same sort order.
            limit: The maximum number of objects to return.

        Raises:
            InvalidInputError: An argument is invalid. The error names the argument.
        """
        return await self._page(Listing(self._model, criteria, order_by), load, after, limit)

    @reads
    def stream(
        self, *criteria: Criterion, order_by: OrderBy = None, load: Load = (), batch_size: int = 1000
    ) -> AsyncGenerator[M, None]:
        """Yield all objects that `page` lists, with at most `batch_size` in memory."""
        return self._stream(Listing(self._model, criteria, order_by), load, batch_size)

    @reads
    async def count(self, *criteria: Criterion) -> int:
        """Return the exact number of objects that match all criteria. This scans all matching rows."""
        model = self._model
        if self._needs_session(READS):
            return await read_in_session(self._transaction, model, fallback.count, model, criteria)
        return int((await self._transaction.fetch_all(*model.matching("count", criteria)))[0][0])

    @autocommits
    async def add(self, entity: M) -> M:
        """Insert an object, and return it with its primary key, defaults and other database-generated values.

        Raises:
            AlreadyExistsError: The primary key or another unique value already exists.
            MissingReferenceError: A foreign key refers to a row that does not exist.
            InvalidInputError: A value is invalid. The error names the field.
        """
        return (await self.add_many([entity]))[0]

    async def add_many(self, entities: Iterable[M]) -> builtins.list[M]:
        """Insert many objects atomically in one statement, and return them with their generated values."""
        listed, attribute_dicts, is_fast = self._prepare_write(entities)
        if is_fast:
            try:
                return await self._add_directly(listed, attribute_dicts)
            except DefaultNeedsSessionError as error:
                self._note_default(error)
        await self._write_in_session(listed, lambda writer: writer.add(listed), are_added=True)
        return listed

    async def put(self, entity: M, *, by: Iterable[object] | None = None) -> M:
        """Insert an object, or update the existing row with the attributes that are set on it.

        Return the stored object.

        Any number of processes may call this concurrently. The version is not checked, and an unchanged row is not
        written.

        Args:
            entity: The object to insert or update.
            by: The attributes of a unique key to match on instead of the primary key. An existing row keeps its primary
                key.

        Raises:
            AlreadyExistsError, MissingReferenceError, InvalidInputError: Raised in the same cases as by `add`.
        """
        return (await self.put_many([entity], by=by))[0]

    async def put_many(self, entities: Iterable[M], *, by: Iterable[object] | None = None) -> builtins.list[M]:
        """Insert or update many objects atomically, like `put`, and return them. Their keys must be distinct."""
        listed, attribute_dicts, is_fast = self._prepare_write(entities)
        preparer_of(self._model).track_stored_nulls(listed)
        keys, nulls_count = await self._put_key(attribute_dicts, by) if listed else ((), False)
        if is_fast and not self._needs_session(READS):
            try:
                return await self._put_directly(listed, attribute_dicts, keys, nulls_count=nulls_count)
            except DefaultNeedsSessionError as error:
                self._note_default(error)
        await self._write_in_session(listed, lambda writer: writer.put(listed, keys, nulls_count=nulls_count))
        return listed

    @autocommits
    async def update(self, entity: M) -> M:
        """Write an object's changes, and return it with its new version and other database-generated values.

        The row is matched by primary key. An object that was never loaded has no version, so it overwrites the row
        without a version check. A newly constructed object also resets the omitted columns whose defaults its
        constructor fills in, such as a node's `port` and `status`. To change only some columns, load the object first,
        or use `update_many`.

        Raises:
            NotFoundError: The row does not exist.
            ConflictError: The row has changed since the object was read. The error's `actual` attribute is the current
                version.
            AlreadyExistsError, MissingReferenceError, InvalidInputError: Raised in the same cases as by `add`.
        """
        _, (attributes,), is_fast = self._prepare_write([entity])
        preparer = preparer_of(self._model if is_fast else model_of(type(entity)))
        key, expected = preparer.key_and_version(entity)
        if is_fast and allowlist_of(self._model).allows_update(attributes):
            originals: Originals = {}
            try:
                values = preparer.encode_changes(entity, originals)
            except DefaultNeedsSessionError as error:
                self._note_default(error)
            else:
                with self._transaction.without_autoflush([entity]):
                    while not (rows := await self._write(preparer.sql.update(key, values, expected), [values])):
                        stored = await self.get(*key)
                        expected = self._resolve_version_mismatch(entity, stored, key, expected)
                return self._apply_returned_rows([entity], rows, originals)[0]
        await self._update_in_session(entity, key, expected)
        return entity

    @autocommits
    async def update_many(self, *criteria: Criterion, values: Mapping[Any, Any]) -> int:
        """Update the rows that match all criteria, and return how many were updated.

        The version and the `onupdate` columns of each row are set too. Like a Session's bulk UPDATE, this calls no
        `before_update` listener.

        Args:
            criteria: At least one condition on the attributes of the model.
            values: The new values or SQL expressions, by attribute or by attribute name. None never stands for a
                column's default.

        Raises:
            AlreadyExistsError, MissingReferenceError, InvalidInputError: Raised in the same cases as by `add`.
        """
        model = self._model
        preparer = preparer_of(self._model)
        _require_criteria("update_many", criteria)
        assigned = preparer.assignments(values)
        expressions = {name: value for name, value in assigned.items() if is_sql(value.__class__)}
        sent = preparer.encode(
            {name: assigned[name] for name in model.checked_columns & assigned.keys() - expressions.keys()}
        )
        if not self._needs_session(WRITES):
            try:
                sent = preparer.compute_onupdate({}, assigned, {}) | sent
            except DefaultNeedsSessionError as error:
                self._note_default(error)
            else:
                update = preparer.sql.update_matching(criteria, sent, expressions, returns_keys=self._needs_keys)
                return len(await self._write(update, [sent])) or self._transaction.connection.affected
        assigned |= {name: value for name, value in sent.items() if model.values[name].is_sent_unchanged}
        return await self._change_in_session(
            lambda session: bulk.update_many(session, model, criteria, assigned, self._written_keys(session)), [sent]
        )

    @autocommits
    async def delete(self, key: Any, *more: Any, cascade: bool = False) -> None:
        """Delete an object, given its primary key or the object itself. The version is not checked.

        By default, the foreign keys' `ON DELETE` actions decide what happens to related rows. `cascade=True` also
        follows the model's relationships, as `Session.delete` does: it applies their delete cascades, removes
        many-to-many rows, and sets the foreign keys of other children to NULL.

        Raises:
            NotFoundError: No object has this primary key.
            MissingReferenceError: Another row references the object through a foreign key that does not cascade.
            InvalidInputError: `cascade=True` would delete a child that was removed from the object only in memory.
        """
        model = self._model
        given = key if model.model in key.__class__.__mro__ and not more else None
        whole = model.whole_key(key, more) if given is None else model.key_of(given)
        parameters = model.key(whole)
        if self._cascade_locks:
            await self._lock_cascade([whole])
        try:
            if (
                cascade is not False and validation.flag("cascade", cascade) and self._may_cascade
            ) or self._needs_session(DELETES):
                existed = await self._delete_in_session(whole, parameters, cascade=cascade, given=given)
            else:
                existed = bool(await self._transaction.execute(*model.delete.bound(parameters)))
        except MissingReferenceError as error:
            remedy = "declare a relationship to them" if cascade else "pass cascade=True to follow its relationships"
            error.args = (f"{error}. To delete this {model.name}, delete the rows that refer to it first, or {remedy}",)
            raise
        if not existed:
            raise model.not_found(whole)

    @autocommits
    async def delete_many(self, *criteria: Criterion) -> int:
        """Delete the objects that match all criteria, and return the count. At least one criterion is required.

        Like a Session's bulk DELETE, this calls no `before_delete` listener.
        """
        model = self._model
        _require_criteria("delete_many", criteria)
        if self._cascade_locks:
            await self._lock_cascade(await self._find_keys(criteria))
        if self._needs_session(DELETES):
            return await self._change_in_session(
                lambda session: bulk.delete_many(session, model, criteria, self._written_keys(session))
            )
        purpose = "delete_returning" if self._needs_keys else "delete"
        return await self._transaction.execute(*model.matching(purpose, criteria))

    async def _find_keys(self, criteria: Sequence[Criterion]) -> Sequence[Row]:
        if self._needs_session(DELETES):
            return await read_in_session(self._transaction, self._model, bulk.find_keys, self._model, criteria)
        return await self._transaction.fetch_all(*self._model.matching("keys", criteria))

    async def _lock_cascade(self, keys: Sequence[Sequence[Any]]) -> None:
        self._transaction.require_transaction()
        for statement in self._cascade_locks:
            keys = keys and await self._transaction.fetch_all(statement, {"id": [key[0] for key in keys]})

    def _needs_session(self, call: str, related: Sequence[Any] = ()) -> bool:
        """Return whether this kind of call must currently use a Session instead of the fast path."""
        if related and not allows_load(related):
            return True
        if self._ignores_listeners:
            return False
        transaction = self._transaction
        allowlist = allowlist_of(self._model)
        sessions = transaction.pool.sessions
        return (  # `any` saves the calls to `blocks` if there are no listeners.
            (any(allowlist.by_call[call]) and allowlist.blocks(call, self._model.mapper))
            or (any(sessions.by_call[call]) and sessions.blocks(call, self._model.mapper))
            or (transaction.session is not None and any(transaction.session.fallback_reasons(call)))
        )

    def _validate_read_options(self, load: Load, *, for_update: ForUpdate = False) -> Sequence[Any]:
        """Check the options of a read, and return the items of `load`."""
        if for_update is not False:
            if for_update is not True and for_update != "skip_locked":
                raise InvalidInputError("for_update must be True, False or 'skip_locked'", field="for_update")
            if not self._model.can_lock:
                raise InvalidInputError(
                    f"{self._model.name} is read from a union, whose rows cannot be locked", field="for_update"
                )
            self._transaction.options.check_writable()
            self._transaction.require_transaction()
        return () if isinstance(load, tuple) and not load else checked_load(self._model, load)

    async def _list(
        self,
        listing: Listing[M],
        load: Load,
        limit: int | None,
        for_update: ForUpdate,
        *,
        offset: int = 0,
        is_ordered: bool = True,
    ) -> builtins.list[M]:
        related = self._validate_read_options(load, for_update=for_update)
        limit = None if limit is None else validation.integer("limit", limit, 0, 2**31 - 1)
        if offset.__class__ is not int or offset:
            offset = validation.integer("offset", offset, 0, 2**63 - 1)
        if self._needs_session(READS, related):
            skipped = literal(offset, BigInteger) if offset else None
            statement = listing.entities(is_ordered=is_ordered).limit(limit).offset(skipped)
            statement = self._model.locked(statement, for_update)
            return await read_in_session(
                self._transaction, self._model, fallback.listed, self._model, statement, related
            )
        rows = await self._transaction.fetch_all(*listing.rows(limit, for_update, offset=offset, is_ordered=is_ordered))
        return await self._load_objects(rows, related)

    async def _find_one(self, criteria: Sequence[Any], load: Load, for_update: ForUpdate) -> M | None:
        model = self._model
        is_plain = len(criteria) == 1 and load.__class__ is tuple and not load and for_update is False
        if is_plain and not self._needs_session(READS) and (match := match_unique(model, criteria[0])):
            column, sent = match
            rows = await self._transaction.fetch_all(*column.bind(sent))
            return self._require_at_most_one([*map(model.one, rows)])
        listing = Listing(model, criteria, None, is_paged=False)
        return self._require_at_most_one(await self._list(listing, load, 2, for_update, is_ordered=False))

    def _require_at_most_one(self, entities: Sequence[M], remedy: str = _ADD_CRITERION) -> M | None:
        if len(entities) > 1:
            raise ConflictError(f"more than one {self._model.name} matches: {remedy}")
        return entities[0] if entities else None

    async def _get_by_name(self, name: str, load: Load, **others: str) -> M:
        model = self._model
        related = self._validate_read_options(load)
        statement, values = model.named(name, **others)
        if self._needs_session(READS, related):
            criteria = [getattr(model.model, key) == values[key] for key in values]
            listing = Listing(model, criteria, None, is_paged=False)
            entities = await self._list(listing, related, 2, False, is_ordered=False)
        else:
            rows = await self._transaction.fetch_all(statement, values)
            entities = await self._load_objects(rows, related)
        entity = self._require_at_most_one(entities, self._ambiguous_name_remedy)
        if entity is None:
            raise NotFoundError(model.name, name, by_name=True)
        return entity

    async def _page(self, listing: Listing[M], load: Load, after: str | None, limit: int) -> Page[M]:
        validation.integer("limit", limit, 1, MAX_ROWS)
        place = None if after is None else listing.after(after)
        rows, entities = await self._batch(listing, self._validate_read_options(load), place, limit + 1, limit)
        return Page([*entities], listing.cursor(listing.place(rows[limit - 1])) if len(rows) > limit else None)

    def _stream(self, listing: Listing[M], load: Load, batch_size: int) -> AsyncGenerator[M, None]:
        batches = self._batches(
            listing, self._validate_read_options(load), validation.integer("batch_size", batch_size, 1, MAX_ROWS)
        )

        async def entities() -> AsyncGenerator[M, None]:
            async for _, batch in batches:
                for entity in batch:
                    yield entity

        return entities()

    async def _batches(
        self, listing: Listing[M], related: Sequence[Any], size: int
    ) -> AsyncGenerator[tuple[Sequence[Row], Iterable[M]], None]:
        """Yield batches of rows with their objects. No server-side cursor stays open between batches."""
        place: KeysetPosition | None = None
        while True:
            rows, entities = await self._batch(listing, related, place, size, size)
            yield rows, entities
            if len(rows) < size:
                return
            place = listing.place(rows[-1])

    async def _batch(
        self, listing: Listing[M], related: Sequence[Any], place: KeysetPosition | None, size: int, wanted: int
    ) -> tuple[Sequence[Row], Iterable[M]]:
        """Return up to `size` rows after the sort key `place`, and the objects for the first `wanted` of those rows."""
        if self._needs_session(READS, related):
            rows = await read_in_session(self._transaction, self._model, fallback.page, listing, related, place, size)
            return rows, [row[0] for row in rows[:wanted]]
        rows = await self._transaction.fetch_all(*listing.page(place, size))
        return rows, await self._load_objects(rows[:wanted], related) if related else self._model.load(rows[:wanted])

    async def _load_objects(self, rows: Sequence[Row], related: Sequence[Any]) -> builtins.list[M]:
        entities = [*self._model.load(rows)]
        for relationship in related if entities else ():
            loader = Related(self._model, relationship)
            query = loader.select(entities, is_distributed=self._transaction.pool.is_distributed)
            loader.give(entities, await self._transaction.fetch_all(*query))
        return entities

    @property
    def _may_cascade(self) -> bool:
        """Whether a Session could do more for a deletion. The library's relationships leave it to the foreign keys."""
        return self._transaction.session is not None or not LIBRARY_OBJECTS.issuperset(self._model.mapper.attrs)

    @property
    def _needs_keys(self) -> bool:
        """Whether a bulk statement must return the keys of the rows that it writes.

        The keys are needed if `uow.session` contains any objects.
        """
        return self._transaction.session is not None and bool(self._transaction.session.identity_map)

    def _written_keys(self, session: AsyncPrivateSession) -> set[Any] | None:
        return session.written_keys if self._needs_keys else None

    def _prepare_write(self, entities: Iterable[M]) -> tuple[builtins.list[M], builtins.list[dict[str, Any]], bool]:
        """Validate the objects that are about to be written.

        Returns the objects, their `__dict__`s, and whether they can be written without a Session.
        """
        preparer = preparer_of(self._model)
        listed = validation.many("entities", entities)
        attribute_dicts = preparer.validate(listed)
        has_plain_values = allowlist_of(self._model).allows_values(attribute_dicts)
        if not has_plain_values:
            preparer.reject_related(attribute_dicts)
        subclasses = set(map(type, listed)) - {self._model.model}
        is_fast = has_plain_values and not self._needs_session(WRITES)
        if is_fast and subclasses:  # A subclass may have additional listeners.
            models: list[ModelInfo[Any]] = [model_of(subclass) for subclass in subclasses]
            is_fast = not any(allowlist_of(model).blocks(WRITES, model.mapper) for model in models)
        return listed, attribute_dicts, is_fast

    async def _put_key(
        self,
        attribute_dicts: Sequence[Mapping[str, Any]],  # noqa: ARG002 - for subclasses
        by: Iterable[Any] | None,
    ) -> tuple[Names, bool]:
        """Return the attributes by which `put` matches these objects, and whether NULL values match each other."""
        return preparer_of(self._model).columns.unique(by)

    def _note_default(self, error: DefaultNeedsSessionError) -> None:
        allowlist_of(self._model).add(f"default of {error} needs a conversion", (WRITES,))

    # Writes through a Session

    async def _change_in_session(
        self, work: Callable[[AsyncPrivateSession], T], sent: Sequence[Sent] = (), rows: Parameters = ALL_ROWS
    ) -> T:
        try:
            return await change_in_session(self._transaction, self._model, work, sent, rows=rows)
        except StaleRowError as error:
            raise self._lost_row() from error

    async def _write_in_session(
        self, entities: builtins.list[M], work: Callable[[Writer], None], *, are_added: bool = False
    ) -> None:
        try:
            if entities:
                rows = NO_ROWS if are_added else ALL_ROWS
                await write_in_session(self._transaction, self._model, entities, work, rows=rows, are_added=are_added)
        except StaleRowError as error:
            raise self._lost_row() from error

    async def _update_in_session(self, entity: M, key: builtins.list[Any], expected: object) -> None:
        while True:
            try:
                update = partial(Writer.update, entity=entity, key=key, expected=expected)
                return await write_in_session(
                    self._transaction, self._model, [entity], update, rows=self._model.key(key)
                )
            except StaleRowError as stale:
                try:
                    expected = self._resolve_version_mismatch(entity, await self.get(*key), key, expected)
                except (ConflictError, NotFoundError) as error:
                    raise self._transaction.fail(error) if stale.has_written else error from None

    async def _delete_in_session(self, key: Sequence[Any], rows: Parameters, *, cascade: bool, given: object) -> bool:
        shared = self._transaction.session
        if cascade and shared is not None and shared.autoflush:
            # A cascade may write to any table, and refreshing its objects would discard their in-place JSON changes.
            await self._transaction.in_session(shared.flush)
        delete = partial(bulk.delete, model=self._model, key=key, cascade=cascade, given=given)
        return await self._change_in_session(delete, rows=rows)

    def _lost_row(self) -> MeshStorageError:
        message = f"another transaction changed or deleted a row during this write of {self._model.name}; retry"
        return self._transaction.fail(ConflictError(message, retryable=True))

    # The fast path

    async def _add_directly(
        self, entities: builtins.list[M], attribute_dicts: builtins.list[dict[str, Any]]
    ) -> builtins.list[M]:
        preparer = preparer_of(self._model)
        originals: Originals = {}
        batch = (
            UniformBatch.of(self._model, preparer.columns, entities, attribute_dicts)
            if len(attribute_dicts) >= MIN_BATCH_SIZE
            else None
        )
        rows = await _in_chunks(
            len(attribute_dicts),
            partial(batch.sent, attribute_dicts)
            if batch
            else lambda part: preparer.build_inserts(attribute_dicts[part], originals),
        )
        with self._transaction.without_autoflush(entities):
            stored = await self._insert(rows)
        if batch is None and len(entities) <= _CHUNK_SIZE:
            return self._apply_returned_rows(entities, stored, originals, is_added=True)

        def take(part: slice) -> list[M]:
            if batch is None:
                return self._apply_returned_rows(entities[part], stored[part], originals, is_added=True)
            batch.take(entities[part], stored[part], self._transaction.undo_log)
            return entities[part]

        # `perform` marks the transaction as failed if this step is cancelled halfway, so the caller has to roll back.
        return await self._transaction.perform(_in_chunks, len(entities), take)

    async def _put_directly(
        self,
        entities: builtins.list[M],
        attribute_dicts: builtins.list[dict[str, Any]],
        by: Names,
        *,
        nulls_count: bool,
    ) -> builtins.list[M]:
        rows = preparer_of(self._model).build_put_rows(attribute_dicts, by, nulls_count=nulls_count)
        originals: Originals = {}
        self._transaction.require_transaction()
        with self._transaction.without_autoflush(entities):
            stored = await self._put(attribute_dicts, rows, by, originals)
        return self._apply_returned_rows(entities, [stored[number] for number in range(len(entities))], originals)

    async def _write(self, statement: Bound, rows: Sequence[Sent]) -> builtins.list[Row]:
        """Execute a write statement. If the server rejects a value from `rows`, name its attribute in the error."""
        try:
            return await self._transaction.fetch_all(*statement)
        except InvalidInputError as error:
            named = with_field(error, self._model.values, rows)
            if named is None:
                raise
            raise self._transaction.fail(named) from error.__cause__

    async def _insert(
        self, rows: builtins.list[Sent], *, skip_existing: bool = False, by: Names = ()
    ) -> builtins.list[Row]:
        """Insert rows.

        Consecutive rows share a statement only if they all have explicit keys or all have generated keys.
        """
        preparer = preparer_of(self._model)
        stored: list[Row] = []
        runs = [list(run) for _, run in groupby(rows, preparer.columns.counted.intersection)]
        # A row that consists only of defaults needs its own INSERT.
        runs = [part for run in runs for part in ([run] if any(run) else [[row] for row in run])]
        if len(runs) > 1:
            self._transaction.require_transaction()
        for run in runs:
            stored += await self._write(preparer.sql.insert(run, skip_existing=skip_existing, by=by), run)
        if len(stored) < len(rows) and not skip_existing:
            message = f"a trigger or a rule skipped the insert of a {self._model.name}"
            # In autocommit mode, any rows that the trigger wrote instead are already committed.
            error = MeshStorageError(message, committed="unknown" if self._transaction.is_idle() else "no")
            raise self._transaction.fail(error)
        return stored

    async def _put(
        self, attribute_dicts: builtins.list[dict[str, Any]], rows: builtins.list[Sent], by: Names, originals: Originals
    ) -> dict[int, Row]:
        """Update the existing rows and insert the others. Return all stored rows, keyed by input index.

        ON CONFLICT DO UPDATE is not used, because it can fail when two transactions insert the same row into a table
        with a second unique key.
        """
        preparer = preparer_of(self._model)
        # Throughout this method, a row is identified by its index in `rows`.
        keyless, groups = _group_by_shape(rows, by)
        keyless_inserts = preparer.build_inserts(
            [attribute_dicts[index] for index in keyless], originals, keep_nulls=True
        )
        keys = {index: preparer.canonical_key(row, by) for index, row in enumerate(rows) if row}
        finished: dict[int, Row] = {}
        is_locked = False
        for rounds_left in reversed(range(_MAX_PUT_ROUNDS)):
            outdated, deferrable = await self._compare(rows, groups, by, finished)
            # To avoid deadlocks, rows are inserted in a fixed order, and existing rows are locked only after all
            # inserts.
            missing = sorted(keys.keys() - {*finished, *outdated}, key=lambda index: repr(keys[index]))
            # ON CONFLICT does not support deferrable unique constraints. Lock the key values explicitly instead, so
            # that concurrent calls do not insert the same key.
            if missing and deferrable is Deferrable.KEY and not is_locked:
                await self._transaction.fetch_all(*preparer.sql.lock_keys([keys[index] for index in missing]))
                is_locked = True
                continue

            # Discard any state left by an earlier attempt whose INSERT conflicted with a concurrent transaction.
            for index in keys:
                originals.pop(id(attribute_dicts[index]), None)
            # Compute all default values before the first write. Computing a default may reveal that the call needs a
            # Session, and no row must have been written at that point.
            updates = {
                index: preparer.compute_onupdate(attribute_dicts[index], rows[index], originals) | rows[index]
                for index in outdated
            }
            inserts = [
                preparer.build_keyed_insert(attribute_dicts[index], rows[index], by, originals) for index in missing
            ]

            if keyless_inserts:
                finished |= zip(keyless, await self._insert(keyless_inserts), strict=True)
                keyless_inserts = []
            # On the last attempt, do not skip conflicts, so that the server reports which constraint is violated.
            skip_existing = rounds_left > 0 and deferrable is not Deferrable.KEY
            inserted = await self._insert(inserts, skip_existing=skip_existing, by=by if deferrable else ())
            if len(inserted) == len(missing):
                finished |= zip(missing, inserted, strict=True)
                if updates:
                    finished |= await self._update_outdated(updates, outdated, groups, by)
            if len(finished) == len(rows):
                return finished
        raise self._transaction.fail(
            ConflictError(
                f"a {self._model.name} was repeatedly deleted by another transaction during put; retry", retryable=True
            )
        )

    async def _update_outdated(
        self, updates: dict[int, Sent], outdated: dict[int, Row], groups: Sequence[Sequence[int]], by: Names
    ) -> dict[int, Row]:
        """Apply `updates` to the `outdated` rows with one statement per group, and return the updated rows by index."""
        statements = preparer_of(self._model).sql
        updated: dict[int, Row] = {}
        for group in groups:
            indexes = [index for index in group if index in updates]
            if not indexes:
                continue
            values = [updates[index] for index in indexes]
            statement = statements.replace(values, by, [outdated[index] for index in indexes])
            for row in await self._write(statement, values):
                position = row[-1]
                updated[indexes[position]] = row[:-1]
        return updated

    async def _compare(
        self, rows: builtins.list[Sent], groups: builtins.list[builtins.list[int]], by: Names, finished: dict[int, Row]
    ) -> tuple[dict[int, Row], Deferrable]:
        """Compare the rows with the database, and add the rows that are unchanged to `finished`.

        Returns the stored rows that differ, and which constraints of the table are deferrable.

        Raises:
            InvalidInputError: The server considers two of the keys equal, for example under a case-insensitive
                collation.
        """
        preparer = preparer_of(self._model)
        outdated: dict[int, Row] = {}
        deferrable = Deferrable.NONE
        for group in groups:
            pending = [index for index in group if index not in finished]
            if not pending:
                continue
            values = [rows[index] for index in pending]
            for row in await self._write(preparer.sql.compare(values, by), values):
                differs, position = row[-2:]
                if position < 0:
                    deferrable = min(deferrable, Deferrable(position))
                elif differs:
                    outdated[pending[position]] = row[:-2]
                else:
                    finished[pending[position]] = row[:-2]
        found = [*finished.values(), *outdated.values()]
        if len(found) > 1 and len(set(map(repr, self._model.identities(found)))) < len(found):
            raise self._transaction.fail(preparer.duplicate_key(by))
        return outdated, deferrable

    def _apply_returned_rows(
        self, entities: builtins.list[M], rows: builtins.list[Row], originals: Originals, *, is_added: bool = False
    ) -> builtins.list[M]:
        preparer = preparer_of(self._model)
        undo_log = self._transaction.undo_log
        for entity, row in zip(entities, self._model.read(rows), strict=True):
            preparer.apply_row(entity, row, undo_log, originals, is_added=is_added)
        return entities

    def _resolve_version_mismatch(self, entity: M, stored: M, key: builtins.list[Any], expected: object) -> Any:
        """Handle a version mismatch. If it is not a real conflict, return the stored version for retrying the update.

        Raises:
            ConflictError: Another transaction has changed the object's data.
        """
        name = self._model.name
        version = preparer_of(model_of(type(stored))).columns.version
        described = f"the {name} {self._model.describe_key(key)}"
        actual: Any = version and getattr(stored, version)
        if expected is None or actual == expected:
            raise ConflictError(
                f"{described} was re-created concurrently, or a row-level security policy prevents the update"
            )
        if actual == getattr(entity, UNDONE, None) or only_hidden_changed(cast("Base", stored), cast("Base", entity)):
            return actual
        raise ConflictError(
            f"{described} was read in version {expected}, but has version {actual}; read it and change it again",
            actual=actual,
            compared=(name, key[0] if len(key) == 1 else (*key,), expected),
        )


class AsyncRuntimeReader(AsyncModelRepository[M]):
    """Reads messages or node states with the queries of a model repository, but without firing ORM events."""

    _ignores_listeners = True
