"""Emit SQLAlchemy's execution and pool events for the library's statements and connections, which bypass it.

Under asyncio, everything in this module runs in SQLAlchemy's greenlet, so that a listener can execute SQL.
"""

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import psycopg
import sqlalchemy
from psycopg.pq.abc import PGresult
from sqlalchemy.engine import ExceptionContext, IteratorResult
from sqlalchemy.engine.interfaces import ExecuteStyle
from sqlalchemy.engine.result import SimpleResultMetaData
from sqlalchemy.exc import DBAPIError, InvalidRequestError
from sqlalchemy.pool import PoolProxiedConnection, PoolResetState

from mesh_storage._adapters.sqlalchemy.listeners import Listener
from mesh_storage._postgres.statement import Row, Statement
from mesh_storage.errors import ConfigurationError


class Executed(NamedTuple):
    """The outcome of a statement. A streamed query has neither rows nor a result."""

    rows: list[Row]
    result: PGresult | None = None
    row_count: int | None = None
    """For several executions, the sum of their row counts. `result` is then that of the last one."""


type Send = Callable[[Statement, Any], Executed]
"""Executes a statement with one mapping of parameters, or with a list of them."""

_OF_CONNECTION = ("before_execute", "before_cursor_execute", "after_cursor_execute", "after_execute")

_WAS_RESET = PoolResetState(transaction_was_reset=True, terminate_only=False, asyncio_safe=True)


def execute_with_events(
    connection: Any, by_event: dict[str, list[Listener]], statement: Statement, parameters: Any, send: Send
) -> list[Row]:
    """Execute a statement between its events, with any changes that listeners make to its SQL and parameters."""
    if connection._has_events:
        by_event = by_event | {event: [*getattr(connection.dispatch, event)] for event in _OF_CONNECTION}
    options = connection.get_execution_options()
    sql = statement.sql.decode()
    parameters = parameters or {}
    is_many = parameters.__class__ is list
    clause = (
        sqlalchemy.text(sql.replace(":", r"\:")) if by_event["before_execute"] or by_event["after_execute"] else None
    )
    for listener in by_event["before_execute"]:
        clause, _, parameters = listener(connection, clause, [], parameters, options)
        if not isinstance(clause, sqlalchemy.TextClause):
            raise ConfigurationError("a before_execute listener may replace a repository's text() only with text()")
        sql = clause.text.replace(r"\:", ":")

    cursor = ListenerCursor(connection, statement, send)
    context = _create_context(connection, statement, cursor)
    context.statement = sql
    context.parameters = context.compiled_parameters = parameters if is_many else [parameters]
    if statement.joins_rows:
        context.execute_style = ExecuteStyle.INSERTMANYVALUES
    elif is_many:
        context.execute_style = ExecuteStyle.EXECUTEMANY
    try:
        for listener in by_event["before_cursor_execute"]:
            sql, parameters = listener(connection, cursor, sql, parameters, context, context.executemany)
        rows = cursor.execute_statement(sql, parameters, by_event["do_execute"], context)
        for listener in by_event["after_cursor_execute"]:
            listener(connection, cursor, sql, parameters, context, context.executemany)
    except BaseException as error:
        _Failure(connection.engine, error, context, sql, parameters).emit()
        raise
    for listener in by_event["after_execute"]:
        listener(connection, clause, [], parameters, options, _Result(context, rows))
    return rows


def _create_context(connection: sqlalchemy.Connection, statement: Statement, cursor: ListenerCursor) -> Any:
    """Return the execution context that the listeners of one statement share."""
    dialect: Any = connection.dialect
    context = dialect.execution_ctx_cls.__new__(dialect.execution_ctx_cls)
    context.dialect = dialect
    context.root_connection = connection
    context.cursor = cursor
    context.execution_options = connection.get_execution_options()
    if statement.compile_element is None:
        context.is_text = True
        return context
    context.compiled = compiled = statement.compile_element()
    context.invoked_statement = compiled.statement
    context.is_crud = True
    context.isinsert = compiled.isinsert
    context.isupdate = compiled.isupdate
    context.isdelete = compiled.isdelete
    return context


def report_conversion_error(engine: Any, error: Exception) -> BaseException:
    """Emit `handle_error` for an error of a default function or a column type, and return a flush's exception."""
    failure = _Failure(engine, error, None, "a write of a row", {})
    wrapped: Exception = DBAPIError.instance(failure.statement, {}, error, psycopg.Error, hide_parameters=True)
    failure.sqlalchemy_exception = wrapped
    return failure.call_listeners() or wrapped


def _emit_connect_error(engine: sqlalchemy.Engine, error: psycopg.Error) -> None:
    _Failure(engine, error, None, None, None).emit()


class _Column(NamedTuple):
    """An item of a DBAPI cursor's `description`."""

    name: str
    type_code: int
    display_size: None = None
    internal_size: None = None
    precision: None = None
    scale: None = None
    null_ok: None = None


class ListenerCursor:
    """The cursor that listeners receive. It describes the repository's statement, and executes their own SQL.

    Executing the repository's statement on a real cursor would double the CPU time of a read. A real cursor is
    therefore opened only when a listener uses it.
    """

    _cursor: Any = None
    _result: PGresult | None = None
    _row_count: int | None = None
    _rows: list[Row] | None = None
    _offered: tuple[str, Any] | None = None
    """The SQL and parameters that `do_execute` listeners may execute themselves."""

    def __init__(self, connection: sqlalchemy.Connection, statement: Statement, send: Send) -> None:
        self._connection = connection
        self._statement = statement
        self._send = send

    def execute_statement(self, sql: str, parameters: Any, listeners: list[Listener], context: object) -> list[Row]:
        """Execute the repository's statement, unless a `do_execute` listener does, and return its rows."""
        self._offered = sql, parameters
        for listener in listeners:
            if listener(self, sql, parameters, context):
                break
        else:
            self.execute(sql, parameters)
        self._offered = None
        if self._rows is None:
            raise ConfigurationError(
                "a do_execute listener returned True without executing the repository's statement; call "
                "cursor.execute(statement, parameters), or return None"
            )
        return self._rows

    def _is_offered(self, sql: object, parameters: object) -> bool:
        if self._offered is None:
            return False
        offered_sql, offered_parameters = self._offered
        return sql is offered_sql or parameters is offered_parameters

    def execute(self, sql: Any, parameters: Any = None, **options: Any) -> ListenerCursor:
        if self._is_offered(sql, parameters):
            self._rows, self._result, self._row_count = self._send(self._statement.with_sql(sql.encode()), parameters)
        else:
            self._result = None
            self._real().execute(sql, parameters, **options)
        return self

    @property
    def rowcount(self) -> Any:
        if self._result is None:
            return self._real().rowcount
        if self._row_count is not None:
            return self._row_count
        return -1 if self._result.command_tuples is None else self._result.command_tuples

    @property
    def statusmessage(self) -> Any:
        return self._real().statusmessage if self._result is None else (self._result.command_status or b"").decode()

    @property
    def description(self) -> Any:
        result = self._result
        if result is None:
            return self._real().description
        return [_Column((result.fname(n) or b"").decode(), result.ftype(n)) for n in range(result.nfields)] or None

    def __getattr__(self, name: str) -> Any:
        return getattr(self._real(), name)

    def __iter__(self) -> Iterator[Any]:
        rows: Iterator[Any] = iter(self._real())
        return rows

    def _real(self) -> Any:
        if self._cursor is None:
            self._cursor = self._connection.connection.cursor()
        return self._cursor


class _Result(IteratorResult[Any]):
    """The result that is passed to `after_execute` listeners."""

    is_insert = False

    def __init__(self, context: Any, rows: list[Row]) -> None:
        names: list[str] = [column[0] for column in context.cursor.description or ()]
        super().__init__(SimpleResultMetaData(names), iter(rows))
        self.context = context
        self.rowcount = context.cursor.rowcount
        self.returns_rows = bool(names)


class _Failure(ExceptionContext):
    """The exception context that is passed to `handle_error` listeners."""

    chained_exception: BaseException | None = None
    sqlalchemy_exception: Any = None
    is_disconnect = False
    is_pre_ping = False
    invalidate_pool_on_disconnect = True

    def __init__(
        self, engine: sqlalchemy.Engine, error: BaseException, context: Any, statement: str | None, parameters: Any
    ) -> None:
        self.engine = engine
        self.dialect = engine.dialect
        self.original_exception = error
        self.execution_context = context
        self.cursor = None if context is None else context.cursor
        self.connection = connection = None if context is None else context.root_connection
        self.statement = statement
        self.parameters = parameters
        if isinstance(error, psycopg.Error):
            self.is_disconnect = connection is not None and (connection.invalidated or connection.connection.closed)
            self.sqlalchemy_exception = DBAPIError.instance(
                statement,
                parameters,
                error,
                psycopg.Error,
                hide_parameters=True,
                connection_invalidated=self.is_disconnect,
                dialect=engine.dialect,
            )

    def emit(self) -> None:
        """Call the listeners, and raise the exception that they return, if any."""
        if (replacement := self.call_listeners()) is not None:
            raise replacement from self.original_exception

    def call_listeners(self) -> BaseException | None:
        for listener in self.dialect.dispatch.handle_error:
            self.chained_exception = listener(self) or self.chained_exception
        return self.chained_exception


class PoolEntry(PoolProxiedConnection):
    """The DBAPI connection that a SQLAlchemy `Connection` exposes as its `connection` attribute.

    `Engine.connect` would emit `checkout` only once, in the thread that opens the connection. The library therefore
    takes only the connection record from SQLAlchemy, and emits `checkout`, `reset` and `checkin` for each use. Under
    asyncio, the constructor and methods must run in SQLAlchemy's greenlet.
    """

    def __init__(self, engine: Any) -> None:
        """Open a connection, which emits `first_connect` and `connect`."""
        self._events = engine.pool.dispatch
        try:
            self._connection_record = engine.pool._create_connection()
        except psycopg.Error as error:
            _emit_connect_error(engine, error)
            raise
        self.dbapi_connection = self._connection_record.dbapi_connection
        self.driver_connection = self._connection_record.driver_connection

    def emit_checkout(self) -> None:
        self._events.checkout(self.dbapi_connection, self._connection_record, self)

    def emit_reset(self) -> None:
        self._events.reset(self.dbapi_connection, self._connection_record, _WAS_RESET)

    def emit_checkin(self, *, is_usable: bool) -> None:
        self._events.checkin(self.dbapi_connection if is_usable else None, self._connection_record)

    # The interface of `PoolProxiedConnection`

    @property
    def info(self) -> dict[Any, Any]:
        return self._connection_record.info  # type: ignore[no-any-return]

    @property
    def record_info(self) -> dict[Any, Any]:
        return self._connection_record.record_info  # type: ignore[no-any-return]

    @property
    def is_valid(self) -> bool:
        return self._connection_record.dbapi_connection is not None

    @property
    def is_detached(self) -> bool:
        return False

    def invalidate(self, e: BaseException | None = None, soft: bool = False) -> None:  # noqa: FBT001, FBT002 - SQLAlchemy's signature
        self._connection_record.invalidate(e, soft)

    def detach(self) -> None:
        raise InvalidRequestError("the connection of a unit of work cannot be detached; open one with storage.url")

    def close(self, **_: object) -> None:
        self._connection_record.close()

    _close_special = close  # `Connection.close` calls this method instead if a transaction was open.

    def __getattr__(self, key: str) -> Any:
        return getattr(object.__getattribute__(self, "dbapi_connection"), key)


def forbid_reconnection(connection: Any) -> None:
    """Keep an invalidated `Connection` from reconnecting. Unlike `close`, this lets a Session roll it back."""
    connection._Connection__can_reconnect = False
