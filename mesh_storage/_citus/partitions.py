"""Hash names as Citus does, and divide them into partitions as it divides them into shards."""

from __future__ import annotations

import struct
from functools import lru_cache

from mesh_storage._mapping import validation

_MAX_SHARDS = 64_000
_HASHES = 2**32
_MASK = 2**32 - 1
_SEED = 0x9E3779B9 + 3923095
_BLOCK = struct.Struct("<3I")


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
