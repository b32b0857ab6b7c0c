"""Writes to a distributed database that involve only the workers of their rows."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import groupby
from operator import itemgetter
from typing import Any

from mesh_storage.aio.postgres.shards import load_shard_map
from mesh_storage.aio.postgres.transaction import AsyncTransaction
from mesh_storage.messaging.sql import sharded as sql
from mesh_storage.postgres.statement import Parameters, Row
from mesh_storage.sharding.shard_map import ShardMap
from mesh_storage.tables.values_insert import ValuesInsert

Columns = dict[str, list[Any]]


class AsyncShardedWriter:
    """Writes node states, messages and deliveries in one transaction.

    Within a statement, Citus visits the shards in the order of their ids. Rows are therefore sorted by shard and key,
    so that all processes lock them in the same order, however the rows are divided into statements.
    """

    def __init__(self, transaction: AsyncTransaction) -> None:
        self._transaction = transaction

    async def write_states(self, insert: ValuesInsert, columns: Columns) -> list[Row]:
        """Insert or update node states, and return the rows that `insert` returns."""
        find = (await self._load_shards()).nodes.find
        rows = zip(columns["key"], columns["value"], strict=True)
        return await self._insert(insert, sorted(rows, key=lambda row: (find(row[0]).id, row[0])))

    async def store_many(self, columns: Columns, insert: ValuesInsert = sql.STORE) -> list[Row]:
        """Insert messages, and return a row for each new one."""
        find = (await self._load_shards()).receivers.find
        rows = zip(*columns.values(), strict=True)
        return await self._insert(insert, sorted(rows, key=lambda row: (find(row[2]).id, row[0])))

    async def send(self, values: Parameters, options: Parameters) -> Row | None:
        """Store and queue a message, with the same result as `enqueue.SEND`."""
        self._transaction.require_transaction()
        stored = await self._insert(sql.STORE_AS_QUEUED, [tuple(values.values())])
        return await self._queue_one(stored[0], options) if stored else None

    async def send_stored(self, values: Parameters, options: Parameters) -> Row | None:
        """Queue a stored message, with the same result as `enqueue.QUEUE`."""
        self._transaction.require_transaction()
        stored = await self._mark_queued(values["to_node"], [values["id"]])
        return await self._queue_one(stored[0], options) if stored else None

    async def send_many(self, columns: Columns, positions: dict[str, int], options: Parameters) -> int:
        """Store messages, queue the new ones in the order of their positions, and return their number."""
        self._transaction.require_transaction()
        stored = await self.store_many(columns, sql.STORE_AS_QUEUED)
        return len(await self._queue(sorted(stored, key=lambda row: positions[row[0]]), options))

    async def send_many_stored(self, keys: Iterable[Row], positions: dict[str, int], options: Parameters) -> int:
        """Queue the stored messages with these (receiver, id) pairs, and return how many had never been queued."""
        self._transaction.require_transaction()
        stored: list[Row] = []
        for receiver, group in groupby(sorted(keys), itemgetter(0)):
            stored += await self._mark_queued(receiver, [message_id for _, message_id in group])
        return len(await self._queue(sorted(stored, key=lambda row: positions[row[0]]), options))

    async def _mark_queued(self, receiver: str, ids: list[str]) -> list[Row]:
        return await self._transaction.fetch_all(sql.MARK_QUEUED, {"to_node": receiver, "id": ids})

    async def _queue_one(self, stored: Row, options: Parameters) -> Row:
        _, receiver, timestamp, created_at = stored
        key = options.get("key")
        is_first = True
        if key is not None:
            # The coordinator numbers a delivery before it sends the INSERT, so the lock needs an earlier statement.
            ((is_first,),) = await self._transaction.fetch_all(sql.LOCK_LANE, {"receiver": receiver, "key": key})
        ((stored_key,),) = await self._queue([stored], options, "queued" if is_first else "waiting")
        return timestamp, created_at, key not in (None, stored_key)

    async def _queue(self, stored: list[Row], options: Parameters, state: str = "queued") -> list[Row]:
        """Insert deliveries in the given order. The locks on their messages already exclude other senders."""
        expires = options.get("expires")
        rows = [(*message[:2], options.get("key"), state, options["delay"], expires) for message in stored]
        return await self._insert(sql.QUEUE if expires is None else sql.QUEUE_EXPIRING, rows)

    async def _insert(self, insert: ValuesInsert, rows: list[Row]) -> list[Row]:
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
