"""What versions, the order of deliveries and the log of changes rely on: how it is found missing, and its repair."""

from __future__ import annotations

import functools
import logging

import psycopg

from mesh_storage.errors import ConfigurationError
from mesh_storage.models import table_names
from mesh_storage.postgres.connect.target import Server
from mesh_storage.schema import deploy
from mesh_storage.schema.migrations import runner
from mesh_storage.schema.sql_helpers import execute, quoted, translated, value
from mesh_storage.schema.triggers import app_tables as app_triggers
from mesh_storage.schema.triggers import library_tables as library_triggers
from mesh_storage.sync.bootstrap import opened, require_session
from mesh_storage.util.redaction import as_secret

logger = logging.getLogger("mesh_storage")

_EXPECTED = ", ".join(
    f"('{name}', '{table}', '{enabled}')"
    for enabled, triggers in (
        ("A", library_triggers.ALWAYS),
        ("A", library_triggers.OF_NODE_STATES),
        ("R", library_triggers.REPLICA),
    )
    for name, table in triggers.items()
)
_LOCK = "LOCK TABLE {} IN SHARE ROW EXCLUSIVE MODE"
_STEPS = (
    # First, since numbers may be given again until then.
    (
        f"CREATE SEQUENCE IF NOT EXISTS {library_triggers.SEQUENCE} AS bigint",
        library_triggers.advance_sequence_sql(library_triggers.SEQUENCE),
    ),
    (library_triggers.advance_sequence_sql(library_triggers.DELIVERIES_SEQUENCE),),
    tuple(library_triggers.functions()),
    *((_LOCK.format(table), *library_triggers.triggers(table)) for table in library_triggers.TRIGGERED),
    (_LOCK.format(library_triggers.NODE_STATES), *library_triggers.triggers_of_lost_nodes()),
    (app_triggers.REPAIR,),
    # Last: what was not logged until then is committed by now, since each table was locked.
    (f"INSERT INTO {table_names.EPOCH} DEFAULT VALUES ON CONFLICT DO NOTHING", *library_triggers.INVALIDATE_CURSORS),
)
"""The transactions of a repair; no two tables that services write are locked at once."""
BROKEN = f"""
    ARRAY(
        SELECT concat('trigger ', name, ' on ', relation)
        FROM (VALUES {_EXPECTED}) AS expected (name, relation, enabled)
        WHERE NOT {library_triggers.DISTRIBUTED} AND NOT EXISTS (
            SELECT FROM pg_trigger WHERE tgrelid = to_regclass(relation) AND tgname = name AND tgenabled = enabled
        )
        UNION ALL SELECT 'sequence {library_triggers.SEQUENCE}' WHERE to_regclass('{library_triggers.SEQUENCE}') IS NULL
        UNION ALL SELECT DISTINCT
            'privilege of ' || quote_ident(pg_get_userbyid(proowner)) || ' on {library_triggers.SEQUENCE}'
        FROM pg_trigger JOIN pg_proc ON pg_proc.oid = tgfoid
        WHERE tgrelid = to_regclass('mesh_state') AND tgname = 'mesh_state_version'
        AND NOT has_sequence_privilege(proowner, to_regclass('{library_triggers.SEQUENCE}')::oid, 'USAGE')
        UNION ALL SELECT 'row in {table_names.EPOCH}'
        WHERE NOT {library_triggers.DISTRIBUTED} AND pg_relation_size(to_regclass('{table_names.EPOCH}')) = 0
        UNION ALL {app_triggers.BROKEN}
        ORDER BY 1
    )
"""
"""What is missing or disabled, as an SQL expression that any role may evaluate, and that reads the catalog alone."""


def repair(url: str | None = None) -> tuple[str, ...]:
    """Put right what rows that were copied into the database, by other means than `restore`, have left out of order.

    Versions, fencing tokens and the places of deliveries go on above all that were ever given; triggers that are
    missing or disabled are back; and who watches or caches begins anew, since changes may not have been logged. Nothing
    else is changed, so it may be done at any time. Connect as the owner of the tables. Without a URL, the settings come
    from the environment; the timeouts are those of migrations.

    Returns:
        What was missing or disabled, as `Health.broken` has it.

    Raises:
        ConfigurationError: A setting is invalid, or this role does not own the tables.
        SchemaMismatchError: The schema is older or newer than this code requires, or missing, or one of its tables is.
        StorageTimeoutError: The tables could not be locked.
        UnavailableError: The database cannot be reached.
    """
    url = as_secret(url)
    with opened(url) as server:
        return repair_server(server)


def repair_server(server: Server) -> tuple[str, ...]:
    require_session(server)
    with translated(), runner.migration_lock(server.connect), runner.connect(server.connect) as connection:

        def carry_out(step: tuple[str, ...]) -> None:
            with connection.transaction():
                execute(connection, *step)

        try:
            execute(connection, f"SET search_path TO {quoted(deploy.locate_complete(connection).namespace)}")
            broken = tuple(value(connection, f"SELECT {BROKEN}"))
            for step in _STEPS:
                runner.retry_while_locked(functools.partial(carry_out, step))
        except psycopg.errors.InsufficientPrivilege as error:
            raise ConfigurationError(
                "only the owner of the tables may repair them, who must own their sequences too: connect by that role"
            ) from error
    logger.info("repaired", extra={"event": "repair", "broken": list(broken)})
    return broken
