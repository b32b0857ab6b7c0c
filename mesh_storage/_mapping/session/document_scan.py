"""Find the few objects whose JSON values or arrays may have been changed in place, among thousands that have not.

Comparing each value with its fingerprint takes about 5 µs in Python. The scan serializes a group of values with one
call instead, and only a group that differs needs that comparison.
"""

import marshal
import sys
from collections.abc import Collection, Iterator
from itertools import batched, starmap, zip_longest
from operator import is_
from typing import Any

from sqlalchemy.orm import InstanceState

from mesh_storage._adapters.sqlalchemy.mutable import MUTABLE_MODULE, unwrap_value
from mesh_storage._mapping.mutation_tracking import MUTABLE, Documents
from mesh_storage._util.nested_sizes import is_small_builtin
from mesh_storage.models.base import STORED_DOCUMENTS

_GROUP_SIZE = 64
_MAX_KEPT_BYTES = 2**18
_LIST_HEADER_BYTES = len(marshal.dumps([], 2))


class DocumentScan:
    """Scans the objects of one Session. It gets faster if they come in the same order each time."""

    def __init__(self) -> None:
        self._groups: dict[int, _Group] = {}

    def list_suspects(self, states: Collection[InstanceState[Any]]) -> Iterator[InstanceState[Any]]:
        """Yield the objects of the groups in which a value may no longer match its fingerprint."""
        for number, members in enumerate(batched(states, _GROUP_SIZE, strict=False)):
            recorded: list[Any] = [state.info.get(STORED_DOCUMENTS) for state in members]
            group = self._groups.get(number)
            # Each read or write gives an object a new mapping of its documents. If a mapping is another one than in the
            # last scan, the group's values and fingerprints are out of date, or belong to other objects.
            if group is None or not group.has_records(recorded):
                group = self._groups[number] = _Group(recorded)
            if not group.is_unchanged():
                yield from members


class _Group:
    """The recorded documents of some objects."""

    def __init__(self, recorded: list[Documents | None]) -> None:
        self.recorded = recorded
        documents = [document for of_object in recorded if of_object for document in of_object.values()]
        self._values = [value for value, _, _ in documents]
        self._fingerprints = [fingerprint for _, fingerprint, _ in documents]
        self._has_mutable = MUTABLE_MODULE in sys.modules and any(
            form.startswith(MUTABLE) for form in self._fingerprints
        )
        if self._has_mutable:
            self._fingerprints = [form.removeprefix(MUTABLE) for form in self._fingerprints]
        self._is_scanned = False
        self._unchanged = b""
        """The serialized values when they were last found unchanged."""

    def has_records(self, recorded: list[Documents | None]) -> bool:
        """Return whether the group was built from these very mappings."""
        pairs = zip_longest(self.recorded, recorded)
        # A scan runs this for every held object. A generator would add about 23 ns to the 336 ns that each takes.
        return all(starmap(is_, pairs))

    def is_unchanged(self) -> bool:
        values = [unwrap_value(value) for value in self._values] if self._has_mutable else self._values
        # Most blocks scan only once, at their commit, so the first scan keeps no serialized copy for a later one.
        if not self._is_scanned:
            self._is_scanned = True
            return self._matches_fingerprints(values)
        try:
            # This format refers back to a repeated object. It therefore takes a third of the time of the other
            # comparison, and needs no check of the size. Equal values may give different bytes, but not vice versa.
            serialized = marshal.dumps(values, 4)
        except ValueError:  # A value has a class that is not built in.
            return False
        if serialized == self._unchanged:
            return True
        if not self._matches_fingerprints(values):
            return False
        if len(serialized) <= _MAX_KEPT_BYTES:
            self._unchanged = serialized
        return True

    def _matches_fingerprints(self, values: list[Any]) -> bool:
        # After many steps such as `value = [value, value]`, a value takes little memory, but could take terabytes to
        # serialize. Leave a large one to the comparison of single values, which checks its size first.
        if not is_small_builtin(values):
            return False
        try:
            return marshal.dumps(values, 2)[_LIST_HEADER_BYTES:] == b"".join(self._fingerprints)
        except ValueError:
            return False
