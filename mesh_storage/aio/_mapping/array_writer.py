"""Execute `add` and `put` of constructed meshes, nodes and routes with one array per column.

A pipeline of single rows would make the server run these tables' statement-level triggers once for each of them.
"""

from collections import defaultdict
from collections.abc import Container
from operator import itemgetter
from typing import Any

from sqlalchemy.orm import InstanceState
from sqlalchemy.orm.attributes import instance_dict, instance_state

from mesh_storage._adapters.sqlalchemy.flush import mark_inserted
from mesh_storage._mapping.column_values import Names, find_differences, preparer_of, record_omitted
from mesh_storage._mapping.criteria_cache import Bound
from mesh_storage._mapping.model_info import ModelInfo
from mesh_storage._mapping.outside_objects.detached_objects import ARGUMENT
from mesh_storage._mapping.precompiled_writes import arrays
from mesh_storage._mapping.precompiled_writes.new_objects import are_constructed
from mesh_storage._mapping.session.stale_versions import StaleVersions
from mesh_storage._postgres.statement import Parameters, Row, Statement
from mesh_storage.aio._postgres.pipelines import fetch_in_parts
from mesh_storage.aio._postgres.transaction import AsyncTransaction
from mesh_storage.aio._session.session import session_of
from mesh_storage.errors import Committed, MeshStorageError
from mesh_storage.models.labels import copy_assigned_labels

_get_id = itemgetter("id")


def fits_arrays(model: ModelInfo[Any], entities: list[Any]) -> bool:
    """Return whether these are constructed meshes, nodes or routes that have nothing but values for their columns."""
    is_infrastructure = model.is_binary and model.keys == ("id",) and "created" in model.columns
    if not is_infrastructure:
        return False
    states = [instance_state(entity) for entity in entities]
    rows = [instance_dict(entity) for entity in entities]
    return are_constructed(model, states, rows)


class AsyncArrayWriter[M]:
    """Writes objects for which `fits_arrays` is true. In an application's unit of work, they then join its session."""

    def __init__(self, transaction: AsyncTransaction, model: ModelInfo[M]) -> None:
        self._transaction = transaction
        self._model = model

    async def add(self, entities: list[M]) -> list[M]:
        rows = await self._execute(*arrays.insert(self._model, entities))
        by_id = {row[0]: row for row in self._model.read(rows)}
        if len(rows) < len(entities):
            message = f"a trigger skipped the insert of a {self._model.name}, so the call cannot return its row"
            committed: Committed = "unknown" if self._transaction.is_idle() else "no"
            raise self._transaction.fail(MeshStorageError(message, committed=committed))
        # RETURNING does not promise the order of the rows, so pair them with the objects by id. If a trigger has
        # changed an id, only the position is left.
        self._fill(entities, [by_id.get(vars(entity)["id"]) or rows[n] for n, entity in enumerate(entities)])
        if self._has_session():
            states = [instance_state(entity) for entity in entities]
            session_of(self._transaction).session_rows.adopt(self._model, entities, inserted=states)
        return entities

    async def put(self, entities: list[M], by: Names) -> list[M] | None:
        """Return the stored objects, or None if a Session has to finish the call, for example after a lost race."""
        model = self._model
        preparer = preparer_of(model)
        keys = [preparer.unique_key(vars(entity), by) for entity in entities]
        found = await self._find(by, keys)
        if found and model.has_set_listeners():
            return None
        omitted = [preparer.list_omitted(entity) for entity in entities]
        new: list[int] = []
        changed = defaultdict[frozenset[str], list[dict[str, Any]]](list)
        for number, entity in enumerate(entities):
            if (row := found.get(number)) is None:
                new.append(number)
                continue
            # The object has another id than its row, or a version to compare. `flush_writer.py` has the rules for
            # those.
            if vars(entity).get("id") not in (None, row[0]) or preparer.find_expected_version(entity) is not None:
                return None
            values = preparer.replaced_values(entity)
            if find_differences(model, values, dict(zip(model.columns, row, strict=False))):
                changed[frozenset(values)].append(values | keys[number] | {"id": row[0]})
            else:
                preparer.check_for_session(entity, values)
        # An INSERT waits for another transaction that has inserted the same key. Two calls could deadlock if they
        # inserted or updated their rows in different orders, so both steps sort them.
        new.sort(key=lambda number: repr(list(keys[number].values())))
        for number in new:
            vars(entities[number]).update(keys[number])
        added = [entities[number] for number in new]
        updates = [arrays.update(model, by, sorted(rows, key=_get_id)) for rows in changed.values()]
        inserts = [arrays.insert(model, added, skips_existing=True)] if added else []
        written = await self._write(inserts)
        changed_rows = [values for group in changed.values() for values in group]
        stale = await self._lock(found, changed_rows, needs_order=len(updates) > 1)
        written |= await self._write(updates)
        # Another transaction has inserted or deleted one of the rows since the search.
        if len(written) < len(added) + len(changed_rows):
            return None
        # Look up each object's final row by its id. An unchanged object keeps the row that the search has found.
        rows = [found.get(number) or (vars(entity)["id"],) for number, entity in enumerate(entities)]
        rows = [written.get(row[0], row) for row in rows]
        self._fill(entities, rows, found)
        for entity, names in zip(entities, omitted, strict=True):
            record_omitted(instance_state(entity), names)
        if self._has_session():
            return self._join_session(entities, rows, found, stale)
        return entities

    async def _lock(self, found: dict[int, Row], changed: list[dict[str, Any]], *, needs_order: bool) -> StaleVersions:
        """Lock the rows to update, if necessary, and return the stale versions of the session's objects."""
        model = self._model
        held: dict[str, InstanceState[Any]] = {}
        versions: dict[str, Any] = {}
        if self._transaction.session is not None:
            identity_map = session_of(self._transaction).identity_map
            position = list(model.columns).index(preparer_of(model).columns.version or "")
            for row in found.values():
                if (own := identity_map.get(model.mapper.identity_key_from_primary_key(row[:1]))) is not None:
                    held[row[0]] = instance_state(own)
                    versions[row[0]] = row[position]
        if needs_order or any(values["id"] in held for values in changed):
            locked = await self._transaction.fetch_all(*arrays.lock(model, sorted(changed, key=_get_id)))
            versions.update((key, version) for key, version in locked)
        if not held:
            return StaleVersions()
        return session_of(self._transaction).session_rows.compare_versions(
            {state: versions[key] for key, state in held.items()}
        )

    def _join_session(self, entities: list[M], rows: list[Row], found: Container[int], stale: StaleVersions) -> list[M]:
        """Return the session's objects for the rows. The caller's objects stay outside, as in `Session.merge`."""
        session = session_of(self._transaction)
        objects = self._transaction.objects
        copies = self._model.build(rows)
        for number, (entity, copied) in enumerate(zip(entities, copies, strict=True)):
            copy_assigned_labels(copied)
            record_omitted(instance_state(copied), preparer_of(self._model).list_omitted(entity))
            objects.watch_detached(instance_state(entity), ARGUMENT, is_written=True)
            if number not in found:
                objects.scopes.restore_on_rollback(instance_state(copied), is_inserted=True)
        with session.outdated.keeping_versions(stale):
            joined = session.session_rows.join_loaded(self._model, copies, is_refresh=True)
        # The copies have joined the session like objects that it has read. If the block deleted an inserted one and
        # rolled back, SQLAlchemy would make it persistent again, although it has no row.
        mark_inserted(session, [instance_state(copied) for number, copied in enumerate(copies) if number not in found])
        return joined

    async def _write(self, statements: list[Bound]) -> dict[str, Row]:
        """Execute the statements, and return their rows by id."""
        results = [await self._execute(*statement) for statement in statements]
        return {row[0]: row for rows in results for row in self._model.read(rows)}

    async def _execute(self, statement: Statement, parameters: Parameters) -> list[Row]:
        return await fetch_in_parts(self._transaction, statement, arrays.split(self._model, parameters))

    async def _find(self, by: Names, keys: list[dict[str, Any]]) -> dict[int, Row]:
        """Return the stored rows by the index of their key."""
        model = self._model
        groups = defaultdict[tuple[bool, ...], list[int]](list)
        for number, key in enumerate(keys):
            groups[tuple(value is None for value in key.values())].append(number)
        queries = [(arrays.find(model, by, [keys[n] for n in numbers]), numbers) for numbers in groups.values()]
        if len({tuple(key.values()) for key in keys}) < len(keys):
            raise preparer_of(model).duplicate_key(by)
        found: dict[int, Row] = {}
        for query, numbers in queries:
            found |= {numbers[row[-1]]: row for row in model.read(await self._transaction.fetch_all(*query))}
        return found

    def _fill(self, entities: list[M], rows: list[Row], found: Container[int] = ()) -> None:
        # A write without BEGIN has already committed, so no rollback can follow that would need snapshots.
        if self._transaction.checkout.needs_begin:
            for number, entity in enumerate(entities):
                state = instance_state(entity)
                self._transaction.objects.scopes.restore_on_rollback(state, is_inserted=number not in found)
        arrays.fill(self._model, entities, rows)

    def _has_session(self) -> bool:
        return self._transaction.objects.is_callers or self._transaction.session is not None
