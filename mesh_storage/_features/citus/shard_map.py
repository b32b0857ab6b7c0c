"""Hash a receiver or a node as Citus does, to find its partition, shard and worker without asking the server.

The map is only used to group and sort rows. Citus routes every row, or the worker checks it, so an outdated map cannot
misplace one.
"""

import struct
from bisect import bisect_right
from collections.abc import Iterable
from functools import lru_cache
from typing import NamedTuple

from mesh_storage._mapping import validation
from mesh_storage._postgres.statement import Row, Statement
from mesh_storage.models.base import NAME_LENGTH

_HAS_COMPOSITE_KEY = "SELECT indnkeyatts > 1 FROM pg_index WHERE indrelid = {table} AND indisprimary"
IS_DISTRIBUTED = Statement(_HAS_COMPOSITE_KEY.format(table="'mesh_messages'::regclass"))
"""Selects whether message ids are unique only per receiver, which is the case in a distributed database."""
IS_DISTRIBUTED_IF_DEPLOYED = _HAS_COMPOSITE_KEY.format(table="to_regclass('mesh_messages')")
"""The SQL of `IS_DISTRIBUTED`, but it returns no row instead of failing if the table does not exist yet."""
FEATURES = Statement(
    """
    SELECT to_regclass('pg_catalog.pg_dist_shard') IS NOT NULL, bool_and(
        has_function_privilege(CAST(to_regproc('mesh_' || name) AS oid), 'EXECUTE') IS TRUE
    ), has_function_privilege(CAST(to_regproc('mesh_delivery_numbers') AS oid), 'EXECUTE') IS TRUE FROM unnest(ARRAY[
        'worker_write_states', 'worker_send', 'worker_claim', 'worker_ack', 'worker_poll',
        'delivery_numbers', 'limit_lock_waits'
    ]) AS name
    """
)
"""Selects whether Citus is installed, and whether the role may call the worker functions and draw numbers."""
SHARDS = Statement(
    """
    SELECT logicalrelid = CAST('mesh_node_state' AS regclass), CAST(shardminvalue AS integer), shardid, min(groupid)
    FROM pg_catalog.pg_dist_shard JOIN pg_catalog.pg_dist_placement USING (shardid)
    WHERE logicalrelid IN (CAST('mesh_messages' AS regclass), CAST('mesh_node_state' AS regclass))
    AND shardminvalue IS NOT NULL GROUP BY 1, 2, 3 ORDER BY 2
    """
)

_MAX_SHARDS = 64_000
_HASHES = 2**32
_MASK = 2**32 - 1
_SEED = 0x9E3779B9 + 3923095
_BLOCK = struct.Struct("<3I")


class Shard(NamedTuple):
    """One shard. A multi-row INSERT visits shards in the order of their ids."""

    id: int
    worker: int
    """The worker's `groupid` in `pg_dist_node`. The coordinator has the number 0."""


class Placement:
    """The shards of one group of colocated tables. A table that is not distributed yet counts as one shard."""

    def __init__(self, rows: list[Row]) -> None:
        self._starts: list[int] = [start for start, _, _ in rows[1:]]
        self.shards = [Shard(shard_id, worker) for _, shard_id, worker in rows] or [Shard(0, 0)]
        self.workers = frozenset(shard.worker for shard in self.shards)

    def find(self, name: str) -> Shard:
        """Return the shard that stores the rows of a name."""
        # A longer name is rejected later, and must not fill the cache of hashes.
        return self.shards[bisect_right(self._starts, hash_text(name[:NAME_LENGTH]))]

    def group(self, names: Iterable[str]) -> dict[int, list[str]]:
        """Return the names by worker."""
        groups: dict[int, list[str]] = {}
        for name in names:
            groups.setdefault(self.find(name).worker, []).append(name)
        return groups


class ShardMap:
    """The shards of a distributed database at one time."""

    def __init__(self, rows: list[Row], *, has_functions: bool, has_numbers: bool) -> None:
        self.receivers = Placement([tuple(shard) for is_of_nodes, *shard in rows if not is_of_nodes])
        """The placement of messages, deliveries and ordering groups."""
        self.nodes = Placement([tuple(shard) for is_of_nodes, *shard in rows if is_of_nodes])
        """The placement of node states."""
        self.has_functions = has_functions
        self.has_numbers = has_numbers


def partition(key: str, count: int) -> int:
    """Return the partition of a key, from 0 to `count - 1`, without contacting a database.

    It is the index of the shard that holds `key` in a new Citus table with `count` shards, counted from the lowest hash
    range. The result is the same in every process and every release, so you can store it.

    Args:
        key: A node's id, a receiver, or any other text that PostgreSQL can store.
        count: The number of partitions, from 1 to 64,000, which is the most that Citus allows.

    Raises:
        InvalidInputError: An argument is invalid. The error names the argument.
    """
    key = validation.text("key", key, empty=True)
    count = validation.integer("count", count, 1, _MAX_SHARDS)
    offset = hash_text.__wrapped__(key) + _HASHES // 2  # The cache would keep keys of any length.
    return min(offset // (_HASHES // count), count - 1)  # The last shard also takes the remainder.


@lru_cache(maxsize=2**18)  # Hashing costs as much as the rest of a batched call, and a fleet repeats its names.
def hash_text(text: str) -> int:
    """Return the hash that a little-endian server computes in a UTF-8 database.

    The hash is PostgreSQL's `hashtext`, or Bob Jenkins' lookup3. It cannot change, because hash indexes depend on it.
    """
    data = text.encode(errors="replace")
    end = len(data) - len(data) % _BLOCK.size
    a = b = c = _SEED + len(data)
    for x, y, z in _BLOCK.iter_unpack(data[:end]):
        a = (a + x) & _MASK
        b = (b + y) & _MASK
        c = (c + z) & _MASK
        for bits in (4, 6, 8, 16, 19, 4):
            a, b, c = b, c + b, (a - c) ^ _rotate(c, bits)
    x, y, z = _BLOCK.unpack(data[end:].ljust(_BLOCK.size, b"\0"))
    a = a + x
    b = b + y
    c = c + (z << 8)
    for bits in (14, 11, 25, 16, 4, 14, 24):
        a, b, c = b, (c ^ b) - _rotate(b, bits), a
    return int(b + 2**31) % 2**32 - 2**31


def _rotate(word: int, bits: int) -> int:
    word &= _MASK
    return (word << bits | word >> 32 - bits) & _MASK
