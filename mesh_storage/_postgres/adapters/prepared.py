"""Per-connection state of prepared statements, and reading of pipeline results."""

import math
from contextlib import suppress

import psycopg
from psycopg import capabilities, generators
from psycopg.abc import AdaptContext, PQGen
from psycopg.adapt import Transformer
from psycopg.pq import ExecStatus
from psycopg.pq.abc import PGconn, PGresult

from mesh_storage._postgres import timestamps
from mesh_storage._postgres.query_plans import Wrapping
from mesh_storage._postgres.statement import Row, Statement
from mesh_storage._util import clock

CAN_CLOSE = capabilities.has_send_close_prepared()
PLAN_LIFE_S = 60.0 if CAN_CLOSE else math.inf
"""Time in seconds after which a statement is prepared again, so that the server replans its next five executions.

Statements are not re-prepared before libpq 17, because the old prepared statements would remain on the server.
"""
_BAD_PLAN_LIFE = 1 / 60
"""The fraction of `PLAN_LIFE_S` after which a statement that has become slow is prepared again.

A plan that was chosen for a small table stays in use until the server analyzes the table, which may take a minute. This
concerns only the statements that are planned from statistics, such as lookups by key after an analysis.
"""
_MAX_BACKOFF = 8
"""The largest factor by which that time grows while each new plan seems slow too.

A busy event loop or disk makes good plans look slow. Without a backoff, a fleet had a third of its statements planned.
"""
_UNTIL_CACHED = 6
"""The server plans five executions separately, and caches the plan of the sixth."""
_SLOWER = 3
_MARGIN_S = 0.001
"""An execution counts as slow if its duration exceeds `3 * fastest + 1 ms`, where `fastest` is the best time so far."""
MAX_PREPARED = 500
"""Maximum number of prepared statements per connection, regardless of how many distinct criteria callers use."""
MAX_VARIANTS = 16
"""The maximum number of those for one statement. Each combination of NULLs and integer sizes has other types."""
_ERROR = ExecStatus.FATAL_ERROR.value
_END = ExecStatus.PIPELINE_SYNC.value


class Prepared:
    """A statement prepared on one connection, with the adapters for its parameters and result columns."""

    def __init__(self, statement: Statement, context: AdaptContext, previous: Prepared | None = None) -> None:
        self.sql, self.values, self.formats, _ = statement.numbered
        self.format = int(statement.binary)
        self.is_reused = True
        """Whether the server keeps the statement under a name, for later executions."""
        self.wrapping: Wrapping | None = None
        """The commands that apply and restore the planner settings."""
        self.planned: set[bytes] = set()
        """The server-side names that no longer need those commands, because the server has cached their plans."""
        self._forced_runs: dict[bytes, int] = {}
        self.transformer = Transformer(context)
        self.dump = self.transformer.dump_sequence
        self.names: dict[tuple[int, ...] | None, bytes] = {}
        """The server-side names of the prepared statement, keyed by parameter types."""
        self._prepared_at = clock.now()
        self.outdated_at = self._prepared_at + PLAN_LIFE_S
        self._backoff: int = 1 if previous is None else previous.next_backoff
        self.next_backoff: int = 1
        """The backoff factor of the plan that will replace this one."""
        self._fastest = math.inf
        self._was_slow = False
        self.has_loaders = False
        self._context = context

    def count_forced_runs(self, name: bytes, count: int) -> None:
        """Count executions with the planner settings. Each set of parameter types has its own plan."""
        if not name or self.wrapping is None or not self.wrapping.is_temporary:
            return
        self._forced_runs[name] = self._forced_runs.get(name, 0) + count
        if self._forced_runs[name] >= _UNTIL_CACHED:
            self.planned.add(name)

    def forget_plans(self) -> None:
        """Use the planner settings again, because DISCARD PLANS has dropped the plans that they produced."""
        self.planned.clear()
        self._forced_runs.clear()

    def took(self, seconds: float) -> None:
        """Record the duration of an execution. Two consecutive slow executions mark the query plan as bad."""
        is_slow = seconds > _SLOWER * self._fastest + _MARGIN_S
        if is_slow and self._was_slow:
            self.outdated_at = self._prepared_at + PLAN_LIFE_S * _BAD_PLAN_LIFE * self._backoff
            if clock.now() < self.outdated_at:
                self.next_backoff = min(2 * self._backoff, _MAX_BACKOFF)
        elif seconds < self._fastest:
            self._fastest = seconds
        self._was_slow = is_slow

    def load(self, result: PGresult, keep: bool = False) -> list[Row]:  # noqa: FBT001, FBT002
        transformer = self.transformer
        transformer.set_pgresult(result, set_loaders=not self.has_loaders)
        self.has_loaders = True
        try:
            return transformer.load_rows(0, result.ntuples, tuple)
        except psycopg.DataError:
            clamping = Transformer(timestamps.make_clamping_context(self._context))
            clamping.set_pgresult(result)
            return clamping.load_rows(0, result.ntuples, tuple)
        finally:
            # Free the result now, because the transformer would otherwise keep it in memory until the next execution.
            if keep:
                transformer.set_pgresult(None, set_loaders=False)
            else:
                result.clear()


def pipeline_result(pgconn: PGconn, received: list[PGresult]) -> PQGen[tuple[PGresult, float]]:
    """Read all results of a pipeline, and return the first error, or the last result if there is no error.

    The second return value is the number of later steps, which an error has kept from running. Each result up to the
    returned one is appended to `received` as soon as it arrives.
    """
    yield from generators.send(pgconn)
    decisive = result = yield from generators.fetch(pgconn)
    assert decisive is not None, "a pipeline has at least one step"
    received.append(decisive)
    has_failed = decisive.status == _ERROR
    skipped = 0
    while True:
        previous = result
        try:
            # Most results have arrived with the first one. A generator for each would add a tenth to a small write.
            if pgconn.is_busy():
                result = yield from generators.fetch(pgconn)
            else:
                result = pgconn.get_result()
            if result is None and previous is None:
                raise psycopg.OperationalError("the connection was lost before the pipeline ended")  # noqa: TRY301
        except psycopg.OperationalError:
            if has_failed:  # The server's error explains why the connection was lost.
                return decisive, math.inf
            raise
        if result is None:  # libpq returns None after the result of each step.
            continue
        status = result.status
        if status == _END:
            return decisive, skipped
        if has_failed:
            skipped += 1
        else:
            received.append(result)
            decisive = result
            has_failed = status == _ERROR


def skipping_next_sync(pgconn: PGconn, first: PQGen[tuple[PGresult, float]]) -> PQGen[tuple[PGresult, float]]:
    """Return the result of `first`, and ignore the outcome of the pipeline's next transaction."""
    result = yield from first
    with suppress(psycopg.OperationalError):  # The first transaction has ended, even if the connection is lost now.
        yield from pipeline_result(pgconn, [])
    return result
