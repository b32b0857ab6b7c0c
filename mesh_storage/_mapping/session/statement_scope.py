"""Tell which rows and columns a statement concerns, and thereby which objects of a Session."""

from collections.abc import Collection, Sequence
from functools import cache
from typing import Any, Protocol

from sqlalchemy import Column, Join, Select
from sqlalchemy.orm import LoaderCriteriaOption, Mapper, ORMExecuteState
from sqlalchemy.orm.attributes import instance_state

from mesh_storage._adapters.sqlalchemy import (
    get_cache_key,
    options_of,
    populates_existing,
)
from mesh_storage._mapping.column_codecs import stored_type
from mesh_storage._mapping.criteria_cache import cached
from mesh_storage._mapping.mutation_tracking import is_mutable_type
from mesh_storage._mapping.read_columns import ReadColumns, list_read_columns, list_read_tables
from mesh_storage._postgres.statement import IDENTITIES, Identity, Parameters, Statement


class Catalog(Protocol):
    """The facts about tables that only the server knows, not their models. See `aio/_session/flusher.py`."""

    def list_derived_columns(self, tables: frozenset[str]) -> frozenset[str] | None: ...
    def has_view(self, tables: frozenset[str]) -> bool: ...


@cache
def list_columns_beside_key(mapper: Mapper[Any]) -> frozenset[str]:
    return frozenset(column.name for table in mapper.tables for column in table.c if not column.primary_key)


@cache
def list_volatile_columns(mapper: Mapper[Any]) -> frozenset[str]:
    """Return the names of a model's JSON columns and of the columns that change on every update."""
    return frozenset(
        column.name
        for table in mapper.tables
        for column in table.c
        if isinstance(column, Column)
        and (
            is_mutable_type(stored_type(column.type))
            or column.onupdate
            or column.server_onupdate
            or column is mapper.version_id_col
        )
    )


def may_read(query: ORMExecuteState, columns: Collection[str], catalog: Catalog) -> bool:
    """Return whether the result of a query may depend on any of the named columns.

    Merely loading an object does not count, because a query does not overwrite the attributes of an object that is
    already in the session.
    """
    statement: Any = query.statement
    if not (query.is_select and query.is_orm_statement):
        return True
    if query.execution_options.get("populate_existing") or populates_existing(query):
        return True
    if any(isinstance(option, LoaderCriteriaOption) for option in options_of(statement)):
        return True

    def analyze() -> tuple[ReadColumns, frozenset[str]]:
        computed = [
            column for mapper in query.all_mappers for column in mapper.columns if not isinstance(column, Column)
        ]
        elements = [statement, *computed, *_list_eager_joins(query)]
        return list_read_columns(elements), list_read_tables(elements)

    form = get_cache_key(statement)
    read, tables = analyze() if form is None else cached(("read columns", form.key), analyze)
    return read is None or not read.isdisjoint(columns) or catalog.has_view(tables)


def _list_eager_joins(query: ORMExecuteState) -> list[Any]:
    """Return the joins of a query, which include those of `joinedload`, and the terms that may sort its collections."""
    statement: Any = query.statement
    if not isinstance(statement, Select):
        return []
    joins: list[Any] = [source for source in statement.get_final_froms() if isinstance(source, Join)]
    tables = list_read_tables(joins)
    mappers = {mapper for own in query.all_mappers for mapper in own.registry.mappers}
    links = [link for mapper in mappers for link in mapper.relationships if list_table_names(link.mapper) & tables]
    return [*joins, *(term for link in links for term in link.order_by or ())]


def list_identities(parameters: Parameters) -> Sequence[Identity] | None:
    """Return the primary keys of the rows that a repository statement affects, or None if the rows are unknown."""
    if IDENTITIES in parameters:
        identities: Sequence[Identity] | None = parameters[IDENTITIES]
        return identities
    # The primary key is in the `id` parameter if there is one, and otherwise in `key`. When a statement has both
    # parameters, `key` is a delivery's ordering key.
    keys = parameters.get("id", parameters.get("key"))
    if keys is None or "limit" in parameters:
        return None
    return [(keys,)] if isinstance(keys, (str, int)) else [(key,) for key in keys]


def is_concerned(entity: object, classes: set[type], statement: Statement, parameters: Parameters) -> bool:
    """Return whether a repository statement may read or write an object's row. `classes` are those of its tables."""
    state = instance_state(entity)
    key = state.key if state.persistent else None
    if key is None or key[0] not in classes:
        return False
    return not statement.may_write or statement.may_write(parameters, key[1])


@cache
def list_table_names(mapper: Mapper[Any]) -> frozenset[str]:
    return frozenset(table.name for table in mapper.tables)
