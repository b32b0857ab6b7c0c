"""A transaction that acquires its connection lazily, on first use.

A handler that waits for something else before it touches the database holds no connection during that wait.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any, TypeVar, TypeVarTuple

from mesh_storage.aio.concurrency import call_sqlalchemy
from mesh_storage.aio.postgres.deadline_connection import IDLE
from mesh_storage.aio.postgres.pool import AsyncPool
from mesh_storage.aio.postgres.transaction import AsyncTransaction
from mesh_storage.errors import MeshStorageError
from mesh_storage.postgres.statement import Parameters, Row, Statement
from mesh_storage.postgres.transaction.options import TransactionOptions
from mesh_storage.postgres.transaction.states import OPEN, RELEASED, WITH_EVENTS
from mesh_storage.util.clock import now

Ts = TypeVarTuple("Ts")
T = TypeVar("T")


class _IdleConnection:
    """A placeholder that looks like an idle connection until a real connection is acquired."""

    pgconn = SimpleNamespace(transaction_status=IDLE)
    is_distributed = is_shared = cancelled = aborted_by = silent = is_overdue = has_session_state = None


class AsyncLazyTransaction(AsyncTransaction):
    """A transaction whose `connection` is a stub until the first statement acquires a real connection."""

    connected_at: float | None = None

    def __init__(self, pool: AsyncPool, options: TransactionOptions) -> None:
        idle: Any = _IdleConnection()
        super().__init__(pool, idle, options, None)

    async def connect(self) -> None:
        """Acquire a connection if the transaction has none yet. Raises the same errors as the pool."""
        if self.connected_at is not None:
            return
        self.check_open()
        if not self._busy.acquire(False):
            raise self._unusable_error()
        try:
            try:
                lent = await self.pool.acquire(self.options)
            # Fail the transaction, so that the delivery is not acknowledged if the handler catches this error.
            except MeshStorageError as error:
                raise self.fail(error) from error.__cause__
            if self.state is not OPEN:  # The handler returned while another task or thread was connecting.
                await self.pool.release(lent)
                raise self._unusable_error()
            checkout = lent.checkout
            checkout.failure = self.checkout.failure
            # A repository may have chosen whether to send BEGIN, but listeners and a pooler always need it.
            if checkout.begin_mode < WITH_EVENTS and checkout.pool.pooler is None:
                checkout.begin_mode = self.checkout.begin_mode
            self.checkout = checkout
            self.connected_at = now()
        finally:
            self._busy.release()

    async def perform(self, action: Callable[[*Ts], Awaitable[T]], *args: *Ts) -> T:
        await self.connect()
        return await super().perform(action, *args)

    async def commit(self) -> None:
        await self.connect()
        await super().commit()

    async def _rollback(self) -> None:
        if self.connected_at is not None:
            await super()._rollback()
        elif self.session is not None:
            await call_sqlalchemy(self.session.follow_rollback)

    async def fetch_all(self, statement: Statement, parameters: Parameters | None = None) -> list[Row]:
        await self.connect()
        return await super().fetch_all(statement, parameters)

    async def abandon(self) -> None:
        """Close the transaction if it never acquired a connection, and so has nothing to return to the pool."""
        if self.connected_at is None:
            self.state = RELEASED
            if self.session is not None:
                await call_sqlalchemy(self.session.close)
