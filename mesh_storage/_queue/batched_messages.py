"""Batched writes of messages: `messages.store` and `messages.send`."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta
from functools import partial

from mesh_storage._batching import MAX_VALUE_SIZE, BatchStatement, Binding, Operation, encode_valid, sorted_columns
from mesh_storage._citus import worker_calls
from mesh_storage._citus.shard_map import Shard, ShardMap
from mesh_storage._mapping import validation
from mesh_storage._postgres.statement import Parameters, Row, Statement, Step, index_by_key
from mesh_storage._queue.sql import store as store_sql
from mesh_storage._queue.sql.enqueue import KEY_LENGTH, OVERTAKEN, send_each
from mesh_storage._queue.types import check_times
from mesh_storage.errors import ConflictError
from mesh_storage.models import Message
from mesh_storage.models.base import mark_stored

Item = tuple[Message, timedelta | None, timedelta | None, str | None]
"""The message, and its validated delay, time until expiry and ordering key."""

_PARAMETERS = (*store_sql.CHECKS, "delay", "expires", "key", "position")


class _Insert(Operation):
    """An insert of many new messages. The statement skips an existing id, and that call then runs separately."""

    writes = is_sharded = True
    sharded_by = "to_node"

    def __init__(self, name: str, statement: Statement, *, is_keyed: bool = False) -> None:
        self.name = name
        self._statement = statement
        self._is_keyed = is_keyed

    def batch(self, items: list[Item]) -> BatchStatement | None:
        by_id: dict[str, Row] = {}
        ids: list[str | None] = []
        keys: dict[str, str | None] = {}
        for position, encoded in enumerate(encode_valid(items, _encode)):
            if encoded is None:
                ids.append(None)
                continue
            message_id, _, _, content, *_, key = encoded
            # Sends with different ordering keys can have the same id.
            if len(content) > MAX_VALUE_SIZE or message_id in by_id:
                ids.append(None)
            else:
                ids.append(message_id)
                by_id[message_id] = (*encoded, position)
                keys[message_id] = key
        if not by_id:
            return None

        def split(rows: list[Row]) -> list[Row | None]:
            if self._is_keyed and any(stored_key != keys[message_id] for message_id, _, _, stored_key, *_ in rows):
                raise ConflictError("a deleted message left a delivery with another key")
            return [*map(index_by_key(rows).get, ids)]

        return BatchStatement(self._statement, sorted_columns(_PARAMETERS, [*by_id.values()]), split, self._is_keyed)

    def result(self, item: Item, row: Row) -> Message:
        message, _, _, _ = item
        _, timestamp, created_at = row[:3]
        vars(message).update(timestamp=timestamp, created_at=created_at, queued=self is not _STORE)
        mark_stored(message)
        return message

    def list_receivers(self, items: list[Item]) -> list[str]:
        names = (vars(message).get("to_node") for message, delay, _, _ in items if not delay and self is not _STORE)
        return [name for name in names if isinstance(name, str)]  # A cancelled caller may have changed its message.

    def find_shard(self, item: Item, shard_map: ShardMap) -> Shard | None:
        message, _, _, _ = item
        receiver = vars(message).get("to_node")
        return shard_map.receivers.find(receiver) if isinstance(receiver, str) else None

    def convert_for_worker(self, batch: BatchStatement) -> BatchStatement:
        count = 0 if self is _STORE else max(batch.parameters["position"]) + 1
        return batch.on_worker(worker_calls.SEND, self.sharded_by)._replace(delivery_numbers=count)

    def convert_for_shard(self, batch: BatchStatement) -> BatchStatement:
        if self is _STORE:
            return batch
        count = max(batch.parameters["position"]) + 1
        batch = batch._replace(statement=send_each(keyed=self._is_keyed, is_numbered=True), delivery_numbers=count)
        return batch._replace(follow_up=partial(_check_order, batch.parameters)) if self._is_keyed else batch


def _check_order(parameters: Parameters, sent: list[Row]) -> Iterator[Step]:
    receivers = dict(zip(parameters["id"], parameters["to_node"], strict=True))
    if waiting := [(receivers[message_id], key, seq) for message_id, _, _, key, seq in sent if seq is not None]:
        yield OVERTAKEN, sorted_columns(("receiver", "key", "seq"), waiting)


def _encode(items: list[Item]) -> list[Row]:
    messages, *others = zip(*items, strict=True)
    return [*zip(*store_sql.columns_of(messages).values(), *others, strict=True)]


_STORE = _Insert("messages.store", store_sql.STORE_EACH)
_SEND = _Insert("messages.send", send_each(keyed=False))
_SEND_KEYED = _Insert("messages.send", send_each(keyed=True), is_keyed=True)


def bind_store(message: object) -> Binding:
    if not isinstance(message, Message) or not isinstance(message_id := vars(message).get("id"), str):
        return None
    return _STORE, ("messages", message_id), (message, None, None, None)


def bind_send(
    message: object, *, delay: object = None, key: object = None, receivers: object = None, expires: object = None
) -> Binding:
    """Bind a call of `messages.send`. A send to several receivers keeps its order, but runs separately."""
    if not isinstance(message, Message) or not isinstance(message_id := vars(message).get("id"), str):
        return None
    times = {} if delay is None and expires is None else check_times(delay, expires)
    checked = None if key is None else validation.text("key", key, KEY_LENGTH)
    item = (message, times.get("delay"), times.get("expires"), checked) if receivers is None else None
    if checked is None:
        return _SEND, ("messages", message_id), item
    return _SEND_KEYED, ("deliveries", store_sql.CHECKS["to_node"].one(vars(message).get("to_node")), checked), item
