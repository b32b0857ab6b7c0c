"""Record the changes of the detached objects that a unit of work has read or written.

Most units of work read a few objects and commit once. The watcher just holds those objects, and scans them at that
commit. Beyond that, it *links* them: they report their own changes, and none of them is kept alive. Linking costs up to
a seventh of a read, but a scan at each commit or savepoint would make a loop over many objects take quadratic time.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import islice, repeat
from typing import Any, NamedTuple
from weakref import getweakrefs, ref

from sqlalchemy.orm import InstanceState

from mesh_storage._adapters.sqlalchemy import STATE, originals_of
from mesh_storage._adapters.sqlalchemy.change_hook import ChangeHook

WATCHER = "_watcher"
"""The name of the slot in which a library object without an instance state refers to its watcher."""

_MAX_OBJECTS = 1000
"""The number of changed objects that are kept for the report. It limits the memory of a program that saves none."""
_MAX_HELD = 1000
_MIN_LINKS = 1000
_get: Callable[..., Any] = dict[str, Any].get
_latest_state = [object()]
"""A token that is replaced whenever any object gets its instance state lazily, as it does before its first change."""


class _Change(NamedTuple):
    entity: Any
    numbers: dict[str, int]
    """The sequence number of the first unsaved change of each attribute."""


class _Tag(partial[object]):
    """A callback that does nothing, but lets `watch_new_state` get from a weak reference to the watcher."""

    watcher: ChangeWatcher


class ChangeWatcher(ChangeHook):
    """The unsaved changes in one unit of work that does not track changes."""

    _count = 0
    _has_scanned = False
    _is_closed = False
    _links: list[ref[Any]] | None = None
    _tag: _Tag
    _link_limit = _MIN_LINKS

    def __init__(self) -> None:
        self._held: list[Any] = []
        self._stateless_at: object = _latest_state[0]
        """While this is the latest token, no held object has an instance state, so none needs to be scanned."""
        self.changes: dict[InstanceState[Any], _Change] = {}

    def watch(self, entities: Iterable[Any], may_have_states: bool = True) -> None:  # noqa: FBT001, FBT002 - faster
        """Record the future changes of objects."""
        if may_have_states:
            self._stateless_at = None
        if len(self._held) > _MAX_HELD:
            self.link_held()
        self._held += entities

    def link_held(self) -> int:
        """Record the changes so far, link the objects, and return a mark for `forget_since`."""
        held, self._held = self._held, []
        for entity in held:
            if (state := entity.__dict__.get(STATE)) is not None:
                self.observe(state)
                for name in [*originals_of(state)]:
                    self.note_change(state, name)
            elif hasattr(entity.__class__, WATCHER):
                entity._watcher = self  # noqa: SLF001 - `setattr` would double the cost
            else:
                self._prepare_links().append(ref(entity, self._tag))
        return self._count

    def link_streamed(self, entities: Iterable[Any], model: type, *, has_states: bool) -> Iterator[Any]:
        """Link and yield new objects one at a time. Holding each batch would make a stream 40% slower."""
        if has_states:
            yield from self.observe_each(entities)
        elif hasattr(model, WATCHER):
            for entity in entities:
                entity._watcher = self  # noqa: SLF001 - as above
                yield entity
        else:
            add_link = self._prepare_links().append
            tag = self._tag
            for entity in entities:
                add_link(ref(entity, tag))
                yield entity

    def _prepare_links(self) -> list[ref[Any]]:
        """Return the weak references that tag the objects with neither an instance state nor the slot.

        An entry in their `__dict__` would show in `vars()`, and a slot in `Base` would conflict with a mixin's slots.
        """
        if self._links is None:
            self._links = []
            self._tag = _Tag(type)
            self._tag.watcher = self
        elif len(self._links) > self._link_limit:
            self._links[:] = [link for link in self._links if link() is not None]
            self._link_limit = max(_MIN_LINKS, 2 * len(self._links))
        return self._links

    def note_change(self, state: InstanceState[Any], name: str) -> None:
        """Record that an attribute has changed, and keep its object alive."""
        if self._is_closed:
            return
        self._count += 1
        if state not in self.changes:
            if len(self.changes) >= 2 * _MAX_OBJECTS:
                unsaved = ((state, change) for state, change in [*self.changes.items()] if originals_of(state))
                self.changes = dict(islice(unsaved, _MAX_OBJECTS))
            self.changes[state] = _Change(state.obj(), {})
        self.changes[state].numbers.setdefault(name, self._count)

    def forget(self, entities: Iterable[Any]) -> list[_Change]:
        """Discard the changes of objects, and return them."""
        if not self.changes:
            return []
        popped = [self.changes.pop(entity.__dict__.get(STATE), None) for entity in entities]
        return [change for change in popped if change is not None]

    def recall(self, changes: list[_Change]) -> None:
        """Record changes again that `forget` has returned."""
        for entity, numbers in changes:
            self.changes.setdefault(entity.__dict__[STATE], _Change(entity, {})).numbers.update(numbers)

    def forget_since(self, mark: int) -> None:
        """Discard the changes that were made after a mark, because the caller has rolled them back."""
        self.link_held()
        for state, (entity, numbers) in [*self.changes.items()]:
            if earlier := {name: number for name, number in numbers.items() if number <= mark}:
                self.changes[state] = _Change(entity, earlier)
            else:
                del self.changes[state]

    def has_changes(self) -> bool:
        """Return whether any object may have a change for `take_unsaved`. Call this method once for each commit."""
        if self._has_scanned:
            self.link_held()
        elif self._stateless_at is not _latest_state[0]:
            states: Iterator[Any] = filter(None, map(_get, map(vars, self._held), repeat(STATE)))
            if any(map(originals_of, states)):
                self.link_held()
        self._has_scanned = True
        return bool(self.changes)

    def take_unsaved(self) -> list[tuple[Any, list[str]]]:
        """Return each object that still differs from its last read or write, with the attributes, and start again."""
        changes, self.changes = self.changes, {}
        found = (
            (entity, [name for name in [*numbers] if state.attrs[name].history.has_changes()])
            for state, (entity, numbers) in [*changes.items()]
            if state.detached
        )
        return [(entity, names) for entity, names in found if names]

    def close(self) -> None:
        """Stop recording. The objects still refer to the watcher, so it must not keep anything alive."""
        self._is_closed = True
        self._held.clear()
        if self._links is not None:
            self._links = None
            del self._tag
        self.changes.clear()


def watch_new_state(entity: object, state: InstanceState[Any]) -> None:
    """Make an instance state that was created lazily report to the watcher that has linked its object, if any."""
    _latest_state[0] = object()
    if hasattr(type(entity), WATCHER):
        watcher: ChangeWatcher | None = getattr(entity, WATCHER, None)
    else:
        callbacks: list[object] = [getattr(link, "__callback__", None) for link in getweakrefs(entity)]
        watcher = next((callback.watcher for callback in callbacks if isinstance(callback, _Tag)), None)
    if watcher is not None:
        watcher.observe(state)
