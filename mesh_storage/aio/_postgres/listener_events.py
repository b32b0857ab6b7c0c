"""Call the application's engine and pool listeners on a pooled connection, where they may execute SQL.

The methods are synchronous, as listeners are. Call them through `call_sqlalchemy`.
"""

import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

from psycopg.pq.abc import PGresult
from sqlalchemy import Connection, Engine
from sqlalchemy.exc import DisconnectionError

from mesh_storage._adapters.sqlalchemy import events_of, has_listeners
from mesh_storage._adapters.sqlalchemy.listeners import Listeners
from mesh_storage._postgres.adapters.pipeline import EncodedPart
from mesh_storage._postgres.adapters.sqlalchemy_events import (
    Executed,
    PoolEntry,
    Send,
    execute_with_events,
    forbid_reconnection,
)
from mesh_storage._postgres.batches import Batch
from mesh_storage._postgres.statement import Row, Statement
from mesh_storage.aio._concurrency.primitives import call_back
from mesh_storage.aio._postgres.deadline_connection import IDLE, AsyncDeadlineConnection
from mesh_storage.errors import ConfigurationError

logger = logging.getLogger("mesh_storage")


_DRIVER_OPTIONS = ("isolation_level", "postgresql_readonly", "postgresql_deferrable")


class AsyncListenerEvents:
    """Emits the events of one connection, and owns the objects through which SQLAlchemy sees that connection."""

    sqlalchemy: Connection
    """The `Connection` that sessions and listeners use. Each checkout creates a new one."""

    def __init__(self, connection: AsyncDeadlineConnection, engine: Engine, entry: PoolEntry) -> None:
        self._connection = connection
        self._engine = engine
        self._entry = entry
        self.needs_checkout = True
        """Whether the next user needs a new `Connection`, even if no listener is waiting for a checkout."""
        self.needs_checkin = False
        self._initial_infos = [(info, dict(info)) for info in (entry.info, entry.record_info)]
        self.has_set_state = False
        """Whether a listener may have changed a setting since the last reset."""
        self._is_info_outdated = False

    def check_out(self, begin: bytes, *, needs_checkin: bool) -> None:
        """Emit `checkout` and `engine_connect`. The SQL in `begin` precedes a listener's first statement."""
        if self._is_info_outdated:
            for info, initial in self._initial_infos:
                info.clear()
                info.update(initial)
            self._is_info_outdated = False
        self.needs_checkin = needs_checkin
        self._emit_checkout(begin)
        self.sqlalchemy = self._call(begin, Connection, self._engine, self._entry)
        self.needs_checkout = needs_checkin

    def check_out_again(self, begin: bytes) -> None:
        """Emit the events that a Session causes between two transactions, but keep the connection."""
        self._call(b"", self._entry.emit_reset)
        self._call(b"", lambda: self._entry.emit_checkin(is_usable=True))
        self._emit_checkout(begin)
        self._call(begin, events_of(self.sqlalchemy).engine_connect, self.sqlalchemy)

    def check_in(self, is_usable: bool) -> None:  # noqa: FBT001
        """Emit `reset` and `checkin`. If a listener raises, the connection is closed."""
        self.needs_checkin = False
        is_usable = is_usable and self._try_listeners(self._entry.emit_reset)
        self._try_listeners(lambda: self._entry.emit_checkin(is_usable=is_usable))

    def begin(self) -> None:
        """Begin SQLAlchemy's transaction, which emits `begin`. The server's transaction must have begun."""
        try:
            self._call(self._connection.begin, self.sqlalchemy.begin)
        except BaseException:
            self.needs_checkout = True  # After a listener has raised, this `Connection` never autobegins again.
            raise

    def execute(
        self, begin: bytes, listeners: Listeners, statement: Statement, parameters: object, send: Send
    ) -> list[Row]:
        """Emit the events of a repository statement. `begin` precedes a listener's SQL outside a transaction."""
        wrapper = self.sqlalchemy
        had_begun = wrapper.in_transaction()
        try:
            return self._call(begin, execute_with_events, wrapper, listeners.by_event, statement, parameters, send)
        finally:
            # A listener has used the `Connection` in autocommit mode. Unless SQLAlchemy's transaction ends now, the
            # next real transaction would not emit `begin`.
            if not had_begun and wrapper.in_transaction() and self._connection.pgconn.transaction_status == IDLE:
                wrapper.commit()

    def execute_batch(
        self, begin: bytes, listeners: Listeners, batch: Batch, send: Callable[[Batch], Awaitable[PGresult | None]]
    ) -> None:
        """Like `execute`, for the rest of a batch. `send` gets a batch with the changes that listeners have made."""
        pending = batch.parameter_sets[len(batch.results) :]

        def send_changed(statement: Statement, parameters: Any) -> Executed:
            names = statement.numbered.names
            named: Any = [parameters] if isinstance(parameters, Mapping) else parameters
            if len(named) != len(pending):
                raise ConfigurationError(
                    "a before_cursor_execute listener has changed the number of rows in a write, whose results then "
                    "match no objects; add or remove objects in a before_flush listener instead"
                )
            changed = Batch(statement, [[values[name] for name in names] for values in named])
            try:
                result = call_back(send(changed))
            finally:
                batch.add_results(changed.results, changed.row_count)
            return Executed([row for rows in changed.results for row in rows], result, changed.row_count)

        self.execute(begin, listeners, batch.statement, _name_values(batch.statement, pending), send_changed)

    def trace(
        self,
        listeners: Listeners,
        parts: list[EncodedPart],
        receive: Callable[[list[EncodedPart]], Awaitable[Executed]],
    ) -> None:
        """Let tracers watch `receive` wait for the executions of one statement, which a pipeline may have sent."""
        statement = parts[0].batch.statement
        parameter_sets = [values for part in parts for values in part.batch.parameter_sets[part.span]]

        def send(_statement: Statement, _parameters: object) -> Executed:
            return call_back(receive(parts))

        self.execute(b"", listeners, statement, _name_values(statement, parameter_sets), send)

    def trace_failure(self, listeners: Listeners, batch: Batch, error: Exception) -> None:
        """Show tracers a statement whose values could not be encoded, and raise that error."""

        def fail(_statement: Statement, _parameters: object) -> Executed:
            raise error

        pending = batch.parameter_sets[len(batch.results) :]
        self.execute(b"", listeners, batch.statement, _name_values(batch.statement, pending), fail)

    def forget_session_state(self) -> None:
        """Record that the server session is being reset.

        A listener may skip its SET if the connection's `info` says that the value is current, so `info` is reset too.
        """
        if self.has_set_state or self._connection.has_session_state:
            self.has_set_state = False
            self._is_info_outdated = bool(self._entry.info or self._entry.record_info)
            self.needs_checkout |= self._is_info_outdated

    def forget_caller(self) -> bool:
        """Keep one caller's execution options and `Connection` listeners from applying to the next caller.

        Return False if that is impossible, because an option such as `isolation_level` has changed the driver's state.
        """
        options = self.sqlalchemy.get_execution_options()
        self.needs_checkout |= bool(options) or has_listeners(self.sqlalchemy)
        return options.keys().isdisjoint(_DRIVER_OPTIONS)

    def close(self) -> None:
        """Close the connection, which emits `close`, and also `invalidate` if the connection is broken or busy."""
        if self._connection.pgconn.transaction_status == IDLE:
            self._entry.close()
        else:
            self._entry.invalidate()
        wrapper: Connection | None = getattr(self, "sqlalchemy", None)
        if wrapper is not None and not wrapper.closed:
            wrapper.invalidate()
            forbid_reconnection(wrapper)  # Other code may still use it, and would then write in autocommit mode.

    def _emit_checkout(self, begin: bytes) -> None:
        try:
            self._call(begin, self._entry.emit_checkout)
        except Exception as error:
            self.needs_checkin = not isinstance(error, DisconnectionError)  # The replacement is checked in instead.
            self._entry.invalidate(error)
            raise

    def _try_listeners(self, emit: Callable[[], None]) -> bool:
        """Emit an event after the caller's work has ended. An error is only logged, because that work has committed."""
        try:
            self._call(b"", emit)
        except Exception as error:
            logger.warning(
                "a reset or checkin listener raised %s, so its connection was discarded",
                type(error).__name__,
                extra={"event": "listener_failed", "error": type(error).__name__},
            )
            logger.debug("listener failed", exc_info=error)
            self._entry.invalidate(error)
            return False
        return True

    def _call[*Ts, T](self, begin: bytes | None, emit: Callable[[*Ts], T], *args: *Ts) -> T:
        """Call listeners. As on an engine, the settings that they change do not cause a reset of the server session."""
        connection = self._connection
        usual_begin = connection.begin
        had_state = connection.has_session_state
        connection.begin = begin
        try:
            return emit(*args)
        finally:
            self.has_set_state |= connection.has_session_state
            connection.begin = usual_begin
            connection.has_session_state = had_state


def _name_values(statement: Statement, parameter_sets: Sequence[Sequence[Any]]) -> object:
    """Return parameters as listeners expect them: one dict, or a list of dicts for an `executemany`."""
    names = statement.numbered.names
    named = [dict(zip(names, values, strict=True)) for values in parameter_sets]
    return named if len(named) > 1 else named[0]
