"""What a connection keeps of a statement that the server has prepared, and how it reads the answer to a pipeline."""

from __future__ import annotations

import math

import psycopg
from psycopg import capabilities, generators
from psycopg.abc import AdaptContext, PQGen
from psycopg.adapt import Transformer
from psycopg.pq import ExecStatus
from psycopg.pq.abc import PGconn, PGresult

from mesh_storage.postgres.statement import Row, Statement
from mesh_storage.postgres.types import timestamps
from mesh_storage.util import clock

CAN_CLOSE = capabilities.has_send_close_prepared()
PLAN_LIFE_S = 60.0 if CAN_CLOSE else math.inf
"""Seconds after which a statement is prepared anew, whose first five executions the server then plans one by one.
Before libpq 17, the earlier ones would stay on the server."""
_BAD_PLAN_LIFE = 1 / 60
"""The part of that for one that has become slow. The server goes on with a plan that was made for a few rows until it
has analyzed the table, which may take it a minute: a claim from a queue that has filled up took 50 times as long."""
_SLOWER, _MARGIN_S = 3, 0.001
"""An execution is slow if it takes so many times as long as the fastest, and this more."""
MOST_PREPARED = 500
"""The number of statements that a connection keeps, however many kinds of criteria its callers make up."""
_ERROR, _END = ExecStatus.FATAL_ERROR.value, ExecStatus.PIPELINE_SYNC.value


class Prepared:
    """A statement of one connection, with the adapters of its parameters and columns."""

    def __init__(self, statement: Statement, context: AdaptContext) -> None:
        self.sql, self.values, self.formats = statement.numbered
        self.format = int(statement.binary)
        self.is_reused = True
        """Whether the server keeps the statement under a name, for later executions."""
        self.transformer = Transformer(context)
        self.names: dict[tuple[int, ...] | None, bytes] = {}
        """The names by which the server knows it, by the types of the parameters."""
        self._made = clock.now()
        self.outdated_at = self._made + PLAN_LIFE_S
        self._fastest, self._was_slow = math.inf, False
        self.has_loaders = False
        self._context = context

    def took(self, seconds: float) -> None:
        """Note how long an execution took; after two slow ones in a row, its plan counts as bad."""
        is_slow = seconds > _SLOWER * self._fastest + _MARGIN_S
        if is_slow and self._was_slow:
            self.outdated_at = self._made + PLAN_LIFE_S * _BAD_PLAN_LIFE
        elif seconds < self._fastest:
            self._fastest = seconds
        self._was_slow = is_slow

    def load(self, result: PGresult) -> list[Row]:
        transformer = self.transformer
        transformer.set_pgresult(result, set_loaders=not self.has_loaders)
        self.has_loaders = True
        try:
            return transformer.load_rows(0, result.ntuples, tuple)
        except psycopg.DataError:
            return timestamps.read_again(result, self._context)
        finally:
            result.clear()  # the transformer would keep its memory until the next one


def pipeline_result(pgconn: PGconn) -> PQGen[tuple[PGresult, bool]]:
    """Return the first error of a pipeline or else its last result, and whether that is of its last statement."""
    yield from generators.send(pgconn)
    (decisive,) = yield from generators.fetch_many(pgconn)
    is_last = True
    while True:
        try:
            (result,) = yield from generators.fetch_many(pgconn)
        except psycopg.OperationalError:
            if decisive.status == _ERROR:  # it says why the connection is lost
                return decisive, False
            raise
        if result.status == _END:
            return decisive, is_last
        if decisive.status == _ERROR:
            is_last = False
        else:
            decisive = result
