"""A connection of the pool, which lives as long as its socket: sends statements to libpq, and reads their rows.

The server prepares each statement, and no cursor is in between: psycopg's makes its adapters anew whenever the
statement changes, and SQLAlchemy's execution takes several times the CPU of a read (docs/performance.md). What is used
of both though they do not document it is listed in tests/test_dependencies.py.
"""

from __future__ import annotations

import logging
import os
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing
from itertools import count
from secrets import token_hex
from typing import Any, cast
from weakref import WeakSet

import psycopg
import sqlalchemy
from psycopg import capabilities, errors
from psycopg.abc import Buffer
from psycopg.pq import ConnStatus, ExecStatus
from psycopg.pq.abc import PGresult

from mesh_storage.aio.concurrency import call_sqlalchemy
from mesh_storage.aio.postgres.deadline_connection import ACTIVE, AsyncDeadlineConnection
from mesh_storage.postgres import engine_event_dispatch
from mesh_storage.postgres.prepared import CAN_CLOSE, MOST_PREPARED, Prepared, pipeline_result
from mesh_storage.postgres.replication.wal import ServerState
from mesh_storage.postgres.statement import Parameters, Row, Statement
from mesh_storage.postgres.types import arrays, jsonb, timestamps
from mesh_storage.util.clock import now

logger = logging.getLogger("mesh_storage")

_BAD, _ROWS, _DONE = ConnStatus.BAD.value, ExecStatus.TUPLES_OK.value, ExecStatus.COMMAND_OK.value
_LONGEST_LIFE_S = 1800
"""Old connections are replaced, so that a failover or a changed address is noticed in the end."""
_NAME = f"mesh_storage_{token_hex(4)}".encode()
"""Behind a pooler that we were not told of, other clients have names of their own: none executes what another meant."""
_numbers = count(1)

# The steps of DISCARD ALL (PostgreSQL manual), except for the prepared statements, which stay in use.
_RESET = b"""
    CLOSE ALL; SET SESSION AUTHORIZATION DEFAULT; RESET ROLE; RESET ALL; UNLISTEN *; SELECT pg_advisory_unlock_all();
    DISCARD PLANS; DISCARD TEMP; DISCARD SEQUENCES
"""


class AsyncServerConnection(AsyncDeadlineConnection):
    """A connection to the server, used by one unit of work after another."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.born = now()
        self.is_shared = False
        """Whether SQLAlchemy has it as well, so that a caller may execute something at any time."""
        self.unreplicated = False
        """Whether the server warned that a commit did not wait for a synchronous standby."""
        self.affected = 0
        """The number of rows that the last statement has written, if it returned none."""
        self.is_distributed: bool | None = None
        """Whether the database is distributed; None until a repository asks."""
        self.state: ServerState | None = None
        """Where the server stood when it was asked last; only units of work that read from replicas ask."""
        self.limits: Row | None = None
        """The session's own limits on transactions; None until a unit of work has a timeout."""
        self.failed_on_reuse: psycopg.Error | None = None
        """The latest error of a statement that had been prepared successfully in an earlier call."""
        self._statements: dict[Statement, Prepared] = {}
        self._run_by_cursor = WeakSet[Statement]()
        """The statements that have succeeded on a cursor, which psycopg may have prepared."""
        self._outdated: list[bytes] = []
        """The names of prepared statements that are to be closed on the server."""
        self._named = 0
        """The number of statements that the server has prepared."""
        self._conventions: tuple[bytes | None, ...] = ()
        """The encoding and the time zone that the adapters of prepared statements were made for."""

    def take_over(self, wrapper: sqlalchemy.Connection, response_timeout: float | None) -> None:
        """Take it over from the engine that has made it, after listeners to `connect` have added their adapters."""
        self.sqlalchemy = wrapper
        """The same connection as sessions and listeners know it."""
        self._engine: Any = wrapper.engine
        self.response_timeout = response_timeout
        self.begin = b""  # units of work begin their transactions themselves
        self._is_pooled = self.prepare_threshold is None
        self._cursor = self.cursor(binary=True)
        timestamps.register(self._cursor)
        jsonb.register(self._cursor)
        arrays.register(self._cursor)
        self.add_notice_handler(self._note_notice)
        self._follow_conventions()

    def is_usable(self, lost_at: float) -> bool:
        """Return whether it is open and not too old, nor older than a loss, without a round trip.

        The server sends nothing on an idle connection, so a readable socket means a last error or the end of file.
        """
        born = self.born
        return (
            born > lost_at
            and self.pgconn.status != _BAD
            and not self._poll.poll(0)
            and now() - born < _LONGEST_LIFE_S
            and (CAN_CLOSE or self._named < MOST_PREPARED)  # before libpq 17, only a new connection frees the names
        )

    async def run(self, statement: Statement, parameters: Parameters | None, before: Sequence[bytes]) -> list[Row]:
        """Execute it in one round trip with what goes `before`, and return its rows.

        Raises:
            psycopg.Error: The server refused it, or the connection is lost.
        """
        engine = self._engine
        # The first two are SQLAlchemy's own marks that there ever was a listener; to look at them costs no call.
        if (engine._has_events or engine.dialect._has_events) and engine_event_dispatch.has_listeners(engine):  # noqa: SLF001
            if before:
                await self.command(b"; ".join(before))
            return await self._run_with_events(statement, parameters)
        if self.is_shared or self._is_pooled:  # a caller may change them, and a pooler the session
            self._follow_conventions()
        prepared, begun = self._statements.get(statement), now()
        if prepared is None or begun >= prepared.outdated_at or self.search_path_changed:
            prepared = self._anew(statement)
        transformer = prepared.transformer
        values = transformer.dump_sequence(prepared.values(parameters), prepared.formats)
        name = prepared.names.get(transformer.types)
        if self.is_shared:
            async with self.lock:
                result = await self._run_in_pipeline(prepared, values, before)
        elif before or name is None:
            result = await self._run_in_pipeline(prepared, values, before)
        else:
            self.pgconn.send_query_prepared(name, values, transformer.formats, prepared.format)
            result = await self.answer()
        prepared.took(now() - begun)
        self.affected = 0
        if result.status == _ROWS:
            return prepared.load(result)
        if result.status == _DONE:
            self.affected = result.command_tuples or 0
            return []
        raise self._failure(statement, result, was_prepared=name is not None)

    def _failure(self, statement: Statement, result: PGresult, *, was_prepared: bool) -> psycopg.Error:
        error = errors.error_from_result(result)
        self.note(error)
        if was_prepared:
            self.failed_on_reuse = error
            if statement.is_callers:  # the parameter types that the server inferred may be outdated
                self._forget(statement)
        return error

    async def _run_with_events(self, statement: Statement, parameters: Parameters | None) -> list[Row]:
        try:
            rows = await self.run_by_cursor(statement.sql, parameters, binary=statement.binary)
        except psycopg.Error as error:
            if statement in self._run_by_cursor and not self._is_pooled:
                self.failed_on_reuse = error
            raise
        self._run_by_cursor.add(statement)
        return rows

    async def run_by_cursor(
        self, sql: bytes, parameters: Parameters | None = None, *, binary: bool = True
    ) -> list[Row]:
        """Do as `run` does by a cursor, which is what listeners to engine events are told of."""
        cursor = self._cursor
        with engine_event_dispatch.dispatch_execute_events(self.sqlalchemy, cursor, sql, parameters) as (
            statement,
            values,
        ):
            await cursor.execute(statement, values, binary=binary)
        self.affected = cursor.rowcount
        if cursor.pgresult is None or cursor.pgresult.status != _ROWS:
            return []
        try:
            return await cursor.fetchall()
        except psycopg.DataError:
            return timestamps.read_again(cursor.pgresult, cursor)

    async def stream(
        self, query: Statement, parameters: Parameters, take: Callable[[list[Row]], None], size: int
    ) -> None:
        """Execute a query; its rows are taken in parts of a size while the server goes on with the next ones."""
        at_once = size if capabilities.has_stream_chunked() else 1  # before libpq 17
        part: list[Row] = []
        with engine_event_dispatch.dispatch_execute_events(self.sqlalchemy, self._cursor, query.sql, parameters) as (
            statement,
            values,
        ):
            stream = self._cursor.stream(statement, values, binary=query.binary, size=at_once)
            async with aclosing(cast(AsyncGenerator[Row, None], stream)) as rows:
                try:
                    async for row in rows:
                        part.append(row)
                        if len(part) == size:
                            take(part)
                            part = []
                except BaseException:  # the rest of the rows would have to be received
                    if self.pgconn.transaction_status == ACTIVE:
                        await self.cancel_statement()
                    raise
        if part:
            take(part)

    async def unshare(self, *, is_changed: bool) -> None:
        """Have it to ourselves again, without what a caller may have set; discard it if that cannot be undone."""
        self.begin, self.is_shared, self.search_path_changed, self.has_session_state = b"", False, False, False
        if is_changed and not self._is_pooled:
            try:
                await self.command(_RESET)
            except psycopg.Error as error:
                logger.debug("reset failed", exc_info=error)
                await self.discard()
        if self.closed or self.sqlalchemy.get_execution_options() != self._engine.get_execution_options():
            await self.discard()
        else:
            self._follow_conventions()

    async def discard(self) -> None:
        """Close it for good; a transaction that a session has open can still be rolled back on this side."""
        if not self.sqlalchemy.closed:
            await call_sqlalchemy(self.sqlalchemy.invalidate)
            if not self.sqlalchemy.in_transaction():
                await call_sqlalchemy(self.sqlalchemy.close)  # or it would connect again for whoever has kept it

    def forget_prepared(self) -> None:
        """Prepare each statement anew when it is executed next."""
        for prepared in self._statements.values():
            self._outdated += prepared.names.values()
            prepared.names.clear()
        self._statements.clear()

    def _anew(self, statement: Statement) -> Prepared:
        """Keep a statement that is yet to be prepared; if there are too many, in place of all others."""
        prepared = Prepared(statement, self._cursor)
        if self.search_path_changed or not statement.is_reused:
            prepared.is_reused = False
            return prepared
        self._forget(statement)
        if len(self._statements) >= MOST_PREPARED:
            self.forget_prepared()
        return self._statements.setdefault(statement, prepared)

    def _forget(self, statement: Statement) -> None:
        if statement in self._statements:
            self._outdated += self._statements.pop(statement).names.values()

    def _follow_conventions(self) -> None:
        conventions = self.pgconn.parameter_status(b"client_encoding"), self.pgconn.parameter_status(b"TimeZone")
        if conventions != self._conventions:
            self._conventions = conventions
            self.forget_prepared()

    async def _run_in_pipeline(
        self, prepared: Prepared, values: Sequence[Buffer | None], before: Sequence[bytes]
    ) -> PGresult:
        """Execute a statement with all that must come first, and return its result or the first error."""
        pgconn, types, formats = self.pgconn, prepared.transformer.types, prepared.transformer.formats
        name = prepared.names.get(types)
        is_new, is_last = name is None, None
        pgconn.enter_pipeline_mode()
        try:
            if is_new:
                self._close_outdated()  # first, because the server skips everything after an error
            for sql in before:
                pgconn.send_query_params(sql, None)
            if name is None:
                name = self._prepare(prepared, types)
            pgconn.send_query_prepared(name, values, formats, prepared.format)
            pgconn.pipeline_sync()
            wait = self.wait if pgconn.flush() else self.wait_for_response
            result, is_last = await wait(pipeline_result(pgconn))
        finally:
            if is_new and name:
                if is_last:  # everything before the execution succeeded
                    prepared.names[types] = name
                elif is_last is None:  # after an interrupt, the server may or may not have the statement
                    self._outdated.append(name)
                else:
                    self._named -= 1
            try:
                pgconn.exit_pipeline_mode()
            except psycopg.Error:  # lost, or interrupted twice
                await self.close()
        return result

    def _close_outdated(self) -> None:
        while CAN_CLOSE and self._outdated:
            self.pgconn.send_close_prepared(self._outdated.pop())  # no error if it is gone
            self._named -= 1
        self._outdated.clear()

    def _prepare(self, prepared: Prepared, types: tuple[int, ...] | None) -> bytes:
        """Send the request to prepare a statement, and return its name, which is empty if the statement is not kept."""
        is_kept = prepared.is_reused and not self._is_pooled and self._named < MOST_PREPARED
        name = b"%s_%d_%d" % (_NAME, os.getpid(), next(_numbers)) if is_kept else b""
        self._named += is_kept
        prepared.has_loaders = False  # its columns may have other types by now
        self.pgconn.send_prepare(name, prepared.sql, types)
        return name

    def _note_notice(self, diagnostic: errors.Diagnostic) -> None:
        # Recognized by the server function: its SQLSTATE is that of any warning (PostgreSQL's syncrep.c).
        self.unreplicated = self.unreplicated or diagnostic.source_function == "SyncRepWaitForLSN"
