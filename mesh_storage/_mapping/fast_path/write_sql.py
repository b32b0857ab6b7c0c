"""Fast-path statements that insert, update and replace one or many objects of a mapped class."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from enum import IntEnum
from typing import Any, TypeAlias
from zlib import crc32

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import insert

from mesh_storage._adapters.sqlalchemy import dialect
from mesh_storage._mapping.column_codecs import NUMBER, numbered_rows
from mesh_storage._mapping.column_defaults import Columns, Names
from mesh_storage._mapping.criteria_cache import Bound, Expressions, Query, Rows, cached, with_arrays
from mesh_storage._mapping.model_info import ModelInfo
from mesh_storage._mapping.sql_aliases import internal
from mesh_storage._postgres.index_access import look_up
from mesh_storage._postgres.statement import IDENTITIES, Plan, Row, Statement
from mesh_storage.models.inspection import LIBRARY_OBJECTS

Sent: TypeAlias = dict[str, Any]
"""An object's encoded values, keyed by attribute name."""

_EXPECTED = internal("expected")
_CTID: sa.ColumnClause[Any] = sa.literal_column("ctid")
_INDEXES = sa.table("pg_index", *map(sa.column, ("indrelid", "indimmediate", "indkey")), schema="pg_catalog")
_ATTRIBUTES = sa.table("pg_attribute", *map(sa.column, ("attrelid", "attname", "attnum")), schema="pg_catalog")
_MAX_KEY_LOCKS = 256
"""Maximum number of keys that are locked with individual advisory locks.

A larger batch takes one advisory lock for the whole table, to avoid filling PostgreSQL's lock table.
"""
_LOCK_TABLE = Statement("SELECT pg_advisory_xact_lock(:table, 0)", table="integer")
_LOCK_KEYS = Statement(
    """
    SELECT pg_advisory_xact_lock_shared(:table, 0), pg_advisory_xact_lock(:table, hash) FROM unnest(:hashes) AS hash
    """,
    table="integer",
    hashes="integer[]",
)


class Deferrable(IntEnum):
    """Which of a table's unique or exclusion constraints are deferrable, and therefore unusable by `ON CONFLICT`."""

    NONE = 0
    OTHER = -1
    """The table has deferrable constraints, but the unique key that `put` uses is not deferrable."""
    KEY = -2


class WriteStatements:
    """Builds the statements that write a model's rows and return the written columns."""

    def __init__(self, model: ModelInfo[Any], columns: Columns) -> None:
        self._model = model
        self._set_by = columns
        self._numbers = {name: internal("value", number) for number, name in enumerate(model.columns)}
        # Use a lightweight `sa.table()`. With the mapped `Table`, SQLAlchemy would also write defaults for columns that
        # subclasses added.
        self._columns = {name: sa.column(column.name, column.type) for name, column in model.columns.items()}
        self._table = sa.table(model.table.name, *self._columns.values(), schema=model.table.schema)

    def insert(self, rows: Sequence[Sent], *, skip_existing: bool = False, by: Names = ()) -> Bound:
        """Return a statement that inserts the rows in the given order.

        If an attribute's default is known only to the server, either all rows or no rows must supply that attribute.
        `skip_existing` skips rows that violate a unique constraint. If `by` is given, only conflicts on the attributes
        in `by` are skipped.
        """
        many = len(rows) > 1
        in_all_rows = set(rows[0]).intersection(*rows)
        names = self._in_order(set(rows[0]).union(*rows) if many else in_all_rows)
        partial_names = tuple(name for name in names if name not in in_all_rows and name in self._set_by.fallbacks)

        def make() -> Query:
            source, values = self._input(names, many=many, flags=partial_names)
            values |= {
                name: sa.case((source.c[self._flag(name)], values[name]), else_=self._set_by.fallbacks[name])
                for name in partial_names
            }
            # Insert an explicit NULL, as a Session does. Otherwise, the server could apply a default that the model
            # does not declare.
            nulls = {name: sa.null() for name in self._set_by.null_if_missing if self._model.columns[name].nullable}
            values = nulls | self._set_by.defaults.in_sql | self._set_by.constants | values
            columns = {self._columns[name]: value for name, value in values.items()}
            added = insert(self._table)
            if many:
                added = added.from_select([*columns], sa.select(*columns.values()).select_from(source))
            else:
                added = added.values(columns)
            # If a library column is known to be NULL, put a literal NULL in RETURNING instead of the column's name.
            # Nodes can then be inserted even if a migration has not yet added the table's newest column.
            returned = [
                sa.null().label(None)
                if column in LIBRARY_OBJECTS and name not in values and column.server_default is None
                else self._columns[name]
                for name, column in self._model.columns.items()
            ]
            if skip_existing:
                added = added.on_conflict_do_nothing(None, [self._columns[name] for name in by] or None)
            return self._model.query(added.returning(*returned), writes=True, of_arrays=many)

        query = cached((self, "insert", names, partial_names, many, skip_existing, by), make)
        flags = {self._flag(name): [name in row for row in rows] for name in partial_names}
        return query.bound(self._parameters(names, rows, many=many) | flags)

    def update(self, key: Sequence[Any], values: Sent, expected: object) -> Bound:
        """Return an UPDATE for the row with the given primary key.

        If `expected` is given, the row must also have that version. If there are no values to write, the statement only
        selects the row.
        """
        model = self._model
        names = self._in_order(values)
        version = None if expected is None else self._set_by.version

        def make() -> Query:
            condition = self._as_own(model.selected.where(model.has_key).whereclause)
            if version is not None:
                sent = model.values[version].received(sa.bindparam(_EXPECTED, type_=model.values[version].sent_as))
                condition &= ~_differs(self._columns[version], sent)
            if not names:
                return self._query(sa.select(*self._columns.values()).where(condition), many=False)
            _, assigned = self._input(names, many=False)
            return self._query(self._build_update(assigned).where(condition), many=False)

        parameters = self._parameters(names, [values], many=False) | model.key(key)
        if version is not None:
            parameters[_EXPECTED] = model.values[version].send(expected)
        return cached((self, "update", names, version), make).bound(parameters)

    def update_matching(
        self, criteria: Sequence[Any], values: Sent, expressions: Mapping[str, Any], *, returns_keys: bool
    ) -> Bound:
        """Return an UPDATE that sets the matching rows' attributes to the given values and SQL expressions."""
        model = self._model
        names = self._in_order(values)
        given = Expressions(criteria, list(expressions.values()), order_field="values")

        def make() -> Query:
            conditions = given.conditions(model.selected)
            _, sent = self._input(names, many=False)
            assigned = self._set_by.renewed.in_sql | sent
            assigned |= dict(zip(expressions, map(with_arrays, given.order), strict=True))
            columns = {model.columns[name]: value for name, value in assigned.items()}
            # Set each column that has an `onupdate` to itself. SQLAlchemy would otherwise apply the `onupdate` of
            # columns that a subclass added to the table.
            kept_as_is = {column: column for column in model.table.columns if column.onupdate is not None}
            update = sa.update(model.table).where(*conditions).values(kept_as_is | columns)
            plan = Plan.FORCED if not expressions and model.is_keyed(given.criteria) else Plan.FREE
            return model.writing(update, given.form, returns_keys=returns_keys, plan=plan)

        query = given.kept((self, "update_matching", names, tuple(expressions), returns_keys), make)
        return query.bound(self._parameters(names, [values], many=False) | {IDENTITIES: None}, given.form)

    def compare(self, rows: Sequence[Sent], by: Names) -> Bound:
        """Return a query that looks up stored rows by the unique key `by` and compares them with the input rows.

        Each result row includes the number of its input row, and a flag that is true if any non-key attribute differs.
        The result also has one extra row for each deferrable constraint. The row number of an extra row is a negative
        `Deferrable` value.
        """
        known, names = self._split(rows[0], by)

        def make() -> Query:
            source, values = self._input(known + names, many=True)
            differs = sa.or_(sa.false(), *(_differs(self._model.columns[name], values[name]) for name in names))
            columns = [*self._model.columns.values(), differs.label(internal("differs")), source.c[NUMBER]]
            selected = self._join_stored(source, values, by, columns)
            return self._model.query(self._with_deferrable_check(selected, by), writes=True, of_arrays=True)

        return cached((self, "compare", by, known, names), make).bound(self._parameters(known + names, rows, many=True))

    def lock_keys(self, keys: Collection[object]) -> Bound:
        """Return a statement that takes advisory locks on the given values of a deferrable unique key.

        The locks make concurrent `put` calls for the same key run one at a time.
        """
        table = {"table": crc32(self._model.table.fullname.encode()) >> 1}
        if len(keys) > _MAX_KEY_LOCKS:
            return _LOCK_TABLE, table
        return _LOCK_KEYS, {**table, "hashes": sorted({crc32(repr(key).encode()) >> 1 or 1 for key in keys})}

    def lock(self, compared: Sequence[Row]) -> Bound:
        """Return a statement that only takes the locks of `replace`."""
        model = self._model
        keys = (zip(model.keys, key, strict=True) for key in model.identities(compared))
        return self.replace(
            [{name: model.values[name].send(part) for name, part in key} for key in keys], model.keys, ()
        )

    def replace(self, rows: Sequence[Sent], by: Names, compared: Sequence[Row]) -> Bound:
        """Return an UPDATE that overwrites the stored rows found by `compare`.

        The statement locks the rows in primary key order. Each updated row is returned with the number of its input
        row.
        """
        (known, names) = self._split(rows[0], by)
        model = self._model

        def make() -> Query:
            source, values = self._input(known + names, many=True)
            keys = [model.columns[name].label(internal("key", number)) for number, name in enumerate(model.keys)]
            given = [source.c[NUMBER], *(values[name].label(self._numbers[name]) for name in names)]
            stored = self._join_stored(source, values, by, [*given, *keys])
            if model.is_library_table:
                # If a row was updated while this statement waited for it, its new `ctid` is not visible yet. The row
                # then stays locked, and `put` replaces it in its next round.
                found = stored.order_by(*(stored.selected_columns[key.name] for key in keys)).subquery()
                is_found = model.ties[0] == found.c[keys[0].name]
                lock = sa.select(*found.c, _CTID.label(internal("place"))).where(is_found)
                locking = look_up(found, lock.with_for_update(key_share=True))
                number, *locked = locking.subquery(internal("locked")).c
                key_matches = [_CTID == locked[-1]]
            else:
                locking = stored.order_by(*keys).with_for_update(of=model.table, key_share=True)
                number, *locked = locking.subquery(internal("locked")).c
                key_matches = [
                    self._columns[name] == key for name, key in zip(model.keys, locked[len(names) :], strict=True)
                ]
            if not names:
                return model.query(locking, writes=True, of_arrays=True)
            replaced = self._build_update(dict(zip(names, locked, strict=False)), number).where(*key_matches)
            return self._query(replaced, many=True)

        parameters = self._parameters(known + names, rows, many=True) | {IDENTITIES: model.identities(compared)}
        return cached((self, "replace", by, known, names), make).bound(parameters)

    def _with_deferrable_check(self, selected: sa.Select[Any], by: Names) -> Any:
        """Extend a query to return one extra row for each deferrable constraint of the table.

        The constraints are read from the system catalog, because the model may not declare all of them.
        """
        table = self._model.table
        if LIBRARY_OBJECTS.issuperset([*table.columns, *table.constraints]):
            return selected
        name = sa.literal(dialect().identifier_preparer.format_table(table).replace("%%", "%"), sa.Text)
        is_of_table = _ATTRIBUTES.c.attrelid == _INDEXES.c.indrelid
        is_other = _ATTRIBUTES.c.attname.not_in([sa.literal(self._model.columns[key_name].name) for key_name in by])
        has_other_column = sa.exists().where(is_of_table, is_other, _ATTRIBUTES.c.attnum == sa.any_(_INDEXES.c.indkey))
        kind = sa.case(
            (has_other_column, sa.literal_column(str(Deferrable.OTHER.value), sa.Integer)),
            else_=sa.literal_column(str(Deferrable.KEY.value), sa.Integer),
        )
        nulls = [sa.null().label(None) for _ in selected.selected_columns[1:]]
        deferrable = _INDEXES.c.indrelid == sa.func.to_regclass(name), ~_INDEXES.c.indimmediate
        return sa.union_all(selected, sa.select(*nulls, kind).select_from(_INDEXES).where(*deferrable))

    def _flag(self, name: str) -> str:
        """Return the name of the boolean input column that marks which rows have a value for an attribute."""
        return f"{self._numbers[name]}_given"

    def _split(self, row: Sent, by: Names) -> tuple[Names, Names]:
        """Return the names of a row's key attributes that are not None, and the names of its non-key attributes."""
        return tuple(name for name in by if row[name] is not None), self._in_order(row.keys() - by)

    def _join_stored(self, source: Any, values: Mapping[str, Any], by: Names, columns: list[Any]) -> Rows:
        """Return a query that selects `columns` for each input row that has a stored row with the same key `by`."""
        # A comparison with None is rendered as IS NULL.
        key = {self._model.columns[name]: values.get(name) for name in by}
        selected = self._model.selected.with_only_columns(*columns)
        if self._model.is_library_table:
            return look_up(source, self._model.where_equal(selected, key))
        return selected.join_from(
            self._model.table, source, sa.and_(*(column == value for column, value in key.items()))
        )

    def _build_update(self, values: Mapping[str, Any], *also_returned: Any) -> sa.Update:
        renewed = {name: self._as_own(value) for name, value in self._set_by.renewed.in_sql.items()}
        assigned = {self._columns[name]: value for name, value in {**renewed, **values}.items()}
        returned: list[sa.ColumnElement[Any]] = [*self._columns.values(), *also_returned]
        return sa.update(self._table).values(assigned).returning(*returned)

    def _as_own(self, expression: Any) -> Any:
        """Rewrite an expression to use the columns of the lightweight `sa.table()` instead of the mapped table."""
        columns = {column: self._columns[name] for name, column in self._model.columns.items()}
        traverse: Any = sa.sql.visitors.replacement_traverse
        return traverse(expression, {}, columns.get)

    def _input(self, names: Names, *, many: bool, flags: Names = ()) -> tuple[Any, dict[str, Any]]:
        """Return a table expression for the input rows, and an SQL expression for each attribute.

        If `many` is false, the attribute expressions are bind parameters and do not use the table expression.
        """
        values = self._model.values
        columns = {self._numbers[name]: values[name] for name in names}
        source = numbered_rows(columns, map(self._flag, flags))
        sent: Any = (
            source.c if many else {name: sa.bindparam(name, type_=column.sent_as) for name, column in columns.items()}
        )
        return source, {name: values[name].received(sent[self._numbers[name]]) for name in names}

    def _parameters(self, names: Names, rows: Sequence[Sent], *, many: bool) -> dict[str, Any]:
        """Return the bind parameters that hold the values of the input rows.

        The `IDENTITIES` entry, which lists the primary keys of affected rows, is empty. A caller that updates existing
        rows must replace that entry.
        """
        if not many:
            return {IDENTITIES: (), **{self._numbers[name]: rows[0][name] for name in names}}
        columns = {self._numbers[name]: [row.get(name) for row in rows] for name in names}
        # Send an all-NULL column as an empty array, because psycopg cannot infer its type. `unnest` pads the column
        # with NULLs.
        arrays = {name: [] if column.count(None) == len(column) else column for name, column in columns.items()}
        return {IDENTITIES: (), NUMBER: list(range(len(rows))), **arrays}

    def _query(self, statement: Any, *, many: bool) -> Query:
        plan = Plan.FORCED if many else Plan.ONE_ROW
        return self._model.query(statement, writes=True, of_arrays=many, plan=plan, returned=self._model.identities)

    def _in_order(self, names: Collection[str]) -> Names:
        return tuple(filter(names.__contains__, self._numbers))


def _differs(column: Any, value: Any) -> sa.ColumnElement[bool]:
    """Return an SQL condition that is true if a column and a value differ when both are cast to text.

    The json type has no equality operator. Equality on citext ignores case, and equality on numeric ignores trailing
    zeros.
    """
    return sa.cast(column, sa.Text).is_distinct_from(sa.cast(value, sa.Text))
