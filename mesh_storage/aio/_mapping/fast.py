"""Reads with precompiled SQL. Their objects are detached, or join `uow.session` as if it had loaded them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import cache
from typing import Any, Generic

from sqlalchemy.orm.attributes import instance_state

from mesh_storage._adapters.sqlalchemy import EAGER
from mesh_storage._mapping.criteria_cache import Bound, Criterion
from mesh_storage._mapping.eager_loading import Related
from mesh_storage._mapping.keyset import KeysetPosition, Listing
from mesh_storage._mapping.model_info import ForUpdate, M, ModelInfo
from mesh_storage._mapping.related_objects import list_members
from mesh_storage._postgres.statement import Parameters, Row
from mesh_storage.aio._mapping.session import call_translated
from mesh_storage.aio._postgres.session import session_of
from mesh_storage.aio._postgres.transaction import AsyncTransaction
from mesh_storage.models import LogEntry, Message


class AsyncPrecompiledReader(Generic[M]):
    """Executes each read as SQL of the library's own. `load` holds the items that `checked_load` returns."""

    __slots__ = ("_model", "_transaction")

    is_detached = True

    def __init__(self, transaction: AsyncTransaction, model: ModelInfo[M]) -> None:
        self._transaction = transaction
        self._model = model

    async def find(
        self,
        key: Sequence[Any],  # noqa: ARG002 - a Session needs the key as it was given
        parameters: Parameters,
        load: Sequence[Any],
        for_update: ForUpdate,
    ) -> M | None:
        model = self._model
        query = model.find_locked(for_update) if for_update else model.find
        rows = await self._transaction.fetch_all(*query.bound(parameters))
        if not rows:
            return None
        if load or not self.is_detached:
            return (await self._load_objects(rows, load, for_update))[0]
        return model.one(rows[0])

    async def select(
        self,
        listing: Listing[M],
        load: Sequence[Any],
        limit: int | None,
        for_update: ForUpdate,
        *,
        offset: int = 0,
        is_ordered: bool = True,
    ) -> list[M]:
        rows = await self._transaction.fetch_all(*listing.rows(limit, for_update, offset=offset, is_ordered=is_ordered))
        return await self._load_objects(rows, load, for_update)

    async def look_up(
        self,
        query: Bound,
        build_listing: Callable[[], Listing[M]],  # noqa: ARG002 - only a Session needs the listing
        load: Sequence[Any],
        limit: int | None,  # noqa: ARG002 - as above
    ) -> list[M]:
        return await self._load_objects(await self._transaction.fetch_all(*query), load, False)

    async def select_batch(
        self, listing: Listing[M], load: Sequence[Any], place: KeysetPosition | None, size: int, wanted: int
    ) -> tuple[Sequence[Row], Iterable[M]]:
        rows = await self._transaction.fetch_all(*listing.page(place, size))
        # A page is returned whole, whereas a stream builds each detached object when it is needed.
        if load or wanted < size or not self.is_detached:
            return rows, await self._load_objects(rows[:wanted], load, False)
        return rows, self._model.load(rows)

    async def select_keys(self, listing: Listing[M]) -> Sequence[Row]:
        return await self._transaction.fetch_all(*listing.primary_keys())

    async def count(self, criteria: Sequence[Criterion], build_query: Callable[[], Bound] | None = None) -> int:
        query = self._model.matching("count", criteria) if build_query is None else build_query()
        ((count,),) = await self._transaction.fetch_all(*query)
        return int(count)

    async def exists(self, criteria: Sequence[Criterion]) -> bool:
        return bool(await self._transaction.fetch_all(*self._model.matching("exists", criteria)))

    async def find_keys(self, criteria: Sequence[Criterion]) -> Sequence[Row]:
        return await self._transaction.fetch_all(*self._model.matching("keys", criteria))

    def _build(self, model: ModelInfo[Any], rows: Sequence[Row], for_update: ForUpdate) -> Iterable[Any]:  # noqa: ARG002 - for subclasses
        return model.load(rows)

    async def _load_objects(self, rows: Sequence[Row], load: Sequence[Any], for_update: ForUpdate) -> list[M]:
        entities = [*self._model.load(rows)]
        if load and entities:
            await self._load_related(entities, load, for_update)
        return entities

    async def _load_related(self, entities: list[M], load: Sequence[Any], for_update: ForUpdate) -> None:
        for relationship in load:
            loader = Related(self._model, relationship)
            query = loader.select(entities, is_distributed=self._transaction.pool.is_distributed)
            rows = await self._transaction.fetch_all(*query)
            loader.give(entities, rows, self._build(loader.target, rows, for_update))


class AsyncEntryReader(AsyncPrecompiledReader[M]):
    """Returns runtime entries, and lets the commit refuse an assignment to one of them that is not stored."""

    __slots__ = ()

    is_detached = False

    async def _load_objects(self, rows: Sequence[Row], load: Sequence[Any], for_update: ForUpdate) -> list[M]:
        return [*map(self._transaction.watch, await super()._load_objects(rows, load, for_update))]


@cache
def loads_only_columns(mapper: Any) -> bool:
    """Return whether a Session's query for this model loads no related objects."""
    is_plain = not issubclass(mapper.class_, (LogEntry, Message))
    return is_plain and all(link.lazy not in (*EAGER, "noload", None) for link in mapper.relationships)


class AsyncJoiningReader(AsyncPrecompiledReader[M]):
    """Returns the session's object for each row."""

    __slots__ = ()

    is_detached = False

    def _build(self, model: ModelInfo[Any], rows: Sequence[Row], for_update: ForUpdate) -> Iterable[Any]:
        return session_of(self._transaction).join_loaded(model, model.load(rows), is_refresh=bool(for_update))

    async def _load_objects(self, rows: Sequence[Row], load: Sequence[Any], for_update: ForUpdate) -> list[M]:
        if not rows:
            return []
        outdated = session_of(self._transaction).outdated
        entities = [*self._build(self._model, rows, for_update)]
        if not load and not outdated.relationships:
            return entities
        states = {*map(instance_state, entities)}
        requested = [(state, link) for state in states for link in load]
        with outdated.reloading(requested):
            await self._load_related(entities, load, for_update)
        if not outdated.relationships.isdisjoint(states | list_members(requested)):
            footprint = self._model.read_footprint
            await call_translated(self._transaction, footprint, lambda: outdated.renew(states, current={*requested}))
        return entities
