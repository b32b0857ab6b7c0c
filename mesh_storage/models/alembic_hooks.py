"""What holds for any Alembic environment, be it a service's own, once our models are imported beside Alembic.

When it compares a database, what is ours or an extension's is left alone. And no thread changes the database of another
one, though Alembic's `context` and `op` are those of the process: it waits until others have left their environments.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from functools import cache
from typing import Any

from sqlalchemy import event
from sqlalchemy.pool import Pool

from mesh_storage.models.base import Base
from mesh_storage.models.inspection import LIBRARY_OBJECTS
from mesh_storage.models.table_names import GO_TABLES, TABLES

LIBRARY_ENVIRONMENT = "compares_mesh_storage"
"""The option of `context.configure` by which our own environment compares our tables."""
_ENVIRONMENT_LOCK = threading.RLock()
# What is in a schema with our tables and has such a name, with the triggers that call it; and all of extensions.
_ALONE = """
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


def follow_alembic() -> None:
    """Register both with Alembic, now or when somebody connects after it was imported, as each environment does."""
    if not _try_to_register():
        event.listen(Pool, "checkout", _try_to_register)


def _try_to_register(*_: object) -> bool:
    is_imported = hasattr(sys.modules.get("alembic.autogenerate"), "comparators")
    if is_imported:
        register()
    return is_imported


@cache
def register() -> None:
    """Register both with Alembic, which must be imported by now."""
    _take_turns(sys.modules["alembic.runtime.environment"])
    alembic: Any = sys.modules["alembic.autogenerate"]

    def leave_alone(context: Any, *arguments: Any) -> None:
        """Filter what the comparators after this one see, those of others included."""
        if not context.opts.get(LIBRARY_ENVIRONMENT):
            context._object_filters.append(_filter(context.connection))  # noqa: SLF001 - see test_dependencies.py
        if "alembic.runtime.plugins" not in sys.modules:  # before 1.18, those of a dialect take the place of the others
            alembic.comparators.dispatch("schema")(context, *arguments)

    alembic.comparators.dispatch_for("schema", qualifier="postgresql")(leave_alone)


@contextmanager
def nested_in(environment: Any) -> Generator[None]:
    """Let the block run another Alembic command, and then make `environment` the process's environment again.

    No other thread enters an environment in between. Such a thread could wait for a migration lock that this one holds.
    """
    with _ENVIRONMENT_LOCK:
        try:
            yield
        finally:
            environment.__enter__()
            _ENVIRONMENT_LOCK.release()  # The call above has acquired the lock once more.


def _take_turns(alembic: Any) -> None:
    """Let one thread at a time be in an environment; another one of its own is nothing to wait for."""
    environment, lock = alembic.EnvironmentContext, _ENVIRONMENT_LOCK
    enter, leave = environment.__enter__, environment.__exit__

    def wait_and_enter(context: Any) -> Any:
        lock.acquire()
        return enter(context)

    def leave_to_others(context: Any, *arguments: Any) -> None:
        try:
            leave(context, *arguments)
        finally:
            with suppress(RuntimeError):  # the environment that has imported this did not wait
                lock.release()

    environment.__enter__, environment.__exit__ = wait_and_enter, leave_to_others


def _filter(connection: Any) -> Callable[..., bool]:

    listed = {"tables": TABLES, "routines": [f"{table}_log" for table in GO_TABLES]}
    query = _ALONE.format(**{each: ", ".join(f"'{name}'" for name in names) for each, names in listed.items()})
    alone = {(schema, name) for schema, name in connection.exec_driver_sql(query)}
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
            # Of these, only what the service's subclasses of our models have added.
            return compare_to is not None if kind == "table" else not reflected and item not in LIBRARY_OBJECTS
        if kind == "table" and not reflected:
            exists = (default, name) in alone
            return name not in TABLES or item.schema is not None or not (exists or item.metadata is Base.metadata)
        if kind == "table":
            return compare_to is not None or (item.schema or default, name) not in alone
        if hasattr(item, "signature"):  # of alembic-utils
            named = getattr(item, "table", item.signature.partition("(")[0])
            return not reflected or (item.schema, named) not in alone
        return True

    return include
