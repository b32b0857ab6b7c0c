"""Attributes that a repository reads and a session does not: they stay out of `vars`, pickles and admin pages."""

from __future__ import annotations

from typing import Any

from sqlalchemy import event, inspect
from sqlalchemy.orm import InstrumentedAttribute

from mesh_storage.models.base import Base, Entity
from mesh_storage.models.inspection import deferred_names, public_name, renewed_names, unlisted


def hide_deferred(model: type[Entity]) -> None:
    """Let the deferred attributes of a model and its subclasses be read from where a repository puts them."""
    names = deferred_names(model)

    def uncover(_: object, subclass: type[Entity]) -> None:
        # SQLAlchemy does not inherit an attribute that a descriptor covers, and would map its column as not deferred.
        for name in names:
            type.__setattr__(subclass, name, getattr(model, name))

    def cover(_: object, mapped: type[Entity]) -> None:
        for name in names:
            attribute = getattr(mapped, name)
            type.__setattr__(mapped, public_name(name), Unlisted(attribute))
            if public_name(name) != name:
                type.__setattr__(mapped, name, Withheld(attribute))

    if names:
        cover(None, model)
        event.listen(model, "instrument_class", uncover, propagate=True)
        event.listen(model, "after_mapper_constructed", cover, propagate=True)


class Unlisted:
    """A deferred attribute, which a session loads on request; what a repository returns has it from the beginning."""

    def __init__(self, attribute: InstrumentedAttribute[Any]) -> None:
        self._attribute = attribute

    def __get__(self, entity: Entity | None, owner: type[Entity]) -> Any:
        if entity is None:
            return self._attribute
        place = unlisted(self._attribute.key)
        if self._attribute.key not in vars(entity) and hasattr(entity, place):
            return getattr(entity, place)
        return self._attribute.__get__(entity, owner)

    def __set__(self, entity: Entity, value: Any) -> None:
        self._attribute.__set__(entity, value)

    def __delete__(self, entity: Entity) -> None:
        self._attribute.__delete__(entity)


WITHHELD = "withheld"


class StandIn(str):
    """What is shown in place of a value that is withheld; a repository that is given it stores that value."""

    __slots__ = ("stands_for",)
    stands_for: object

    def __reduce_ex__(self, _protocol: object) -> tuple[Any, ...]:
        return str, (WITHHELD,)


class Withheld(Unlisted):
    """A deferred attribute that is read under another name, and withheld from those who read whatever is mapped.

    They cannot write it either: a form would otherwise remove what it could not show, or a copy lack it.
    """

    def __get__(self, entity: Entity | None, owner: type[Entity]) -> Any:
        if entity is None:
            return self._attribute
        key = self._attribute.key
        shown = StandIn(WITHHELD)
        shown.stands_for = getattr(entity, unlisted(key), WITHHELD)
        return vars(entity).get(key, shown if inspect(entity).has_identity and shown.stands_for is not None else None)

    def __set__(self, entity: Entity, value: Any) -> None:
        """Leave it as it is."""


def differ_unlisted(stored: Base, entity: Base) -> bool:
    """Return whether only deferred attributes have changed since an object was read, which an update leaves alone."""
    read, model = vars(entity) | inspect(entity).committed_state, type(stored)
    places = map(unlisted, deferred_names(model))
    return any(getattr(stored, place) != getattr(entity, place, None) for place in places) and all(
        value == read.get(name)
        for name, value in vars(stored).items()
        if name not in (*renewed_names(model), "_sa_instance_state")
    )
