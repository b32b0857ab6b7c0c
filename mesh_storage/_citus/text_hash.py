"""PostgreSQL's `hashtext`, by which Citus assigns a name to a shard.

The algorithm is Bob Jenkins' lookup3. It cannot change, because hash indexes and partitions on disk depend on it.
"""

from __future__ import annotations

import struct
from functools import lru_cache

_MASK = 2**32 - 1
_SEED = 0x9E3779B9 + 3923095
_BLOCK = struct.Struct("<3I")


@lru_cache(maxsize=2**18)  # Hashing costs as much as the rest of a batched call, and a fleet repeats its names.
def hash_text(text: str) -> int:
    """Return the hash that a little-endian server computes in a UTF-8 database."""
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
