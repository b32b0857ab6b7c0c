"""The reads of a model repository: by key or by criteria; one object, a list, or pages."""

from __future__ import annotations

import builtins
from collections.abc import AsyncGenerator, Iterable, Sequence
from typing import Any, Generic, TypeAlias

from sqlalchemy import ClauseElement
from sqlalchemy.orm import QueryableAttribute
from sqlalchemy.sql.base import ExecutableOption

from mesh_storage.aio.postgres.private_session import read_in_session
from mesh_storage.aio.postgres.transaction import AsyncTransaction
from mesh_storage.errors import ConflictError, InvalidInputError, NotFoundError
from mesh_storage.orm.allowlist import allowlist_of, allows_load
from mesh_storage.orm.criteria import Criterion
from mesh_storage.orm.eager_loading import Related, checked_load
from mesh_storage.orm.fallback import reading as fallback
from mesh_storage.orm.keyset import Listing, OrderBy, Place
from mesh_storage.orm.listeners import ALL_CALLS, READS
from mesh_storage.orm.model_info import ForUpdate, M, Model
from mesh_storage.postgres.statement import Row
from mesh_storage.tables import validation
from mesh_storage.tables.pagination import MAX_ROWS, Page

Load: TypeAlias = Iterable[QueryableAttribute[Any] | ExecutableOption]
"""Relationships such as `[Node.state]`, or loader options such as `selectinload(...)`. A relationship that was not
loaded raises SQLAlchemy's `DetachedInstanceError`."""
EXPRESSIONS: tuple[type, ...] = (ClauseElement, QueryableAttribute)
"""What tells criteria from the values of a key."""


class AsyncModelReader(Generic[M]):
    """The objects of a mapped class, for the lifetime of their unit of work."""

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
            self._transaction.keep_together()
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
        place: Place | None = None
        while True:
            rows, entities = await self._batch(listing, related, place, size, size)
            yield rows, entities
            if len(rows) < size:
                return
            place = listing.place(rows[-1])

    async def _batch(
        self, listing: Listing[M], related: Sequence[Any], place: Place | None, size: int, wanted: int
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


class AsyncRuntimeReader(AsyncModelReader[M]):
    """The reads of a runtime repository by criteria. Runtime repositories fire no ORM events."""

    _ignores_listeners = True
