"""Repeat an application's revision after a lock timeout, but only if the server proves that it was rolled back.

Each transaction sets a parameter, whose value the server keeps only if it commits, in whatever way. Unlike a savepoint
or a query for the transaction's id, this does not rule out SET TRANSACTION. After a commit, only the statements of the
current transaction are repeated.
"""

import logging
import re
from collections.abc import Callable, Generator
from contextlib import contextmanager
from contextvars import ContextVar
from copy import deepcopy
from functools import partial
from operator import methodcaller
from typing import Any
from uuid import uuid4
from weakref import WeakSet

import psycopg
import sqlalchemy
import sqlalchemy.event
from psycopg.pq import TransactionStatus
from sqlalchemy.engine import ExceptionContext

from mesh_storage._postgres.adapters.psycopg_calls import observing_requests
from mesh_storage.errors import StorageTimeoutError
from mesh_storage.schema.migrations import runner

logger = logging.getLogger("mesh_storage")

_SETS_TIMEOUT = re.compile(r"((^|;|--.*\n)\s*SET\s+(LOCAL\s+|SESSION\s+)?|set_config\(')lock_timeout", re.IGNORECASE)

# Autovacuum yields only after `deadlock_timeout`, 1 s by default. Waiting for this lock blocks no reader or writer.
AUTOVACUUM_ADVICE = (
    "If autovacuum holds the lock, make it yield by starting the transaction with: SET LOCAL lock_timeout = '10s'; "
    f"LOCK TABLE <table> IN SHARE UPDATE EXCLUSIVE MODE; SET LOCAL lock_timeout = '{runner.LOCK_TIMEOUT_MS}ms'"
)
_SAVEPOINT = "SAVEPOINT mesh_storage_retry"
# Alembic's INSERT of a first revision returns only the constant that it has sent.
_RECORDS_REVISION = re.compile(r"INSERT INTO \S+ \(version_num\) VALUES \('[^']*'\) RETURNING \S+\.version_num")
_CHANGE_TIMEOUT = (
    "SELECT set_config('lock_timeout', '{1}', false) WHERE current_setting('lock_timeout')::interval = '{0}ms'"
)

_COMMITTING_TIMEOUT_MS = 5000
"""The lock timeout for a procedure or script that commits. Such a statement cannot be retried, but can block other
sessions."""
_SUMMARY_LENGTH = 100
_QUOTED_OR_COMMENT = re.compile(
    r"""(?P<quoted> "[^"]*" | \b[eE]'(?:[^'\\]|\\.|'')*' | '[^']*' | (?<![\w$])(?P<tag>\$\w*\$).*?(?P=tag))
    | --[^\n\r]* | /\*.*?\*/""",
    re.DOTALL | re.VERBOSE,
)
# The statements matched here wait only for SHARE UPDATE EXCLUSIVE locks or for other transactions, so they block no
# reader or writer. DETACH PARTITION is an exception, because its last step locks the detached partition. DETACH
# PARTITION is matched anyway, because it cannot simply be retried after an interruption.
_NON_BLOCKING = re.compile(
    r"""
    (CREATE \s (UNIQUE \s)? | DROP \s) INDEX \s CONCURRENTLY \b
    | REINDEX \b .* \b CONCURRENTLY \b (?! \s (FALSE | OFF | 0) \b)
    | ALTER \s TABLE \b .* \b DETACH \s PARTITION \b .* \b CONCURRENTLY \b
    | (VACUUM | ANALY[SZ]E) \b (?! .* (\b FULL \b | ; \s? \w))
    """,
    re.IGNORECASE | re.VERBOSE,
)
_COMMITTING_BLOCK = re.compile(r"\bCALL\b|\bCOMMIT\b(?!\s+(DROP|DELETE|PRESERVE))", re.IGNORECASE)
_COMMITTING_SCRIPT = re.compile(r"(^|;) ?(CALL|COMMIT|END|PREPARE TRANSACTION)\b", re.IGNORECASE)


class _Timeouts:
    """The statements of the current revision that have timed out, and that it has not repeated by itself."""

    def __init__(self, connection: sqlalchemy.Connection) -> None:
        self.connection = connection
        self.errors: dict[tuple[str | None, str], BaseException] = {}
        self.has_own_timeout = False

    def note_success(self, statement: str, parameters: object, **_: Any) -> None:
        if self.errors:
            self.errors.pop((statement, repr(parameters)), None)
        if _SETS_TIMEOUT.search(statement) and statement != runner.build_set_lock_timeout():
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


def _note_lock_timeout(context: ExceptionContext) -> None:
    """Record a lock timeout. NOWAIT causes the same SQLSTATE, but in another function of the server."""
    timeouts = _current.get()
    error = context.original_exception
    if timeouts is None or timeouts.has_own_timeout or context.connection is not timeouts.connection:
        return
    if isinstance(error, psycopg.errors.LockNotAvailable) and error.diag.source_function == "ProcessInterrupts":
        timeouts.errors[context.statement, repr(context.parameters)] = context.sqlalchemy_exception or error


class RetryGuard:
    """Executes the statements of a psycopg connection, and knows which of them may be repeated."""

    def __init__(self, connection: sqlalchemy.Connection, *, is_retry: bool) -> None:
        self.connection = connection
        self.driver: Any = connection.connection.driver_connection
        self.revision: str | None = None
        self.can_restart = False
        """Whether all work of the revision is in its first transaction."""
        self._is_retry = is_retry
        self._options = connection.get_execution_options()
        self._mark: str | None = None
        """The value that the transaction has set, or None if another transaction has followed it."""
        self._calls: list[Callable[[Any], object]] | None = None
        """The statements of a later transaction, or None if repeating them might not give the same result."""

    def start(self, revision: str) -> None:
        self.revision = revision
        self._options = self.connection.get_execution_options()
        self.can_restart = not self.driver.autocommit
        if self.can_restart:
            if self._is_retry:
                self.connection.commit()  # Alembic has just read its version, which would rule out SET TRANSACTION.
            self._set_mark()

    def note_request(self) -> None:
        """Record any use of the connection, including one through the driver, which a replay would omit."""
        self._calls = None
        if self._is_idle():
            self._mark = None

    def roll_back(self) -> bool:
        """Roll back, and return whether the server confirms that nothing was committed since the mark."""
        mark = self._mark
        self.connection.connection.rollback()
        is_undone = _try_statement(self.connection, f"SELECT 1 WHERE current_setting('mesh_storage.mark') <> '{mark}'")
        self.connection.connection.rollback()
        return mark is not None and is_undone

    def check_constraints(self) -> None:
        """Run a later transaction's deferred checks, which may wait for a lock, because its COMMIT is not repeated."""
        if self._calls is not None and not self._is_idle():
            self.connection.exec_driver_sql("SET CONSTRAINTS ALL IMMEDIATE")

    def restore_options(self) -> None:
        """Undo the revision's execution options, such as a `schema_translate_map`, which outlast a rollback."""
        names = self.connection.get_execution_options().keys() & {"schema_translate_map", "stream_results", "yield_per"}
        earlier: dict[str, Any] = {name: self._options.get(name) for name in names}
        self.connection.execution_options(**earlier)

    def execute(self, cursor: Any, method: str, statement: str, parameters: list[Any]) -> None:
        """Execute a statement. If the revision has committed before, also repeat it after a lock timeout."""
        if self._is_idle():
            self.can_restart = False
            if self.driver.autocommit:
                self._execute_alone(cursor, methodcaller(method, statement, *parameters), statement)
                return
            self._set_mark()
            self._calls = [self._set_mark]
        if _may_undo_settings(statement):
            self._mark = None
        calls = None if hasattr(cursor, "name") else self._calls  # A server-side cursor can execute only queries.
        try:
            if calls is not None:
                calls.append(methodcaller(method, statement, *deepcopy(parameters)))  # The revision may reuse them.
        except TypeError:
            calls = None
        if calls is None:
            getattr(cursor, method)(statement, *parameters)
        else:
            self._retry(cursor, calls, self.roll_back)
            has_read = cursor.description is not None and not _RECORDS_REVISION.fullmatch(statement)
            self._calls = None if has_read else calls  # Later statements may depend on these rows.

    def _execute_alone(self, cursor: Any, call: Callable[[Any], object], statement: str) -> None:
        if (timeout_ms := single_attempt_timeout_ms(statement)) is None:
            # The server's error means that it has rolled back a statement that cannot commit by itself.
            self._retry(cursor, [call], lambda: _try_statement(self.connection, "ROLLBACK"))
            if not self._is_idle():  # The statement was BEGIN.
                self._set_mark()
                self._calls = [call, self._set_mark]
            return
        usual_ms = runner.LOCK_TIMEOUT_MS
        is_changed = _try_statement(self.connection, _CHANGE_TIMEOUT.format(usual_ms, timeout_ms))
        try:
            call(cursor)
        except runner.IN_USE as error:
            self.roll_back()
            part = f"{_summarize(statement)} may have committed too, for example an invalid index. "
            raise _describe_partial_commit(self.revision, part) from error
        finally:
            if is_changed:
                _try_statement(self.connection, _CHANGE_TIMEOUT.format(timeout_ms, usual_ms))

    def _retry(self, cursor: Any, calls: list[Callable[[Any], object]], roll_back: Callable[[], bool]) -> None:
        """Execute the last of the calls, and all of them again after each lock timeout."""
        pending = calls[-1:]

        def attempt() -> None:
            try:
                for call in pending:
                    call(cursor)
            except runner.IN_USE as error:
                if not roll_back():
                    raise _describe_partial_commit(self.revision) from error
                pending[:] = calls
                raise

        try:
            runner.retry_while_locked(attempt, partial(log_retry, f"a transaction of revision {self.revision}"))
        except runner.IN_USE as error:
            raise _describe_partial_commit(self.revision) from error

    def _set_mark(self, _cursor: object = None) -> None:
        mark = uuid4().hex
        self._mark = mark if _try_statement(self.connection, f"SET mesh_storage.mark TO '{mark}'") else None

    def _is_idle(self) -> bool:
        return bool(self.driver.info.transaction_status == TransactionStatus.IDLE)


def _try_statement(connection: sqlalchemy.Connection, statement: str) -> bool:
    """Return whether a statement succeeds, with a row if it is a query. The next one reports a lost connection."""
    try:
        cursor: Any = connection.connection.cursor()
        cursor.execute(statement)
        return cursor.description is None or bool(cursor.fetchall())
    except psycopg.Error:
        return False


def log_retry(subject: str) -> None:
    logger.warning(
        "retrying %s, which was rolled back after a lock timeout. %s",
        subject,
        AUTOVACUUM_ADVICE,
        extra={"event": "retry"},
    )


def _describe_partial_commit(revision: str | None, detail: str = "") -> StorageTimeoutError:
    return StorageTimeoutError(
        f"revision {revision} hit the lock timeout after it had committed part of its work, and the rest cannot be "
        "retried, for example because it has read rows. Its statements up to its last commit are committed, but the "
        f"revision is not recorded. {detail}End the blocking transactions, undo the committed part unless it is safe "
        f"to repeat, and run the migration again. {AUTOVACUUM_ADVICE}"
    )


def _describe_rollback(revision: str | None) -> StorageTimeoutError:
    return StorageTimeoutError(
        f"revision {revision} hit the lock timeout and cannot be retried, because it rolled back the caller's whole "
        "transaction, as a Session does when its flush fails. Repeat everything in that transaction that was not "
        "committed. To allow retries, supply a connection that is not in a transaction, or use and commit a "
        'Session(bind, join_transaction_mode="create_savepoint")'
    )


_engines = WeakSet[sqlalchemy.Engine]()
_guard: ContextVar[RetryGuard | None] = ContextVar("guard", default=None)


@contextmanager
def guarding(connection: sqlalchemy.Connection, *, is_retry: bool) -> Generator[RetryGuard]:
    """Let a lock timeout leave the block only if the caller may run the current revision again."""
    _listen(connection.engine)
    guard = RetryGuard(connection, is_retry=is_retry)
    token = _guard.set(guard)
    sqlalchemy.event.listen(connection, "begin", _set_lock_timeout)
    try:
        with observing_requests(guard.driver, guard.note_request):
            yield guard
    except Exception as error:
        if runner.is_lock_timeout(error) and guard.revision and not (guard.can_restart and guard.roll_back()):
            raise _describe_partial_commit(guard.revision) from error
        guard.restore_options()
        raise
    finally:
        sqlalchemy.event.remove(connection, "begin", _set_lock_timeout)
        _guard.reset(token)


@contextmanager
def in_savepoint(connection: sqlalchemy.Connection, get_revision: Callable[[], str | None]) -> Generator[None]:
    """Do the same for all revisions together, in the caller's transaction, which a revision may commit."""
    _listen(connection.engine)
    connection.exec_driver_sql(_SAVEPOINT)
    is_rolled_back = False

    def note_rollback(_connection: object) -> None:
        nonlocal is_rolled_back
        is_rolled_back = True

    sqlalchemy.event.listen(connection, "rollback", note_rollback)
    try:
        yield
    except BaseException as error:
        if not connection.invalidated and not _try_statement(connection, f"ROLLBACK TO {_SAVEPOINT}"):
            connection.connection.rollback()
            if runner.is_lock_timeout(error):
                describe = _describe_rollback if is_rolled_back else _describe_partial_commit
                raise describe(get_revision()) from error
        raise
    finally:
        sqlalchemy.event.remove(connection, "rollback", note_rollback)


def _listen(engine: sqlalchemy.Engine) -> None:
    # These listeners need an engine, not a connection. They stay, because other threads may be calling them.
    if engine not in _engines:  # `event.contains` can mistake an engine for a collected one.
        _engines.add(engine)
        for event, listener in _LISTENERS.items():
            sqlalchemy.event.listen(engine, event, listener)


def _set_lock_timeout(connection: sqlalchemy.Connection) -> None:
    connection.exec_driver_sql(runner.build_set_lock_timeout())


def _execute(method: str, cursor: Any, statement: str, *arguments: Any) -> bool:
    *parameters, context = arguments
    guard = _guard.get()
    if guard is None or guard.revision is None or context is None:
        return False
    if context.root_connection is not guard.connection:  # Reflection may use a second connection, but only reads.
        guard.can_restart &= statement.lstrip().upper().startswith(("SELECT", "SHOW"))
        return False
    guard.execute(cursor, method, statement, parameters)
    return True


_LISTENERS: dict[str, Any] = {
    "handle_error": _note_lock_timeout,
    "do_execute": partial(_execute, "execute"),
    "do_executemany": partial(_execute, "executemany"),
    "do_execute_no_params": partial(_execute, "execute"),
}


def single_attempt_timeout_ms(statement: str) -> int | None:
    """Return the lock timeout for a statement that must not be retried, or None for any other statement.

    In an autocommit block, most statements get a short lock timeout and are retried, because readers and writers queue
    behind a waiting statement.
    """
    keywords = _keywords(statement)
    if _NON_BLOCKING.match(keywords):
        return runner.non_blocking_timeout_ms()
    is_block = re.match(r"[; ]*DO\b", keywords, re.IGNORECASE)
    has_nested_comment = re.search(r"/\*(?:(?!\*/).)*/\*", statement, re.DOTALL)  # It could hide any keyword.
    commits = _COMMITTING_SCRIPT.search(keywords) or (is_block and _COMMITTING_BLOCK.search(statement))
    return _COMMITTING_TIMEOUT_MS if commits or has_nested_comment else None


def _may_undo_settings(statement: str) -> bool:
    return bool(re.search(r"(^|;) ?(ROLLBACK(?! TO )|ABORT|RESET ALL)", _keywords(statement), re.IGNORECASE))


def _summarize(statement: str) -> str:
    """Return the start of a statement for an error message, without its comments and string literals."""
    bare = _QUOTED_OR_COMMENT.sub(lambda match: match[0] if match[0].startswith('"') else " ", statement)
    return " ".join(bare.split())[:_SUMMARY_LENGTH]


def _keywords(statement: str) -> str:
    """Return a statement on one line, without comments, and with `_` in place of each quoted name or string."""
    return " ".join(_QUOTED_OR_COMMENT.sub(lambda match: " _ " if match["quoted"] else " ", statement).split())
