"""Compute the range of keys that start with a prefix, in code point order. `%` and `_` are not wildcards."""

from __future__ import annotations

from mesh_storage._mapping import validation

_LAST_CHARACTER = "\U0010ffff"
_SURROGATES = range(0xD800, 0xE000)


def key_range(prefix: str) -> dict[str, str]:
    """Return the `start` and `stop` statement parameters that bound the keys starting with `prefix`."""
    validation.text("prefix", prefix, empty=True)
    return {"start": prefix, "stop": _upper_bound(prefix)}


def _upper_bound(prefix: str) -> str:
    """Return the smallest string, in code point order, that is greater than every string starting with `prefix`."""
    stem = prefix.rstrip(_LAST_CHARACTER)
    if not stem:
        return _LAST_CHARACTER * 256  # Keys have at most 255 characters, so this string sorts after every key.
    following = ord(stem[-1]) + 1
    return stem[:-1] + chr(_SURROGATES.stop if following in _SURROGATES else following)
