"""Execute `add` and `put` of new, plain meshes, nodes or routes with precompiled SQL instead of a flush."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Container
from copy import copy
from itertools import chain
from operator import itemgetter
from typing import Any, Generic

from sqlalchemy.orm.attributes import instance_dict, instance_state

from mesh_storage._mapping import array_writes
from mesh_storage._mapping.column_codecs import is_sql
from mesh_storage._mapping.column_defaults import Names
from mesh_storage._mapping.criteria_cache import Bound
from mesh_storage._mapping.model_info import M, ModelInfo
from mesh_storage._mapping.session.writing import find_differences
from mesh_storage._mapping.write_values import preparer_of
from mesh_storage._postgres.statement import Row
from mesh_storage.aio._postgres.session import session_of
from mesh_storage.aio._postgres.transaction import AsyncTransaction
from mesh_storage.errors import Committed, MeshStorageError
from mesh_storage.models.hidden_attributes import list_hidden
from mesh_storage.models.join_keys import would_lose_key

_get_id = itemgetter("id")


def fits_arrays(model: ModelInfo[Any], entities: list[Any]) -> bool:
    """Return whether these are constructed meshes, nodes or routes that have nothing but values for their columns."""
    rows = [*map(instance_dict, entities)]
    return (
        model.is_binary
        and model.keys == ("id",)
        and "created" in model.columns
        and {*map(type, entities)} == {model.model}
        and all(map(model.has_only_columns, rows))
        and not any(state.key or state.session_id for state in map(instance_state, entities))
        and not any(map(is_sql, {*map(type, chain.from_iterable(map(dict[str, Any].values, rows)))}))
        and not (model.unlisted and any(list_hidden(entity) or would_lose_key(entity) for entity in entities))
    )


class AsyncArrayWriter(Generic[M]):
    """Writes objects for which `fits_arrays` is true. In an application's unit of work, they then join its session."""

    def __init__(self, transaction: AsyncTransaction, model: ModelInfo[M]) -> None:
        self._transaction = transaction
        self._model = model

    async def add(self, entities: list[M]) -> list[M]:
        rows = await self._transaction.fetch_all(*array_writes.insert(self._model, entities))
        by_id = {row[0]: row for row in self._model.read(rows)}
        if len(rows) < len(entities):
            message = f"a trigger skipped the insert of a {self._model.name}, so the call cannot return its row"
            committed: Committed = "unknown" if self._transaction.is_idle() else "no"
            raise self._transaction.fail(MeshStorageError(message, committed=committed))
        # Only a trigger could have changed an id.
        self._fill(entities, [by_id.get(vars(entity)["id"]) or rows[n] for n, entity in enumerate(entities)])
        if self._has_session():
            session_of(self._transaction).adopt(self._model, entities)
        return entities

    async def put(self, entities: list[M], by: Names) -> list[M] | None:
        """Return the stored objects, or None if a Session has to finish the call, for example after a lost race."""
        model = self._model
        preparer = preparer_of(model)
        keys = [preparer.unique_key(vars(entity), by) for entity in entities]
        found = await self._find(by, keys)
        new: list[int] = []
        changed = defaultdict[frozenset[str], list[dict[str, Any]]](list)
        for number, entity in enumerate(entities):
            if (row := found.get(number)) is None:
                new.append(number)
                continue
            if vars(entity).get("id") not in (None, row[0]) or preparer.find_expected_version(entity) is not None:
                return None
            values = preparer.replaced_values(entity)
            if find_differences(model, values, dict(zip(model.columns, row, strict=False))):
                changed[frozenset(values)].append(values | keys[number] | {"id": row[0]})
            else:
                preparer.check_for_session(entity, values)
        # Concurrent calls lock their rows in the same order, so that they do not deadlock.
        new.sort(key=lambda number: repr([*keys[number].values()]))
        for number in new:
            vars(entities[number]).update(keys[number])
        added = [entities[number] for number in new]
        updates = [array_writes.update(model, by, sorted(rows, key=_get_id)) for rows in changed.values()]
        written = await self._write([array_writes.insert(model, added, skips_existing=True)] if added else [])
        if len(updates) > 1:
            await self._transaction.fetch_all(*array_writes.lock(model, sorted(chain(*changed.values()), key=_get_id)))
        written |= await self._write(updates)
        if len(written) < len(added) + sum(map(len, changed.values())):
            return None
        rows = [found.get(number) or (vars(entity)["id"],) for number, entity in enumerate(entities)]
        self._fill(entities, [written.get(row[0], row) for row in rows], found)
        return self._join_session(entities, found) if self._has_session() else entities

    def _join_session(self, entities: list[M], found: Container[int]) -> list[M]:
        # A rollback makes the caller's objects new again, whereas those of existing rows must stay in the session.
        joining = [copy(entity) if number in found else entity for number, entity in enumerate(entities)]
        stored = session_of(self._transaction).join_loaded(self._model, joining, is_refresh=True)
        for entity, own in zip(entities, stored, strict=True):
            if own is not entity:
                self._transaction.scopes.follow(instance_state(entity))
        return stored

    async def _write(self, statements: list[Bound]) -> dict[str, Row]:
        """Execute the statements, and return their rows by id."""
        results = [await self._transaction.fetch_all(*statement) for statement in statements]
        return {row[0]: row for rows in results for row in self._model.read(rows)}

    async def _find(self, by: Names, keys: list[dict[str, Any]]) -> dict[int, Row]:
        """Return the stored rows by the index of their key."""
        model = self._model
        groups = defaultdict[tuple[bool, ...], list[int]](list)
        for number, key in enumerate(keys):
            groups[tuple(value is None for value in key.values())].append(number)
        queries = [(array_writes.find(model, by, [keys[n] for n in numbers]), numbers) for numbers in groups.values()]
        if len({(*key.values(),) for key in keys}) < len(keys):
            raise preparer_of(model).duplicate_key(by)
        found: dict[int, Row] = {}
        for query, numbers in queries:
            found |= {numbers[row[-1]]: row for row in model.read(await self._transaction.fetch_all(*query))}
        return found

    def _fill(self, entities: list[M], rows: list[Row], found: Container[int] = ()) -> None:
        if self._transaction.needs_begin:  # Otherwise, the write has committed.
            for number, state in enumerate(map(instance_state, entities)):
                self._transaction.scopes.note_joining(state, is_inserted=number not in found)
        array_writes.fill(self._model, entities, rows)

    def _has_session(self) -> bool:
        return self._transaction.is_callers or self._transaction.session is not None
