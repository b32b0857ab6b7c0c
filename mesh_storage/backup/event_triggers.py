"""Keep the target's event triggers from logging or refusing the DDL with which a restore replaces rows."""

import re
from collections.abc import Generator
from contextlib import contextmanager
from typing import NamedTuple

import psycopg
import sqlalchemy.exc

from mesh_storage.backup import scope
from mesh_storage.backup.differences import Differences
from mesh_storage.backup.overwriting import UNCHANGED
from mesh_storage.errors import ConfigurationError
from mesh_storage.schema.sql_helpers import Driver, execute, quoted, rows

_ENABLE = {"O": "ENABLE", "A": "ENABLE ALWAYS"}
_ACTIVE = """
    SELECT evtname::text, evtenabled::text, proname::text, pg_has_role(evtowner, 'USAGE'),
        pg_get_userbyid(evtowner) ~ %s
        OR EXISTS (SELECT FROM pg_depend WHERE classid = e.tableoid AND objid = e.oid AND deptype = 'e')
    FROM pg_event_trigger AS e JOIN pg_proc ON pg_proc.oid = evtfoid
    WHERE evtenabled IN ('O', 'A') AND evtevent <> 'login' ORDER BY 1
"""


class Trigger(NamedTuple):
    """An event trigger that fires for the DDL of this session."""

    name: str
    state: str
    function: str
    is_owned: bool
    is_of_platform: bool
    """Whether an extension or a hosting provider relies on it."""


@contextmanager
def suspend(connection: Driver, differences: Differences, *, has_tables: bool) -> Generator[bool]:
    """Disable the event triggers in this transaction during the block, and yield whether some still fire.

    A database without the backup's tables keeps them, because its administrator may rely on one to protect new tables.
    """
    triggers = [Trigger(*row) for row in rows(connection, _ACTIVE, scope.find_provider_roles(connection))]
    suspended = [trigger for trigger in triggers if has_tables and trigger.is_owned and not trigger.is_of_platform]
    firing = [trigger for trigger in triggers if trigger not in suspended]
    for trigger in suspended:
        execute(connection, f"ALTER EVENT TRIGGER {quoted(trigger.name)} DISABLE")
    for trigger in firing:
        if not trigger.is_of_platform:
            differences.add(f"the event trigger {trigger.name} was active during the restore, and may have added rows")
    try:
        yield bool(firing)
    except Exception as error:
        _blame(firing, error)
        raise
    for trigger in suspended:
        execute(connection, f"ALTER EVENT TRIGGER {quoted(trigger.name)} {_ENABLE[trigger.state]}")


def _blame(triggers: list[Trigger], error: BaseException | None) -> None:
    """Raise an error that names the trigger, if its function has raised the error or one of its causes."""
    while error is not None and not isinstance(error, psycopg.Error):
        error = error.orig if isinstance(error, sqlalchemy.exc.DBAPIError) else error.__cause__
    if error is None:
        return
    for trigger in triggers:
        if re.search(rf'\b{re.escape(trigger.function)}"?\(\)', error.diag.context or ""):
            raise ConfigurationError(
                f"the event trigger {trigger.name} fails with SQLSTATE {error.sqlstate} during the restore; "
                f"{UNCHANGED}. Let its owner run ALTER EVENT TRIGGER {quoted(trigger.name)} DISABLE, and enable it "
                "again afterwards",
                sqlstate=error.sqlstate,
            ) from error
