"""Write messages and node states to a single server, or through a Citus coordinator to the workers of their rows."""

from collections.abc import Iterable
from itertools import chain, groupby
from operator import itemgetter
from typing import Any, Protocol

from mesh_storage._features.citus.shard_map import IS_DISTRIBUTED, ShardMap
from mesh_storage._features.citus.worker_calls import DELIVERY_NUMBERS
from mesh_storage._features.nodes.sql import MERGE_MANY, MERGE_ROWS, NODE_STATES
from mesh_storage._features.queue import large_sends
from mesh_storage._features.queue.handlers import identify_lease
from mesh_storage._features.queue.sql import ack, claim, delete, enqueue, outcomes, settle, store
from mesh_storage._features.queue.sql import citus as citus_sql
from mesh_storage._features.queue.sql.enqueue import NO_SUCH_KEY
from mesh_storage._features.queue.types import Delivery, get_message_id
from mesh_storage._postgres.statement import InsertTemplate, Parameters, Row, Statement, Step, split_arrays
from mesh_storage.aio._features.citus.shards import load_shard_map
from mesh_storage.aio._postgres.pipelines import fetch_in_parts
from mesh_storage.aio._postgres.transaction import AsyncTransaction
from mesh_storage.errors import InvalidInputError, MeshStorageError

type Columns = dict[str, list[Any]]


class AsyncWriter(Protocol):
    """The steps of a write that depend on where the rows are stored. The repositories decide which steps to take."""

    async def put_states(self, columns: Columns) -> list[Row]:
        """Replace node states, and return their keys and generated columns."""
        ...

    async def merge_states(self, columns: Columns) -> list[Row]:
        """Merge patches into node states, and return the whole rows."""
        ...

    async def store_many(self, columns: Columns) -> int:
        """Insert messages, and return how many were new."""
        ...

    async def send(self, values: Parameters, options: Parameters) -> Row | None:
        """Store and queue a message, and return the row of `enqueue.send`."""
        ...

    async def send_stored(self, values: Parameters, options: Parameters) -> Row | None:
        """Queue a stored message, and return the row of `enqueue.send_stored`."""
        ...

    async def send_many(self, columns: Columns, positions: dict[str, int], options: Parameters) -> int:
        """Store messages, queue the new ones in the order of their positions, and return their number."""
        ...

    async def send_many_stored(self, keys: list[Row], positions: dict[str, int], options: Parameters) -> int:
        """Queue the stored messages with these (receiver, id) pairs, and return how many had never been queued."""
        ...

    async def fetch_digests(self, columns: Columns) -> list[Row]:
        """Return the stored messages that may conflict with the given ones, with digests in place of their content."""
        ...

    async def fetch_messages(self, ids: list[str], receivers: set[str]) -> list[Row]:
        """Return the rows of `claim.MESSAGES_OF` for deliveries to these receivers."""
        ...

    async def has_unique_ids(self) -> bool:
        """Return whether a message id is unique across all receivers."""
        ...

    async def acknowledge_with_result(self, delivery: Delivery, result: bytes) -> list[Row]:
        """Delete a leased delivery unless it has an ordering key, record its result, and return its row."""
        ...

    async def record_results(self, claims: list[Row], state: str, result: bytes | None) -> None:
        """Store the outcome of removed deliveries, each of which is given as its receiver, message id and token."""
        ...

    async def plan_withdrawal(self, message_id: str) -> list[Step]:
        """Return the statements that cancel a message's deliveries."""
        ...

    def combine[T](self, by_receiver: list[list[T]]) -> list[list[T]]:
        """Combine one list for each receiver into one list for each statement."""
        ...

    def bind_receivers(self, receivers: list[str]) -> tuple[bool, list[str] | str]:
        """Return `many_receivers` for a statement, and the value of its `receiver` parameter."""
        ...


def _other_receivers_error() -> InvalidInputError:
    """Return the error for a message that would be stored in another shard than its delivery."""
    return InvalidInputError(
        "in a distributed database, a message can be sent to its to_node only: send one message to each receiver",
        field="receivers",
        sqlstate=NO_SUCH_KEY,
    )


class AsyncServerWriter(AsyncWriter):
    """The writer for a single server. A process also uses it until it notices that `distribute` has run."""

    def __init__(self, transaction: AsyncTransaction) -> None:
        self._transaction = transaction

    async def put_states(self, columns: Columns) -> list[Row]:
        return await fetch_in_parts(self._transaction, NODE_STATES.put_many, split_arrays(columns, ["value"]))

    async def merge_states(self, columns: Columns) -> list[Row]:
        return await fetch_in_parts(self._transaction, MERGE_MANY, split_arrays(columns, ["value"]))

    async def store_many(self, columns: Columns) -> int:
        parts = split_arrays(store.arrays(columns), ["content"])
        return sum(count for (count,) in await fetch_in_parts(self._transaction, store.STORE_MANY, parts))

    async def send(self, values: Parameters, options: Parameters) -> Row | None:
        to_others = options["receivers"] != [values["to_node"]]
        statement = enqueue.send(keyed="key" in options, to_others=to_others)
        try:
            rows = await self._transaction.fetch_all(statement, {**values, **options})
        except MeshStorageError as error:
            if to_others and error.sqlstate == enqueue.NO_SUCH_KEY:
                raise _other_receivers_error() from error
            raise
        return rows[0] if rows else None

    async def send_stored(self, values: Parameters, options: Parameters) -> Row | None:
        return await self._transaction.fetch_one(enqueue.send_stored(keyed="key" in options), {**values, **options})

    async def send_many(self, columns: Columns, positions: dict[str, int], options: Parameters) -> int:
        parts = split_arrays(store.arrays(columns), ["content"])
        if len(parts) == 1:
            order = [positions[message_id] for message_id in columns["id"]]
            return await self._count(enqueue.SEND_MANY, {**parts[0], "position": order, **options})
        stored = await fetch_in_parts(self._transaction, large_sends.STORE, parts)
        if stored:
            stored.sort(key=lambda row: positions[row[0]])
            ids, receivers = map(list, zip(*stored, strict=True))
            await self._transaction.execute(large_sends.QUEUE, {"id": ids, "to_node": receivers, **options})
        return len(stored)

    async def send_many_stored(self, keys: list[Row], positions: dict[str, int], options: Parameters) -> int:
        rows = sorted((message_id, receiver, positions[message_id]) for receiver, message_id in keys)
        ids, receivers, order = map(list, zip(*rows, strict=True))
        return await self._count(enqueue.QUEUE_MANY, {"id": ids, "to_node": receivers, "position": order, **options})

    async def fetch_digests(self, columns: Columns) -> list[Row]:
        return await self._transaction.fetch_all(store.SELECT_MANY, {"id": columns["id"]})

    async def fetch_messages(self, ids: list[str], receivers: set[str]) -> list[Row]:  # noqa: ARG002 - the interface
        return await self._transaction.fetch_all(claim.MESSAGES_OF, {"id": ids})

    async def has_unique_ids(self) -> bool:
        # After `distribute`, a cached answer would cause a valid message to be rejected.
        return await self._transaction.fetch_one(IS_DISTRIBUTED) != (True,)

    async def acknowledge_with_result(self, delivery: Delivery, result: bytes) -> list[Row]:
        return await self._transaction.fetch_all(ack.ACK_ONE_WITH_RESULT, {**settle.lease(delivery), "result": result})

    async def record_results(self, claims: list[Row], state: str, result: bytes | None) -> None:
        await self._transaction.execute(outcomes.KEEP, outcomes.of_claims(claims, state, result))

    async def plan_withdrawal(self, message_id: str) -> list[Step]:
        return [(delete.WITHDRAW, {"message_id": message_id})]

    def combine[T](self, by_receiver: list[list[T]]) -> list[list[T]]:
        return [[*chain.from_iterable(by_receiver)]]

    def bind_receivers(self, receivers: list[str]) -> tuple[bool, list[str] | str]:
        return True, receivers

    async def _count(self, statement: Statement, parameters: Parameters) -> int:
        ((count,),) = await self._transaction.fetch_all(statement, parameters)
        return int(count)


class AsyncCitusWriter(AsyncWriter):
    """The writer for a distributed database.

    Within a statement, Citus visits the shards in the order of their ids. Rows are therefore sorted by shard and key,
    so that all processes lock them in the same order, however the rows are divided into statements.
    """

    def __init__(self, transaction: AsyncTransaction) -> None:
        self._transaction = transaction

    async def put_states(self, columns: Columns) -> list[Row]:
        return await self._write_states(NODE_STATES.put_rows, columns)

    async def merge_states(self, columns: Columns) -> list[Row]:
        return await self._write_states(MERGE_ROWS, columns)

    async def store_many(self, columns: Columns) -> int:
        return len(await self._store(citus_sql.STORE, columns))

    async def send(self, values: Parameters, options: Parameters) -> Row | None:
        if options["receivers"] != [values["to_node"]]:
            raise _other_receivers_error()
        self._transaction.require_transaction()
        stored = await self._insert(citus_sql.STORE_AS_QUEUED, [tuple(values.values())])
        return await self._queue_one(stored[0], options) if stored else None

    async def send_stored(self, values: Parameters, options: Parameters) -> Row | None:
        self._transaction.require_transaction()
        stored = await self._mark_queued(values["to_node"], [values["id"]])
        return await self._queue_one(stored[0], options) if stored else None

    async def send_many(self, columns: Columns, positions: dict[str, int], options: Parameters) -> int:
        self._transaction.require_transaction()
        stored = await self._store(citus_sql.STORE_AS_QUEUED, columns)
        return await self._queue_in_order(stored, positions, options)

    async def send_many_stored(self, keys: list[Row], positions: dict[str, int], options: Parameters) -> int:
        self._transaction.require_transaction()
        stored: list[Row] = []
        for receiver, group in groupby(sorted(keys), itemgetter(0)):
            stored += await self._mark_queued(receiver, [message_id for _, message_id in group])
        return await self._queue_in_order(stored, positions, options)

    async def fetch_digests(self, columns: Columns) -> list[Row]:
        keys = {"id": columns["id"], "to_node": sorted(set(columns["to_node"]))}
        return await self._transaction.fetch_all(citus_sql.SELECT_DIGESTS, keys)

    async def fetch_messages(self, ids: list[str], receivers: set[str]) -> list[Row]:
        return await self._transaction.fetch_all(citus_sql.MESSAGES_OF, {"id": ids, "to_node": [*receivers]})

    async def has_unique_ids(self) -> bool:
        return False

    async def acknowledge_with_result(self, delivery: Delivery, result: bytes) -> list[Row]:
        self._transaction.require_transaction()
        if not await self._transaction.execute(ack.ACK_ONE, settle.lease(delivery)):
            return []
        await self.record_results([identify_lease(delivery)], "done", result)
        return [(delivery.receiver, get_message_id(delivery))]

    async def record_results(self, claims: list[Row], state: str, result: bytes | None) -> None:
        await self._insert(citus_sql.RECORD, [(*claim, state, result) for claim in claims])

    async def plan_withdrawal(self, message_id: str) -> list[Step]:
        parameters = {"message_id": message_id}
        receivers = sorted(await self._transaction.fetch_all(delete.WITHDRAWN_RECEIVERS, parameters))
        return [(delete.WITHDRAW_FROM_ONE, {**parameters, "receiver": receiver}) for (receiver,) in receivers]

    def combine[T](self, by_receiver: list[list[T]]) -> list[list[T]]:
        return by_receiver

    def bind_receivers(self, receivers: list[str]) -> tuple[bool, list[str] | str]:
        return False, receivers[0]

    async def _write_states(self, insert: InsertTemplate, columns: Columns) -> list[Row]:
        find = (await self._load_shards()).nodes.find
        rows = zip(columns["key"], columns["value"], strict=True)
        return await self._insert(insert, _sort_by([(find(key).id, key) for key in columns["key"]], rows))

    async def _store(self, insert: InsertTemplate, columns: Columns) -> list[Row]:
        find = (await self._load_shards()).receivers.find
        keys = [(find(name).id, key) for name, key in zip(columns["to_node"], columns["id"], strict=True)]
        return await self._insert(insert, _sort_by(keys, zip(*columns.values(), strict=True)))

    async def _mark_queued(self, receiver: str, ids: list[str]) -> list[Row]:
        return await self._transaction.fetch_all(citus_sql.MARK_QUEUED, {"to_node": receiver, "id": ids})

    async def _queue_one(self, stored: Row, options: Parameters) -> Row:
        _, timestamp, created_at, receiver = stored
        key = options.get("key")
        is_first = True
        if key is not None:
            # The coordinator numbers a delivery before it sends the INSERT, so the lock needs an earlier statement.
            ((_, _, is_first),) = await self._insert(enqueue.LOCK_LANES, [(receiver, key)])
        ((stored_key,),) = await self._queue([stored], options, is_first=is_first)
        return timestamp, created_at, key not in (None, stored_key)

    async def _queue_in_order(self, stored: list[Row], positions: dict[str, int], options: Parameters) -> int:
        keys = [(positions[message_id],) for message_id, *_ in stored]
        return len(await self._queue(_sort_by(keys, stored), options))

    async def _queue(self, stored: list[Row], options: Parameters, *, is_first: bool = True) -> list[Row]:
        """Insert deliveries in the given order. The locks on their messages already exclude other senders."""
        common = (options.get("key"), is_first, options["delay"], options["expires"])
        rows = [(message_id, receiver, *common) for message_id, _, _, receiver in stored]
        if rows and (await self._load_shards()).has_numbers:  # After a failover, this advances the sequence.
            await self._transaction.execute(DELIVERY_NUMBERS, {"count": 0})
        queued = await self._insert(citus_sql.QUEUE, rows)
        self._transaction.pool.delivery_numbers.discard()
        return queued

    async def _insert(self, insert: InsertTemplate, rows: list[Row]) -> list[Row]:
        chunks = list(insert.bind(rows))
        if len(chunks) > 1:
            self._transaction.require_transaction()
        returned: list[Row] = []
        for statement, parameters in chunks:
            returned += await self._transaction.fetch_all(statement, parameters)
        return returned

    async def _load_shards(self) -> ShardMap:
        shards = await load_shard_map(self._transaction)
        assert shards is not None, "the database is distributed"
        return shards


def _sort_by(keys: Iterable[Row], rows: Iterable[Row]) -> list[Row]:
    return [row for _, row in sorted(zip(keys, rows, strict=True), key=itemgetter(0))]
