"""Batched reads by a unique key: `get` and `find`. An empty row stands for a key that does not exist."""

from __future__ import annotations

from functools import cached_property, partial
from typing import Any
from uuid import UUID

from mesh_storage._batching import MAX_VALUE_SIZE, BatchStatement, Bind, Binding, Operation
from mesh_storage._citus import worker_calls
from mesh_storage._citus.shard_map import Shard, ShardMap
from mesh_storage._mapping.allowlist import allowlist_of
from mesh_storage._mapping.listeners import READS
from mesh_storage._mapping.lookups import BatchLookup, match_unique
from mesh_storage._mapping.model_info import ModelInfo
from mesh_storage._mapping.session.session_class import SessionFactory
from mesh_storage._mapping.table_sql import TableStatements
from mesh_storage._postgres.statement import IDENTITIES, Row, index_by_key
from mesh_storage.errors import NotFoundError


class _EntryRead(Operation):
    """A read from a runtime table. An item is the key, the validated key, and whether the entry must exist."""

    writes = False

    def __init__(self, repository: str, table: TableStatements[Any]) -> None:
        self.is_sharded = repository == "node_states"  # Even a single read of a message queries every shard.
        self.name = f"{repository}.get"
        self._table = table

    def bind(self, is_required: bool, /, key: object) -> Binding:  # noqa: FBT001 - set by `partial`
        return self, None, (key, self._table.check_key.one(key), is_required)

    def batch(self, items: list[tuple[str, str, bool]]) -> BatchStatement:
        keys = [checked for _, checked, _ in items]

        def split(rows: list[Row]) -> list[Row]:
            by_key = index_by_key(rows)
            return [by_key.get(key, ()) for key in keys]

        return BatchStatement(self._table.select_many, {"key": [*{*keys}]}, split)

    def result(self, item: tuple[str, str, bool], row: Row) -> Any:
        if row:
            return self._table.load.one(row)
        key, _, is_required = item
        if is_required:
            raise NotFoundError(self._table.name, key)
        return None

    def find_shard(self, item: tuple[str, str, bool], shard_map: ShardMap) -> Shard:
        _, checked, _ = item
        return shard_map.nodes.find(checked)

    def convert_for_worker(self, batch: BatchStatement) -> BatchStatement:
        return batch._replace(statement=worker_calls.GET_STATES)


class _ModelRead(Operation):
    """A read of a mapped class by its primary key, or by the attribute `unique`.

    An item is the key or the criteria as given, the encoded key, and whether the object must exist.
    """

    writes = is_sharded = False
    weight = 16  # Every request looks up a token, so a smaller share would starve the calls that follow it.

    def __init__(self, repository: str, model: ModelInfo[Any], unique: str | None) -> None:
        self.name = f"{repository}.get"
        self._model = model
        self._unique = unique

    @cached_property
    def _lookup(self) -> BatchLookup:
        return BatchLookup(self._model, self._unique)

    def batch(self, items: list[tuple[Row, Row, bool]]) -> BatchStatement:
        lookup = self._lookup
        return BatchStatement(*lookup.bind([encoded for _, encoded, _ in items]), partial(lookup.split, len(items)))

    def result(self, item: tuple[Row, Row, bool], row: Row) -> Any:
        if row:
            return self._model.one(row)
        given, _, is_required = item
        if is_required:
            raise self._model.not_found(given) if self._unique is None else self._model.no_match(given)
        return None


class _ModelBinder:
    """Chooses the operation for each read of a mapped class."""

    def __init__(self, repository: str, model: ModelInfo[Any], sessions: SessionFactory) -> None:
        self._model = model
        self._sessions = sessions
        self._by_key = _ModelRead(repository, model, None)
        self._by_attribute = {name: _ModelRead(repository, model, name) for name in model.columns}

    def bind(self, is_required: bool, /, key: Any, *more: Any) -> Binding:  # noqa: FBT001 - set by `partial`
        model = self._model
        allowlist = allowlist_of(model)
        needs_session = any(allowlist.by_call[READS]) and allowlist.blocks(READS, model.mapper)
        if needs_session or any(self._sessions.by_call[READS]) or not model.is_current:
            return None
        if not more and (match := match_unique(model, key)):
            column, sent = match
            if not isinstance(sent, int) and len(sent) > MAX_VALUE_SIZE:
                return None
            return self._by_attribute[column.attribute], None, ((key,), (sent,), is_required)
        whole = model.whole_key(key, more)
        for part in whole:
            if not isinstance(part, (str, int, UUID)):
                return None
        parameters = model.key(whole)
        if parameters.pop(IDENTITIES, None) is None:  # A column is not a plain string, integer or UUID.
            return None
        return self._by_key, None, (whole, (*parameters.values(),), is_required)


def _get_and_find(read: _EntryRead | _ModelBinder) -> dict[str, Bind]:
    return {name: partial(read.bind, name == "get") for name in ("get", "find")}


def entry_reads(repository: str, table: TableStatements[Any]) -> dict[str, Bind]:
    """Return the batched `get` and `find` of a runtime table."""
    return _get_and_find(_EntryRead(repository, table))


def model_reads(repository: str, model: ModelInfo[Any], sessions: SessionFactory) -> dict[str, Bind]:
    """Return the batched `get` and `find` of a mapped class."""
    return _get_and_find(_ModelBinder(repository, model, sessions))
