"""Track the event listeners and other features that make a repository use a Session instead of its fast path."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

from sqlalchemy.orm import Mapper

from mesh_storage._adapters.sqlalchemy import get_listeners
from mesh_storage._mapping.fast_path.allowlist_extensions import ignores_model

READS, WRITES = ALL_CALLS = "reads", "writes"


class FallbackReasons:
    """Tracks the model features and event listeners that force reads or writes to use a Session."""

    def __init__(self) -> None:
        self._features: dict[str, list[str]] = {call: [] for call in ALL_CALLS}
        self._listeners: dict[str, list[tuple[str, Collection[Any]]]] = {call: [] for call in ALL_CALLS}
        self.by_call: dict[str, list[Collection[Any]]] = {call: [features] for call, features in self._features.items()}
        """`any(by_call[READS])` is true if reads may need a Session. `blocks` then decides for one model.

        The check is fast, and it also detects event listeners that are registered later.
        """

    def add(self, feature: str, calls: Collection[str]) -> None:
        for call in calls:
            self._features[call].append(feature)

    def watch(self, target: object, events: Mapping[str, Sequence[str]], noun: str) -> None:
        """Track the listeners of SQLAlchemy events.

        `events` maps each event name to the calls (reads or writes) that need a Session if the event has a
        listener.
        """
        for event, calls in events.items():
            for listeners in get_listeners(target, event):
                for call in calls:
                    self.by_call[call].append(listeners)
                    self._listeners[call].append((f"{event} {noun}", listeners))

    def blocks(self, call: str, mapper: Mapper[Any]) -> bool:
        """Return whether this kind of call needs a Session for a model."""
        for obstacles in filter(None, self.by_call[call]):
            for obstacle in tuple(obstacles):  # Another thread may register a listener.
                if not ignores_model(obstacle, mapper):
                    return True
        return False

    def reasons(self, call: str, mapper: Mapper[Any]) -> Iterator[str]:
        yield from self._features[call]
        for name, listeners in self._listeners[call]:
            if not all(ignores_model(listener, mapper) for listener in tuple(listeners)):
                yield name
