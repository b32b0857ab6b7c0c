"""Batched reads by primary key: `get` and `find`. An empty row stands for a key that does not exist."""

from __future__ import annotations

from copy import deepcopy
from functools import partial
from typing import Any
from uuid import UUID

from mesh_storage.batching.operation import BatchStatement, Bind, Binding, Operation
from mesh_storage.errors import NotFoundError
from mesh_storage.orm.allowlist import allowlist_of
from mesh_storage.orm.keyset import Listing
from mesh_storage.orm.listeners import READS
from mesh_storage.orm.model_info import ModelInfo
from mesh_storage.orm.session_class import SessionFactory
from mesh_storage.postgres.statement import IDENTITIES, Identity, Row
from mesh_storage.sharding import worker_calls
from mesh_storage.sharding.shard_map import Shard, ShardMap
from mesh_storage.tables.sql import TableStatements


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
        keys = [item[1] for item in items]

        def split(rows: list[Row]) -> list[Row]:
            by_key = {row[0]: row for row in rows}
            return [by_key.get(key, ()) for key in keys]

        return BatchStatement(self._table.select_many, {"key": [*{*keys}]}, split)

    def result(self, item: tuple[str, str, bool], row: Row) -> Any:
        if row:
            return self._table.load.one(row)
        if item[2]:
            raise NotFoundError(self._table.name, item[0])
        return None

    def find_shard(self, item: tuple[str, str, bool], shard_map: ShardMap) -> Shard:
        return shard_map.nodes.find(item[1])

    def convert_for_worker(self, batch: BatchStatement) -> BatchStatement:
        return batch._replace(statement=worker_calls.GET_STATES)


class _ModelRead(Operation):
    """A read of a mapped class. An item is the key, the key's identity, and whether the object must exist."""

    writes = is_sharded = False

    def __init__(self, repository: str, model: ModelInfo[Any], sessions: SessionFactory) -> None:
        self.name = f"{repository}.get"
        self._model = model
        self._sessions = sessions
        self._positions = [[*model.columns].index(name) for name in model.keys]

    def bind(self, is_required: bool, /, key: Any, *more: Any) -> Binding:  # noqa: FBT001 - set by `partial`
        model = self._model
        whole = model.whole_key(key, more)
        if (
            not all(isinstance(part, (str, int, UUID)) for part in whole)
            or any(allowlist_of(model).by_call[READS])
            or any(self._sessions.by_call[READS])
        ):
            return None
        identities = model.key(whole).get(IDENTITIES)  # This is None unless Python compares the key as the server does.
        return None if identities is None else (self, None, (whole, identities[0], is_required))

    def batch(self, items: list[tuple[Identity, Identity, bool]]) -> BatchStatement:
        model = self._model
        listing = Listing(model, [model.has_any_key([item[0] for item in items])], None, is_paged=False)

        def split(rows: list[Row]) -> list[Row | None]:
            by_key = {tuple(str(row[position]) for position in self._positions): row for row in rows}
            keys = [tuple(map(_as_text, item[1])) for item in items]
            is_exact = by_key.keys() <= {*keys}  # This is false if a column has another type than its model declares.
            seen: set[tuple[str, ...]] = set()
            split_rows: list[Row | None] = []
            for key, (_, identity, _) in zip(keys, items, strict=True):
                if key in by_key:  # The driver has already decoded mutable values such as arrays, so copy a reused row.
                    split_rows.append(deepcopy(by_key[key]) if key in seen else by_key[key])
                    seen.add(key)
                else:  # A text column of an application table may ignore case, even if its model does not say so.
                    is_missing = model.is_binary or not any(isinstance(part, str) for part in identity)
                    split_rows.append(() if is_missing and is_exact else None)
            return split_rows

        return BatchStatement(*listing.rows(None, False, is_ordered=False), split)

    def result(self, item: tuple[Identity, Identity, bool], row: Row) -> Any:
        if row:
            return self._model.one(row)
        if item[2]:
            raise self._model.not_found(item[0])
        return None


def _as_text(value: object) -> str:
    """Return a key value as a string. An enum member is represented by its value."""
    return str.__str__(value) if isinstance(value, str) else str(int(value) if isinstance(value, int) else value)


def _get_and_find(read: _EntryRead | _ModelRead) -> dict[str, Bind]:
    return {name: partial(read.bind, name == "get") for name in ("get", "find")}


def entry_reads(repository: str, table: TableStatements[Any]) -> dict[str, Bind]:
    """Return the batched `get` and `find` of a runtime table."""
    return _get_and_find(_EntryRead(repository, table))


def model_reads(repository: str, model: ModelInfo[Any], sessions: SessionFactory) -> dict[str, Bind]:
    """Return the batched `get` and `find` of a mapped class."""
    return _get_and_find(_ModelRead(repository, model, sessions))
