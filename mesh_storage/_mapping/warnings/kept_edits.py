"""Warn if a flush repeats an edit that a detached object has kept since a rollback.

The edit cannot be undone instead, because working programs rely on it. One example is a loop that adds only the
missing children.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Iterable, Iterator, Sized
from decimal import Decimal
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary, ref

from sqlalchemy.orm import RelationshipProperty
from sqlalchemy.orm.attributes import instance_state

from mesh_storage._adapters.sqlalchemy import STATE, originals_of
from mesh_storage._adapters.sqlalchemy.relationship_changes import RelationshipChange, State
from mesh_storage._mapping.related_objects import is_query, with_related
from mesh_storage._util.call_sites import find_definition, is_first_report
from mesh_storage.models.object_rollback import UndoLog

logger = logging.getLogger("mesh_storage")

_Edits = dict[str, object]
_kept_children = WeakKeyDictionary[State, dict[str, set[ref[State]]]]()
"""The children whose insert was rolled back, by parent and collection. They outlast a unit of work."""


class KeptEditFinder:
    """Follows the objects that the attempts of one `run` share. Outside `run`, it follows only new children."""

    _attempt = 0

    def __init__(self, work: object = None) -> None:
        self._site = find_definition(work)  # The work itself would keep its data alive until a garbage collection.
        self._first_seen: WeakKeyDictionary[State, tuple[int, _Edits]] | None = None
        """For each outside object, the attempt in which it first joined a session, and its edits at that time."""
        self._kept_values: WeakKeyDictionary[State, _Edits] | None = None

    def begin_attempt(self) -> None:
        self._attempt += 1
        self._kept_values = None

    def note_unflushed(self, entities: Iterable[Any], undo_log: UndoLog) -> None:
        """Record the new children of objects that leave `uow.session` without a flush."""
        for state in map(instance_state, entities):
            for change in _list_changed_collections(state):
                _expect_rollback(change, undo_log)

    def note_attached(self, state: State) -> None:
        """Record the edits with which a detached object joins `uow.session`."""
        if not self._attempt:
            return
        edits = _read_edits(state)
        self._first_seen = self._first_seen or WeakKeyDictionary()
        attempt, first_edits = self._first_seen.setdefault(state, (self._attempt, edits))
        if attempt < self._attempt and (changed := edits.items() - first_edits.items()):
            self._kept_values = self._kept_values or WeakKeyDictionary()
            # Work that edits the object before it adds it to the session has repeated its edit already.
            self._kept_values[state] = {name: first_edits.get(name, value) for name, value in changed}

    def check_flush(self, entities: Iterable[Any], undo_log: UndoLog) -> None:
        """Warn if a flush of these objects changes a kept value again, or adds a child to the kept ones."""
        for state in map(instance_state, entities):
            if self._kept_values and (kept := self._kept_values.pop(state, None)):
                for name, value in _read_edits(state).items():
                    if name in kept and _may_derive_from(kept[name], value):
                        self._warn(state, name, "so += or append is applied twice")
            for change in _list_changed_collections(state):
                name = change.relationship.key
                kept_children = _kept_children.get(state, {}).pop(name, None)
                if kept_children and _adds_to(kept_children, change):
                    self._warn(state, name, "so the earlier child is stored with the new one")
                _expect_rollback(change, undo_log)

    def _warn(self, state: State, name: str, effect: str) -> None:
        attribute = f"{state.class_.__name__}.{name}"
        site = self._site
        if is_first_report("kept_edit", f"{attribute} {site}"):
            logger.warning(
                "%s still has the edit of work that was rolled back, %s. Read the object again %s, or use only its key",
                attribute,
                effect,
                f"inside the function at {site}" if site else "after each rollback",
                extra={"event": "kept_edit", "called_at": site},
            )


def note_unsent(entities: Iterable[Any]) -> None:
    """Record the new children that these objects and their relatives keep, because the work got no connection."""
    # This skips the library's objects that have no instance state yet, because creating it is slow.
    stateful = [entity for entity in entities if STATE in entity.__dict__]
    for state in map(instance_state, with_related(stateful)):
        for change in _list_changed_collections(state):
            # This replaces the earlier record, which would otherwise grow with each attempt during an outage.
            _kept_children.setdefault(state, {})[change.relationship.key] = {*map(ref, _list_new_children(change))}


def _read_edits(state: State) -> _Edits:
    """Return the changed columns that `+=` or `append` commonly changes. A later change does not affect the result."""
    edits: _Edits = {}
    for name in filter(state.mapper.columns.__contains__, originals_of(state)):
        value = state.dict.get(name)
        if type(value) in (int, float, Decimal, str):
            edits[name] = value
        elif isinstance(value, (list, dict, set)):
            edits[name] = _compute_checksum(state.dict[name])
    return edits


def _compute_checksum(container: Sized) -> int:
    """Return a checksum, which is cheaper to keep than a deep copy.

    It ignores the application's objects in the container, because their `repr` may raise or load an attribute.
    """
    try:
        return hash((len(container), json.dumps(container, skipkeys=True, default=lambda _: None)))
    except (ValueError, RecursionError):  # The container contains itself, or is too deep.
        return len(container)


def _may_derive_from(kept: object, value: object) -> bool:
    """Return whether a value may repeat the kept edit. Other text is more likely a new status."""
    return value != kept and (not isinstance(value, str) or value.startswith(str(kept)))


def _list_changed_collections(state: State) -> Iterator[RelationshipChange]:
    for relationship in state.mapper.relationships:
        if relationship.uselist and relationship.key in originals_of(state):
            yield RelationshipChange(state, relationship)


def _list_new_children(change: RelationshipChange) -> list[State]:
    return [child for child in change.current if child.key is None]


def _adds_to(kept: set[ref[State]], change: RelationshipChange) -> bool:
    """Return whether a flush inserts further children together with kept ones."""
    children = {ref(child): child.pending for child in change.current}
    inserted = {child for child, is_pending in children.items() if is_pending}
    if inserted.isdisjoint(kept):
        return False
    if is_query(change.relationship):  # The retry replaces the children that the collection has forgotten.
        return len(inserted) > len(kept)
    # Work that removes one of the kept children probably replaces the whole collection.
    return kept <= children.keys() and not inserted <= kept


def _expect_rollback(change: RelationshipChange, undo_log: UndoLog) -> None:
    if new := _list_new_children(change):
        children = {*map(ref, new)}
        parent = ref(change.state)
        # The log drops a step when its first argument dies. A collection that is not loaded does not keep its children
        # alive, and its parent may outlive a long stream of them, so that record ends with a child.
        lifetime = parent if change.is_loaded else ref(new[0], lambda _: children.clear())
        undo_log.add_step(partial(_keep_children, lifetime, parent, change.relationship, children))


def _keep_children(
    _lifetime: object, parent: ref[State], relationship: RelationshipProperty[Any], children: set[ref[State]]
) -> None:
    if (state := parent()) is not None:
        kept = _kept_children.setdefault(state, {}).setdefault(relationship.key, set())
        if is_query(relationship):  # It can get back only the changes of its first flush, which is undone last.
            kept.clear()
        kept.update(children)
