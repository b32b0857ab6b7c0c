"""The kinds of aggregates: their statements and validation, shared by the sync and asyncio repositories."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from itertools import repeat
from typing import Any, Generic, TypeAlias

from sqlalchemy import (
    BigInteger,
    Column,
    ColumnElement,
    Integer,
    Select,
    Table,
    Text,
    bindparam,
    cast,
    delete,
    func,
    inspect,
    select,
    update,
)
from sqlalchemy.dialects.postgresql import JSONB, Insert, insert
from sqlalchemy.sql.base import ReadOnlyColumnCollection
from sqlalchemy.sql.dml import ReturningInsert, ReturningUpdate
from sqlalchemy.sql.schema import ScalarElementColumnDefault

from mesh_storage.errors import InvalidInputError
from mesh_storage.models import JSON
from mesh_storage.models.base import attribute_names, columns_of, deferred_names, table_of, unlisted
from mesh_storage.postgres import jsonb
from mesh_storage.postgres.batch import Batch, parameter_type
from mesh_storage.postgres.statement import Row, Statement
from mesh_storage.statements import checks
from mesh_storage.statements.loading import Loader, M

LIMIT = bindparam("limit", type_=Integer)
Rows: TypeAlias = Select[*tuple[Any, ...]]
"""A select of any columns."""
TIMES = ("created", "updated")
"""The attributes of infrastructure that are set by the database's clock."""


class Aggregate(Generic[M]):
    """The statements of one kind of aggregate, each compiled once, and the loader of its objects."""

    def __init__(self, model: type[M]) -> None:
        self.model = model
        self.name = model.__name__
        table: Table[Any] = table_of(model)
        self.table = table
        self.stored = columns_of(model)
        """The columns of its rows, in order."""
        self.names = attribute_names(model)
        key: Column[Any] = table.primary_key.columns[0]
        self.key_name = self.names[self.stored.index(key)]
        self.check_key = checks.of_key(f"{self.name}.{self.key_name}", key)
        self.select = Statement(lambda: select(*self.stored).where(key == bindparam("key")))
        self.delete = Statement(lambda: delete(table).where(key == bindparam("key")))
        self.count = Statement(lambda: select(func.count()).select_from(table))
        self.page = Statement(lambda: select(*self.stored).where(key > bindparam("after")).order_by(key).limit(LIMIT))

    @cached_property
    def load(self) -> Loader[M]:
        """The loader of aggregates; lazy, since generating its code takes as long as everything else."""
        return Loader(self.model)

    def attributes(self, field: str, entities: Iterable[M]) -> list[dict[str, Any]]:
        """Return the `__dict__` of each aggregate: there is nothing to load, and instrumented access is 5 times slower.

        Raises:
            InvalidInputError: An object is not an aggregate of this kind; names the field.
        """
        given = checks.many(field, entities)
        for kind in set(map(type, given)):
            if not issubclass(kind, self.model):
                raise InvalidInputError(f"a {self.name} is required, not {kind.__name__}", field=field)
            if len(columns_of(kind)) > len(self.stored):
                raise InvalidInputError(
                    f"a {kind.__name__} has columns of its own, which this repository does not store; add it to "
                    "uow.session instead",
                    field=field,
                )
        return list(map(vars, given))


class Infrastructure(Aggregate[M]):
    """The statements that add and update one kind of infrastructure, with all its columns."""

    def __init__(self, model: type[M], *, prefix: str, different: tuple[str, ...] = ()) -> None:
        """Build the statements; `prefix` starts new ids, and updates skip deferred attributes.

        The attributes in `different` may not have the same value.
        """
        super().__init__(model)
        self.prefix = prefix
        self._different = different
        table_version: Column[Any] = self.table.c.version
        self.generated = table_version
        self.version_name = self.names[self.stored.index(table_version)]
        """The attribute with the version of the row, which the database gives."""
        self.columns: dict[str, Column[Any]] = {
            name: column for name, column in zip(self.names, self.stored, strict=True) if column is not table_version
        }
        self.checks = {
            name: check.optional() if column.nullable else check
            for name, column in self.columns.items()
            for check in [checks.of_column(f"{self.name}.{name}", column)]
        }
        self.defaults: dict[str, Any] = {
            name: column.default.arg
            for name, column in self.columns.items()
            if isinstance(column.default, ScalarElementColumnDefault)
        }
        self.others = [name for name in self.columns if name != "id"]
        self.deferred = deferred_names(model)
        self.changed = [name for name in self.columns if name not in ("id", *TIMES, *self.deferred)]
        self.add = Statement(self._add)
        self.update = Statement(self._update)
        self.versions = Statement(self._versions)

    def attributes(self, field: str, entities: Iterable[M]) -> list[dict[str, Any]]:
        """Return the `__dict__` of each aggregate; raises also for one with the same value in two attributes."""
        found = super().attributes(field, entities)
        if self._different:
            one, other = self._different
            for each in found:
                if each.get(one) == each.get(other) is not None:
                    name = f"{self.name}.{other}"
                    raise InvalidInputError(f"{name} must not be the same as {one} ({each[one]!r})", field=name)
        return found

    def _add(self) -> ReturningInsert[Any]:
        values: dict[str, ColumnElement[Any]] = {
            name: bindparam(name, type_=parameter_type(column.type)) for name, column in self.columns.items()
        }
        values |= {name: func.coalesce(values[name], func.now()) for name in TIMES}
        added = insert(self.table).values({self.columns[name]: value for name, value in values.items()})
        return added.returning(*[self.columns[name] for name in TIMES] + [self.generated])

    def _update(self) -> ReturningUpdate[Any]:
        values: dict[Column[Any], ColumnElement[Any]] = {self.columns[name]: bindparam(name) for name in self.changed}
        values[self.columns["updated"]] = func.now()
        expected = bindparam("expected_version", type_=BigInteger)
        unchanged = self.generated == func.coalesce(expected, self.generated)
        changed = update(self.table).where(self.columns["id"] == bindparam("id"), unchanged).values(values)
        return changed.returning(*[self.columns[name] for name in TIMES] + [self.generated])

    def _versions(self) -> Rows:
        ids = Batch({"id": Text()}).table()
        return select(ids.c.id, self.generated).select_from(ids.join(self.table, self.columns["id"] == ids.c.id))

    def new(self, field: str, entities: Iterable[M]) -> list[dict[str, Any]]:
        """Return the attribute values of new aggregates, which may hold no related objects: only columns are stored.

        Raises:
            InvalidInputError: One is not of this kind, or holds related objects; names the field.
        """
        instances = self.attributes(field, entities)
        for relationship in self.model.__mapper__.relationships:
            name = relationship.key
            if any(instance.get(name) for instance in instances):
                raise InvalidInputError(
                    f"{self.name}.{name} holds related objects, which repositories do not store; add the {self.name} "
                    "to uow.session instead",
                    field=f"{self.name}.{name}",
                )
        return instances

    def lacking(self, instance: Mapping[str, Any]) -> list[str]:
        """Return which attributes a new aggregate lacks that the database gives."""
        return [name for name in (*TIMES, self.version_name) if instance.get(name) is None]

    def unlist(self, entity: M) -> None:
        """Move the deferred attributes of a new aggregate out of its `__dict__`, as reading one does."""
        for name in self.deferred:
            setattr(entity, unlisted(name), vars(entity).pop(name))

    def differ_unlisted(self, stored: M, entity: M) -> bool:
        """Return whether only deferred attributes have changed since it was read, which an update leaves alone."""
        read = vars(entity) | inspect(entity).committed_state
        return any(
            getattr(stored, unlisted(name)) != getattr(entity, unlisted(name), None) for name in self.deferred
        ) and all(vars(stored)[name] == read.get(name) for name in self.changed)

    def values(self, attributes: Mapping[str, Any]) -> dict[str, Any]:
        """Validate an aggregate's attributes and return the statement parameters, with defaults in place of None."""
        return {name: self.column(name, [attributes.get(name)])[0] for name in self.columns}

    def column(self, name: str, values: list[Any], owners: Sequence[object] = ()) -> list[Any]:
        """Validate the values of one attribute and return the statement parameters, the default in place of None."""
        default = self.defaults.get(name)
        if default is not None and None in values:
            values = [default if value is None else value for value in values]
        return self.checks[name].column(values, owners)


class Entries(Aggregate[M]):
    """The statements of a key-value table: a key, a value (bytes or JSON), and what the database gives."""

    def __init__(self, model: type[M]) -> None:
        super().__init__(model)
        self.key, self.value, *given = self.stored
        self.given: list[Column[Any]] = given
        """What the database gives: the times, and the version and expiry of those that have them."""
        self.created_at, self.updated_at, *_ = given
        self.is_json = isinstance(self.value.type, JSONB)
        self._field = f"{self.name}.{self.names[1]}"
        self._check_bytes = None if self.is_json else checks.of_column(self._field, self.value)
        self.batch = Batch({"key": Text(), "value": Text() if self.is_json else self.value.type})
        self.put = Statement(lambda: self.replacing(self._insert()).returning(*self.given))
        self.put_many = Statement(lambda: self.replacing(self.insert_many()).returning(*[self.key, *self.given]))

    def _insert(self) -> Insert:
        return insert(self.table).values(
            {self.key: bindparam("key", type_=Text), self.value: bindparam("value", type_=self.value.type)}
        )

    def insert_many(self, others: Mapping[Column[Any], ColumnElement[Any]] | None = None) -> Insert:
        """Insert the arrays `key` and `value` as rows, with the same values for all of them in `others`."""
        rows, same = self.batch.table(), others or {}
        value = cast(rows.c.value, self.value.type) if self.is_json else rows.c.value
        selected = select(*[rows.c.key, value, *same.values()])
        return insert(self.table).from_select([self.key, self.value, *same], selected)

    def replacing(self, statement: Insert, where: ColumnElement[bool] | None = None) -> Insert:
        """Add an ON CONFLICT clause that replaces the value of an existing key (PostgreSQL manual, INSERT)."""
        return statement.on_conflict_do_update(
            index_elements=[self.key], set_=self._replaced(statement.excluded), where=where
        )

    def _replaced(self, new: ReadOnlyColumnCollection[str, Any]) -> dict[Column[Any], ColumnElement[Any]]:
        return {self.value: new[self.value.name], self.updated_at: new.updated_at}

    def check_value(self, value: object) -> tuple[Any, Any]:
        """Validate a value; return the statement parameter, and the stored value, copied from the caller's."""
        if self._check_bytes is None:
            [text], [stored] = jsonb.write([value], self._field)
            return text, stored
        checked = self._check_bytes.one(value)
        return checked, checked

    def check_values(self, values: list[Any], keys: Sequence[object]) -> tuple[list[Any], list[Any]]:
        """Do the same for many; an error names the key."""
        if self._check_bytes is None:
            return written(values, self._field, keys)
        checked = self._check_bytes.column(values, keys)
        return checked, checked


def values_of(name: str, attributes: list[dict[str, Any]]) -> list[Any]:
    """Return one attribute of many aggregates, None where it is missing."""
    values: list[Any] = list(map(dict[str, Any].get, attributes, repeat(name)))
    return values


def written(values: list[Any], field: str, owners: Sequence[object]) -> jsonb.Written:
    """Return many JSON values as they are sent and as they will be read; an error says whose value it is."""
    try:
        return jsonb.write(values, field)
    except InvalidInputError:
        checks.raise_first(lambda value: jsonb.write([value], field), values, owners)
        raise


def values_by_key(rows: Sequence[Row]) -> dict[str, JSON]:
    """Return the JSON values of rows of key and value, by key."""
    return dict(zip([row[0] for row in rows], jsonb.read_all(row[1] for row in rows), strict=True))
