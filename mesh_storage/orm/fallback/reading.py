"""Read objects through a Session, loading the same attributes as the fast path does."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from typing import Any

import sqlalchemy as sa
from sqlalchemy import orm

from mesh_storage.orm.criteria_cache import Expressions
from mesh_storage.orm.keyset import KeysetPosition, Listing
from mesh_storage.orm.model_info import ForUpdate, M, ModelInfo, model_of

_EAGER = ("joined", "selectin", "subquery", "immediate", False)


def by_key(
    session: orm.Session, model: ModelInfo[M], key: Sequence[Any], load: Sequence[Any], lock: ForUpdate
) -> M | None:
    """Return the object with the given primary key, or None."""
    entity = session.get(model.model, tuple(key), options=options(model, load), with_for_update=model.lock(lock))
    prepare_for_detaching(session)
    _sort_collections([] if entity is None else [entity], load)
    return entity


def listed(session: orm.Session, model: ModelInfo[M], statement: Any, load: Sequence[Any]) -> list[M]:
    """Return the objects that a query selects."""
    return [row[0] for row in _rows(session, statement.options(*options(model, load)), load)]


def page(
    session: orm.Session, listing: Listing[Any], load: Sequence[Any], place: KeysetPosition | None, limit: int
) -> list[Any]:
    """Return up to `limit` rows that sort after the sort key `place`.

    Each row contains an object, followed by the object's sort key.
    """
    rows: list[Any] = []
    for statement in listing.entity_ranges(place):
        if len(rows) < limit:
            rows += _rows(session, statement.options(*options(listing.model, load)).limit(limit - len(rows)), load)
    return rows


def count(session: orm.Session, model: ModelInfo[Any], criteria: Sequence[Any]) -> int:
    """Return the number of rows that match the criteria."""
    return int(session.execute(_select_matching(model, criteria, sa.func.count())).scalar_one())


def exists(session: orm.Session, model: ModelInfo[Any], criteria: Sequence[Any]) -> bool:
    """Return whether any row matches the criteria."""
    return session.execute(_select_matching(model, criteria, sa.true()).limit(1)).first() is not None


def options(model: ModelInfo[Any], load: Sequence[Any] = ()) -> list[Any]:
    """Return the loader options for `load=`, which load all columns but only the requested relationships."""
    relationships: list[orm.RelationshipProperty[Any]] = [
        item for item in load if issubclass(type(item), orm.RelationshipProperty)
    ]
    given = [item for item in load if not issubclass(type(item), orm.RelationshipProperty)]
    mapper = model.mapper
    chosen = [*given, *map(_loader, relationships), *_subclass_columns(model)]
    # Do not add the default loader options, which could conflict with the caller's options for the same attributes.
    if given:
        return [
            *chosen,
            *(orm.undefer(attribute.class_attribute) for attribute in mapper.column_attrs if attribute.deferred),
        ]
    return [*chosen, *_defaults(model, *relationships)]


def prepare_for_detaching(session: orm.Session) -> None:
    """Call `note_loaded` for every object in a session, so that the objects match those loaded by the fast path."""
    entities: list[Any] = list(session.identity_map.values())
    for entity in entities:
        model_of(entity.__class__).note_loaded(entity)


def _rows(session: orm.Session, statement: Any, load: Sequence[Any]) -> list[Any]:
    # A joined eager load of a collection repeats the parent object.
    result = session.execute(statement).unique(lambda row: id(row[0]))
    rows = list(map(tuple, result))
    prepare_for_detaching(session)
    _sort_collections([row[0] for row in rows], load)
    return rows


def _sort_collections(entities: Sequence[Any], load: Sequence[Any]) -> None:
    """Sort each loaded collection by primary key, unless its relationship has an `order_by`.

    The fast path returns collections in primary key order too. Without sorting, a Session's order would depend on the
    query plan, which can change whenever the table is analyzed.
    """
    relationships: list[Any] = [item for item in load if issubclass(type(item), orm.RelationshipProperty)]
    for relationship in relationships:
        if relationship.uselist and not relationship.order_by:
            for entity in entities:
                loaded: dict[str, Any] = entity.__dict__
                sort = getattr(loaded.get(relationship.key), "sort", None)  # Set and dict collections cannot be sorted.
                if sort is not None:
                    with suppress(TypeError):  # Some key types, such as enums, cannot be ordered in Python.
                        sort(key=_primary_key)


def _primary_key(entity: Any) -> Any:
    return sa.inspect(entity).identity or ()


def _select_matching(model: ModelInfo[Any], criteria: Sequence[Any], column: Any) -> Any:
    return sa.select(column).select_from(model.model).where(*Expressions(criteria).for_session(model.entities))


@cache
def _loader(relationship: orm.RelationshipProperty[Any]) -> Any:
    # `selectinload` does not join the parent table for a scalar relationship. Use `immediateload` if the relationship
    # has an `order_by`, which may refer to the parent table.
    loader = orm.immediateload if relationship.order_by and not relationship.uselist else orm.selectinload
    if relationship.entity.is_aliased_class:
        return loader(relationship.class_attribute).undefer("*")
    target = model_of(relationship.mapper.class_)
    return loader(relationship.class_attribute).options(*_defaults(target), *_subclass_columns(target))


@cache
def _defaults(model: ModelInfo[Any], *requested: orm.RelationshipProperty[Any]) -> list[Any]:
    """Return loader options that load deferred columns and disable eager loading of unrequested relationships."""
    mapper = model.mapper
    eager = [
        relationship
        for relationship in mapper.relationships
        if relationship.lazy in _EAGER and relationship not in requested
    ]
    has_deferred = any(
        attribute.deferred for related in mapper.self_and_descendants for attribute in related.column_attrs
    )
    return [
        *(orm.lazyload(relationship.class_attribute) for relationship in eager),
        *([orm.undefer("*")] if has_deferred else []),
    ]


def _subclass_columns(model: ModelInfo[Any]) -> list[Any]:
    """Return the loader option that eagerly loads subclass columns, because a detached object cannot lazy-load them."""
    mapper = model.mapper
    if mapper.polymorphic_on is None:
        return []
    subclasses = [
        descendant.class_
        for descendant in mapper.self_and_descendants
        if descendant is not mapper and not descendant.concrete
    ]
    return [orm.selectin_polymorphic(model.model, subclasses)] if subclasses else []
