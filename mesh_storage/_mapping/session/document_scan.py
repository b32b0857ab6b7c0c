"""Find the few objects whose JSON values or arrays may have been changed in place, among thousands that have not.

Comparing each value with its fingerprint takes about 5 µs in Python. The scan serializes a group of values with one
call instead, and only a group that differs needs that comparison.
"""

import marshal
from collections.abc import Collection, Iterator
from itertools import batched, chain, repeat
from operator import attrgetter
from typing import Any

from sqlalchemy.orm import InstanceState

from mesh_storage._postgres.jsonb import is_small_builtin
from mesh_storage.models.base import STORED_DOCUMENTS

_GROUP_SIZE = 64
_MAX_KEPT_BYTES = 2**18
_LIST_HEADER_BYTES = len(marshal.dumps([], 2))

_get_info = attrgetter("info")


class DocumentScan:
    """Scans the objects of one Session. It gets faster if they come in the same order each time."""

    def __init__(self) -> None:
        self._unchanged: dict[int, tuple[bytes, tuple[bytes, ...]]] = {}
        """The serialized values of each group when they were last found unchanged, and their fingerprints."""

    def list_suspects(self, states: Collection[InstanceState[Any]]) -> Iterator[InstanceState[Any]]:
        """Yield the objects of the groups in which a value may no longer match its fingerprint."""
        for number, group in enumerate(batched(states, _GROUP_SIZE, strict=False)):
            recorded: Iterator[Any] = map(dict.get, map(_get_info, group), repeat(STORED_DOCUMENTS))
            documents: list[tuple[Any, bytes]] = [*chain.from_iterable(map(dict.values, filter(None, recorded)))]
            if documents and not self._is_unchanged(number, *zip(*documents, strict=True)):
                yield from group

    def _is_unchanged(self, number: int, values: tuple[Any, ...], fingerprints: tuple[bytes, ...]) -> bool:
        if number not in self._unchanged:  # Most blocks scan only once, at their commit.
            self._unchanged[number] = b"", ()
            return _match_fingerprints(values, fingerprints)
        try:
            # This format refers back to a repeated object. It therefore takes a third of the time of the other
            # comparison, and needs no check of the size. Equal values may give different bytes, but not vice versa.
            serialized = marshal.dumps(values, 4)
        except ValueError:  # A value has a class that is not built in.
            return False
        if (serialized, fingerprints) == self._unchanged[number]:
            return True
        if not _match_fingerprints(values, fingerprints):
            return False
        if len(serialized) <= _MAX_KEPT_BYTES:
            self._unchanged[number] = serialized, fingerprints
        return True


def _match_fingerprints(values: tuple[Any, ...], fingerprints: tuple[bytes, ...]) -> bool:
    if not is_small_builtin(values):  # A value that contains one list many times could take terabytes to serialize.
        return False
    try:
        return marshal.dumps(values, 2)[_LIST_HEADER_BYTES:] == b"".join(fingerprints)
    except ValueError:
        return False
