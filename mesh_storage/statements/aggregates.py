"""The kinds of aggregates: their statements and validation, shared by the sync and asyncio repositories."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from itertools import repeat
from typing import Any, Generic, TypeAlias

from sqlalchemy import (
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
    select,
)
from sqlalchemy.dialects.postgresql import JSONB, Insert, insert
from sqlalchemy.sql.base import ReadOnlyColumnCollection

from mesh_storage.errors import InvalidInputError
from mesh_storage.models import JSON
from mesh_storage.models.base import attribute_names, columns_of, table_of
from mesh_storage.postgres import jsonb
from mesh_storage.postgres.batch import Batch
from mesh_storage.postgres.statement import Row, Statement
from mesh_storage.statements import checks
from mesh_storage.statements.loading import Loader, M

LIMIT = bindparam("limit", type_=Integer)
Rows: TypeAlias = Select[*tuple[Any, ...]]
"""A select of any columns."""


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
        """Return the `__dict__` of each aggregate; raises as `attributes_of`."""
        return attributes_of(self.model, field, checks.many(field, entities))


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


def attributes_of(model: type[M], field: str, entities: list[M]) -> list[dict[str, Any]]:
    """Return the `__dict__` of each object: there is nothing to load, and instrumented access is 5 times slower.

    Raises:
        InvalidInputError: One is not of this class, or has more columns; names the field.
    """
    for kind in set(map(type, entities)):
        if not issubclass(kind, model):
            raise InvalidInputError(f"a {model.__name__} is required, not {kind.__name__}", field=field)
        if len(columns_of(kind)) > len(columns_of(model)):
            raise InvalidInputError(
                f"a {kind.__name__} has columns of its own, which this repository does not store; give it to "
                f"uow.repository({kind.__name__}) or uow.session instead",
                field=field,
            )
    return list(map(vars, entities))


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
