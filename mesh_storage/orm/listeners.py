"""Track the event listeners and other features that make a repository use a Session instead of its fast path."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence, Sized
from typing import Any

READS, WRITES, DELETES = ALL_CALLS = "reads", "writes", "deletes"


class Obstacles:
    """For each kind of call, collections that are all empty as long as the call may take the fast path."""

    def __init__(self) -> None:
        self._features: dict[str, list[str]] = {call: [] for call in ALL_CALLS}
        self._listeners: dict[str, list[tuple[str, Sized]]] = {call: [] for call in ALL_CALLS}
        self.by_call: dict[str, list[Sized]] = {call: [features] for call, features in self._features.items()}
        """`any(by_call[READS])` is true if reads need a Session. The test runs in C, and notices later listeners."""

    def add(self, feature: str, calls: Collection[str]) -> None:
        for call in calls:
            self._features[call].append(feature)

    def watch(self, dispatch: Any, events: Mapping[str, Sequence[str]], noun: str) -> None:
        """Watch the listeners of some events, each with the calls that it affects."""
        for event, calls in events.items():
            collection = getattr(dispatch, event).for_modify(dispatch)
            # SQLAlchemy changes these deques in place: one for the listeners of the class, one for those of the object.
            for listeners in (collection.parent_listeners, collection.listeners):
                for call in calls:
                    self.by_call[call].append(listeners)
                    self._listeners[call].append((f"{event} {noun}", listeners))

    def reasons(self, call: str) -> Iterator[str]:
        yield from self._features[call]
        yield from (name for name, listeners in self._listeners[call] if listeners)
