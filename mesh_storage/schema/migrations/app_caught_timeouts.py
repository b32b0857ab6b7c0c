"""Notice that an application's revision has caught the library's lock timeout."""

from __future__ import annotations

import re
from collections.abc import Callable, Generator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

import psycopg
import sqlalchemy
import sqlalchemy.event
from sqlalchemy.engine import ExceptionContext

from mesh_storage.errors import StorageTimeoutError
from mesh_storage.schema.migrations import lock_timeouts, runner

_SETS_TIMEOUT = re.compile(r"((^|;|--.*\n)\s*SET\s+(LOCAL\s+|SESSION\s+)?|set_config\(')lock_timeout", re.IGNORECASE)


class _Timeouts:
    """The statements of the current revision that have timed out, and that it has not repeated by itself."""

    def __init__(self, connection: sqlalchemy.Connection) -> None:
        self.connection = connection
        self.errors: dict[tuple[str | None, str], BaseException] = {}
        self.has_own_timeout = False

    def note_success(self, statement: str, parameters: object, **_: Any) -> None:
        if self.errors:
            self.errors.pop((statement, repr(parameters)), None)
        if _SETS_TIMEOUT.search(statement) and statement != lock_timeouts.build_set_lock_timeout():
            self.has_own_timeout = True

    def end_revision(self) -> None:
        self.has_own_timeout = False
        if self.errors:
            raise next(iter(self.errors.values()))


_current: ContextVar[_Timeouts | None] = ContextVar("timeouts", default=None)


@contextmanager
def reraising_caught_timeouts(connection: sqlalchemy.Connection) -> Generator[Callable[[], None]]:
    """Yield a function that raises a caught timeout again. Call it before each revision is committed.

    Revisions often ignore errors such as "already exists". Plain Alembic would wait for the lock, so such a handler
    does not expect a timeout, and would let the revision be recorded without that statement.
    """
    timeouts = _Timeouts(connection)
    token = _current.set(timeouts)
    sqlalchemy.event.listen(connection, "after_cursor_execute", timeouts.note_success, named=True)
    try:
        yield timeouts.end_revision
    except Exception as error:
        if not (runner.is_lock_timeout(error) or isinstance(error, StorageTimeoutError)):
            timeouts.end_revision()  # The revision has wrapped the timeout, or has failed because of it.
        raise
    finally:
        sqlalchemy.event.remove(connection, "after_cursor_execute", timeouts.note_success)
        _current.reset(token)


def note_lock_timeout(context: ExceptionContext) -> None:
    """Record a lock timeout. NOWAIT causes the same SQLSTATE, but in another function of the server."""
    timeouts = _current.get()
    error = context.original_exception
    if timeouts is None or timeouts.has_own_timeout or context.connection is not timeouts.connection:
        return
    if isinstance(error, psycopg.errors.LockNotAvailable) and error.diag.source_function == "ProcessInterrupts":
        timeouts.errors[context.statement, repr(context.parameters)] = context.sqlalchemy_exception or error
