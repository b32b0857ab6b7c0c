"""What the repository of any mapped class reads: by key or by criteria, one object or pages of them."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterable, Sequence
from typing import Any, Generic, TypeAlias

from sqlalchemy import ClauseElement
from sqlalchemy.orm import QueryableAttribute

from mesh_storage.aio.postgres.transaction import AsyncTransaction
from mesh_storage.errors import ConflictError, NotFoundError
from mesh_storage.postgres.statement import Row
from mesh_storage.statements import checks
from mesh_storage.statements.loading import M
from mesh_storage.statements.mapped.listing import Listing, OrderBy, Place
from mesh_storage.statements.mapped.model import Model
from mesh_storage.statements.mapped.queries import Bound, Criterion
from mesh_storage.statements.mapped.related import Related
from mesh_storage.statements.pages import MAX_ROWS, Page

Load: TypeAlias = Iterable[QueryableAttribute[Any]]
"""Relationships, such as `[Node.state]`. One that was not loaded raises SQLAlchemy's `DetachedInstanceError`."""
EXPRESSIONS: tuple[type, ...] = (ClauseElement, QueryableAttribute)
"""What tells criteria from the values of a key."""


class AsyncModelReader(Generic[M]):
    """The objects of a mapped class, for the lifetime of their unit of work."""

    _model: Model[M]

    def __init__(self, transaction: AsyncTransaction, model: Model[M] | None = None) -> None:
        self._transaction = transaction
        if model is not None:
            self._model = model

    async def find(self, key: Any, *more: Any, load: Load = ()) -> M | None:
        """Return the object with this primary key, or the only one that matches these criteria, or None.

        `load` names the relationships that it brings along, by one more statement each.

        Raises:
            ConflictError: Several match.
        """
        model = self._model
        if isinstance(key, EXPRESSIONS):
            return await self._only(model.matching("find", (key, *more)), load)
        return await self._only(model.find.bound(model.key((key, *more))), load)

    async def get(self, key: Any, *more: Any, load: Load = ()) -> M:
        """Return the object with this primary key, or the only one that matches these criteria.

        `load` names the relationships that it brings along, by one more statement each.

        Raises:
            NotFoundError: There is none.
            ConflictError: Several match.
        """
        entity = await self.find(key, *more, load=load)
        if entity is not None:
            return entity
        raise (self._model.no_match if isinstance(key, EXPRESSIONS) else self._model.not_found)((key, *more))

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
            load: Relationships that the objects bring along, by one more statement each.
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
        return int((await self._transaction.fetch_all(*self._model.matching("count", criteria)))[0][0])

    async def _only(self, statement: Bound, load: Load) -> M | None:
        related = Related.of(self._model, load) if not isinstance(load, tuple) or load else None
        rows = await self._transaction.fetch_all(*statement)
        if len(rows) > 1:
            raise ConflictError(f"more than one {self._model.name} matches: say which, or list them by page()")
        if rows and related:
            return (await self._loaded(rows, related))[0]
        return self._model.one(rows[0]) if rows else None

    async def _named(self, name: str, load: Load, **others: str) -> M:
        entity = await self._only(self._model.named(name, **others), load)
        if entity is None:
            raise NotFoundError(self._model.name, name, by_name=True)
        return entity

    async def _page(self, listing: Listing[M], load: Load, after: str | None, limit: int) -> Page[M]:
        checks.integer("limit", limit, 1, MAX_ROWS)
        related = Related.of(self._model, load)
        rows = await self._transaction.fetch_all(
            *listing.page(None if after is None else listing.after(after), limit + 1)
        )
        following = listing.cursor(listing.place(rows[limit - 1])) if len(rows) > limit else None
        return Page(await self._loaded(rows[:limit], related), following)

    def _stream(self, listing: Listing[M], load: Load, batch_size: int) -> AsyncGenerator[M, None]:
        batches, related = (
            self._batches(listing, checks.integer("batch_size", batch_size, 1, MAX_ROWS)),
            Related.of(self._model, load),
        )

        async def entities() -> AsyncGenerator[M, None]:
            async for rows in batches:
                for entity in await self._loaded(rows, related) if related else self._model.load(rows):
                    yield entity

        return entities()

    async def _batches(self, listing: Listing[M], size: int) -> AsyncGenerator[list[Row], None]:
        """Yield all rows, with nothing open on the server between two batches."""
        place: Place | None = None
        while True:
            rows = await self._transaction.fetch_all(*listing.page(place, size))
            yield rows
            if len(rows) < size:
                return
            place = listing.place(rows[-1])

    async def _loaded(self, rows: Sequence[Row], related: Sequence[Related]) -> list[M]:
        entities = list(self._model.load(rows))
        for each in related if entities else ():
            each.give(entities, await self._transaction.fetch_all(*each.select(entities)))
        return entities
