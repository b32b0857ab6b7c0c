"""Prepare the library's schema for a recovery into a database that does not have it on its `search_path` yet."""

from collections.abc import Callable
from typing import NamedTuple

from mesh_storage.backup import catalog, dump_script, scope
from mesh_storage.backup.dump_script import Entry
from mesh_storage.schema.sql_helpers import Driver, execute, quoted, value

_HAS_DEFAULT_PATH = """
    SELECT source NOT IN ('client', 'session', 'user', 'database', 'database user')
    FROM pg_settings WHERE name = 'search_path'
"""


class Entered(NamedTuple):
    """The steps that were needed to select the library's schema."""

    is_created: bool = False
    is_redirected: bool = False
    """Whether this transaction has a `search_path` that a new connection may lack."""


def enter(connection: Driver, namespace: str, read_definition: Callable[[], list[Entry]]) -> Entered:
    """Create and select the schema, if the connection or the backup's settings have it on the `search_path`.

    Otherwise, the caller must refuse the restore, because a service with the same URL would not find its tables.
    """
    current = value(connection, "SELECT current_schema()")
    if current == namespace or (current is not None and catalog.locate(connection).tables):
        return Entered()
    is_missing = value(connection, "SELECT to_regnamespace(%s)", quoted(namespace)) is None
    create = f"CREATE SCHEMA {quoted(namespace)}"
    if (
        value(connection, _HAS_DEFAULT_PATH)
        and scope.is_empty(connection)
        and _is_on_path(namespace, read_definition())
    ):
        if is_missing:
            execute(connection, create)
    else:
        if is_missing:  # The server only resolves a path to the schemas that exist.
            catalog.attempt(connection, create)
        if not value(connection, "SELECT %s = ANY(current_schemas(false))", namespace):
            return Entered()
    value(connection, "SELECT set_config('search_path', %s, true)", quoted(namespace))
    return Entered(is_created=is_missing, is_redirected=True)


def _is_on_path(namespace: str, entries: list[Entry]) -> bool:
    properties = [entry for entry in entries if entry.kind == "DATABASE PROPERTIES"]
    settings = [setting for entry in properties for setting in dump_script.read_settings(entry)]
    return any(setting.name == "search_path" and namespace in setting.values for setting in settings)
