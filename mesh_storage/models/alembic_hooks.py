"""Alembic hooks that are installed when the models are imported.

The hooks apply to every Alembic environment, including the application's own. They make autogenerate ignore database
objects that belong to the library or to a PostgreSQL extension. They also admit only one thread at a time.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import cache
from typing import Any

from sqlalchemy import event
from sqlalchemy.pool import Pool

from mesh_storage.adapters import alembic
from mesh_storage.models.base import Base
from mesh_storage.models.inspection import LIBRARY_OBJECTS
from mesh_storage.models.table_names import GO_TABLES, TABLES

LIBRARY_ENVIRONMENT = "compares_mesh_storage"
"""The name of the `context.configure` option that makes autogenerate compare the library's tables.

The library's own Alembic environment sets this option.
"""
# This query finds the library's relations and functions by name, the triggers that call those functions, and all
# relations that belong to extensions.
_IGNORED_OBJECTS = """
    WITH home AS (SELECT relnamespace AS id FROM pg_class WHERE relname = 'mesh_consensus_log' AND relkind = 'r'),
    routines AS (
        SELECT oid, pronamespace AS home, proname AS name FROM pg_proc
        WHERE pronamespace IN (TABLE home) AND (left(proname, 5) = 'mesh_' OR proname IN ({routines}))
    ),
    found (home, name) AS (
        SELECT relnamespace, relname FROM pg_class
        WHERE relnamespace IN (TABLE home) AND (left(relname, 5) = 'mesh_' OR relname IN ({tables})) OR EXISTS (
            SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = pg_class.oid AND deptype = 'e'
        )
        UNION ALL SELECT home, name FROM routines
        UNION ALL SELECT relnamespace, tgname FROM pg_trigger JOIN pg_class ON pg_class.oid = tgrelid
        WHERE tgfoid IN (SELECT oid FROM routines)
    )
    SELECT nspname, name FROM found JOIN pg_namespace ON pg_namespace.oid = home
"""
_LIBRARY_TABLES = """
    SELECT nspname, relname FROM pg_class
    JOIN pg_namespace ON pg_namespace.oid = relnamespace
    WHERE relnamespace = (SELECT relnamespace FROM pg_class WHERE oid = to_regclass('mesh_consensus_log'))
    AND relkind = 'r' AND pg_table_is_visible(pg_class.oid)
"""


def follow_alembic() -> None:
    """Register the Alembic hooks.

    If Alembic has not been imported yet, the hooks are registered at the first connection checkout after its import.
    """
    if not _try_to_register():
        event.listen(Pool, "checkout", _try_to_register)


def _try_to_register(*_: object) -> bool:
    is_imported = hasattr(sys.modules.get("alembic.autogenerate"), "comparators")
    if is_imported:
        register()
    return is_imported


@cache
def register() -> None:
    """Register the autogenerate filter and the environment lock. Alembic must already be imported."""
    alembic.serialize_environments()
    alembic.call_before_comparing(_install_filter)


def _install_filter(context: Any) -> None:
    if not alembic.get_options(context.migration_context).get(LIBRARY_ENVIRONMENT):
        _check_names(context)
        alembic.add_object_filter(context, _filter(context.connection))


def _check_names(context: Any) -> None:
    """Reject an application table that autogenerate would mistake for a library table."""
    # Import on demand, so that importing the models does not import psycopg.
    from mesh_storage.models.name_collisions import check_declared

    for namespace, name in context.connection.exec_driver_sql(_LIBRARY_TABLES).all():
        for key in (name, f"{namespace}.{name}"):
            check_declared(context.table_key_to_table.get(key), namespace)


def _filter(connection: Any) -> Callable[..., bool]:
    listed = {"tables": TABLES, "routines": [f"{table}_log" for table in GO_TABLES]}
    query = _IGNORED_OBJECTS.format(
        **{listed_kind: ", ".join(f"'{name}'" for name in names) for listed_kind, names in listed.items()}
    )
    ignored = {(schema, name) for schema, name in connection.exec_driver_sql(query)}
    default = connection.dialect.default_schema_name
    extended = {
        name
        for name, table in Base.metadata.tables.items()
        if name in TABLES
        and not LIBRARY_OBJECTS.isdisjoint(table.columns)
        and not LIBRARY_OBJECTS.issuperset([*table.columns, *table.indexes, *table.constraints])
    }

    def include(item: Any, name: str, kind: str, reflected: bool, compare_to: object) -> bool:  # noqa: FBT001 - Alembic's signature
        table = item if kind == "table" else getattr(item, "table", None)
        if getattr(table, "name", None) in extended and getattr(table, "schema", None) is None:
            # The application's subclasses have extended this library table, so compare only the objects that the
            # subclasses added.
            return compare_to is not None if kind == "table" else not reflected and item not in LIBRARY_OBJECTS
        if kind == "table" and not reflected:
            exists = (default, name) in ignored
            return name not in TABLES or item.schema is not None or not (exists or item.metadata is Base.metadata)
        if kind == "table":
            return compare_to is not None or (item.schema or default, name) not in ignored
        if hasattr(item, "signature"):  # This is an alembic-utils object.
            named = getattr(item, "table", item.signature.partition("(")[0])
            return not reflected or (item.schema, named) not in ignored
        return True

    return include
