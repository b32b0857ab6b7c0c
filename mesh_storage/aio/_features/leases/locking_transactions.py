"""The transactions of periodic tasks and of consumers' handlers, which take a lock when they begin."""

from collections.abc import Collection

from psycopg.errors import SerializationFailure
from psycopg.sql import Literal

from mesh_storage._features.queue.handlers import HandlerCall
from mesh_storage._features.queue.sql import settle
from mesh_storage._features.queue.sql.settle import ignore_expiry, leases
from mesh_storage._features.queue.types import Delivery, by_receiver
from mesh_storage._postgres.statement import Parameters, Row, Statement
from mesh_storage.aio._postgres.deadline_connection import IDLE
from mesh_storage.aio._postgres.transaction import AsyncTransaction

_MAX_RESTARTS = 10
_MARK = "hashtextextended({}, CAST(CAST(CAST('mesh_state' AS regclass) AS oid) AS bigint))"
_SET_UP = f"""
    SELECT pg_try_advisory_xact_lock_shared({_MARK.format("%b")}), CASE
        WHEN CAST(current_setting('idle_in_transaction_session_timeout') AS interval) BETWEEN '1 ms' AND '1 h'
        THEN set_config('idle_in_transaction_session_timeout', '1h', true)
    END
""".encode()
END_PREDECESSORS = Statement(
    f"""
    SELECT pg_terminate_backend(pid) FROM pg_locks
    WHERE locktype = 'advisory' AND objsubid = 1
    AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
    AND (CAST(classid AS bigint) << 32 | CAST(objid AS bigint)) = {_MARK.format(":lease")}
    """,  # noqa: S608 - constant SQL
    lease="text",
)


class _LockingTransaction(AsyncTransaction):
    _is_set_up = False
    _has_locked_table = False

    async def begin_commands(self) -> tuple[bytes, ...]:
        # A `checkout` listener may have begun the first transaction already.
        if self._is_set_up and self.connection.pgconn.transaction_status != IDLE:
            return await super().begin_commands()
        self._is_set_up = True
        return await self._set_up()

    async def _set_up(self) -> tuple[bytes, ...]:
        """Take the lock, or return the commands that do so."""
        return await super().begin_commands()

    async def _send(self, statement: Statement, parameters: Parameters | None) -> list[Row]:
        is_first = self.options.has_snapshot and self.connection.pgconn.transaction_status == IDLE
        if not (is_first and statement.sql.startswith(b"LOCK TABLE")):
            return await super()._send(statement, parameters)
        # The snapshot must follow the table lock, so the set-up waits for the next statement.
        self._is_set_up = False
        self._has_locked_table = True
        return await self.connection.run(statement, parameters, await super().begin_commands())


class AsyncTaskTransaction(_LockingTransaction):
    """The transaction of a periodic task, which may be idle for a long time, but must not outlive its lease.

    The server cannot tell slow work from a frozen process, whose row locks would block the process that takes over. The
    transaction therefore marks itself with an advisory lock, and the next holder of the lease ends any marked session.
    """

    async def _set_up(self) -> tuple[bytes, ...]:
        assert self.options.fence is not None, "a task holds a lease"
        return *await super()._set_up(), _SET_UP % Literal(self.options.fence.name).as_bytes(None)


class AsyncHandlerTransaction(_LockingTransaction):
    """The transaction of a handler at 'repeatable read' or 'serializable', which locks its deliveries.

    It could not acknowledge a delivery whose lease was extended after its snapshot. Extensions and claims skip a locked
    row, so the lock takes the place of the lease, whose expiry no longer matters.
    """

    def lock_at_begin(self, call: HandlerCall) -> None:
        self._call = call

    async def _set_up(self) -> tuple[bytes, ...]:
        restarts = 0
        while self.options.has_snapshot:
            try:
                await self._lock(by_receiver(self._call.deliveries).values())
                break
            except SerializationFailure:  # An extension has interfered. None of the handler's statements has run yet.
                restarts += 1
                if restarts > _MAX_RESTARTS or self._has_locked_table:
                    raise
                await self.checkout.roll_back()
        return await super()._set_up()

    async def _lock(self, groups: Collection[list[Delivery]]) -> None:
        """Lock the deliveries of each receiver. After a conflict, pay more to rule out those that the queue causes."""
        is_retry = self._call.retried is not None
        tids: list[str] = []
        if is_retry and not self.pool.is_distributed and not self._has_locked_table:
            tids = [tid for group in groups for (tid,) in await self._run(settle.LOCATE_BATCH, leases(group))]
            await self.checkout.roll_back()
        for group in groups if is_retry else ():  # A send with the same ordering key would fail the acknowledgment.
            keys = sorted({delivery.key for delivery in group if delivery.key is not None})
            await self._run(settle.LOCK_BATCH_LANES, {"receiver": group[0].receiver, "key": keys})
        if tids:
            tokens = [delivery.token for delivery in self._call.deliveries]
            if len(await self._run(settle.LOCK_LOCATED_BATCH, {"tid": tids, "token": tokens})) == len(tids):
                return
        for group in groups:
            await self._run(settle.LOCK_BATCH, leases(group))

    async def _run(self, statement: Statement, parameters: Parameters) -> list[Row]:
        return await self.connection.run(statement, parameters, await super()._set_up())

    async def _send(self, statement: Statement, parameters: Parameters | None) -> list[Row]:
        return await super()._send(ignore_expiry(statement) if self.options.has_snapshot else statement, parameters)
