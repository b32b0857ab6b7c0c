"""What one process knows about the database, by which it decides whether an entry of the cache is still true.

A process trusts only what it has read from the database itself. So a Redis that was flushed, that came back with old
data, or that lost what others wrote can make a read slower, but not wrong.
"""

from __future__ import annotations

import threading
from datetime import UTC, datetime
from typing import NamedTuple

from mesh_storage.cache.invalidation_sql import ChangedKeys, SnapshotPosition
from mesh_storage.util.clock import now

_MOST_KEYS = 100_000
"""The number of changed keys that are remembered at most."""


class CachedRead(NamedTuple):
    """A read that can be cached: of one key, or a listing, which any change of its table may alter."""

    aggregate: str
    call: str
    arguments: tuple[str, ...]

    @property
    def key(self) -> str | None:
        """The key of the aggregate; None for a listing."""
        return self.arguments[0] if self.call == "find" else None


class _Lookup(NamedTuple):
    """An answer of the database about what has changed."""

    asked: float
    clock: datetime
    """The database's clock, at `asked` or a little later."""
    commit: object
    """The latest commit of this storage that it saw."""


class ChangeTracker:
    """What has changed, and when the database was asked; thread-safe and non-blocking."""

    def __init__(self, kept: float) -> None:
        """Remember changes for at least `kept` seconds, which is how long entries live."""
        self._kept = kept
        self._lock = threading.Lock()
        self._latest = _Lookup(float("-inf"), datetime.max.replace(tzinfo=UTC), None)
        self._snapshot: str | None = None
        self.moment = SnapshotPosition("", 0)
        """Up to which all changes are known."""
        self._begin(self.moment)

    @property
    def since(self) -> tuple[str, str | None]:
        """The history and the snapshot since which changes are to be looked up."""
        with self._lock:
            return self.moment.history, self._snapshot

    def is_current(self, commit: object, within: float) -> bool:
        """Return whether the database was asked within so many seconds, and after this storage's latest commit."""
        latest = self._latest
        return latest.commit is commit and now() - latest.asked <= within

    def distrust(self) -> None:
        """Trust no entry until the database was asked again, since somebody has read past this tracker."""
        with self._lock:
            self._latest = self._latest._replace(commit=None)

    def update(self, changed: ChangedKeys, asked: float, commit: object) -> SnapshotPosition:
        """Take in an answer that was `asked` for at a time by `now()`, after a `commit`; return its moment.

        Answers may overtake each other: each is about all that changed since a moment that this tracker knew already.
        """
        moment = changed.moment
        with self._lock:
            is_other_history = moment.history != self.moment.history
            overtaken = asked < self._latest.asked if is_other_history else moment.number < self.moment.number
            if overtaken and (is_other_history or changed.keys is None):
                return moment
            if is_other_history or changed.keys is None:
                self._begin(moment)
            for aggregate, key in changed.keys or ():
                self._keys[aggregate, key] = max(moment.number, self._keys.get((aggregate, key), 0))
                self._tables[aggregate] = max(moment.number, self._tables.get(aggregate, 0))
            if not overtaken:
                self.moment, self._snapshot = moment, changed.snapshot
            if asked >= self._latest.asked:
                self._latest = _Lookup(asked, changed.now, commit)
            self._forget()
        return moment

    def is_still_true(self, read: CachedRead, moment: SnapshotPosition) -> bool:
        """Return whether what was read at a moment is still true at the moment of this tracker."""
        with self._lock:
            if read.key is None:
                changed = self._tables.get(read.aggregate, 0)
            else:
                changed = self._keys.get((read.aggregate, read.key), 0)
            history, number = self.moment
            return moment.history == history and max(self._floor, changed) <= moment.number <= number

    def seconds_until(self, expires_at: datetime) -> float:
        """Return the seconds until something expires by the database's clock, or less."""
        latest = self._latest
        # Counted from before the question, so that the clock is never behind the database's.
        return (expires_at - latest.clock).total_seconds() - (now() - latest.asked)

    def _begin(self, moment: SnapshotPosition) -> None:
        """Trust nothing that was read before a moment, since what changed before it is not known."""
        self.moment = moment
        self._floor = self._next_floor = moment.number
        self._next_floor_at = now() + self._kept
        self._keys: dict[tuple[str, str], int] = {}
        self._tables: dict[str, int] = {}

    def _forget(self) -> None:
        """Let nothing be true that was read long ago, so that the changes since need not be remembered."""
        if len(self._keys) > _MOST_KEYS:
            self._begin(self.moment)
        elif now() >= self._next_floor_at:
            self._floor, self._next_floor = self._next_floor, self.moment.number
            self._next_floor_at = now() + self._kept
            self._keys = {key: number for key, number in self._keys.items() if number > self._floor}
