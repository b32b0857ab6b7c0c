"""Batched writes of key-value entries: `node_states.put`, `node_states.merge` and `state.put`."""

import json
from collections.abc import Mapping, Sequence
from datetime import timedelta
from itertools import repeat
from typing import Any

from mesh_storage._features.batching import (
    MAX_VALUE_SIZE,
    BatchStatement,
    Binding,
    Operation,
    encode_valid,
    sorted_columns,
)
from mesh_storage._features.citus import worker_calls
from mesh_storage._features.citus.shard_map import Shard, ShardMap
from mesh_storage._features.kv.sql import STATE, check_ttl
from mesh_storage._features.nodes.sql import MERGE_MANY, NODE_STATES
from mesh_storage._mapping.table_sql import KeyValueStatements
from mesh_storage._postgres.statement import Row, Statement, index_by_key

type Item = tuple[str, Any, timedelta | None]
"""The key, the value and the validated time to live."""
_NO_ENTRY = (None, None, None, None)
_JSONB_VERSION = "\x01"
"""The prefix of a jsonb value in the binary protocol, which the row loader expects."""


class _Upsert(Operation):
    """An upsert of many entries, whose statement returns the key followed by the database-generated columns."""

    writes = True
    # A late heartbeat would make its node look lost. With batches of 128, the entries that 12,000 reconnecting devices
    # put into `state` were rejected as an overload.
    weight = 16

    def __init__(self, name: str, entries: KeyValueStatements[Any], statement: Statement) -> None:
        self.name = name
        self.is_sharded = entries is NODE_STATES
        self._entries = entries
        self._statement = statement

    def batch(self, items: list[Item]) -> BatchStatement | None:
        encoded = encode_valid(items, self._encode)
        valid = [entry for entry in encoded if entry is not None]
        if not valid:
            return None

        def split(rows: list[Row]) -> list[Row | None]:
            by_key = index_by_key(rows)
            outcomes: list[Row | None] = []
            for entry in encoded:
                key, _, _, value = entry or _NO_ENTRY
                row = by_key.get(key)
                outcomes.append(None if row is None else self._row(value, row))
            return outcomes

        return BatchStatement(self._statement, sorted_columns(("key", "value", "ttl"), valid), split)

    def result(self, item: Item, row: Row) -> Any:
        key, _, _ = item
        return self._entries.load.of_values((key, *row))

    def find_shard(self, item: Item, shard_map: ShardMap) -> Shard:
        key, _, _ = item
        return shard_map.nodes.find(key)

    def convert_for_worker(self, batch: BatchStatement) -> BatchStatement:
        merges = self._statement is MERGE_MANY
        keys = batch.parameters["key"]
        members = ",".join(map("{}:{}".format, map(json.dumps, keys), batch.parameters["value"], strict=True))

        def split(rows: list[Row]) -> Sequence[Row | None]:
            ((nodes, states, created, updated),) = rows
            values = [[_JSONB_VERSION + state for state in states]] if merges else []
            return batch.split([*zip(nodes, *values, created, repeat(updated), repeat(None), strict=False)])

        return BatchStatement(
            worker_calls.WRITE_STATES, {"anchor": keys[0], "merges": merges, "states": f"{{{members}}}"}, split
        )

    def _row(self, value: object, returned: Row) -> Row:
        return (value, *returned[1:])

    def _encode(self, items: list[Item]) -> list[Row | None]:
        """Return the key, the parameter, the time to live and a copy of the value for each item, unless it is large."""
        keys, values, ttls = zip(*items, strict=True)
        checked = self._entries.check_key.column([*keys])
        sent, stored = self._entries.check_values([*values], checked)
        entries = zip(checked, sent, ttls, stored, strict=True)
        return [entry if len(value) <= MAX_VALUE_SIZE else None for entry, value in zip(entries, sent, strict=True)]


class _Merge(_Upsert):
    """An upsert whose statement returns whole rows, because the server computes the values."""

    def result(self, item: Item, row: Row) -> Any:  # noqa: ARG002 - the signature of `Operation`
        return self._entries.load.one(row)

    def _row(self, value: object, returned: Row) -> Row:  # noqa: ARG002 - the signature of the base class
        return returned


_PUT_NODE_STATE = _Upsert("node_states.put", NODE_STATES, NODE_STATES.put_many)
_MERGE_NODE_STATE = _Merge("node_states.merge", NODE_STATES, MERGE_MANY)
_PUT_STATE = _Upsert("state.put", STATE, STATE.put_each_expiring)


def bind_put_node_state(node_id: object, state: object) -> Binding:
    return (_PUT_NODE_STATE, ("node_states", node_id), (node_id, state, None)) if isinstance(node_id, str) else None


def bind_merge_node_state(node_id: object, patch: Any) -> Binding:
    if not isinstance(node_id, str) or not (type(patch) is dict or isinstance(patch, Mapping)):
        return None
    return _MERGE_NODE_STATE, ("node_states", node_id), (node_id, {**patch}, None)


def bind_put_state(key: object, value: object, *, if_version: object = None, ttl: object = None) -> Binding:
    """Bind a call of `state.put`. A conditional put keeps its order, but runs separately."""
    if not isinstance(key, str):
        return None
    return _PUT_STATE, ("state", key), (key, value, check_ttl(ttl)) if if_version is None else None
