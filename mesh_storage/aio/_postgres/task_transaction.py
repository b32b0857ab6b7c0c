"""The transaction of a periodic task, which may be idle for a long time, but must not outlive its lease.

The server cannot tell slow work from a frozen process, whose row locks would block the process that takes over. The
transaction therefore marks itself with an advisory lock, and the next holder of the lease ends any marked session.
"""

from __future__ import annotations

from psycopg.sql import Literal

from mesh_storage._postgres.statement import Statement
from mesh_storage.aio._postgres.deadline_connection import IDLE
from mesh_storage.aio._postgres.transaction import AsyncTransaction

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


class AsyncTaskTransaction(AsyncTransaction):
    """A transaction that is fenced by a task's lease."""

    _is_set_up = False

    async def begin_commands(self) -> tuple[bytes, ...]:
        """Return the statements that begin and mark the transaction."""
        assert self.options.fence is not None, "a task holds a lease"
        # A `checkout` listener may have begun the first transaction already.
        if self._is_set_up and self.connection.pgconn.transaction_status != IDLE:
            return await super().begin_commands()
        self._is_set_up = True
        return *await super().begin_commands(), _SET_UP % Literal(self.options.fence.name).as_bytes(None)
