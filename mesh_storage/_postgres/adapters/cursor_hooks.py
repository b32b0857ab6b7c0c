"""Override the private methods through which psycopg's cursors begin transactions and drop prepared statements."""

import logging

from psycopg import BaseConnection
from psycopg.pq import ExecStatus, TransactionStatus

from mesh_storage._postgres import sql_log
from mesh_storage._postgres.adapters.psycopg_calls import PQGen, error_from_result, execute
from mesh_storage._postgres.statement import Row

_IDLE = TransactionStatus.IDLE.value
_ERROR = ExecStatus.FATAL_ERROR.value


class HookedConnection(BaseConnection[Row]):
    """A sync or async connection whose cursors begin transactions as repositories do."""

    begin: bytes | None = None
    """The SQL that a cursor sends to begin a transaction. If empty, nothing is sent. If None, psycopg sends its own
    BEGIN."""
    is_reset = False
    """Whether the server session has been reset since a cursor last used it."""

    @property
    def owes_begin(self) -> bool:
        """Whether a cursor has to send `begin` before its next statement."""
        return bool(self.begin) and self.pgconn.transaction_status == _IDLE and not self.autocommit

    def forget_prepared(self) -> None:
        """A hook that is called when the connection's prepared statements have been deallocated or are outdated.

        The base class does nothing, because psycopg manages the statements that its cursors prepare.
        """

    def _send_command(self, sql: bytes) -> None:
        if sql_log.sql_logger.isEnabledFor(logging.DEBUG):
            sql_log.log_statement(sql)
        self.pgconn.send_query(sql)

    def _execute(self, sql: bytes) -> PQGen[None]:
        self._send_command(sql)
        for result in (yield from execute(self.pgconn)):
            if result.status == _ERROR:
                raise error_from_result(result)

    def _start_query(self) -> PQGen[None]:
        self.is_reset = False
        if self.begin is None:
            yield from super()._start_query()
        elif self.owes_begin:
            yield from self._execute(self.begin)

    def _deallocate(self, name: bytes | None) -> PQGen[None]:
        if name is None:  # DEALLOCATE ALL removes the library's prepared statements as well as psycopg's.
            self.forget_prepared()
        return super()._deallocate(name)
