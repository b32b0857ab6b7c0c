"""Emit SQLAlchemy engine events for repository statements, which bypass SQLAlchemy's execution layer."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from typing import Any

import sqlalchemy
from sqlalchemy.engine import ExceptionContext, ExecutionContext
from sqlalchemy.exc import DBAPIError

from mesh_storage.postgres.statement import Parameters


def has_listeners(engine: Any) -> bool:
    """Return whether any execution or error listeners are registered for this engine or for all engines."""
    events = engine.dispatch
    return bool(events.before_cursor_execute or events.after_cursor_execute or engine.dialect.dispatch.handle_error)


@contextmanager
def dispatch_execute_events(
    connection: sqlalchemy.Connection, cursor: Any, sql: bytes, parameters: Parameters | None
) -> Generator[tuple[bytes, Parameters | None]]:
    """Emit SQLAlchemy's execution events before and after a `with` block.

    The context manager yields the SQL and the parameters, including any changes made by event listeners.
    """
    engine: Any = connection.engine
    dialect = engine.dialect
    if not has_listeners(engine):
        yield sql, parameters
        return
    context = dialect.execution_ctx_cls.__new__(dialect.execution_ctx_cls)
    context.dialect, context.root_connection, context.cursor = dialect, connection, cursor
    context.execution_options = connection.get_execution_options()
    context.statement, context.parameters, context.is_text = sql.decode(), [parameters or {}], True
    statement: str = context.statement
    for listener in engine.dispatch.before_cursor_execute:
        statement, parameters = listener(connection, cursor, statement, parameters, context, False)
    try:
        yield statement.encode(), parameters
    except BaseException as error:
        failure = _Failure(context, statement, parameters, error)
        for listener in dialect.dispatch.handle_error:
            failure.chained_exception = listener(failure) or failure.chained_exception
        if failure.chained_exception is not None:
            raise failure.chained_exception from error
        raise
    for listener in engine.dispatch.after_cursor_execute:
        listener(connection, cursor, statement, parameters, context, False)


class _Failure(ExceptionContext):
    """The exception context that is passed to `handle_error` listeners."""

    chained_exception: BaseException | None = None
    sqlalchemy_exception: Any = None
    is_disconnect = False
    is_pre_ping = False
    invalidate_pool_on_disconnect = True

    def __init__(self, context: ExecutionContext, statement: str, parameters: Any, error: BaseException) -> None:
        self.execution_context, self.cursor = context, context.cursor
        self.engine, self.connection, self.dialect = context.engine, context.root_connection, context.dialect
        self.statement, self.parameters, self.original_exception = statement, parameters, error
        driver: Any = context.dialect.loaded_dbapi
        if isinstance(error, driver.Error):
            connection: Any = self.connection.connection.driver_connection
            self.is_disconnect = bool(connection.closed)
            self.sqlalchemy_exception = DBAPIError.instance(
                statement,
                parameters,
                error,
                driver.Error,
                hide_parameters=True,
                connection_invalidated=self.is_disconnect,
                dialect=context.dialect,
            )
