"""Compile the INSERT, UPDATE and DELETE that a flush would send for a row, once for each set of written columns.

Parameters have the same casts and conversions as in a flush, so the server stores the same values. A statement has a
RETURNING clause only if there is a generated value, because reading a row needs a privilege and passes a policy.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from copy import copy
from functools import cache, lru_cache, partial
from itertools import repeat
from typing import Any

import sqlalchemy as sa

from mesh_storage._adapters.sqlalchemy import dialect, find_bind_processor
from mesh_storage._adapters.sqlalchemy.flush import list_dataclass_defaults
from mesh_storage._mapping.column_codecs import internal, reader
from mesh_storage._mapping.criteria_cache import Query, compile_text
from mesh_storage._mapping.model_info import has_canonical_form
from mesh_storage._mapping.precompiled_writes.plain_models import PlainModel, is_fetched
from mesh_storage._postgres import jsonb
from mesh_storage._postgres.statement import MAX_PREPARED_ROWS, Numbered, Plan, Statement, rename_parameters

MAX_INSERTED_ROWS = 1000
MAX_INSERTED_VALUES = 32_700
"""These are SQLAlchemy's limits for one INSERT, so a statement-level trigger fires as often as in a flush."""
_MAX_CACHED = 1000
_JSON_CONTAINERS = {dict, list}


def is_plain_json(column: sa.Column[Any], values: Iterable[object]) -> bool:
    """Return whether these are dicts and lists for a JSON column. Binding validates them if they are small."""
    return _is_json(column) and all(type(value) in _JSON_CONTAINERS for value in values)


@cache
def _is_json(column: sa.Column[Any]) -> bool:
    return isinstance(column.type.dialect_impl(dialect()), sa.JSON)


class Parameter:
    """The placeholder for one value of each row."""

    def __init__(self, name: str, label: str, column: Any, attribute: str | None) -> None:
        self.name = name
        self.label = label
        """The name that a flush gives the parameter, and that a statement listener may look up."""
        self.column = column
        self.attribute = attribute
        """The attribute that shows the value, or None if the model does not map the column."""
        self.placeholder = sa.bindparam(name, type_=column.type)
        self._process = find_bind_processor(column.type)

    def encode(self, values: list[Any]) -> Sequence[Any]:
        """Return the values to pass to psycopg."""
        if self._process is None:
            return values
        # Small JSON values are encoded together, which is faster. Large ones are left to psycopg, which encodes one at
        # a time, and so never holds the strings of all of them.
        if is_plain_json(self.column, values) and (written := jsonb.write_small(values)):
            return written.texts
        return [self._process(value) for value in values]


class RowStatement:
    """A write of one row, and the sources of its values."""

    statement: Statement

    def __init__(self, plain: PlainModel) -> None:
        self.model = plain.model
        self._attributes = {column: name for name, column in plain.model.columns.items()}
        self._constants: Mapping[str, Any] = {}
        self.assigned: list[Parameter] = []
        """The parameters whose values come from attributes."""
        self.defaults: list[Parameter] = []
        """The parameters whose values come from a column's default in Python."""
        self.default_functions: list[Callable[[None], Any]] = []
        """For each of `defaults`, the function that returns its value. It gets None as its execution context."""
        self.version: Parameter | None = None
        """The parameter for the new version, if the model generates it in Python."""
        self.conditions: list[Parameter] = []
        """The parameters that find the row: its primary key, and then any expected version."""
        self.returned: dict[str, Callable[[Any], Any] | None] = {}
        """The attributes in the RETURNING clause, each with the function that converts its value."""
        self.matched_keys: tuple[str, ...] = ()
        """The key attributes that are returned only to pair each result with its row. The caller's values are kept."""

    def bind(self, values: dict[Parameter, list[Any]], count: int) -> list[Sequence[Any]]:
        """Return the parameter values of each row, in the order of the placeholders."""
        columns: dict[str, Iterable[Any]] = {name: repeat(value, count) for name, value in self._constants.items()}
        for parameter, column in values.items():
            columns[parameter.name] = parameter.encode(column)
        ordered = self.statement.numbered.values(columns)
        if not ordered:  # The statement has no parameters, as when every column gets its default on the server.
            return [()] * count
        return list(zip(*ordered, strict=True))

    def _create_parameter(self, kind: str, column: Any, prefix: str = "") -> Parameter:
        # A column's own name could be that of another parameter, or contain a character such as `%`.
        position = list(self.model.table.c.keys()).index(column.key)
        return Parameter(internal(kind, position), prefix + column.key, column, self._attributes.get(column))

    def _bind_attribute(self, column: Any) -> Any:
        self.assigned.append(self._create_parameter("value", column))
        return self.assigned[-1].placeholder

    def _bind_new_version(self, column: Any) -> Any:
        self.version = self._create_parameter("value", column)
        return self.version.placeholder

    def _apply_default(self, column: Any, default: Any) -> Any:
        """Return a default's SQL, whose result the statement then returns, or else a placeholder for its value."""
        if default.is_clause_element:
            self._add_to_returning(column)
            return default.arg.self_group()
        self.defaults.append(self._create_parameter("value", column))
        self.default_functions.append(default.arg if default.is_callable else lambda _: default.arg)
        return self.defaults[-1].placeholder

    def _add_to_returning(self, column: Any) -> None:
        if column in self._attributes:
            self.returned[self._attributes[column]] = reader(column.type)

    def _build_row_conditions(self, prefix: str = "", *, compares_version: bool) -> list[Any]:
        mapper = self.model.mapper
        columns: list[Any] = list(mapper.primary_key)
        if compares_version:
            columns.append(mapper.version_id_col)
        self.conditions = [self._create_parameter("old", column, prefix) for column in columns]
        return [parameter.column == parameter.placeholder for parameter in self.conditions]

    def _render(self, element: Any) -> str:
        """Compile SQL, and keep the values of the parameters that SQL defaults have brought along."""
        kind = {"binary": False, "writes": True, "of_arrays": False, "returned": None}
        query = Query(element, self.model.table.name, plan=Plan.FREE, **kind)
        parameters = (*self.assigned, *self.defaults, *self.conditions, self.version)
        own = {parameter.name: parameter for parameter in parameters if parameter}
        _, values = query.bound({})
        self._constants = {name: value for name, value in values.items() if name not in own}
        taken = set(values)
        for parameter in own.values():
            if parameter.label.isidentifier() and parameter.label not in taken:
                parameter.name = parameter.label
                taken.add(parameter.label)
        return rename_parameters(query.statement.sql, {name: parameter.name for name, parameter in own.items()})

    def _create_statement(self, sql: str, element: Any, plan: Plan = Plan.FORCED) -> Statement:
        statement = compile_text(sql, self.model.table.name, self._limit_plan(plan))
        statement.compile_element = cache(partial(element.compile, dialect=dialect()))
        return statement

    def _limit_plan(self, plan: Plan) -> Plan:
        """Leave the plan to PostgreSQL for an application's table, whose indexes the library does not know."""
        return plan if self.model.is_library_table else Plan.FREE


class Insert(RowStatement):
    """The INSERT for rows that have values for the attributes `given`."""

    def __init__(self, plain: PlainModel, given: frozenset[str], *, is_for_many: bool) -> None:
        super().__init__(plain)
        model = self.model
        mapper = model.mapper
        values = self._choose_values(given)
        self.has_generated_key = not self.returned.keys().isdisjoint(model.keys)
        # Like a flush, join rows only if they use a default key or a SQL default, and each result can find its row.
        omitted = (column for name, column in model.columns.items() if name not in given)
        has_defaults = any(column.primary_key or _has_sql_default(column) for column in omitted)
        can_join = bool(values) and (not self.returned or self._can_match_results())
        self.takes_many_rows = is_for_many and has_defaults and can_join
        if self.takes_many_rows and self.returned and not self.has_generated_key:
            self.matched_keys = model.keys
            for column in mapper.primary_key:
                self._add_to_returning(column)
        self._compile_parts(values)

    def _choose_values(self, given: frozenset[str]) -> dict[Any, Any]:
        """Return the SQL for each column that the statement lists."""
        model = self.model
        mapper = model.mapper
        dataclass_defaults = list_dataclass_defaults(mapper)
        values: dict[Any, Any] = {}
        for column in model.table.c:
            if column is mapper.version_id_col and mapper.version_id_generator:
                values[column] = self._bind_new_version(column)
            elif self._attributes.get(column) in given:
                values[column] = self._bind_attribute(column)
            elif column in dataclass_defaults:
                values[column] = self._apply_default(column, sa.ColumnDefault(dataclass_defaults[column]))
            elif column.default is not None and not column.default.is_sequence:
                values[column] = self._apply_default(column, column.default)
            elif column.default is not None and not column.default.optional:
                values[column] = column.default.next_value()
                self._add_to_returning(column)
            elif column.server_default is not None or column.primary_key:  # The server fills in the omitted column.
                self._add_to_returning(column)
        return values

    def _can_match_results(self) -> bool:
        """Return whether each row that an INSERT of several rows returns can be paired with its object."""
        model = self.model
        if not self.has_generated_key:
            return all(_identifies_result(column) for column in model.mapper.primary_key)
        # The server generates the keys, which tell the order of the rows only if they are ascending integers.
        key: Any = model.table.autoincrement_column
        if len(model.keys) > 1 or key is None or not isinstance(key.type, sa.Integer):
            return False
        sequence = key.identity or key.default
        if sequence is None:
            return key.server_default is None
        if not isinstance(sequence, (sa.Identity, sa.Sequence)):
            return False
        return (sequence.increment or 1) > 0 and not sequence.cycle

    def _compile_parts(self, values: dict[Any, Any]) -> None:
        """Compile the INSERT of one row in three parts, so that `repeat_row` can repeat the middle one."""
        quoting = dialect().identifier_preparer
        model = self.model
        if not values:
            # If the server fills in every column, there is nothing to list, but VALUES needs at least one column.
            values = {model.mapper.primary_key[0]: sa.literal_column("DEFAULT")}
        names = ", ".join(quoting.format_column(column) for column in values)
        returned = ", ".join(quoting.format_column(model.columns[name]) for name in self.returned)
        self._head = f"INSERT INTO {quoting.format_table(model.table)} ({names}) VALUES "
        self._row = self._render(sa.tuple_(*values.values()))
        self._tail = f" RETURNING {returned}" if returned else ""
        self.statement = self._create_statement(
            self._head + self._row + self._tail, sa.insert(model.table).values(values)
        )

    @lru_cache(maxsize=64)  # noqa: B019 - the limit bounds the instances that this keeps alive
    def repeat_row(self, count: int) -> Statement:
        """Return the statement for several rows, whose parameter values follow each other."""
        single = self.statement.numbered
        # The parts have psycopg's placeholders and escapes, which the `%` operator understands too.
        rows = (
            self._row % {name: f"${number}" for number, name in enumerate(single.names, 1 + row * len(single.names))}
            for row in range(count)
        )
        sql = self._head % {} + ", ".join(rows) + self._tail % {}
        # Listeners see the names that SQLAlchemy gives the parameters of such a statement. NUL cannot occur in SQL.
        template = rename_parameters(self._row.encode(), {name: f"{name}__\0" for name in single.names})
        named_rows = [template.replace("\0", str(row)) for row in range(count)]
        names = [f"{name}__{row}" for row in range(count) for name in single.names]
        statement = copy(self.statement)
        statement.sql = (self._head + ", ".join(named_rows) + self._tail).encode()
        statement.numbered = Numbered(sql.encode(), tuple, single.formats * count, names)
        statement.joins_rows = True
        statement.is_reused = count <= MAX_PREPARED_ROWS or count == MAX_INSERTED_ROWS  # Other counts rarely recur.
        return statement


def _identifies_result(key: Any) -> bool:
    """Return whether a key column that has a value in Python can pair a returned row with its object."""
    is_comparable = has_canonical_form(key.type) or type(key.type) in (sa.Uuid, sa.UUID)
    has_own_value = not getattr(key.default, "is_scalar", False) and key.server_default in (None, key.identity)
    descends = (getattr(key.identity or key.default, "increment", None) or 1) < 0  # A flush then never joins rows.
    return is_comparable and has_own_value and not descends


def _has_sql_default(column: Any) -> bool:
    return column.server_default is not None or getattr(column.default, "is_clause_element", False)


class Update(RowStatement):
    """The UPDATE for a row whose attributes `changed` have new values."""

    def __init__(self, plain: PlainModel, changed: frozenset[str]) -> None:
        super().__init__(plain)
        mapper = self.model.mapper
        self.expired: list[str] = []
        """The attributes that have to be read again after the UPDATE."""
        self.returned_early = plain.returned_early.difference(changed)
        values: dict[Any, Any] = {}
        for column in self.model.table.c:
            if column is mapper.version_id_col and mapper.version_id_generator:
                values[column] = self._bind_new_version(column)
            elif self._attributes.get(column) in changed:
                values[column] = self._bind_attribute(column)
            elif column.onupdate is not None:
                values[column] = self._apply_default(column, column.onupdate)
            elif is_fetched(column, self.model) and column in self._attributes:
                self.expired.append(self._attributes[column])
            elif column.server_onupdate is not None or column is mapper.version_id_col:
                self._add_to_returning(column)
        prefix = f"{self.model.table.fullname.replace('.', '_')}_"
        conditions = self._build_row_conditions(prefix, compares_version=mapper.version_id_col is not None)
        update = sa.update(self.model.table).where(*conditions).values(values)
        if self.returned:
            update = update.returning(*(self.model.columns[name] for name in self.returned))  # pyright: ignore[reportUnknownVariableType]
        # If the UPDATE sets a foreign key, the server also runs a query that checks it. That query is planned
        # separately, and needs the planner settings whenever that happens.
        has_checks = any(column.foreign_keys for column in values)
        self.statement = self._create_statement(
            self._render(update), update, Plan.FORCED if has_checks else Plan.ONE_ROW
        )


class Delete(RowStatement):
    """The DELETE for a row."""

    def __init__(self, plain: PlainModel, *, compares_version: bool) -> None:
        super().__init__(plain)
        conditions = self._build_row_conditions(compares_version=compares_version)
        delete = sa.delete(self.model.table).where(*conditions)
        self.statement = self._create_statement(self._render(delete), delete)


compile_insert = lru_cache(_MAX_CACHED)(Insert)
compile_update = lru_cache(_MAX_CACHED)(Update)
compile_delete = lru_cache(_MAX_CACHED)(Delete)
