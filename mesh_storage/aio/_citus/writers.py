"""The interface through which repositories write messages and node states, and its form for a single server."""

from __future__ import annotations

from itertools import chain
from typing import Any, Protocol, TypeVar

from mesh_storage._citus.shard_map import IS_DISTRIBUTED
from mesh_storage._nodes.heartbeat_sql import MERGE_MANY, NODE_STATES
from mesh_storage._postgres.statement import Parameters, Row, Statement, Step
from mesh_storage._queue.sql import ack, claim, delete, enqueue, outcomes, settle, store
from mesh_storage._queue.sql.enqueue import NO_SUCH_KEY
from mesh_storage._queue.types import Delivery
from mesh_storage.aio._postgres.transaction import AsyncTransaction
from mesh_storage.errors import InvalidInputError, MeshStorageError

T = TypeVar("T")
Columns = dict[str, list[Any]]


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

    async def record_results(self, deliveries: list[Delivery], result: bytes) -> None:
        """Store the result of deliveries that this transaction has acknowledged."""
        ...

    async def plan_withdrawal(self, message_id: str) -> list[Step]:
        """Return the statements that cancel a message's deliveries."""
        ...

    def combine(self, by_receiver: list[list[T]]) -> list[list[T]]:
        """Combine one list for each receiver into one list for each statement."""
        ...

    def bind_receivers(self, receivers: list[str]) -> tuple[bool, list[str] | str]:
        """Return `many_receivers` for a statement, and the value of its `receiver` parameter."""
        ...


def other_receivers_error() -> InvalidInputError:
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
        return await self._transaction.fetch_all(NODE_STATES.put_many, columns)

    async def merge_states(self, columns: Columns) -> list[Row]:
        return await self._transaction.fetch_all(MERGE_MANY, columns)

    async def store_many(self, columns: Columns) -> int:
        return await self._count(store.STORE_MANY, store.arrays(columns))

    async def send(self, values: Parameters, options: Parameters) -> Row | None:
        to_others = options["receivers"] != [values["to_node"]]
        statement = enqueue.send(keyed="key" in options, to_others=to_others)
        try:
            rows = await self._transaction.fetch_all(statement, {**values, **options})
        except MeshStorageError as error:
            if to_others and error.sqlstate == enqueue.NO_SUCH_KEY:
                raise other_receivers_error() from error
            raise
        return rows[0] if rows else None

    async def send_stored(self, values: Parameters, options: Parameters) -> Row | None:
        return await self._transaction.fetch_one(enqueue.send_stored(keyed="key" in options), {**values, **options})

    async def send_many(self, columns: Columns, positions: dict[str, int], options: Parameters) -> int:
        order = [positions[message_id] for message_id in columns["id"]]
        return await self._count(enqueue.SEND_MANY, {**store.arrays(columns), "position": order, **options})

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

    async def record_results(self, deliveries: list[Delivery], result: bytes) -> None:
        outcome: Parameters = {**outcomes.claims(deliveries), "at": [], "state": "done", "result": result}
        await self._transaction.execute(outcomes.KEEP, outcome)

    async def plan_withdrawal(self, message_id: str) -> list[Step]:
        return [(delete.WITHDRAW, {"message_id": message_id})]

    def combine(self, by_receiver: list[list[T]]) -> list[list[T]]:
        return [[*chain.from_iterable(by_receiver)]]

    def bind_receivers(self, receivers: list[str]) -> tuple[bool, list[str] | str]:
        return True, receivers

    async def _count(self, statement: Statement, parameters: Parameters) -> int:
        ((count,),) = await self._transaction.fetch_all(statement, parameters)
        return int(count)
