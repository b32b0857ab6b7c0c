"""Encode the batches of one round trip, and pair the results of libpq's pipeline with them."""

from collections.abc import Sequence
from typing import Any

from psycopg.abc import Buffer, PQGen
from psycopg.pq import ExecStatus
from psycopg.pq.abc import PGconn, PGresult

from mesh_storage._postgres.adapters.prepared import Prepared, pipeline_result
from mesh_storage._postgres.batches import Batch
from mesh_storage._postgres.query_plans import Commands

_ROWS = ExecStatus.TUPLES_OK.value
_DONE = ExecStatus.COMMAND_OK.value

type _Types = tuple[int, ...] | None
type _Run = tuple[_Types, Any, list[Sequence[Buffer | None]]]
"""The parameter types and formats that consecutive executions share, and the encoded values of each."""


class EncodedPart:
    """The executions of a batch that travel in one round trip."""

    def __init__(self, batch: Batch, prepared: Prepared, parameter_sets: Sequence[Sequence[Any]]) -> None:
        self.batch = batch
        self.prepared = prepared
        self.was_prepared = bool(prepared.names)
        self.runs: list[_Run] = []
        transformer = prepared.transformer
        executions: list[Sequence[Buffer | None]] = []
        types: _Types = None
        for parameters in parameter_sets:
            values = prepared.dump(parameters, prepared.formats)
            if transformer.types != types or not executions:
                types = transformer.types
                executions = []
                self.runs.append((transformer.types, transformer.formats, executions))
            executions.append(values)

    def choose_commands(self) -> tuple[Commands, Commands]:
        """Return the commands that apply and restore the planner settings, unless the server has cached the plans."""
        prepared = self.prepared
        if prepared.wrapping is None or all(prepared.names.get(types) in prepared.planned for types, _, _ in self.runs):
            return (), ()
        return prepared.wrapping.in_transaction


class Pipeline:
    """The requests that a connection has queued. The server answers each with one result, until one of them fails."""

    def __init__(self, pgconn: PGconn) -> None:
        self._pgconn = pgconn
        self._requests: list[EncodedPart | None] = []
        """The part that each request executes. It is None for a command and for the preparation of a statement."""
        self._named: list[tuple[Prepared, _Types, bytes]] = []
        """The statements that are being prepared under a name."""
        self._results: list[PGresult] = []
        self._has_succeeded = False

    def expect_commands(self, count: int) -> None:
        self._requests += [None] * count

    def expect_preparation(self, prepared: Prepared, types: _Types, name: bytes) -> None:
        """Record the request, and let the later executions of this pipeline use the name."""
        if name:
            prepared.names[types] = name
            self._named.append((prepared, types, name))
        self._requests.append(None)

    def expect_executions(self, part: EncodedPart, count: int) -> None:
        self._requests += [part] * count

    def read_results(self) -> PQGen[None]:
        last, _ = yield from pipeline_result(self._pgconn, self._results)
        self._results.append(last)
        self._has_succeeded = last.status in (_ROWS, _DONE)

    def withdraw_names(self) -> list[bytes]:
        """Forget and return the new names that an error or an interrupt may have kept from being prepared."""
        if self._has_succeeded:
            return []
        for prepared, types, name in self._named:
            prepared.names.pop(types, None)
            prepared.planned.discard(name)
        return [name for _, _, name in self._named]

    def load_results(self) -> tuple[PGresult, EncodedPart | None] | None:
        """Give the batches their rows. If a request has failed, return its result and its part."""
        for part, result in zip(self._requests, self._results, strict=False):
            status = result.status
            if status not in (_ROWS, _DONE):
                return result, part
            if part is None:
                continue
            if status == _ROWS:
                rows = part.prepared.load(result)
                part.batch.add_result(rows, len(rows))
            else:
                part.batch.add_result([], result.command_tuples or 0)
        return None
