"""Lock timeouts and retries for an application revision that commits part of its work, as `autocommit_block()` does.

Until a revision commits, a lock timeout restarts the whole revision. After a commit, the revision cannot be resumed
from its middle, so only the current transaction is replayed, statement by statement. In autocommit mode, the replayed
transaction is a single statement.
"""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

import psycopg
import sqlalchemy
import sqlalchemy.event
from psycopg.pq import TransactionStatus

from mesh_storage.errors import StorageTimeoutError
from mesh_storage.schema.migrations import app_lock_timeouts, lock_timeouts, runner
from mesh_storage.schema.sql_helpers import is_autocommit


class StatementReplay:
    """Takes over statement execution from SQLAlchemy once the current revision has committed part of its work."""

    def __init__(self, connection: sqlalchemy.Connection) -> None:
        self._connection = connection
        self._applied = False
        self._committed = is_autocommit(connection)
        self._done: list[tuple[str, Any, Any]] = []
        """The cursor method, statement and parameters of each call in the current transaction."""
        self._has_read = False

    def note_applied(self) -> None:
        """Record that a revision is complete."""
        self._applied = True

    def begin(self, connection: sqlalchemy.Connection) -> None:
        self._committed = is_autocommit(connection) or (self._committed and not self._applied)
        self._applied = False
        self._done = []
        self._has_read = False
        connection.exec_driver_sql(f"SET lock_timeout TO '{lock_timeouts.LOCK_TIMEOUT_MS}ms'")

    def commit(self, _connection: sqlalchemy.Connection) -> None:
        self._committed = True  # If the revision is complete, the next `begin` resets this.

    def execute(self, method: str, cursor: Any, statement: str, parameters: Any) -> bool:
        """Execute a statement and return True, or return False to let SQLAlchemy execute it."""
        if not self._committed:
            return False
        if self._is_idle() and (timeout_ms := app_lock_timeouts.single_attempt_timeout_ms(statement)) is not None:
            with self._lock_timeout(timeout_ms):
                self._execute_once(method, cursor, statement, parameters)
            return True
        self._done.append((method, statement, parameters))
        try:
            getattr(cursor, method)(statement, parameters)
        except runner.IN_USE as error:
            self._rollback()
            if self._has_read:
                raise StorageTimeoutError(
                    "a revision hit the lock timeout after it had committed part of its work; its transaction cannot "
                    "be retried because it has read rows. Undo the committed part, and run the migration again"
                ) from error
            runner.retry_while_locked(partial(self._replay, cursor))
        self._has_read |= cursor.description is not None
        if self._is_idle():
            self._done = []
            self._has_read = False
        return True

    def _execute_once(self, method: str, cursor: Any, statement: str, parameters: Any) -> None:
        try:
            getattr(cursor, method)(statement, parameters)
        except runner.IN_USE as error:
            self._rollback()
            raise StorageTimeoutError(
                f"a statement in an autocommit block timed out waiting for a lock: "
                f"{app_lock_timeouts.summary(statement)}. "
                "It is not retried because it may have committed part of its work, such as an invalid index. End the "
                "blocking transactions, undo the committed part of the revision, and run the migration again"
            ) from error

    @contextmanager
    def _lock_timeout(self, milliseconds: int) -> Generator[None]:
        """Increase `lock_timeout` for one statement, unless the revision has set its own value."""
        cursor = self._connection.connection.cursor()
        change = (
            "SELECT set_config(name, '{1}', false) FROM pg_settings WHERE name = 'lock_timeout' AND setting = '{0}'"
        )
        cursor.execute(change.format(lock_timeouts.LOCK_TIMEOUT_MS, milliseconds))
        is_changed = bool(cursor.fetchall())
        try:
            yield
        finally:
            # Ignore a lost connection here, because the statement's own error already reports it.
            with suppress(psycopg.Error):
                if is_changed:
                    cursor.execute(change.format(milliseconds, lock_timeouts.LOCK_TIMEOUT_MS))
                cursor.close()

    def _replay(self, cursor: Any) -> None:
        try:
            for method, statement, parameters in self._done:
                getattr(cursor, method)(statement, parameters)
        except psycopg.Error:
            self._rollback()  # Release the transaction's locks during the delay before the next attempt.
            raise

    def _is_idle(self) -> bool:
        """Return whether the connection is in autocommit mode and outside a transaction block."""
        driver: Any = self._connection.connection.driver_connection
        return bool(driver.autocommit and driver.info.transaction_status == TransactionStatus.IDLE)

    def _rollback(self) -> None:
        self._connection.connection.rollback()


_replays: dict[sqlalchemy.Connection, StatementReplay] = {}


@contextmanager
def replaying(connection: sqlalchemy.Connection) -> Generator[StatementReplay]:
    """Limit the lock waits of a psycopg connection during the block, and replay statements after a lock timeout."""
    # SQLAlchemy accepts listeners for these events only on an engine, not on a connection. The listeners are never
    # removed, because other threads may be calling them.
    for event, listener in _LISTENERS.items():
        if not sqlalchemy.event.contains(connection.engine, event, listener):
            sqlalchemy.event.listen(connection.engine, event, listener)
    replay = _replays[connection] = StatementReplay(connection)
    sqlalchemy.event.listen(connection, "begin", replay.begin)
    sqlalchemy.event.listen(connection, "commit", replay.commit)
    try:
        yield replay
    finally:
        sqlalchemy.event.remove(connection, "begin", replay.begin)
        sqlalchemy.event.remove(connection, "commit", replay.commit)
        del _replays[connection]


def _execute(method: str, cursor: Any, statement: str, parameters: Any, context: Any) -> bool:
    replay = None if context is None else _replays.get(context.root_connection)
    return replay is not None and replay.execute(method, cursor, statement, parameters)


def _execute_without_parameters(cursor: Any, statement: str, context: Any) -> bool:
    return _execute("execute", cursor, statement, None, context)


_LISTENERS: dict[str, Any] = {
    "do_execute": partial(_execute, "execute"),
    "do_executemany": partial(_execute, "executemany"),
    "do_execute_no_params": _execute_without_parameters,
}
