"""Batched direct calls of the queue: `store`, `send`, `ack`, `nack`, and `claim` for one receiver."""

from collections.abc import Iterator
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple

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
from mesh_storage._features.queue.sql import settle as settle_sql
from mesh_storage._features.queue.sql import store as store_sql
from mesh_storage._features.queue.sql.ack import ACK_WITH_RESULTS
from mesh_storage._features.queue.sql.citus import RECORD
from mesh_storage._features.queue.sql.claim import claim_each, read_delivery
from mesh_storage._features.queue.sql.enqueue import KEY_LENGTH, OVERTAKEN, send_each
from mesh_storage._features.queue.types import (
    MAX_ATTEMPTS,
    Delivery,
    check_delay,
    check_lease,
    check_receiver,
    check_result,
    check_times,
    decode_receipt,
    get_message_id,
)
from mesh_storage._mapping import validation
from mesh_storage._mapping.pagination import MAX_ROWS
from mesh_storage._postgres.channels import RESULTS
from mesh_storage._postgres.statement import Parameters, Row, Statement, Step, index_by_key
from mesh_storage._util.json_bytes import UNSET
from mesh_storage.errors import ConflictError, InvalidInputError
from mesh_storage.models import Message
from mesh_storage.models.base import mark_stored

type Item = tuple[Message, timedelta | None, timedelta | None, str | None]
"""The message, and its validated delay, time until expiry and ordering key."""

_PARAMETERS = (*store_sql.CHECKS, "delay", "expires", "key", "position")

_MAX_DELIVERIES = 100
"""A call for more deliveries gains nothing from a batch, and would delay the other calls."""
CLAIM_EACH = claim_each(on_shard=False)
CLAIM_ON_SHARD = claim_each(on_shard=True)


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


class _Share(NamedTuple):
    """The part of a receiver's claimed deliveries that belongs to one caller."""

    receiver: str
    start: int
    stop: int


class _Claim(Operation):
    """An item is the receiver, the limit, the lease and `max_attempts`. A call's row is a tuple of delivery rows."""

    name = "messages.claim"
    writes = is_sharded = drains_queue = True
    sharded_by = "receiver"
    weight = 4
    waits_for_rows = False

    def batch(self, items: list[Row]) -> BatchStatement | None:
        terms: dict[str, tuple[timedelta, int]] = {}
        counts: dict[str, int] = {}
        shares: list[_Share | None] = []
        for claim in encode_valid(items, _check_claims):
            share = None
            if claim is not None:
                receiver, limit, lease, max_attempts = claim
                # The callers of one receiver divide its deliveries in arrival order, if their terms are equal.
                if terms.setdefault(receiver, (lease, max_attempts)) == (lease, max_attempts):
                    start = counts.get(receiver, 0)
                    counts[receiver] = start + limit
                    share = _Share(receiver, start, start + limit)
            shares.append(share)
        if not counts:
            return None

        def split(rows: list[Row]) -> list[Row | None]:
            claimed: dict[str, list[Row]] = {}
            run_separately: set[str] = set()
            for row in rows:
                receiver, attempts = row[:2]
                claimed.setdefault(receiver, []).append(row)
                if attempts is None:
                    run_separately.add(receiver)

            def take(share: _Share | None) -> Row | None:
                if share is None or share.receiver in run_separately:
                    return None
                return tuple(claimed.get(share.receiver, ())[share.start : share.stop])

            return [*map(take, shares)]

        leases, attempts = zip(*terms.values(), strict=True)
        parameters = {"receiver": [*counts], "count": [*counts.values()], "lease": [*leases], "attempts": [*attempts]}
        return BatchStatement(CLAIM_EACH, {**parameters, "largest": MAX_VALUE_SIZE}, split)

    def result(self, item: Row, row: Row) -> list[Delivery]:  # noqa: ARG002 - the signature of `Operation`
        return [*map(read_delivery, row)]

    def find_shard(self, item: Row, shard_map: ShardMap) -> Shard:
        receiver, *_ = item
        return shard_map.receivers.find(receiver)

    def convert_for_worker(self, batch: BatchStatement) -> BatchStatement:
        return batch.on_worker(worker_calls.CLAIM, self.sharded_by)

    def convert_for_shard(self, batch: BatchStatement) -> BatchStatement:
        return batch._replace(statement=CLAIM_ON_SHARD)


class _Ack(Operation):
    """An item is a tuple of deliveries or receipts, the expected receiver and the result."""

    name = "messages.ack"
    channels = RESULTS
    writes = is_sharded = drains_queue = True
    sharded_by = "receiver"
    weight = 4

    def batch(self, items: list[Row]) -> BatchStatement | None:
        leases: dict[Row, Row] = {}
        keys_by_call: list[list[Row]] = []
        for item in items:
            own = _leases_of(*item)
            if not leases.keys().isdisjoint(own):  # The repeated call runs afterward, and sees the first one's outcome.
                own = {}
            leases.update(own)
            keys_by_call.append([*own])
        if not leases:
            return None

        def split(rows: list[Row]) -> list[Row | None]:
            removed = {(receiver, message_id) for receiver, message_id, *_ in rows}
            outcomes = [() if keys and removed.issuperset(keys) else None for keys in keys_by_call]
            settled = sum(len(keys) for keys, outcome in zip(keys_by_call, outcomes, strict=True) if outcome == ())
            if settled < len(rows):
                raise ConflictError("a call holds only some of its leases")
            return [*outcomes]

        receivers, ids, tokens, results = map(list[Any], zip(*sorted(leases.values()), strict=True))
        contents = [] if results.count(None) == len(results) else results
        parameters = {"receiver": receivers, "message_id": ids, "token": tokens, "content": contents}
        return BatchStatement(
            ACK_WITH_RESULTS,
            parameters,
            split,
            needs_transaction=True,
            follow_up=_unblock_keys,
            list_unblocked=_list_unblocked,
        )

    def result(self, item: Row, row: Row) -> bool:  # noqa: ARG002 - the signature of `Operation`
        return True

    def find_shard(self, item: Row, shard_map: ShardMap) -> Shard | None:
        # The worker commits its batch at once, so it could not undo a call that holds only some of its leases.
        claims, _, _ = item
        receivers = [receiver for receiver, _ in _leases_of(claims, None, None)]
        return shard_map.receivers.find(receivers[0]) if len(receivers) == 1 else None

    def convert_for_worker(self, batch: BatchStatement) -> BatchStatement:
        batch = batch.on_worker(worker_calls.ACK, self.sharded_by)
        if not batch.parameters["content"]:
            return batch
        # The function records no results, and they must commit together with the removal of their deliveries.
        return batch._replace(needs_transaction=True, follow_up=partial(_record_results, batch.parameters))


class _Nack(Operation):
    """An item is a delivery or a receipt, the expected receiver and the delay. On Citus, each call runs separately."""

    name = "messages.nack"
    writes = is_sharded = drains_queue = True
    weight = 4

    def batch(self, items: list[Row]) -> BatchStatement | None:
        leases: dict[Row, Row] = {}
        keys: list[Row | None] = []
        for claim, receiver, delay in items:
            key, lease = next(iter(_leases_of((claim,), receiver, delay).items()), (None, ()))
            if key is None or key in leases:  # The repeated call runs afterward, and sees the first one's outcome.
                keys.append(None)
            else:
                keys.append(key)
                leases[key] = lease
        if not leases:
            return None

        def split(rows: list[Row]) -> list[Row | None]:
            requeued = set(rows)
            return [() if key in requeued else None for key in keys]

        parameters = sorted_columns(("receiver", "message_id", "token", "delay"), [*leases.values()])
        return BatchStatement(settle_sql.NACK_EACH, parameters, split)

    def result(self, item: Row, row: Row) -> None:
        """Return nothing, as `nack` does."""

    def list_receivers(self, items: list[Row]) -> list[str]:
        return [name for claim, _, delay in items if not delay for name, _ in _leases_of((claim,), None, None)]


def _check_claims(items: list[Row]) -> list[Row]:
    return [(check_receiver("receiver", receiver), *check_claim(*terms)) for receiver, *terms in items]


def _leases_of(claims: Row, receiver: object, value: object) -> dict[Row, Row]:
    """Return the parameters of a call by receiver and message id, or nothing if the call must run separately."""
    leases: dict[Row, Row] = {}
    for claim in claims:
        if isinstance(claim, Delivery):
            name, message_id, token = claim.receiver, get_message_id(claim), claim.token
        elif isinstance(claim, str):
            try:
                name, message_id, token = decode_receipt(claim)
            except InvalidInputError:
                return {}
        else:
            return {}
        if receiver is not None and receiver != name:
            return {}
        leases[name, message_id] = (name, message_id, token, value)
    return leases if len(leases) == len(claims) else {}


def _unblock_keys(removed: list[Row]) -> Iterator[Step]:
    if heads := settle_sql.heads(removed):
        yield settle_sql.advance(many_receivers=True), sorted_columns(("receiver", "key", "seq"), heads)


def _list_unblocked(removed: list[Row]) -> list[str]:
    return [receiver for receiver, _, _ in settle_sql.heads(removed)]


def _record_results(parameters: Parameters, removed: list[Row]) -> Iterator[Step]:
    held = set(removed)
    leases = zip(*(parameters[name] for name in ("receiver", "message_id", "token", "content")), strict=True)
    return RECORD.bind(
        (receiver, message_id, token, "done", result)
        for receiver, message_id, token, result in leases
        if (receiver, message_id) in held and result is not None
    )


_CLAIM = _Claim()
_ACK = _Ack()
_NACK = _Nack()


def check_claim(limit: object, lease: object, max_attempts: object) -> tuple[int, timedelta, int]:
    return (
        validation.integer("limit", limit, 1, MAX_ROWS),
        check_lease(lease),
        validation.integer("max_attempts", max_attempts, 1, MAX_ATTEMPTS),
    )


def bind_claim(receiver: Any, limit: object, lease: object, max_attempts: object) -> tuple[Operation, None, Row | None]:
    """Bind a call of `messages.claim`. A claim for several receivers runs separately."""
    if receiver.__class__ in (list, tuple) and len(receiver) == 1:
        (receiver,) = receiver
    is_batchable = isinstance(receiver, str) and isinstance(limit, int) and limit <= _MAX_DELIVERIES
    return _CLAIM, None, (receiver, limit, lease, max_attempts) if is_batchable else None


def bind_ack(deliveries: Any, *, receiver: object = None, result: object = None, json: object = UNSET) -> Binding:
    if json is not UNSET:
        result = check_result(result, json)
    if result is not None and (type(result) is not bytes or len(result) > MAX_VALUE_SIZE):
        return None
    if deliveries.__class__ in (list, tuple) and 0 < len(deliveries) <= _MAX_DELIVERIES:
        return _ACK, None, (tuple(deliveries), receiver, result)
    return (_ACK, None, ((deliveries,), receiver, result)) if isinstance(deliveries, (str, Delivery)) else None


def bind_nack(deliveries: Any, *, delay: object = None, receiver: object = None) -> Binding:
    """Bind a call of `messages.nack` for one delivery with a delay, which a service makes for each lost connection."""
    if delay is None or not isinstance(deliveries, (str, Delivery)):
        return None
    return _NACK, None, (deliveries, receiver, check_delay(delay))
