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

    @property
    def enable_sql(self) -> str:
        return f"ALTER EVENT TRIGGER {quoted(self.name)} {_ENABLE[self.state]}"

    @property
    def disable_sql(self) -> str:
        return f"ALTER EVENT TRIGGER {quoted(self.name)} DISABLE"


class EventTriggers:
    """The target's event triggers during one restore. An administrator may rely on one to protect new tables."""

    def __init__(self, connection: Driver, differences: Differences, *, has_tables: bool) -> None:
        """Without `has_tables`, the restore has no rows to replace, so all triggers stay active."""
        self._connection = connection
        self._differences = differences
        triggers = [Trigger(*row) for row in rows(connection, _ACTIVE, scope.find_provider_roles(connection))]
        self._suspended = [
            trigger for trigger in triggers if has_tables and trigger.is_owned and not trigger.is_of_platform
        ]
        self._active = [trigger for trigger in triggers if trigger not in self._suspended]
        self.may_have_fired = bool(self._active)

    @contextmanager
    def suspend(self) -> Generator[None]:
        """Disable the triggers in this transaction during the block, except for the statements of `create`."""
        execute(self._connection, *(trigger.disable_sql for trigger in self._suspended))
        for trigger in self._active:
            if not trigger.is_of_platform:
                self._differences.add(
                    f"the event trigger {trigger.name} was active during the restore, and may have added rows"
                )
        try:
            yield
        except Exception as error:
            _blame(self._active, error)
            raise
        execute(self._connection, *(trigger.enable_sql for trigger in self._suspended))

    def create(self, sql: bytes, description: str, *, is_missing: bool) -> None:
        """Create an object in a savepoint. If it `is_missing`, the suspended triggers fire, except those that fail."""
        resumed = self._suspended if is_missing else []
        firing = [*resumed]
        while True:
            try:
                with self._connection.transaction():
                    execute(self._connection, *(trigger.enable_sql for trigger in firing))
                    self._connection.execute(sql)
                    execute(self._connection, *(trigger.disable_sql for trigger in firing))
                break
            except psycopg.Error as error:
                failed = _find_raiser(firing, error)
                if failed is None or isinstance(error, psycopg.OperationalError):  # A timeout is not its fault.
                    raise
                firing.remove(failed)
        for trigger in resumed:
            if trigger in firing:
                self.may_have_fired = True
                outcome = "was active only while the restore created the missing objects, and may have added rows"
            else:
                outcome = f"fails for {description}, which was created without it"
            self._differences.add(f"the event trigger {trigger.name} {outcome}")


def _find_raiser(triggers: list[Trigger], error: psycopg.Error) -> Trigger | None:
    for trigger in triggers:
        if re.search(rf'\b{re.escape(trigger.function)}"?\(\)', error.diag.context or ""):
            return trigger
    return None


def _blame(triggers: list[Trigger], error: BaseException | None) -> None:
    """Raise an error that names the trigger, if its function has raised the error or one of its causes."""
    while error is not None and not isinstance(error, psycopg.Error):
        error = error.orig if isinstance(error, sqlalchemy.exc.DBAPIError) else error.__cause__
    if error is not None and (trigger := _find_raiser(triggers, error)):
        raise ConfigurationError(
            f"the event trigger {trigger.name} fails with SQLSTATE {error.sqlstate} during the restore; "
            f"{UNCHANGED}. Let its owner run {trigger.disable_sql}, and enable it again afterwards",
            sqlstate=error.sqlstate,
        ) from error
