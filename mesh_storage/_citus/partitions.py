"""Divide names into partitions, as Citus divides them into shards."""

from __future__ import annotations

from mesh_storage._citus.text_hash import hash_text
from mesh_storage._mapping import validation

_MAX_SHARDS = 64_000
_HASHES = 2**32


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
