"""The loan of a pooled connection to a transaction, and the way in which transactions begin on it.

The connection's status is the only record of whether BEGIN has been sent. BEGIN is pipelined with the first statement,
and again with the first statement after a commit.
"""

import logging
import math
from collections.abc import Awaitable, Callable
from functools import partial
from types import SimpleNamespace
from typing import Any, NamedTuple, Protocol

import psycopg
import sqlalchemy
from sqlalchemy.exc import SQLAlchemyError

from mesh_storage._adapters.sqlalchemy.listeners import Listeners, ListenerTracker
from mesh_storage._features.citus.shard_map import ShardMap
from mesh_storage._features.citus.worker_calls import NumberReserve
from mesh_storage._mapping.session.interface import TransactionSession
from mesh_storage._mapping.session.session_class import SessionFactory
from mesh_storage._postgres.channels import NO_CHANNELS
from mesh_storage._postgres.connect.client_timeouts import mark_pool_timeout
from mesh_storage._postgres.connect.engine_options import OfflineEngine
from mesh_storage._postgres.connect.target import Server
from mesh_storage._postgres.error_translation import IN_FAILED_TRANSACTION, NOT_SUPPORTED, translate
from mesh_storage._postgres.notifier import Notifier
from mesh_storage._postgres.observers import PoolObserver
from mesh_storage._postgres.tenancy import Tenancy
from mesh_storage._postgres.transaction.error_mapping import DRIVER_ERRORS, classify_error, failed_before
from mesh_storage._postgres.transaction.options import Fence, TransactionOptions, build_begin
from mesh_storage._postgres.transaction.states import AUTOCOMMIT, PIPELINED, WITH_CHECKOUT, WITH_EVENTS, BeginMode
from mesh_storage._postgres.transaction.tenants import Tenant
from mesh_storage._util.clock import now
from mesh_storage.aio._concurrency.primitives import call_sqlalchemy
from mesh_storage.aio._features.citus.worker_monitor import AsyncWorkerMonitor
from mesh_storage.aio._postgres.connection import AsyncServerConnection
from mesh_storage.aio._postgres.deadline_connection import IDLE, LOST
from mesh_storage.errors import InvalidInputError, MeshStorageError, StorageTimeoutError, UnavailableError
from mesh_storage.settings import Settings

logger = logging.getLogger("mesh_storage")

# The statements that begin a transaction with a timeout, or behind a pooler such as PgBouncer in transaction mode.
# SET takes no snapshot, so the first query after these statements determines what the transaction sees.
_LIMITS = b"""
    SELECT extract(epoch FROM current_setting('idle_in_transaction_session_timeout')::interval) * 1000,
        extract(epoch FROM current_setting('transaction_timeout', true)::interval) * 1000
"""
"""Reads the session's two transaction timeout settings in milliseconds, where 0 means no timeout. `transaction_timeout`
is NULL before PostgreSQL 17."""
_PROPAGATE = b"SET LOCAL citus.propagate_set_commands = 'local'"
_CALLER_GRACE_MS = 1000
_MAX_TIMEOUT_MS = 2**31 - 1
"""The largest timeout that PostgreSQL accepts, which is about 24 days (a 32-bit number of milliseconds)."""
_MIN_WAIT_S = 2.0
"""The minimum time in seconds to wait for a pooler to assign a server connection. The value equals libpq's minimum
connect timeout, because a busy host may respond slowly."""


class Pooler(NamedTuple):
    """The settings that each transaction must apply behind a pooler, because it has no dedicated server session."""

    parameters: bytes
    """The SET LOCAL statements for the session parameters."""
    idle_ms: int
    """The `idle_in_transaction_session_timeout` that `parameters` sets, in milliseconds."""
    wait_s: float
    """Seconds to wait for the pooler to assign a server connection."""

    @classmethod
    def of(cls, settings: Settings, parameters: str) -> Pooler:
        idle_ms = math.ceil(settings.idle_in_transaction_timeout * 1000)
        return cls(parameters.encode(), idle_ms, max(_MIN_WAIT_S, settings.pool_timeout))


async def local_settings(connection: AsyncServerConnection, pooler: Pooler | None) -> tuple[bytes, ...]:
    """Return the SET LOCAL statements to send after BEGIN."""
    deadline = connection.deadline
    if pooler is not None:
        if deadline is None:
            return (pooler.parameters,)
        return pooler.parameters, *_limits(deadline, pooler.idle_ms, None)
    if deadline is None:
        return ()
    if connection.limits is None:
        result = await connection.command(_LIMITS)
        limits = (result.get_value(0, column) for column in range(result.nfields))
        connection.limits = tuple(None if limit is None else float(limit) for limit in limits)
    return _limits(deadline, *connection.limits)


async def begin_through(pooler: Pooler, connection: AsyncServerConnection, statements: tuple[bytes, ...]) -> None:
    """Begin a transaction through a pooler. Server-side timeouts do not cover the wait for a server connection."""
    usual = connection.response_timeout
    connection.response_timeout = pooler.wait_s
    started = now()
    try:
        await connection.command(b"; ".join(statements))
    except psycopg.OperationalError as error:
        if not connection.silent:
            raise
        if connection.deadline is not None and now() - started < pooler.wait_s:
            raise StorageTimeoutError("the deadline passed before the pooler assigned a server connection") from error
        failure = UnavailableError(
            f"the pooler assigned no server connection within {pooler.wait_s:g} s (pool_timeout); end units of work "
            "sooner, or raise the pooler's pool size"
        )
        raise mark_pool_timeout(failure) from error
    finally:
        connection.response_timeout = usual


def _limits(deadline: float, idle_ms: int, transaction_ms: int | None) -> tuple[bytes, ...]:
    """Return the statements that make the server end the transaction of an unresponsive caller.

    The server timeout expires shortly after the deadline, so that a slow caller gets the library's timeout error first.
    Stricter limits set by an operator are kept.
    """
    limit = max(1, min(math.ceil((deadline - now()) * 1000) + _CALLER_GRACE_MS, _MAX_TIMEOUT_MS))
    if transaction_ms is None:  # Before PostgreSQL 17, or behind a pooler, only the idle time is limited.
        if 0 < idle_ms <= limit:
            return ()
        return (b"SET LOCAL idle_in_transaction_session_timeout = %d" % limit,)
    if 0 < transaction_ms <= limit:
        return ()
    # Changing `transaction_timeout` does not affect a timer that is already running, so stop the timer first by setting
    # the timeout to 0.
    start = b"SET LOCAL transaction_timeout = %d" % limit
    return (b"SET LOCAL transaction_timeout = 0", start) if transaction_ms else (start,)


class AsyncLender[TransactionT](Protocol):
    """The part of a connection pool that its transactions and their repositories use."""

    server: Server
    offline_engine: OfflineEngine
    sessions: SessionFactory
    listeners: ListenerTracker
    tenancy: Tenancy | None
    pooler: Pooler | None
    notifier: Notifier | None
    last_commit: object
    is_distributed: bool
    shard_map: ShardMap | None
    shard_map_expires_at: float
    delivery_numbers: NumberReserve
    workers: AsyncWorkerMonitor

    async def acquire(
        self, options: TransactionOptions, until: float | None = None, waiting: TransactionT | None = None
    ) -> TransactionT: ...

    async def release(self, transaction: TransactionT) -> None: ...

    def allow_sharing(self) -> bool: ...

    def retire_connections(self) -> None: ...


class _NoConnection:
    """Looks like an idle connection, and stands in for one until a lazy transaction's first statement."""

    __slots__ = ()

    pgconn = SimpleNamespace(transaction_status=IDLE)
    is_shared = cancelled = closed = is_overdue = has_session_state = has_written = False
    aborted_by = interrupt = None


NO_CONNECTION: Any = _NoConnection()


class AsyncCheckout[TransactionT]:
    """One loan of a pooled connection. A transaction replaces it when it moves to or from a replica."""

    is_lost: bool = False
    """Whether the connection was lost. If so, the pool's older connections may have been lost too."""
    is_lost_after_commit: bool = False
    """Whether the connection was lost when all of its work was stored, so that the end of the block need not fail."""
    lent_at: float = 0.0
    """The time at which the connection was acquired. It is set only when telemetry is enabled."""

    def __init__(
        self, pool: AsyncLender[TransactionT], connection: AsyncServerConnection, options: TransactionOptions
    ) -> None:
        self.pool = pool
        self.connection = connection
        self.options = options
        self.fall_back: Callable[[TransactionT, MeshStorageError], Awaitable[bool]] | None = None
        """On a replica, a callback that tries to move a failed transaction to the primary, and says whether it has."""
        needs_begin = (
            not (options.read_only or options.autocommit)
            or pool.pooler is not None
            or (options.isolation is not None and options.has_snapshot)
        )
        self.begin_mode: BeginMode = PIPELINED if needs_begin else AUTOCOMMIT

    @property
    def needs_begin(self) -> bool:
        return self.begin_mode is not AUTOCOMMIT

    def receive(self, connection: AsyncServerConnection) -> None:
        """Take the connection for which a lazy transaction has waited."""
        assert self.connection is NO_CONNECTION, "a checkout has one connection"
        self.connection = connection

    def select_tenant(self, tenant: Tenant) -> None:
        self.options = self.options._replace(tenant=tenant)

    def prepare_for_tenant(self) -> None:
        """Require BEGIN on Citus, whose workers get a setting only inside a transaction block."""
        if self._has_tenant_on_citus():
            self.require_begin()

    def _has_tenant_on_citus(self) -> bool:
        return self.pool.tenancy is not None and self.pool.tenancy.policies.has_citus

    def report_loan(self, observer: PoolObserver, requested_at: float) -> None:
        self.lent_at = observer.lent(requested_at)

    def allow_fall_back(self, move: Callable[[TransactionT, MeshStorageError], Awaitable[bool]]) -> None:
        assert self.options.read_only, "only a read can be repeated on the primary"
        self.fall_back = move

    def forbid_fall_back(self) -> None:
        """Stay on the replica, because the block has ended, or the caller has seen rows of the snapshot."""
        self.fall_back = None

    async def discard_as_lost(self) -> None:
        """Close the connection, and make the pool discard its older ones too."""
        self.is_lost = True
        await self.connection.discard()

    def record_commit(self) -> None:
        """Record whether the connection has survived the steps that follow a successful commit."""
        self.is_lost_after_commit = self.connection.closed

    def require_begin(self, mode: BeginMode = PIPELINED) -> None:
        self.begin_mode = max(self.begin_mode, mode)

    def omit_begin(self) -> None:
        """Use autocommit mode, unless a listener, a pooler or Citus needs the BEGIN."""
        if self.begin_mode is PIPELINED and self.pool.pooler is None and not self._has_tenant_on_citus():
            self.begin_mode = AUTOCOMMIT

    def omit_snapshot(self) -> None:
        """Use READ COMMITTED, because only the library's own statements will run."""
        self.options = self.options._replace(isolation=None)

    def confirm_fence(self, fence: Fence) -> None:
        self.options = self.options._replace(fence=fence)

    def require_no_snapshot(self) -> None:
        """Raise `InvalidInputError` if the transaction may have taken its snapshot already.

        Call this method before taking a lock, because an older snapshot would miss the previous lock holder's changes.
        """
        self.options.check_writable()
        if self.options.has_snapshot and self.connection.pgconn.transaction_status != IDLE:
            raise InvalidInputError(
                "in a 'repeatable read' or 'serializable' unit of work, a call that replaces routes or deletes their "
                "prefix must be the first call",
                field="isolation",
            )

    async def check_out(self, listeners: Listeners, until: float | None) -> None:
        """Prepare the transaction for listeners, and emit the checkout events in the caller's thread or task."""
        connection = self.connection
        events = connection.events
        if listeners.on_checkout or events.needs_checkout:
            deadline = connection.deadline
            try:
                begin = await self.build_begin_sql() if listeners.on_checkout else b""
                connection.deadline = until or deadline
                await call_sqlalchemy(partial(events.check_out, begin, needs_checkin=listeners.on_checkout))
            except DRIVER_ERRORS as error:
                raise translate(error) from error
            connection.deadline = deadline
            self.options = self.options.with_execution_options(events.sqlalchemy.get_execution_options())
            if connection.pgconn.transaction_status != IDLE:  # A listener has left its SQL uncommitted.
                self.begin_mode = WITH_CHECKOUT
        if listeners.on_transaction or self.begin_mode is WITH_CHECKOUT or listeners.by_event["engine_connect"]:
            self.require_begin(WITH_EVENTS)
            events.needs_checkout = True  # A listener may attach options or other listeners to the `Connection`.

    async def prepare_begin(self) -> tuple[bytes, ...]:
        """Return the commands that begin a transaction, or send them now if a pooler has to assign a server first."""
        pooler = self.pool.pooler
        statements = self._build_begin()
        if pooler is not None or self.connection.deadline is not None:
            statements += await local_settings(self.connection, pooler)
        if pooler is None and (self.options.tenant is None or not self._has_tenant_on_citus()):
            return statements
        await self._begin_now(statements)
        return ()

    async def _begin_now(self, statements: tuple[bytes, ...]) -> None:
        tenant = self.options.tenant
        # Citus passes the whole string that has a SET LOCAL on to its workers, so that command has to travel alone.
        alone = tenant.in_block if tenant is not None and self._has_tenant_on_citus() else None
        if alone is not None:
            statements = (*(sql for sql in statements if sql not in (_PROPAGATE, alone)), _PROPAGATE)
        if self.pool.pooler is None:
            await self.connection.command(b"; ".join(statements))
        else:
            await begin_through(self.pool.pooler, self.connection, statements)
        if alone is not None:
            await self.connection.command(alone)

    async def begin_with_events(self) -> None:
        """Begin the transaction on the server and in SQLAlchemy, whose listeners may then execute SQL in it."""
        connection = self.connection
        if self.begin_mode is WITH_CHECKOUT and connection.pgconn.transaction_status == IDLE:
            await call_sqlalchemy(connection.events.check_out_again, await self.build_begin_sql())
        if connection.pgconn.transaction_status == IDLE:
            await self._begin_now(self._build_begin() + await local_settings(connection, self.pool.pooler))
        if not connection.sqlalchemy.in_transaction():
            await call_sqlalchemy(connection.events.begin)

    async def build_begin_sql(self) -> bytes:
        return b"; ".join(self._build_begin() + await local_settings(self.connection, self.pool.pooler))

    def _build_begin(self) -> tuple[bytes, ...]:
        options = self.options
        begin = build_begin(options.isolation, read_only=options.read_only)
        if options.tenant is None:
            return begin
        if self._has_tenant_on_citus():
            return (*begin, _PROPAGATE, options.tenant.in_block)
        return (*begin, options.tenant.in_block)

    async def share(self, begin: Callable[[], Awaitable[None]]) -> sqlalchemy.Connection:
        """Share the connection. Transactions that SQLAlchemy starts later get the same BEGIN statement and settings."""
        connection = self.connection
        if connection.closed:  # SQLAlchemy would silently reconnect.
            raise UnavailableError
        connection.is_shared = True
        wrapper = connection.sqlalchemy
        if not connection.begin or not wrapper.in_transaction():
            # A read without BEGIN is in a transaction only if a listener's SQL has begun one.
            is_plain_read = self.options.read_only and self.begin_mode is AUTOCOMMIT
            if is_plain_read and connection.pgconn.transaction_status != IDLE:
                await connection.command(b"SET TRANSACTION READ ONLY")
            await begin()
            connection.begin = await self.build_begin_sql()
            if not wrapper.in_transaction():
                await call_sqlalchemy(connection.events.begin)
        return wrapper

    async def commit_with_events(self, sql: bytes) -> None:
        """Let SQLAlchemy send the COMMIT, so that a `commit` listener can still write, or prevent the commit."""
        self.connection.commit_sql = sql
        try:
            await call_sqlalchemy(self.connection.sqlalchemy.commit)
        finally:
            self.connection.commit_sql = b"COMMIT"

    async def roll_back(self) -> None:
        connection = self.connection
        if connection.sqlalchemy.get_transaction() is not None:
            await call_sqlalchemy(connection.sqlalchemy.rollback)
        if connection.pgconn.transaction_status not in (IDLE, LOST):
            await connection.rollback()

    async def discard_work(self, session: TransactionSession | None) -> None:
        """Roll back the session and the server's transaction, or else close the connection."""
        connection = self.connection
        connection.forget_writes()
        connection.channels = NO_CHANNELS
        with connection.grace():
            try:
                if session is not None:
                    await call_sqlalchemy(session.lifecycle.follow_rollback)
                await self.roll_back()
            except (SQLAlchemyError, psycopg.Error) as error:
                # The server rolls back the transaction of a lost connection, so only the client side needs closing.
                logger.debug("rollback failed", exc_info=error)
                await connection.discard()
            except BaseException:  # A listener has prevented the ROLLBACK, and the work must not stay committable.
                await connection.discard()
                raise

    def classify(self, error: Exception, statement: object) -> tuple[MeshStorageError, bool]:
        """Translate the error of a statement, and also return whether it has lost the connection."""
        connection = self.connection
        failure, is_lost = classify_error(
            error,
            statement,
            read_only=self.options.read_only,
            connected=connection.pgconn.transaction_status != LOST,
            silent=connection.silent,
            timed_out=connection.is_overdue,
            was_prepared=connection.failed_on_reuse is error,
        )
        connection.failed_on_reuse = None
        if failure.sqlstate == IN_FAILED_TRANSACTION and connection.aborted_by is not None:
            # The transaction was aborted by an earlier error that the caller caught. Report that original error,
            # because it determines whether a retry can succeed.
            failure = failed_before(connection.aborted_by)
        if failure.sqlstate == NOT_SUPPORTED and connection.is_distributed is False:
            # Citus may have rejected the statement, if the tables were distributed after this connection last checked.
            # Clear the cached flag and allow a retry, which checks again whether the tables are distributed.
            connection.is_distributed = None
            failure.retryable = True
        return failure, is_lost
