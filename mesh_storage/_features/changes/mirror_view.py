"""Read-only views of a mirror's objects, backed by a consistent snapshot that is replaced as a whole."""

import heapq
import math
from abc import abstractmethod
from collections.abc import ItemsView, Iterator, KeysView, Mapping, ValuesView
from datetime import datetime
from typing import TYPE_CHECKING, Any, NoReturn
from uuid import UUID

from mesh_storage._features.changes.types import name_of
from mesh_storage._util import clock
from mesh_storage.models import ConfigEntry, StateEntry

# These save a lookup the cost of `super()`.
_contains = dict[Any, Any].__contains__
_get = dict[Any, Any].get
_MAX_OUTDATED = 1000


class Snapshot(dict[str, Any]):
    """A read-only dict of a mirror's contents at one point in time, which can be shared and pickled."""

    # List the read methods explicitly, for tools that omit members inherited from a built-in base class.
    if not TYPE_CHECKING:
        items = dict.items
        values = dict.values

    def __reduce__(self) -> tuple[Any, ...]:
        return Snapshot, (dict(self),)

    def __contains__(self, key: object) -> bool:
        return _contains(self, key if type(key) is str else self._find_text(key))

    def get(self, key: Any, default: Any = None, /) -> Any:
        """Return the entry with this key, or `default`."""
        return _get(self, key if type(key) is str else self._find_text(key), default)

    def __missing__(self, key: object) -> Any:
        if isinstance(key, type):
            # In a mirror of several tables, `mirror[Model]` returns the entries of that model's table.
            return self[name_of(key)]
        if key not in self:
            raise KeyError(key)
        return self.get(key)

    def _find_text(self, key: object) -> object:
        """Convert an integer or UUID primary key to the text under which its row is mirrored."""
        if isinstance(key, UUID):
            return key.hex if key.hex in self else str(key)  # `Uuid(native_uuid=False)` stores no hyphens.
        # The text of an enum member may be its name.
        return str(int(key)) if isinstance(key, int) and not isinstance(key, bool) else key

    def take(self, key: str, entry: object) -> None:
        """Apply a change in place. Call this method only before the snapshot is shared with readers."""
        if entry is None:
            super().pop(key, None)
        else:
            super().__setitem__(key, entry)


def _reject_change(_snapshot: Snapshot, *_: object, **__: object) -> NoReturn:
    raise TypeError("a mirror's contents cannot be changed; change a copy, such as dict(mirror.items())")


for _name in ("__setitem__", "__delitem__", "__ior__", "clear", "pop", "popitem", "setdefault", "update"):
    setattr(Snapshot, _name, _reject_change)


class Mirrored(Mapping[str, Any]):
    """A mapping whose contents are replaced atomically, so that each call or iteration sees one consistent snapshot."""

    def __reduce__(self) -> tuple[Any, ...]:
        return self.snapshot().__reduce__()  # Pickling a mirror produces its current snapshot.

    @abstractmethod
    def snapshot(self) -> Snapshot:
        """Return an immutable snapshot of the current contents. Use it when several lookups must be consistent."""

    def __getitem__(self, key: Any) -> Any:
        return self.snapshot()[key]

    def __iter__(self) -> Iterator[str]:
        return iter(self.snapshot())

    def __len__(self) -> int:
        return len(self.snapshot())

    def keys(self) -> KeysView[str]:
        """Return the keys of the current snapshot."""
        return self.snapshot().keys()

    def values(self) -> ValuesView[Any]:
        """Return the objects in the current snapshot."""
        return self.snapshot().values()

    def items(self) -> ItemsView[str, Any]:
        """Return the (key, object) pairs of the current snapshot."""
        return self.snapshot().items()


class MirroredAggregate(Mirrored):
    """A view of one table in a mirror of several tables."""

    def __init__(self, mirror: Mirrored, name: str) -> None:
        self._mirror = mirror
        self._name = name

    def snapshot(self) -> Snapshot:
        entries: Snapshot = self._mirror.snapshot()[self._name]
        return entries


class Expiries:
    """The times at which a mirror's entries expire, by the database's clock."""

    def __init__(self) -> None:
        self._times: dict[tuple[str, str], float] = {}
        self._heap: list[tuple[float, tuple[str, str]]] = []
        """Also has outdated times, which are skipped when they reach the top."""
        self._offset = 0.0

    def set_clock(self, now: datetime) -> None:
        """Note a time that the database has reported. It lies in the past, so no entry is dropped too early."""
        self._offset = now.timestamp() - clock.now()

    def clear(self) -> None:
        self._times.clear()
        self._heap.clear()

    def note(self, table: str, key: str, entry: object) -> None:
        """Record the expiry of an entry that has changed, or was deleted."""
        if isinstance(entry, (StateEntry, ConfigEntry)) and entry.expires_at is not None:
            self._times[table, key] = time = entry.expires_at.timestamp()
            heapq.heappush(self._heap, (time, (table, key)))
        elif self._times:
            self._times.pop((table, key), None)
        if len(self._heap) > 2 * len(self._times) + _MAX_OUTDATED:
            self._heap = sorted((time, name) for name, time in self._times.items())

    def find_delay(self) -> float:
        """Return the seconds until the next entry expires."""
        return self._find_first() - self._offset - clock.now()

    def pop_expired(self, now: datetime | None) -> Iterator[tuple[str, str]]:
        """Yield the table and key of each entry that has expired at this time of the database, or else by now."""
        limit = clock.now() + self._offset if now is None else now.timestamp()
        while self._find_first() <= limit:
            _, name = heapq.heappop(self._heap)
            del self._times[name]
            yield name

    def _find_first(self) -> float:
        while self._heap:
            time, name = self._heap[0]
            if self._times.get(name) == time:
                return time
            heapq.heappop(self._heap)
        return math.inf
