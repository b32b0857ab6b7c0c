"""A revision that has committed a part of itself, by an `autocommit_block()`: nothing of that is done twice.

As long as nothing is committed, a revision that misses a lock begins anew. From then on, only the transaction in hand
does, statement by statement, since the revision cannot be called from its middle.
"""

from __future__ import annotations

from functools import partial
from typing import Any

import psycopg
import sqlalchemy
import sqlalchemy.event

from mesh_storage.errors import StorageTimeoutError
from mesh_storage.schema import migrator


class PartlyCommitted:
    """Listens to the engine of a migration."""

    def __init__(self, engine: sqlalchemy.Engine) -> None:
        self._applied = False
        self._committed = False
        self._done: list[tuple[str, Any, Any]] = []
        """What the transaction in hand has executed, since something was committed: method, statement, parameters."""
        self._has_read = False
        sqlalchemy.event.listen(engine, "begin", self._begin)
        for event, method in (("do_execute", "execute"), ("do_executemany", "executemany")):
            sqlalchemy.event.listen(engine, event, partial(self._execute, method))
        sqlalchemy.event.listen(engine, "do_execute_no_params", self._execute_as_it_is)

    def note_applied(self) -> None:
        """Note that a revision is complete."""
        self._applied = True

    def _begin(self, connection: sqlalchemy.Connection) -> None:
        # Outside a transaction, CREATE INDEX CONCURRENTLY and the like wait for others, and hold nobody up.
        alone = bool(getattr(connection.connection.driver_connection, "autocommit", False))
        self._committed = alone or (self._committed and not self._applied)
        self._applied, self._done, self._has_read = False, [], False
        connection.exec_driver_sql(f"SET lock_timeout TO '{0 if alone else migrator.HOLD_UP_MS}ms'")

    def _execute_as_it_is(self, cursor: psycopg.Cursor[Any], statement: str, context: object) -> bool:
        return self._execute("execute", cursor, statement, None, context)

    def _execute(
        self, method: str, cursor: psycopg.Cursor[Any], statement: str, parameters: Any, _context: object
    ) -> bool:
        """Execute a statement in SQLAlchemy's place, if something was committed."""
        if not self._committed:
            return False
        self._done.append((method, statement, parameters))
        try:
            getattr(cursor, method)(statement, parameters)
        except migrator.IN_USE as error:
            cursor.connection.rollback()
            if self._has_read or "CONCURRENTLY" in statement.upper():
                raise StorageTimeoutError(
                    "a revision has committed a part of itself and then missed a lock, and cannot go on from there, "
                    "since it has read rows meanwhile or left an invalid index; remove what it has made, and try again"
                ) from error
            migrator.retry_while_locked(partial(self._repeat, cursor))
        self._has_read |= cursor.description is not None
        if cursor.connection.autocommit:
            self._done.clear()
        return True

    def _repeat(self, cursor: psycopg.Cursor[Any]) -> None:
        try:
            for method, statement, parameters in self._done:
                getattr(cursor, method)(statement, parameters)
        except psycopg.Error:
            cursor.connection.rollback()  # lest others wait for this one while it pauses
            raise
