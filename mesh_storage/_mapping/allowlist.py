"""Decide which repository calls may take the fast path. All other calls run through a SQLAlchemy Session.

The fast path compiles a statement once and sends it directly, bypassing SQLAlchemy's execution layer and unit of work.
It supports only the column types of `has_fast_type`, and the model features that this module does not exclude.
tests/mapping/test_session_equivalence.py compares the fast path with a Session for every supported type and feature.
Before you allow another feature on the fast path, add a test strategy that generates the feature to that file.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache
from types import NoneType
from typing import Any, cast

import sqlalchemy as sa
from sqlalchemy.orm import RelationshipProperty
from sqlalchemy.sql import visitors

from mesh_storage._mapping.column_codecs import has_fast_type
from mesh_storage._mapping.listeners import ALL_CALLS, READS, WRITES, FallbackReasons
from mesh_storage._mapping.model_info import ModelInfo, model_of

_MAPPER_EVENTS = ("before_insert", "after_insert", "before_update", "after_update")
_INSTANCE_EVENTS = {"load": (READS,), "refresh": (READS, WRITES), "refresh_flush": (WRITES,), "expire": (WRITES,)}
"""Instance events whose listeners require a Session. Reconstructors, composites and `Mutable` types also listen for
these events."""


def _model_features(model: ModelInfo[Any]) -> Iterator[tuple[str, Sequence[str]]]:
    """Yield each model feature that requires a Session, with the affected calls (reads or writes)."""
    mapper = model.mapper
    if mapper.polymorphic_on is not None or mapper.concrete or not model.has_one_table:
        yield "inheritance or several tables", ALL_CALLS
        return
    for name, column in model.columns.items():
        if not has_fast_type(column.type):
            yield f"type of {name}", ALL_CALLS
    for name, expression in model.computed.items():
        if not _is_row_local(expression, model.table) or not has_fast_type(expression.type):
            yield f"column_property {name}", (READS,)


class Allowlist(FallbackReasons):
    """Tracks the features and event listeners of one model that require a Session instead of the fast path."""

    def __init__(self, model: ModelInfo[Any]) -> None:
        super().__init__()
        for feature, calls in _model_features(model):
            self.add(feature, calls)
        self.watch(model.mapper, dict.fromkeys(_MAPPER_EVENTS, (WRITES,)), "listener")
        self.watch(model.mapper.class_manager, _INSTANCE_EVENTS, "listener")


allowlist_of: Callable[[ModelInfo[Any]], Allowlist] = cache(Allowlist)


def allows_load(load: Iterable[Any]) -> bool:
    """Return whether the fast path can load all relationships in the `load` argument.

    Loader options, complex relationships and related models that need a Session are not supported.
    """
    return all(isinstance(item, RelationshipProperty) for item in load) and all(
        _is_plain(item) and not allowlist_of(model_of(item.mapper.class_)).blocks(READS, item.mapper) for item in load
    )


@cache
def _is_plain(relationship: RelationshipProperty[Any]) -> bool:
    """Return whether a relationship joins without a subquery and is ordered only by its target's columns."""
    target = relationship.mapper.local_table
    secondary = cast("Any", relationship.secondary)
    joins = (join for join in (relationship.primaryjoin, relationship.secondaryjoin) if join is not None)
    return (
        not relationship.entity.is_aliased_class
        and isinstance(relationship.secondary, (sa.Table, NoneType))
        and all(_is_row_local(join, target, relationship.parent.local_table, secondary) for join in joins)
        and all(_is_row_local(term, target) for term in relationship.order_by or ())
    )


def _is_row_local(expression: Any, *tables: object) -> bool:
    """Return whether an expression has no subquery or literal SQL, and uses only columns of the given tables."""
    return not any(
        isinstance(element, (sa.ScalarSelect, sa.Select, sa.TextClause))
        or (isinstance(element, sa.ColumnClause) and element.table not in tables)
        for element in visitors.iterate(expression)
    )
