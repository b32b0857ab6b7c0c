"""Decide which models have precompiled writes, and which changes of their rows need nothing but one statement.

This is an allowlist. Before you admit a feature, make tests/mapping/test_write_equivalence.py generate it.
"""

from collections.abc import Iterator
from typing import Any

import sqlalchemy as sa
from sqlalchemy.orm import MANYTOONE, InstanceState, RelationshipProperty
from sqlalchemy.sql import visitors

from mesh_storage._adapters.sqlalchemy import events_of, originals_of
from mesh_storage._adapters.sqlalchemy.flush import list_dataclass_defaults, list_incoming
from mesh_storage._mapping.column_codecs import has_fast_type, is_sql
from mesh_storage._mapping.column_values import preparer_of, takes_context
from mesh_storage._mapping.model_info import ModelInfo


class PlainModel:
    """The columns and relationships that a flush writes for one model, if `is_supported` admits that model."""

    def __init__(self, model: ModelInfo[Any]) -> None:
        self.model = model
        mapper = model.mapper
        self.declarations = _count_declarations(model)
        self.links = {link.key: link for link in mapper.relationships if not link.viewonly}
        """The relationships that a flush follows, by attribute name."""
        incoming = [link for base in mapper.iterate_to_root() for link in list_incoming(base)]
        all_links = [*self.links.values(), *incoming]
        self.is_related = bool(all_links)
        self.is_supported = model.has_one_table and not any(_find_obstacles(model, all_links))
        if not self.is_supported:
            return
        self.columns = preparer_of(model).columns
        # If such a column changes, a flush also changes the foreign keys of the session's other objects.
        referenced = {source for link in all_links for source, _ in link.synchronize_pairs}
        self.updatable = {
            name
            for name, column in model.columns.items()
            if name in self.columns.writable and name not in (*model.keys, self.columns.version)
            if column not in referenced
        }
        """The attributes that a precompiled UPDATE may change."""
        self.generated_keys = {name for name in model.keys if _is_generated(model.columns[name])}
        self.required = self.columns.required.union(model.keys) - self.generated_keys
        self.storing_none = self.columns.json_nulls
        """The attributes for which an INSERT tells None from a missing value, as it does for JSON's null."""
        dataclass_defaults = list_dataclass_defaults(mapper)
        self.defaulted = [
            name
            for name, column in model.columns.items()
            if _is_generated(column) or column.primary_key or column in dataclass_defaults or name in self.storing_none
        ]
        """The attributes that an INSERT sends only if they have a value."""
        self._always_inserted = frozenset(model.columns).difference(self.defaulted)
        self.has_fetched_columns = any(is_fetched(column, model) for column in model.columns.values())
        """Whether an UPDATE expires a column, which then takes another query to read."""
        self.returned_early = frozenset(name for name in model.columns if _is_returned_early(name, model))
        """The attributes that an UPDATE returns, although a flush would expire them. That saves a query."""
        self.extends_defaults = any(_has_server_value(column) for column in _list_added_columns(model))
        """Whether a subclass adds a column that the server fills in. A flush then returns only those of the base."""
        self._children = {name for name, link in self.links.items() if link.direction is not MANYTOONE}
        self._follows_deletions = any(_follows_deletion(link) for link in self.links.values())

    def has_delete_listeners(self) -> bool:
        events = events_of(self.model.mapper)
        return bool(events.before_delete or events.after_delete)

    def deletes_alone(self, state: InstanceState[Any] | None) -> bool:
        """Return whether a flush would send nothing but a DELETE for this object, or for one without relationships."""
        if self._follows_deletions:
            return False
        if state is None:
            return True
        is_relinked = not self.links.keys().isdisjoint(originals_of(state))
        has_children = not self._children.isdisjoint(state.dict)
        return not (is_relinked or has_children or state.expired_attributes) and self.knows_version(state)

    def list_inserted(self, row: dict[str, Any]) -> frozenset[str]:
        """Return the attributes whose values the INSERT of a new object sends."""
        given = [name for name in self.defaulted if row.get(name) is not None]
        return self._always_inserted.union(given, self.storing_none.intersection(row))

    def list_changed(self, state: InstanceState[Any]) -> frozenset[str] | None:
        """Return the columns that a flush would update, or None if it has to do more for this stored object."""
        values = state.dict
        if state.expired_attributes or not self.knows_version(state):
            return None
        changed: list[str] = []
        for name, original in originals_of(state).items():
            # In a Session, `FlushPlan` examines the changed relationships itself. A detached object has no such plan,
            # so its changed relationship is declined below.
            if name in self.links and state.session_id is not None:
                continue
            # Leave it to a flush if the attribute is not a plain column, was removed with `del`, or is set to SQL.
            if name not in self.updatable or name not in values or is_sql(values[name].__class__):
                return None
            if self.model.columns[name].type.compare_values(values[name], original) is not True:
                changed.append(name)
        return frozenset(changed)

    def knows_version(self, state: InstanceState[Any]) -> bool:
        """Return whether a stored object shows the version that it was read with, or needs none."""
        name = self.columns.version
        return name is None or (state.dict.get(name) is not None and name not in originals_of(state))


_known: dict[ModelInfo[Any], PlainModel] = {}


def find_plain_model(model: ModelInfo[Any]) -> PlainModel | None:
    """Return the description of a model's writes, or None if they need a flush. The caller checks for listeners."""
    plain = _known.get(model)
    if plain is None or plain.declarations != _count_declarations(model):
        plain = _known[model] = PlainModel(model)
    return plain if plain.is_supported else None


def is_fetched(column: sa.Column[Any], model: ModelInfo[Any]) -> bool:
    """Return whether an UPDATE expires a column that a trigger sets. RETURNING would miss an AFTER trigger's value."""
    mapper = model.mapper
    is_eager = mapper.base_mapper.eager_defaults is True
    is_returned = column.computed is not None or column is mapper.version_id_col or is_eager
    return column.server_onupdate is not None and column.onupdate is None and not is_returned


def _is_returned_early(name: str, model: ModelInfo[Any]) -> bool:
    column = model.columns[name]
    if column is model.mapper.version_id_col or model.mapper.base_mapper.eager_defaults is True:
        return False
    return column.computed is not None or getattr(column.onupdate, "is_clause_element", False)


def _list_added_columns(model: ModelInfo[Any]) -> list[sa.Column[Any]]:
    inherited = model.mapper.base_mapper.columns
    return [column for column in model.columns.values() if not inherited.contains_column(column)]


def _has_server_value(column: sa.Column[Any]) -> bool:
    has_sql = any(getattr(default, "is_clause_element", False) for default in (column.default, column.onupdate))
    return has_sql or column.server_default is not None or column.server_onupdate is not None


def _is_loaded_eagerly(column: sa.Column[Any], model: ModelInfo[Any]) -> bool:
    """Return whether a flush reads a column without a default after an INSERT that has no value for it."""
    is_renewed = column.server_onupdate is not None or getattr(column.onupdate, "is_clause_element", False)
    return is_renewed and model.mapper.base_mapper.eager_defaults is True and not _is_generated(column)


def _count_declarations(model: ModelInfo[Any]) -> tuple[int, ...]:
    """Return numbers that change when a later class adds a column to the table, or a relationship to the model."""
    return len(model.mapper.attrs), len(model.table.c), len(list_incoming(model.mapper))


def _find_obstacles(model: ModelInfo[Any], links: list[RelationshipProperty[Any]]) -> Iterator[object]:
    """Yield one value for each feature that needs SQLAlchemy's flush. It is true if the model has that feature."""
    mapper = model.mapper
    yield len(mapper.column_attrs) != len(model.columns)  # A flush expires a `column_property`.
    yield any(len(attribute.columns) > 1 for attribute in mapper.column_attrs)
    yield set(mapper.primary_key) != set(model.table.primary_key)
    yield any(column.type.sort_key_function for column in mapper.primary_key)
    yield mapper.base_mapper.eager_defaults is False or not model.table.implicit_returning
    yield not mapper.base_mapper.batch or mapper.legacy_is_orphan
    yield any(link.post_update for link in links)
    yield any(is_sql(value.__class__) for value in list_dataclass_defaults(mapper).values())
    version = mapper.version_id_col
    if version is not None:
        yield not any(version is column for column in model.columns.values())  # No attribute shows the version.
        # Without a generator, the application may assign the versions itself.
        yield not mapper.version_id_generator and (version.server_default is None or version.onupdate is not None)
    yield any(_is_loaded_eagerly(column, model) for column in model.columns.values())
    for column in model.table.c:
        yield not has_fast_type(column.type) and (column.default is not None or column.onupdate is not None)
        yield not _is_plain_default(column.onupdate)
        is_key_sequence = column.primary_key and isinstance(column.default, sa.Sequence)
        yield not _is_plain_default(column.default) and not is_key_sequence


def _is_plain_default(default: Any) -> bool:
    """Return whether a default is absent, a constant, a function without arguments, or SQL with constant values."""
    if default is None or default.is_scalar:
        return True
    if default.is_callable:
        return not takes_context(default)
    if not default.is_clause_element:
        return False
    parameters: list[Any] = [part for part in visitors.iterate(default.arg) if isinstance(part, sa.BindParameter)]
    return not any(part.required or part.callable or part.expanding or part.literal_execute for part in parameters)


def _is_generated(column: sa.Column[Any]) -> bool:
    has_default = column.default is not None or column.server_default is not None
    return has_default or column is column.table.autoincrement_column


def _follows_deletion(link: RelationshipProperty[Any]) -> bool:
    """Return whether deleting an object makes a flush load or write the other side of this relationship."""
    if link.direction is MANYTOONE:
        return link.cascade.delete or link.cascade.delete_orphan
    return not link.passive_deletes
