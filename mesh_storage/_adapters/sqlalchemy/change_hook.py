"""Observe the changes of single objects.

SQLAlchemy's attribute events apply to every object of a class. They would slow down constructors and the application's
own Sessions, and would turn off the fast constructor of the library's models.
"""
# pyright: reportPrivateUsage=false

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, cast

from sqlalchemy.orm import InstanceState
from sqlalchemy.orm.exc import ObjectDereferencedError

from mesh_storage._adapters.sqlalchemy import STATE

_record_change = cast("Any", InstanceState)._modified_event


class ChangeHook:
    """Is told whenever a mapped attribute of one of its objects is assigned, or a collection is modified."""

    def observe(self, state: Any) -> None:
        """Become the hook of an instance state. Copies and pickles of its object have no hook."""
        state._modified_event = self._on_change

    def observe_each(self, entities: Iterable[Any]) -> Iterator[Any]:
        """Observe objects that have an instance state, and yield them."""
        hook = self._on_change
        for entity in entities:
            entity.__dict__[STATE]._modified_event = hook
            yield entity

    def note_change(self, state: InstanceState[Any], name: str) -> None:
        raise NotImplementedError

    def _on_change(self, attributes: dict[str, Any], attribute: Any, *args: Any, **kwargs: Any) -> None:
        state = attributes.get(STATE)
        if state is None:  # A collection has outlived its parent. SQLAlchemy raises the same error.
            raise ObjectDereferencedError(f"cannot change {attribute.key}, because its object was garbage collected")
        _record_change(state, attributes, attribute, *args, **kwargs)
        if attribute is not None and attribute.key in state.committed_state:
            self.note_change(state, attribute.key)
