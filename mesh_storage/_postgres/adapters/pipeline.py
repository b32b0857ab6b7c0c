"""Encode the batches of one round trip, and pair the results of libpq's pipeline with them."""

import math
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

from psycopg.abc import Buffer, PQGen
from psycopg.pq import ExecStatus
from psycopg.pq.abc import PGconn, PGresult

from mesh_storage._postgres.adapters.large_sends import LARGE_BYTES
from mesh_storage._postgres.adapters.prepared import Prepared, pipeline_result
from mesh_storage._postgres.adapters.psycopg_calls import WAIT_R, Ready
from mesh_storage._postgres.batches import Batch
from mesh_storage._postgres.query_plans import Commands
from mesh_storage._postgres.statement import Row

_ROWS = ExecStatus.TUPLES_OK.value
_DONE = ExecStatus.COMMAND_OK.value
_MAX_EXECUTIONS = 1000
_MAX_BYTES = 2**20
"""The size of the values after which a round trip ends.

libpq moves its unsent data after each partial write, which takes quadratic time, and it never shrinks its buffer.
"""

type _Types = tuple[int, ...] | None
type _Run = tuple[_Types, Any, list[Sequence[Buffer | None]]]
"""The parameter types and formats that consecutive executions share, and the encoded values of each."""


class RoundTrip:
    """The executions that travel together. They are encoded only now, so that memory does not grow with the batches."""

    def __init__(self, *, is_limited: bool) -> None:
        self.parts: list[EncodedPart] = []
        self.count = 0
        """The number of executions."""
        self.is_full = False
        self.is_limited = is_limited
        self._room = _MAX_BYTES if is_limited else math.inf

    def add(self, batch: Batch, prepared: Prepared) -> None:
        """Encode the executions of a batch that have no result yet, until the round trip is full."""
        start = len(batch.results)
        count_before = self.count
        end = start + _MAX_EXECUTIONS - self.count if self.is_limited else None
        part = EncodedPart(batch, prepared)
        transformer = prepared.transformer
        executions: list[Sequence[Buffer | None]] = []
        types: _Types = None
        for parameters in batch.parameter_sets[start:end]:
            values = prepared.dump(parameters, prepared.formats)
            size = 0
            for value in values:  # For a few values, this loop is faster than `sum`.
                if value is not None:
                    size += len(value)
            self._room -= size
            # A thread sends a very large row, and cannot read the results of earlier statements meanwhile.
            if size > LARGE_BYTES and self.count and self.is_limited:
                break
            if transformer.types != types or not executions:
                types = transformer.types
                executions = []
                part.runs.append((types, transformer.formats, executions))
            executions.append(values)
            self.count += 1
            if self._room <= 0:
                break
        if executions:
            part.span = slice(start, start + self.count - count_before)
            self.parts.append(part)
        self.is_full = self.is_limited and (self._room <= 0 or self.count == _MAX_EXECUTIONS)

    def group_announced(self) -> list[list[EncodedPart]]:
        """Return the parts that listeners see. Consecutive ones with the same statement are one `executemany`."""
        groups: list[list[EncodedPart]] = []
        for part in self.parts:
            if not part.batch.is_announced:
                continue
            if groups and groups[-1][0].batch.statement is part.batch.statement:
                groups[-1].append(part)
            else:
                groups.append([part])
        return groups


class EncodedPart:
    """The executions of a batch that travel in one round trip."""

    def __init__(self, batch: Batch, prepared: Prepared) -> None:
        self.batch = batch
        self.prepared = prepared
        self.was_prepared = bool(prepared.names)
        self.runs: list[_Run] = []
        self.span = slice(0)
        """The positions of the executions in the batch."""
        self.row_count = 0
        self.last_result: PGresult | None = None
        """The result that the cursor of a statement listener describes."""

    def load(self, results: list[PGresult]) -> None:
        """Give the batch the results of its next executions."""
        loaded: list[list[Row]]
        if results[0].status == _ROWS:
            loaded = [self.prepared.load(result, keep=True) for result in results]
            row_count = sum([len(rows) for rows in loaded])
        else:
            loaded = [[] for _ in results]
            row_count = sum([result.command_tuples or 0 for result in results])
        self.batch.add_results(loaded, row_count)
        self.row_count += row_count
        self.last_result = results[-1]

    def choose_commands(self) -> tuple[Commands, Commands]:
        """Return the commands that apply and restore the planner settings, unless the server has cached the plans."""
        prepared = self.prepared
        if prepared.wrapping is None or all(prepared.names.get(types) in prepared.planned for types, _, _ in self.runs):
            return (), ()
        return prepared.wrapping.in_transaction


class Pipeline:
    """The requests that a connection has queued. The server answers each with one result, until one of them fails."""

    def __init__(self, pgconn: PGconn) -> None:
        self._count = 0
        """The number of requests, including commands and the preparations of statements."""
        self._runs = deque[tuple[EncodedPart, int, int]]()
        """The executions whose results have yet to be loaded, as their part and the range of their requests."""
        self._named: list[tuple[Prepared, _Types, bytes]] = []
        """The statements that are being prepared under a name."""
        self._results: list[PGresult] = []
        self._reader = pipeline_result(pgconn, self._results)
        self._is_reading = False
        self._is_read = False
        self._ends: dict[EncodedPart, int] = {}
        """The number of requests up to the last one of each part."""

    def expect_commands(self, count: int) -> None:
        self._count += count

    def expect_preparation(self, prepared: Prepared, types: _Types, name: bytes) -> None:
        """Record the request, and let the later executions of this pipeline use the name."""
        if name:
            prepared.names[types] = name
            self._named.append((prepared, types, name))
        self._count += 1

    def expect_executions(self, part: EncodedPart, count: int) -> None:
        self._runs.append((part, self._count, self._count + count))
        self._count += count
        self._ends[part] = self._count

    def read_results(self, last: EncodedPart | None, is_cancelled: Callable[[], bool]) -> PQGen[None]:
        """Read the results, but leave the wait for those after `last` to the next call, unless the pipeline fails."""
        end = math.inf if last is None else self._ends[last]
        ready: Any = Ready.NONE if self._is_reading else None
        self._is_reading = True
        while not self._is_read:
            try:
                state = self._reader.send(ready)
            except StopIteration:
                self._is_read = True
                return
            if state == WAIT_R and len(self._results) >= end and self._has_no_error() and not is_cancelled():
                return
            ready = (yield state) or Ready.NONE

    def _has_no_error(self) -> bool:
        return self._results[-1].status in (_ROWS, _DONE)

    def withdraw_names(self) -> list[bytes]:
        """Forget and return the new names that an error or an interrupt may have kept from being prepared."""
        if self._is_read and self._has_no_error():
            return []
        for prepared, types, name in self._named:
            prepared.names.pop(types, None)
            prepared.planned.discard(name)
        return [name for _, _, name in self._named]

    def load_results(self, last: EncodedPart | None) -> tuple[PGresult, EncodedPart | None] | None:
        """Give the batches their rows, up to those of `last`. If a request has failed, return its result and part."""
        # Only the last result can be an error. Without BEGIN, that may be the one of the commit, after all requests.
        succeeded = len(self._results) - (not self._has_no_error())
        wanted = math.inf if last is None else self._ends[last]
        while self._runs and self._runs[0][1] < min(wanted, succeeded + 1):
            part, start, end = self._runs.popleft()
            if start < succeeded:
                part.load(self._results[start : min(end, succeeded)])
            if succeeded < end:
                return self._results[-1], part
        return (self._results[-1], None) if succeeded < min(wanted, len(self._results)) else None
