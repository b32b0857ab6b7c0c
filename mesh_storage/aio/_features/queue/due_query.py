"""Ask one server which receivers have due deliveries. In a distributed database, each worker has its own query."""

import logging
import math
import threading
from collections import Counter
from collections.abc import Collection, Mapping
from datetime import timedelta
from typing import Any

from mesh_storage._features.citus import worker_calls
from mesh_storage._features.citus.direct_layout import MissingShardError
from mesh_storage._features.citus.shard_map import ShardMap
from mesh_storage._features.queue.due_polls import (
    HINT,
    MAX_NAMES,
    POLL,
    SCOPE,
    ChecksumIndex,
    DueCursor,
    build_shard_poll,
)
from mesh_storage._features.queue.sql.claim import DUE_BY_RECEIVER
from mesh_storage._mapping.pagination import MAX_ROWS
from mesh_storage._postgres.statement import Row
from mesh_storage._postgres.transaction.options import TransactionOptions
from mesh_storage._postgres.transaction.retry import track_long_polls
from mesh_storage._util import clock
from mesh_storage.aio._features.citus.shards import load_shard_map
from mesh_storage.aio._features.citus.worker_pools import AsyncWorkerPools
from mesh_storage.aio._postgres.pool import AsyncPool
from mesh_storage.aio._postgres.transaction import AsyncTransaction
from mesh_storage.errors import MeshStorageError, StorageTimeoutError

logger = logging.getLogger("mesh_storage")

_TIMEOUT_S = 2.0
_HINT_RETRY_S = 1.0
_REJECTED_HINT_RETRY_S = 30.0
"""The pause after a permanent error, each of which the server logs."""
_CLOCK_SKEW = timedelta(seconds=0.5)
"""How far the coordinator's clock, which dates some deliveries, may be behind a worker's clock."""
_OPTIONS = TransactionOptions(read_only=True)


class AsyncDueQuery:
    """A repeated query, its position and its latest outcome. `lock` protects the collections of receivers."""

    def __init__(
        self,
        pool: AsyncPool,
        lock: threading.Lock,
        waiting: Collection[str],
        anchor: str | None = None,
        *,
        checksums: ChecksumIndex | None = None,
        direct: AsyncWorkerPools | None = None,
    ) -> None:
        self._direct = direct
        """The connections to the Citus workers, if this query may bypass the coordinator."""
        self.pool = pool
        self._lock = lock
        self._waiting = waiting
        self._anchor = anchor
        """A receiver on the worker to poll, or None for the server that the pool connects to."""
        self._cursor = DueCursor(timedelta(0) if anchor is None else _CLOCK_SKEW)
        self.checksums = checksums
        """The waiting receivers if this query is only a hint, because callers may see different rows."""
        self.table: int | None = None
        """The OID of the table in which the hint sees all deliveries, or None while it sees none."""
        self.is_only_table = False
        """Whether no other schema has such a table, so that all callers must be using this one."""
        self.is_known = False
        """Whether `table` is the server's answer, and not merely unknown at first or during an outage."""
        self.recent: set[str] = set()
        """The receivers for which the latest query has found new deliveries."""
        self._paused_until = -math.inf
        self._has_failed = False
        self._outage = track_long_polls()
        self.unchecked: dict[str, None] = {}
        """The receivers that the next query looks up by name."""
        self.assigned: set[str] = set()
        """The waiting receivers whose deliveries are on this query's Citus worker."""
        self.failure: MeshStorageError | None = None
        """A permanent error, or a transient error that has occurred twice in a row."""
        self.succeeded_at = -math.inf

    @property
    def is_broken(self) -> bool:
        """Whether repeating the query is pointless."""
        return self.failure is not None and not should_keep_polling(self.failure)

    async def run(self) -> Mapping[str, int]:
        """Return receivers that have due deliveries, each with a lower bound on the number of those deliveries."""
        if clock.now() < self._paused_until:
            return {}
        try:
            due = await self._fetch_directly()
            if due is None:
                async with await self.pool.acquire(_OPTIONS) as transaction:
                    transaction.connection.deadline = clock.now() + _TIMEOUT_S
                    due = await self._fetch(transaction)
        except MeshStorageError as error:
            logger.debug("delivery poll failed", exc_info=error)
            is_transient = should_keep_polling(error)
            # One transient error, such as a lost connection, is not reported, because the next poll may succeed.
            is_lasting = self._has_failed or not is_transient
            if is_lasting and is_transient:
                self._outage.pause(error)
            if self.checksums is None:
                self.failure = error if is_lasting else None
            elif is_lasting:
                # Only the hint has failed. The callers' own roles and connections may still work, so they get no error,
                # and look for themselves while `table` is None.
                self.table = None
                pause = _HINT_RETRY_S if is_transient else _REJECTED_HINT_RETRY_S
                self._paused_until = clock.now() + pause
            self._has_failed = True
            self.is_known = not is_transient
            return {}
        self.failure = None
        self.is_known = self.checksums is not None
        self.succeeded_at = clock.now()
        self._has_failed = False
        self._outage.over()
        return due

    async def _fetch_directly(self) -> Mapping[str, int] | None:
        """Poll the worker's shards, or return None if the poll must pass through the coordinator."""
        shard_map = self.pool.shard_map
        if self._direct is None or self._anchor is None or shard_map is None:
            return None
        worker = shard_map.receivers.find(self._anchor).worker
        link = await self._direct.find(worker)
        if link is None:
            return None
        names = self._take_unchecked(shard_map)
        deadline = clock.now() + _TIMEOUT_S
        try:
            async with await link.pool.acquire(_OPTIONS, deadline) as transaction:
                transaction.connection.deadline = deadline
                await link.check_connection(transaction)
                poll = build_shard_poll(*link.layout.list_delivery_shards(worker))
                (row,) = await transaction.fetch_all(poll, self._cursor.parameters(names))
        except (MeshStorageError, MissingShardError) as error:
            link.note_failure(error)
            self._put_back(names)
            return None
        return self._advance(row)

    async def _fetch(self, transaction: AsyncTransaction) -> Mapping[str, int]:
        shard_map = await load_shard_map(transaction)
        if shard_map is not None and self._anchor is None:
            if self.checksums is not None:  # The workers' queries run with the privileges of the login role.
                ((table, is_restricted, _),) = await transaction.fetch_all(SCOPE)
                self.table = None if is_restricted else table
            return {}  # A coordinator only provides the map of the shards.
        names = self._take_unchecked(shard_map)
        try:
            if shard_map is not None:
                return await self._fetch_from_worker(transaction, shard_map, names)
            if self.checksums is not None:
                return await self._fetch_hint(transaction, self.checksums, names)
            (row,) = await transaction.fetch_all(POLL, self._cursor.parameters(names))
        except MeshStorageError:
            self._put_back(names)
            raise
        return self._advance(row)

    def _advance(self, row: Row) -> Counter[str]:
        *_, recent, _ = row
        self.recent = {*recent}
        return self._cursor.advance(row)

    async def _fetch_hint(
        self, transaction: AsyncTransaction, checksums: ChecksumIndex, names: list[str]
    ) -> Mapping[str, int]:
        row = await transaction.fetch_one(HINT, self._cursor.parameters(names))
        if row is None:  # Some deliveries may be hidden from the hint.
            self.table = None
            self._paused_until = clock.now() + _HINT_RETRY_S
            return {}
        self.table, self.is_only_table, *position, recent, looked_up = row
        counts: Counter[Any] = self._cursor.advance((*position, recent, looked_up))
        with self._lock:
            self.recent = {*checksums.find(recent)}
            return {name: count for checksum, count in counts.items() for name in checksums.find([checksum])}

    async def _fetch_from_worker(
        self, transaction: AsyncTransaction, shard_map: ShardMap, names: list[str]
    ) -> Mapping[str, int]:
        if shard_map.has_functions:
            parameters = {**self._cursor.parameters(names), "anchor": self._anchor, "limit": MAX_NAMES}
            if row := await transaction.fetch_one(worker_calls.POLL, parameters):
                return self._advance(row)
        # The cursor needs the worker's snapshot, which a query through the coordinator cannot see.
        receivers = self._list_waiting(shard_map)
        rows = await transaction.fetch_all(DUE_BY_RECEIVER, {"receiver": receivers, "limit": MAX_ROWS})
        return dict[str, int](rows)

    def _take_unchecked(self, shard_map: ShardMap | None) -> list[str]:
        """Remove and return the receivers to look up. After a gap in the cursor, all waiting receivers are added."""
        skipped = self._list_waiting(shard_map) if self._cursor.has_gap else []
        self._cursor.has_gap = False
        with self._lock:
            self.unchecked.update(dict.fromkeys(skipped))
            # Sending thousands of names to a failed worker would take time from the other workers' calls.
            if self._has_failed and shard_map is not None:
                return []
            names = [*self.unchecked]
            self.unchecked = dict.fromkeys(names[MAX_NAMES:])
            return names[:MAX_NAMES]

    def _put_back(self, names: list[str]) -> None:
        """Leave the receivers of a failed query to the next one, unless their waits have ended meanwhile."""
        with self._lock:
            self.unchecked.update({name: None for name in names if name in self._waiting})

    def _list_waiting(self, shard_map: ShardMap | None) -> list[str]:
        with self._lock:
            names = [*self._waiting]
        if shard_map is None or self._anchor is None:
            return names
        by_worker = shard_map.receivers.group(names)
        worker = shard_map.receivers.find(self._anchor).worker
        return by_worker.get(worker, [])


def should_keep_polling(error: MeshStorageError) -> bool:
    """Return whether a long poll keeps waiting after an error."""
    return error.retryable or isinstance(error, StorageTimeoutError)
