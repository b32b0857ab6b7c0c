"""Keep a collection from a filtered `load=` usable after a later read has loaded the whole relationship."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any
from weakref import WeakValueDictionary, ref

from sqlalchemy.orm import InstanceState, RelationshipProperty, Session
from sqlalchemy.orm.attributes import instance_state
from sqlalchemy.orm.collections import collection_adapter

from mesh_storage._adapters.sqlalchemy import refill


class FilteredLists:
    """The filtered collections of one Session. They never gain other members, because the caller may delete those."""

    def __init__(self) -> None:
        self.by_id: WeakValueDictionary[int, Any] = WeakValueDictionary()
        self._replaced: dict[InstanceState[Any], list[tuple[str, Any, list[Any]]]] = {}

    def note_replaced(self, entity: Any, link: RelationshipProperty[Any], collection: Any) -> None:
        """Record the members of a collection that its object no longer has, but that the caller may still change."""
        members = [*collection_adapter(collection)]
        self._replaced.setdefault(instance_state(entity), []).append((link.key, collection, members))

    def forward_changes(self, session: Session) -> None:
        """Repeat the changes of replaced collections in the present ones, which a flush reads."""
        for entity in session.dirty if self._replaced else ():
            for name, collection, known in self._replaced.get(instance_state(entity), ()):
                before, now = _by_id(known), _by_id(collection_adapter(collection))
                if before.keys() != now.keys() and name in vars(entity):
                    known[:] = now.values()
                    present = getattr(entity, name)
                    removed = before.keys() - now.keys()
                    members = _by_id(collection_adapter(present)) | {key: now[key] for key in now if key not in before}
                    refill(present, [member for key, member in members.items() if key not in removed])

    def note_commit(self) -> None:
        """Follow only the collections that the caller still holds, so that a long loop does not accumulate them."""
        followed = [
            (state, name, ref(collection), members)
            for state, replaced in self._replaced.items()
            for name, collection, members in replaced
        ]
        self._replaced.clear()
        for state, name, reference, members in followed:
            if (held := reference()) is None:
                continue
            if name in state.dict:
                self._replaced.setdefault(state, []).append((name, held, members))
            else:
                collection_adapter(held).invalidated = True

    def release(self) -> None:
        """Stop following the replaced collections. As in a plain Session, changing one then causes a warning."""
        for replaced in self._replaced.values():
            for _, collection, _ in replaced:
                collection_adapter(collection).invalidated = True
        self._replaced.clear()


def _by_id(members: Iterable[Any]) -> dict[int, Any]:
    return {id(member): member for member in members}
