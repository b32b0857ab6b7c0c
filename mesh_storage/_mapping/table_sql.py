"""Basic SQL statements and validation for each model, shared by the sync and async repositories."""

from collections.abc import Iterable, Sequence
from functools import cached_property
from typing import Any

from sqlalchemy.dialects.postgresql import JSONB

from mesh_storage._mapping import validation
from mesh_storage._mapping.row_loader import Loader
from mesh_storage._postgres import jsonb
from mesh_storage._postgres.statement import InsertTemplate, Plan, Row, Statement
from mesh_storage._util.nested_sizes import CallTooLargeError
from mesh_storage.errors import InvalidInputError
from mesh_storage.models import JSON
from mesh_storage.models.base import Base
from mesh_storage.models.inspection import attribute_names, columns_of, table_of

# Use `clock_timestamp()`, because `now()` returns the transaction's start time. The call is wrapped in a subquery, so
# that it is evaluated only once per statement. Citus also accepts the subquery form in an UPDATE.
CLOCK_TIMESTAMP = "(SELECT clock_timestamp())"


class TableStatements[M: Base]:
    """The basic SQL statements and the row loader for one model."""

    def __init__(self, model: type[M]) -> None:
        self.model = model
        self.name = model.__name__
        self.table = table_of(model)
        self.stored = columns_of(model)
        """The model's columns, in table order."""
        self.columns = ", ".join(column.name for column in self.stored)
        self.names = attribute_names(model)
        key = self.table.primary_key.columns[0]
        self.key_name = self.names[self.stored.index(key)]
        self.check_key = validation.of_key(f"{self.name}.{self.key_name}", key)
        rows = f"FROM {self.table.name} WHERE {key.name}"
        self.select = Statement(f"SELECT {self.columns} {rows} = :key", plan=Plan.ONE_ROW)
        self.select_many = Statement(f"SELECT {self.columns} {rows} = ANY(:key)", key="text[]", planned_by_length=True)
        self.delete = Statement(f"DELETE {rows} = :key", plan=Plan.ONE_ROW)
        self.count = Statement(f"SELECT count(*) FROM {self.table.name}")
        self.page = Statement(
            f"SELECT {self.columns} {rows} > :after ORDER BY {key.name} LIMIT :limit",
            plan=Plan.PAGE,
            limit="integer",
        )
        self.slice = self._build_slice(f"{rows} > '' ORDER BY {key.name}")

    def _build_slice(self, in_order: str) -> Statement:
        sql = f"SELECT {self.columns} {in_order} LIMIT :limit OFFSET :offset"
        return Statement(sql, plan=Plan.LISTING, limit="integer", offset="bigint")

    @cached_property
    def load(self) -> Loader[M]:
        """The model's row loader.

        The loader is created lazily, because generating its code takes as long as the rest of the model's setup.
        """
        return Loader(self.model)

    def attributes(self, field: str, entities: Iterable[M]) -> list[dict[str, Any]]:
        """Return the `__dict__` of each object. Raises the same errors as `attributes_of`."""
        return attributes_of(self.model, field, validation.many(field, entities))


class KeyValueStatements[M: Base](TableStatements[M]):
    """SQL statements for a table that has a key, a bytes or JSON value, and database-generated columns."""

    def __init__(self, model: type[M], also_replaced: str = "") -> None:
        """Build the statements. `also_replaced` lists extra SET assignments for a put that replaces an entry."""
        super().__init__(model)
        key, value, self._generated = self.columns.split(", ", 2)
        self._field = f"{self.name}.{self.names[1]}"
        is_json = isinstance(self.stored[1].type, JSONB)
        self._kind = "jsonb" if is_json else "bytea"
        self._check_bytes = None if is_json else validation.of_column(self._field, self.stored[1])
        replaced = f"{value} = excluded.{value}, updated_at = excluded.updated_at{also_replaced}"
        self._replacing = f"ON CONFLICT ({key}) DO UPDATE SET {replaced}"
        insert = f"INSERT INTO {self.table.name} AS entry ({key}, {value})"
        self.upsert_many = f"""
            {insert} SELECT input.key, input.value::{self._kind} FROM unnest(:key, :value) AS input (key, value)
            {self._replacing}
        """
        self.put = Statement(
            f"{insert} VALUES (:key, :value) {self._replacing} RETURNING {self._generated}", value=self._kind
        )
        self.update = self._build_update(also_replaced)
        self.put_many = self.of_many(f"{self.upsert_many} RETURNING {key}, {self._generated}")
        self.put_rows = InsertTemplate(
            insert, f":key, CAST(:value AS {self._kind})", f"{self._replacing} RETURNING {key}, {self._generated}"
        )
        """The variant of `put_many` for a distributed table."""

    def _build_update(self, also_set: str = "", condition: str = "true") -> Statement:
        key, value, _ = self.columns.split(", ", 2)
        return Statement(
            f"""
            UPDATE {self.table.name} SET {value} = :value, updated_at = {CLOCK_TIMESTAMP}{also_set}
            WHERE {key} = :key AND {condition} RETURNING {self._generated}
            """,
            plan=Plan.ONE_ROW,
            value=self._kind,
            expected_version="bigint",
        )

    def of_many(self, sql: str) -> Statement:
        """Return a statement whose `:key` and `:value` parameters are arrays. JSON values are passed as text."""
        return Statement(sql, key="text[]", value="text[]" if self._check_bytes is None else "bytea[]", ttl="interval")

    def check_value(self, value: object) -> tuple[Any, Any]:
        """Validate a value, and return its statement parameter and a copy of the value as it will be stored."""
        if self._check_bytes is None:
            [text], [stored] = jsonb.write([value], self._field)
            return text, stored
        checked = self._check_bytes.one(value)
        return checked, checked

    def check_values(self, values: list[Any], keys: Sequence[object]) -> tuple[list[Any], list[Any]]:
        """Like `check_value`, but for many values. An error names the key of the invalid value."""
        if self._check_bytes is None:
            return written(values, self._field, keys)
        checked = self._check_bytes.column(values, keys)
        return checked, checked


def attributes_of(model: Any, field: str, entities: list[Any]) -> list[dict[str, Any]]:
    """Return the `__dict__` of each object, bypassing instrumented attribute access, which is 5 times slower.

    No attributes need to be loaded, so reading `__dict__` directly is safe.

    Raises:
        InvalidInputError: An object is not an instance of `model`, or belongs to a subclass with additional columns.
            The error names the field.
    """
    kinds: set[type] = {type(entity) for entity in entities}
    for kind in kinds:
        if not issubclass(kind, model):
            raise InvalidInputError(f"a {model.__name__} is required, not {kind.__name__}", field=field)
        if (
            kind is not model
            and model.__mapper__.polymorphic_on is None
            and len(columns_of(kind)) > len(columns_of(model))
        ):
            raise InvalidInputError(
                f"a {kind.__name__} has additional columns, which this repository does not store; use "
                f"uow.repository({kind.__name__}) or uow.session instead",
                field=field,
            )
    return [entity.__dict__ for entity in entities]


def values_of(name: str, attributes: list[dict[str, Any]]) -> list[Any]:
    """Return the value of one attribute for each object, or None where the attribute is not set."""
    return [values.get(name) for values in attributes]


def written(values: list[Any], field: str, owners: Sequence[object]) -> jsonb.Written:
    """Encode JSON values, and return the encoded strings together with decoded copies.

    If a value is invalid, the error names the key or object in `owners` that the value belongs to.
    """
    try:
        return jsonb.write(values, field)
    except CallTooLargeError:
        raise
    except InvalidInputError:
        validation.raise_first(lambda value: jsonb.write([value], field), values, owners)
        raise


def values_by_key(rows: Sequence[Row]) -> dict[str, JSON]:
    """Convert (key, jsonb) rows into a dict of decoded JSON values."""
    return dict(zip([key for key, _ in rows], jsonb.read_all(value for _, value in rows), strict=True))
