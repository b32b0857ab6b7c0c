"""The generic repository of any mapped class, and the base of the mesh, node and route repositories."""

from __future__ import annotations

import asyncio
import builtins
from collections import defaultdict
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import groupby
from typing import Any, Generic, TypeAlias, TypeVar, cast

from sqlalchemy import ClauseElement
from sqlalchemy.orm import QueryableAttribute
from sqlalchemy.sql.base import ExecutableOption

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
from mesh_storage.errors import ConflictError, InvalidInputError, MeshStorageError, NotFoundError
from mesh_storage.models.base import UNDONE, Base
from mesh_storage.models.hidden_attributes import differ_unlisted
from mesh_storage.orm.allowlist import allowlist_of, allows_load
from mesh_storage.orm.bulk_add import SMALLEST, UniformBatch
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
from mesh_storage.orm.model_info import ForUpdate, M, Model, model_of
from mesh_storage.orm.write_sql import Deferrable, Sent
from mesh_storage.orm.write_values import DefaultNeedsSessionError, Originals, objects_of
from mesh_storage.postgres.statement import Parameters, Row
from mesh_storage.tables import validation
from mesh_storage.tables.pagination import MAX_ROWS, Page

Load: TypeAlias = Iterable[QueryableAttribute[Any] | ExecutableOption]
"""Relationships such as `[Node.state]`, or loader options such as `selectinload(...)`. A relationship that was not
loaded raises SQLAlchemy's `DetachedInstanceError`."""
EXPRESSIONS: tuple[type, ...] = (ClauseElement, QueryableAttribute)
"""What tells criteria from the values of a key."""

_ROUNDS = 5
"""How often `put` looks for rows that others are adding and deleting."""
_TURN = 1_000
T = TypeVar("T")


async def _by_turns(length: int, work: Callable[[slice], list[T]]) -> list[T]:
    """Work through many rows in parts, and let other tasks go on in between."""
    done = work(slice(_TURN))
    for begin in range(_TURN, length, _TURN):
        await asyncio.sleep(0)
        done += work(slice(begin, begin + _TURN))
    return done


def _require_criteria(call: str, criteria: Sequence[Criterion]) -> None:
    if not criteria:
        raise InvalidInputError(
            f"{call} takes at least one criterion; pass sqlalchemy.true() for all rows", field="criteria"
        )


class AsyncModelRepository(Generic[M]):
    """The repository of a mapped class, as `uow.repository(Device)` returns it."""

    _model: Model[M]
    _ignores_listeners = False

    def __init__(self, transaction: AsyncTransaction, model: Model[M] | None = None) -> None:
        self._transaction = transaction
        if model is not None:
            self._model = model

    @property
    def fallback_reasons(self) -> tuple[str, ...]:
        """Why calls currently run through a Session instead of the fast path, such as `writes: before_insert listener`.

        It is empty if all calls are fast. Loader options, SQL values and related objects affect only their own call.
        """
        session, calls_by_reason = self._transaction.session, dict[str, dict[str, None]]()
        for call in ALL_CALLS:
            reasons = [*allowlist_of(self._model).reasons(call), *self._transaction.pool.sessions.reasons(call)]
            for reason in reasons if session is None else [*reasons, *session.fallback_reasons(call)]:
                calls_by_reason.setdefault(reason, {})[call] = None
        return tuple(f"{', '.join(calls)}: {reason}" for reason, calls in calls_by_reason.items())

    async def find(self, key: Any, *more: Any, load: Load = (), for_update: ForUpdate = False) -> M | None:
        """Return the object with this primary key, or the only one that matches these criteria, or None.

        `load` names the relationships to load, by one more statement each. `for_update` locks the row.

        Raises:
            ConflictError: Several match.
        """
        model = self._model
        if isinstance(key, EXPRESSIONS):
            return await self._only((key, *more), load, for_update)
        whole = (key, *more) if len(model.keys) == 1 else model.whole_key(key, more)
        parameters = model.key(whole)
        related = self._checked(load, for_update=for_update) if load != () or for_update is not False else ()
        if self._needs_session(READS, related):
            return await read_in_session(
                self._transaction, model, fallback.by_key, model, whole, related, for_update, rows=parameters
            )
        rows = await self._transaction.fetch_all(
            *(model.find_locked(for_update) if for_update else model.find).bound(parameters)
        )
        if rows and related:
            return (await self._loaded(rows, related))[0]
        return model.one(rows[0]) if rows else None

    async def get(self, key: Any, *more: Any, load: Load = (), for_update: ForUpdate = False) -> M:
        """Return the object with this primary key, or the only one that matches these criteria.

        `load` names the relationships to load, by one more statement each. `for_update` locks the row.

        Raises:
            NotFoundError: There is none.
            ConflictError: Several match.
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

    async def get_many(self, keys: Iterable[Any], *, load: Load = ()) -> dict[Any, M]:
        """Return the objects that have these primary keys, by key and in the order of `keys`, with one statement.

        A key of several columns is a tuple. A key without a row is left out.
        """
        model, given = self._model, validation.many("keys", keys)
        is_composite = len(model.keys) > 1
        whole: builtins.list[Any] = [
            key if is_composite and issubclass(key.__class__, tuple) else (key,) for key in given
        ]
        for key in whole:
            model.key(key)
        listing = Listing(model, [model.has_any_key(whole)], None, is_paged=False) if whole else None
        entities = [] if listing is None else await self._list(listing, load, None, False, is_ordered=False)
        stored = {model.canonical_key([vars(each)[name] for name in model.keys]): each for each in entities}
        wanted = dict(zip(given, map(model.canonical_key, whole), strict=True))
        found = {key: stored[canonical] for key, canonical in wanted.items() if canonical in stored}
        for canonical in stored.keys() - wanted.values():  # only the server finds these spellings equal
            key = tuple(vars(stored[canonical])[name] for name in model.keys)
            found[key if is_composite else key[0]] = stored[canonical]
        return found

    async def first(
        self, *criteria: Criterion, order_by: OrderBy = None, load: Load = (), for_update: ForUpdate = False
    ) -> M | None:
        """Return the first object that `list` returns, or None."""
        entities = await self._list(Listing(self._model, criteria, order_by, is_paged=False), load, 1, for_update)
        return entities[0] if entities else None

    async def list(
        self,
        *criteria: Criterion,
        order_by: OrderBy = None,
        load: Load = (),
        limit: int | None = None,
        for_update: ForUpdate = False,
    ) -> builtins.list[M]:
        """Return the objects that match all criteria, with one statement; `stream` needs less memory for many.

        Args:
            criteria: Conditions on its attributes, such as `Route.cost < 10`.
            order_by: As for `page`; any expression is allowed.
            load: Relationships or loader options.
            limit: The largest number of objects, or None for all.
            for_update: Whether to lock the rows until the transaction ends; `"skip_locked"` leaves out locked rows.

        Raises:
            InvalidInputError: An argument is invalid; names it.
        """
        return await self._list(Listing(self._model, criteria, order_by, is_paged=False), load, limit, for_update)

    async def exists(self, *criteria: Criterion) -> bool:
        """Return whether an object matches all criteria."""
        model = self._model
        if self._needs_session(READS):
            return await read_in_session(self._transaction, model, fallback.exists, model, criteria)
        return bool(await self._transaction.fetch_all(*model.matching("exists", criteria)))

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
            criteria: Conditions on its attributes, such as `Route.cost < 10`.
            order_by: An attribute or an expression, perhaps with `desc()`, or a tuple of them; then comes the primary
                key. None comes last in either direction.
            load: Relationships to load, by one more statement each, or loader options.
            after: The `next` of a page in the same order.
            limit: The number of objects.

        Raises:
            InvalidInputError: An argument is invalid; names it.
        """
        return await self._page(Listing(self._model, criteria, order_by), load, after, limit)

    def stream(
        self, *criteria: Criterion, order_by: OrderBy = None, load: Load = (), batch_size: int = 1000
    ) -> AsyncGenerator[M, None]:
        """Yield all objects that `page` lists, with at most `batch_size` in memory."""
        return self._stream(Listing(self._model, criteria, order_by), load, batch_size)

    async def count(self, *criteria: Criterion) -> int:
        """Return the exact number of objects that match all criteria, which takes a scan of them."""
        model = self._model
        if self._needs_session(READS):
            return await read_in_session(self._transaction, model, fallback.count, model, criteria)
        return int((await self._transaction.fetch_all(*model.matching("count", criteria)))[0][0])

    async def add(self, entity: M) -> M:
        """Add an object, and return it with its key, its defaults and all else that the database gives.

        Raises:
            AlreadyExistsError: Its key is taken, or another value that is unique.
            MissingReferenceError: It refers to a row that does not exist.
            InvalidInputError: A value is invalid; names the field.
        """
        return (await self.add_many([entity]))[0]

    async def add_many(self, entities: Iterable[M]) -> builtins.list[M]:
        """Add many objects by one statement, all or none, and return them as `add` does."""
        listed, held, is_fast = self._prepared(entities)
        if is_fast:
            try:
                return await self._add_directly(listed, held)
            except DefaultNeedsSessionError as error:
                self._note_default(error)
        await self._write_in_session(listed, lambda writer: writer.add(listed), are_added=True)
        return listed

    async def put(self, entity: M, *, by: Iterable[QueryableAttribute[Any]] | None = None) -> M:
        """Add an object, or replace the attributes that it holds in the stored one; return it as it is stored.

        Any number of processes may do so at once. No version is compared, and nothing is written if nothing differs.

        Args:
            entity: The object.
            by: The attributes of a unique key by which it is found, in place of the primary key, which then stays.

        Raises:
            AlreadyExistsError, MissingReferenceError, InvalidInputError: As for `add`.
        """
        return (await self.put_many([entity], by=by))[0]

    async def put_many(
        self, entities: Iterable[M], *, by: Iterable[QueryableAttribute[Any]] | None = None
    ) -> builtins.list[M]:
        """Put many objects, all or none, and return them as `put` does; no two may have the same key."""
        listed, held, is_fast = self._prepared(entities)
        keys, nulls_count = objects_of(self._model).columns.unique(by) if listed else ((), False)
        if is_fast and not self._needs_session(READS):
            try:
                return await self._put_directly(listed, held, keys, nulls_count=nulls_count)
            except DefaultNeedsSessionError as error:
                self._note_default(error)
        await self._write_in_session(listed, lambda writer: writer.put(listed, keys, nulls_count=nulls_count))
        return listed

    async def update(self, entity: M) -> M:
        """Store what was changed of an object, and return it with its new version and what else the database sets.

        It is found by its primary key. One that was never read, and so has no version, replaces what is stored.

        Raises:
            NotFoundError: It does not exist.
            ConflictError: It was changed since it was read, so it has another version; see `actual`.
            AlreadyExistsError, MissingReferenceError, InvalidInputError: As for `add`.
        """
        _, (held,), is_fast = self._prepared([entity])
        objects = objects_of(self._model if is_fast else model_of(type(entity)))
        key, expected = objects.key_and_version(entity)
        if is_fast and allowlist_of(self._model).allows_update(held):
            originals: Originals = {}
            try:
                values = objects.changes(entity, originals)
            except DefaultNeedsSessionError as error:
                self._note_default(error)
            else:
                with self._transaction.apart([entity]):
                    while not (rows := await self._write(objects.sql.update(key, values, expected), [values])):
                        expected = self._own_version(entity, await self.get(*key), key, expected)
                return self._take([entity], rows, originals)[0]
        await self._update_in_session(entity, key, expected)
        return entity

    async def update_many(self, *criteria: Criterion, values: Mapping[Any, Any]) -> int:
        """Set attributes of the rows that match all criteria, and return their number.

        The version and the `onupdate` columns of each row are set too. Like a Session's bulk UPDATE, this calls no
        `before_update` listener.

        Args:
            criteria: At least one condition on the attributes of the model.
            values: The new values or SQL expressions, by attribute or by attribute name.

        Raises:
            AlreadyExistsError, MissingReferenceError, InvalidInputError: As for `add`.
        """
        model, objects = self._model, objects_of(self._model)
        _require_criteria("update_many", criteria)
        assigned = objects.assignments(values)
        expressions = {name: value for name, value in assigned.items() if is_sql(value.__class__)}
        sent = objects.sent(
            {name: assigned[name] for name in model.checked_columns & assigned.keys() - expressions.keys()}
        )
        if not self._needs_session(WRITES):
            try:
                sent = objects.renewed({}, assigned, {}) | sent
            except DefaultNeedsSessionError as error:
                self._note_default(error)
            else:
                update = objects.sql.update_matching(criteria, sent, expressions, returns_keys=self._needs_keys)
                return len(await self._write(update, [sent])) or self._transaction.connection.affected
        assigned |= {name: value for name, value in sent.items() if model.values[name].is_sent_unchanged}
        return await self._change_in_session(
            lambda session: bulk.update_many(session, model, criteria, assigned, self._written_keys(session)), [sent]
        )

    async def delete(self, key: Any, *more: Any) -> None:
        """Delete the object with this primary key.

        Raises:
            NotFoundError: There is none.
            MissingReferenceError: A row refers to it whose foreign key does not cascade.
        """
        model = self._model
        whole = model.whole_key(key, more)
        parameters = model.key(whole)
        if self._needs_session(DELETES):
            existed = await self._change_in_session(lambda session: bulk.delete(session, model, whole), rows=parameters)
        else:
            existed = bool(await self._transaction.execute(*model.delete.bound(parameters)))
        if not existed:
            raise model.not_found(whole)

    async def delete_many(self, *criteria: Criterion) -> int:
        """Delete the objects that match all criteria, and return their number. At least one criterion is required.

        Like a Session's bulk DELETE, this calls no `before_delete` listener.
        """
        model = self._model
        _require_criteria("delete_many", criteria)
        if self._needs_session(DELETES):
            return await self._change_in_session(
                lambda session: bulk.delete_many(session, model, criteria, self._written_keys(session))
            )
        purpose = "delete_returning" if self._needs_keys else "delete"
        return await self._transaction.execute(*model.matching(purpose, criteria))

    def _needs_session(self, call: str, related: Sequence[Any] = ()) -> bool:
        """Return whether the allowlist excludes a kind of call now."""
        if related and not allows_load(related):
            return True
        if self._ignores_listeners:
            return False
        transaction = self._transaction
        return (
            any(allowlist_of(self._model).by_call[call])
            or any(transaction.pool.sessions.by_call[call])
            or (transaction.session is not None and any(transaction.session.fallback_reasons(call)))
        )

    def _checked(self, load: Load, *, for_update: ForUpdate = False) -> Sequence[Any]:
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
        self, listing: Listing[M], load: Load, limit: int | None, for_update: ForUpdate, *, is_ordered: bool = True
    ) -> builtins.list[M]:
        related = self._checked(load, for_update=for_update)
        limit = None if limit is None else validation.integer("limit", limit, 0, 2**31 - 1)
        if self._needs_session(READS, related):
            statement = self._model.locked(listing.entities(is_ordered=is_ordered).limit(limit), for_update)
            return await read_in_session(
                self._transaction, self._model, fallback.listed, self._model, statement, related
            )
        rows = await self._transaction.fetch_all(*listing.rows(limit, for_update, is_ordered=is_ordered))
        return await self._loaded(rows, related)

    async def _only(self, criteria: Sequence[Any], load: Load, for_update: ForUpdate) -> M | None:
        listing = Listing(self._model, criteria, None, is_paged=False)
        return self._single(await self._list(listing, load, 2, for_update, is_ordered=False))

    def _single(self, entities: Sequence[M]) -> M | None:
        if len(entities) > 1:
            raise ConflictError(f"more than one {self._model.name} matches: add a criterion, or use first() or list()")
        return entities[0] if entities else None

    async def _named(self, name: str, load: Load, **others: str) -> M:
        model, related = self._model, self._checked(load)
        statement, values = model.named(name, **others)
        if self._needs_session(READS, related):
            entity = await self._only([getattr(model.model, key) == values[key] for key in values], related, False)
        else:
            entity = self._single(await self._loaded(await self._transaction.fetch_all(statement, values), related))
        if entity is None:
            raise NotFoundError(model.name, name, by_name=True)
        return entity

    async def _page(self, listing: Listing[M], load: Load, after: str | None, limit: int) -> Page[M]:
        validation.integer("limit", limit, 1, MAX_ROWS)
        place = None if after is None else listing.after(after)
        rows, entities = await self._batch(listing, self._checked(load), place, limit + 1, limit)
        return Page([*entities], listing.cursor(listing.place(rows[limit - 1])) if len(rows) > limit else None)

    def _stream(self, listing: Listing[M], load: Load, batch_size: int) -> AsyncGenerator[M, None]:
        batches = self._batches(listing, self._checked(load), validation.integer("batch_size", batch_size, 1, MAX_ROWS))

        async def entities() -> AsyncGenerator[M, None]:
            async for _, batch in batches:
                for entity in batch:
                    yield entity

        return entities()

    async def _batches(
        self, listing: Listing[M], related: Sequence[Any], size: int
    ) -> AsyncGenerator[tuple[Sequence[Row], Iterable[M]], None]:
        """Yield all rows with their objects, with nothing open on the server between two batches."""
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
        """Return up to `size` rows after a place, and the objects of the first `wanted` rows."""
        if self._needs_session(READS, related):
            rows = await read_in_session(self._transaction, self._model, fallback.page, listing, related, place, size)
            return rows, [row[0] for row in rows[:wanted]]
        rows = await self._transaction.fetch_all(*listing.page(place, size))
        return rows, await self._loaded(rows[:wanted], related) if related else self._model.load(rows[:wanted])

    async def _loaded(self, rows: Sequence[Row], related: Sequence[Any]) -> builtins.list[M]:
        entities = [*self._model.load(rows)]
        for relationship in related if entities else ():
            each = Related(self._model, relationship)
            each.give(entities, await self._transaction.fetch_all(*each.select(entities)))
        return entities

    @property
    def _needs_keys(self) -> bool:
        """Whether `uow.session` has objects, so that it needs the keys of the rows that a bulk statement writes."""
        return self._transaction.session is not None and bool(self._transaction.session.identity_map)

    def _written_keys(self, session: AsyncPrivateSession) -> set[Any] | None:
        return session.written_keys if self._needs_keys else None

    def _prepared(self, entities: Iterable[M]) -> tuple[builtins.list[M], builtins.list[dict[str, Any]], bool]:
        """Check the objects of a write; return them, their `__dict__`s, and whether the fast path can write them."""
        objects, listed = objects_of(self._model), validation.many("entities", entities)
        held = objects.checked(listed)
        has_plain_values = allowlist_of(self._model).allows_values(held)
        if not has_plain_values:
            objects.reject_related(held)
        subclasses = set(map(type, listed)) - {self._model.model}
        is_fast = has_plain_values and not self._needs_session(WRITES)
        if is_fast and subclasses:  # a subclass may have additional listeners
            is_fast = not any(any(allowlist_of(model_of(each)).by_call[WRITES]) for each in subclasses)
        return listed, held, is_fast

    def _note_default(self, error: DefaultNeedsSessionError) -> None:
        allowlist_of(self._model).add(f"default of {error} needs a conversion", (WRITES,))

    # Through a Session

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
                    expected = self._own_version(entity, await self.get(*key), key, expected)
                except (ConflictError, NotFoundError) as error:
                    raise self._transaction.fail(error) if stale.has_written else error from None

    def _lost_row(self) -> MeshStorageError:
        message = f"another transaction changed or deleted a row during this write of {self._model.name}; retry"
        return self._transaction.fail(ConflictError(message, retryable=True))

    # The fast path

    async def _add_directly(self, entities: builtins.list[M], held: builtins.list[dict[str, Any]]) -> builtins.list[M]:
        objects = objects_of(self._model)
        originals: Originals = {}
        batch = UniformBatch.of(self._model, objects.columns, entities, held) if len(held) >= SMALLEST else None
        rows = await _by_turns(
            len(held), partial(batch.sent, held) if batch else lambda part: objects.new(held[part], originals)
        )
        with self._transaction.apart(entities):
            stored = await self._insert(rows)
        if batch is None and len(entities) <= _TURN:
            return self._take(entities, stored, originals, is_added=True)

        def take(part: slice) -> list[M]:
            if batch is None:
                return self._take(entities[part], stored[part], originals, is_added=True)
            batch.take(entities[part], stored[part], self._transaction.writes)
            return entities[part]

        # As a part of the statement: if it is cancelled half-way, the unit of work can only be rolled back.
        return await self._transaction.perform(_by_turns, len(entities), take)

    async def _put_directly(
        self, entities: builtins.list[M], held: builtins.list[dict[str, Any]], by: Names, *, nulls_count: bool
    ) -> builtins.list[M]:
        rows = objects_of(self._model).identified(held, by, nulls_count=nulls_count)
        originals: Originals = {}
        self._transaction.require_transaction()
        with self._transaction.apart(entities):
            stored = await self._put(held, rows, by, originals)
        return self._take(entities, [stored[number] for number in range(len(entities))], originals)

    async def _write(self, statement: Bound, rows: Sequence[Sent]) -> builtins.list[Row]:
        """Execute a statement that sends these rows; if the server rejects a value, name its attribute."""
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
        """Insert rows by one statement; by another from where they begin or cease to bring a key that is counted."""
        objects = objects_of(self._model)
        stored: list[Row] = []
        runs = [list(run) for _, run in groupby(rows, objects.columns.counted.intersection)]
        runs = [each for run in runs for each in ([run] if any(run) else [[row] for row in run])]  # of defaults alone
        if len(runs) > 1:
            self._transaction.require_transaction()
        for run in runs:
            stored += await self._write(objects.sql.insert(run, skip_existing=skip_existing, by=by), run)
        if len(stored) < len(rows) and not skip_existing:
            raise self._transaction.fail(MeshStorageError(f"a trigger or a rule has left out a {self._model.name}"))
        return stored

    async def _put(
        self, held: builtins.list[dict[str, Any]], rows: builtins.list[Sent], by: Names, originals: Originals
    ) -> dict[int, Row]:
        """Replace the rows that are there and add the others; return all by their numbers.

        Not by ON CONFLICT DO UPDATE, which fails now and then if two add the same row and it has a second unique key.
        """
        objects = objects_of(self._model)
        alike = defaultdict[object, list[int]](list)
        for number, row in enumerate(rows):
            alike[(*row, *(row[name] is None for name in by)) if row else None].append(number)
        keyless = alike.pop(None, [])
        keyless_rows = objects.new([held[number] for number in keyless], originals, as_held=True)
        stored: dict[int, Row] = {}
        groups = [numbers for _, numbers in sorted(alike.items(), key=repr)]
        keys = {number: objects.canonical_key(row, by) for number, row in enumerate(rows) if row}
        is_locked = False
        for left in reversed(range(_ROUNDS)):
            differing, deferrable = await self._compare(rows, groups, by, stored)
            # Nothing is locked before all are there, and all add in one order: so no two wait for each other.
            new = sorted(keys.keys() - {*stored, *differing}, key=lambda number: repr(keys[number]))
            if new and deferrable is Deferrable.KEY and not is_locked:  # locks take the place of ON CONFLICT
                await self._transaction.fetch_all(*objects.sql.lock_keys([keys[number] for number in new]))
                is_locked = True
                continue
            # All defaults are computed before the first write, because one of them may turn out to need a Session.
            for number in keys:
                originals.pop(id(held[number]), None)  # of an insert that a concurrent transaction has won
            renewed = {number: objects.renewed(held[number], rows[number], originals) for number in differing}
            sent = [objects.new_with_key(held[number], rows[number], by, originals) for number in new]
            # In the last round, the server reports which constraint is violated.
            skips = left > 0 and deferrable is not Deferrable.KEY
            if keyless_rows:
                stored |= zip(keyless, await self._insert(keyless_rows), strict=True)
                keyless_rows = []
            added = await self._insert(sent, skip_existing=skips, by=by if deferrable else ())
            if len(added) == len(new):
                stored |= zip(new, added, strict=True)
                for numbers in groups:
                    changes = {n: renewed[n] | rows[n] for n in numbers if n in differing}
                    if changes:
                        listed, sent = [*changes], [*changes.values()]
                        replace = objects.sql.replace(sent, by, [differing[number] for number in changes])
                        stored |= {listed[row[-1]]: row[:-1] for row in await self._write(replace, sent)}
            if len(stored) == len(rows):
                return stored
        raise self._transaction.fail(
            ConflictError(f"a {self._model.name} is deleted as often as it is put", retryable=True)
        )

    async def _compare(
        self, rows: builtins.list[Sent], groups: builtins.list[builtins.list[int]], by: Names, stored: dict[int, Row]
    ) -> tuple[dict[int, Row], Deferrable]:
        """Add the rows that are stored unchanged to `stored`.

        Returns the stored rows that differ, and which constraints of the table are deferrable.

        Raises:
            InvalidInputError: The server finds two of the keys equal, as it may under a collation that ignores case.
        """
        objects = objects_of(self._model)
        differing: dict[int, Row] = {}
        deferrable = Deferrable.NONE
        for numbers in groups:
            missing = [number for number in numbers if number not in stored]
            sent = [rows[number] for number in missing]
            for row in await self._write(objects.sql.compare(sent, by), sent) if sent else ():
                differs, position = row[-2:]
                if position < 0:
                    deferrable = min(deferrable, Deferrable(position))
                else:
                    (differing if differs else stored)[missing[position]] = row[:-2]
        found = [*stored.values(), *differing.values()]
        if len(found) > 1 and len(set(map(repr, self._model.identities(found)))) < len(found):
            raise self._transaction.fail(objects.duplicate_key(by))
        return differing, deferrable

    def _take(
        self, entities: builtins.list[M], rows: builtins.list[Row], originals: Originals, *, is_added: bool = False
    ) -> builtins.list[M]:
        objects, writes = objects_of(self._model), self._transaction.writes
        for entity, row in zip(entities, self._model.read(rows), strict=True):
            objects.take(entity, row, writes, originals, is_added=is_added)
        return entities

    def _own_version(self, entity: M, stored: M, key: builtins.list[Any], expected: object) -> Any:
        """Return the stored version, if it is not the expected one because of what the object does not hold.

        Raises:
            ConflictError: Somebody has changed what it holds.
        """
        name, version = self._model.name, objects_of(model_of(type(stored))).columns.version
        described = f"the {name} {self._model.describe_key(key)}"
        actual: Any = version and getattr(stored, version)
        if expected is None or actual == expected:
            raise ConflictError(f"{described} was added anew meanwhile, or a policy keeps it as it is")
        if actual == getattr(entity, UNDONE, None) or differ_unlisted(cast("Base", stored), cast("Base", entity)):
            return actual
        raise ConflictError(
            f"{described} was read in version {expected}, but has version {actual}; read it and change it again",
            actual=actual,
            compared=(name, key[0] if len(key) == 1 else (*key,), expected),
        )


class AsyncRuntimeReader(AsyncModelRepository[M]):
    """The reads of a runtime repository by criteria. Runtime repositories fire no ORM events."""

    _ignores_listeners = True
