"""Who sets the columns of a model at a write: the object, a default in Python, or the database."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple, TypeAlias, cast

import sqlalchemy as sa

from mesh_storage.errors import InvalidInputError
from mesh_storage.models.mapping import OURS
from mesh_storage.statements import checks
from mesh_storage.statements.mapped.model import Model

Names: TypeAlias = tuple[str, ...]


class Context(NamedTuple):
    """What SQLAlchemy gives to a default that asks for the other values of its row."""

    columns: Mapping[str, sa.Column[Any]]
    values: Mapping[str, Any]

    def get_current_parameters(self, *_: object, **__: object) -> dict[str, Any]:
        """Return them by their columns."""
        constants: dict[str, Any] = {
            name: getattr(each.default, "arg", None) for name, each in self.columns.items() if _has_constant(each)
        }
        return {column.key: self.values.get(name, constants.get(name)) for name, column in self.columns.items()}

    @property
    def current_parameters(self) -> dict[str, Any]:
        """The same."""
        return self.get_current_parameters()


class Setters:
    """SQLAlchemy's defaults of some attributes, for a new row or for an update."""

    def __init__(self, defaults: Mapping[str, Any]) -> None:
        self.in_python: dict[str, Callable[[Context], Any]] = {}
        self.in_sql: dict[str, Any] = {}
        for name, default in defaults.items():
            if default is None or (default.is_sequence and default.optional):
                continue
            if default.is_sequence or default.is_clause_element:
                self.in_sql[name] = default.next_value() if default.is_sequence else default.arg
            else:
                self.in_python[name] = default.arg if default.is_callable else _always(default.arg)


class Columns:
    """The attributes of a model, by who sets them."""

    def __init__(self, model: Model[Any]) -> None:
        self._model, mapper, columns = model, model.mapper, model.columns

        def named(test: Callable[[sa.Column[Any]], object]) -> set[str]:
            return {name for name, column in columns.items() if test(column)}

        self.ours = named(OURS.__contains__)
        self.defaults = Setters({name: each.default for name, each in columns.items()})
        self.renewed = Setters({name: each.onupdate for name, each in columns.items()})
        fixed = named(lambda each: each.computed is not None or each.system or (each.identity and each.identity.always))
        self.version = next(iter(named({mapper.version_id_col}.__contains__)), None)
        if self.version is not None and (mapper.version_id_generator or self.version in self.ours):
            fixed.add(self.version)
            self._count(self.version, mapper.version_id_generator)
        for name in named({mapper.polymorphic_on}.__contains__):
            self.defaults.in_python[name] = _always(mapper.polymorphic_identity)
        self.writable = columns.keys() - fixed
        self.json_nulls = named(lambda each: each.type.should_evaluate_none)
        """Those in which None is a value, and not NULL."""
        self.required = self.ours & self.writable - named(lambda each: each.nullable) - self.defaults.in_python.keys()
        self.overwritten = {
            *fixed,
            *self.renewed.in_sql,
            *self.renewed.in_python,
            *named(lambda each: each.server_onupdate),
        }
        """What is set at each write, whatever an object holds."""
        self.kept = {*model.keys, *model.unlisted, *self.ours & {"created"}}
        """What only a new row gets from an object."""
        by_server = named(lambda each: each.server_default is not None or each is model.table.autoincrement_column)
        self.generated = {*fixed, *by_server, *self.defaults.in_sql} - self.defaults.in_python.keys()
        """What the database gives to a new row that lacks it."""
        self.constants = {name: _constant(model, name) for name in self.writable & named(_has_constant)}
        """The SQL of the defaults that are always the same, which are not sent for each row."""
        self.fallbacks = (
            self.defaults.in_sql
            | self.constants
            | {
                name: sa.cast(_as_sql(each.server_default.arg), each.type)
                for name, each in columns.items()
                if isinstance(each.server_default, sa.DefaultClause) and each.default is None
            }
        )
        """The SQL of all defaults that the model says, for a statement in which some rows have a value."""
        self.counted = self.generated - self.fallbacks.keys() - fixed
        """Those whose default the server alone knows, as with a key that it counts."""

    def unique(self, by: Iterable[Any] | None) -> tuple[Names, bool]:
        """Return the attributes by which rows are told apart, and whether None counts as a value in them.

        Raises:
            InvalidInputError: They are no unique key of the model.
        """
        model = self._model
        if by is None:
            return model.keys, False
        attributes = checks.many("by", [by] if hasattr(by, "__clause_element__") else by)
        names = [each.key if issubclass(model.model, getattr(each, "class_", type)) else "" for each in attributes]
        columns = {model.columns.get(name) for name in names}
        declared: list[Any] = [*model.table.constraints, *model.table.indexes]
        keys = [each for each in declared if _is_unique(each) and columns.issuperset(each.columns)]
        if None in columns or not keys:
            raise InvalidInputError(
                f"by must be attributes of {model.name} that its model declares to be unique together", field="by"
            )
        nulls_count = any(each.dialect_kwargs.get("postgresql_nulls_not_distinct") for each in keys)
        return tuple(dict.fromkeys(names)), nulls_count

    def _count(self, version: str, generator: Any) -> None:
        """Let each write give a new version; the server counts, so that it is new whichever is there."""
        if generator:
            self.defaults.in_python[version] = lambda _: generator(None)
            if isinstance(self._model.columns[version].type, sa.Integer) and (generator(1), generator(9)) == (2, 10):
                self.renewed.in_sql[version] = self._model.columns[version] + sa.literal_column("1")
            else:
                self.renewed.in_python[version] = lambda context: generator(context.values.get(version))


def _as_sql(default: Any) -> Any:
    return sa.literal(default, sa.Text) if isinstance(default, str) else default


def _has_constant(column: sa.Column[Any]) -> bool:
    return column.default is not None and column.default.is_scalar


def _constant(model: Model[Any], name: str) -> Any:
    values, default = model.values[name], cast("Any", model.columns[name].default)
    return values.received(sa.literal(values.send(default.arg), values.sent_as))


def _always(value: object) -> Callable[[Context], Any]:
    return lambda _: value


def _is_unique(declared: Any) -> bool:
    """Return whether a constraint or an index makes its columns unique in all rows."""
    if isinstance(declared, sa.Index):
        is_plain = all(isinstance(each, sa.Column) for each in declared.expressions)
        return declared.unique and is_plain and declared.dialect_kwargs.get("postgresql_where") is None
    return isinstance(declared, (sa.UniqueConstraint, sa.PrimaryKeyConstraint)) and len(declared.columns) > 0
