"""A statement with many sets of parameters. A connection sends several such batches in one round trip."""

from collections.abc import Iterator, Sequence
from typing import Any

from mesh_storage._postgres.statement import Row, Statement

_MAX_EXECUTIONS = 1000
"""The executions of one round trip. The server has to answer all of them within the connection's response timeout."""


class Batch:
    """The executions of one statement. Each has its parameter values in the order of the placeholders."""

    def __init__(self, statement: Statement, parameter_sets: Sequence[Sequence[Any]]) -> None:
        self.statement = statement
        self.parameter_sets = parameter_sets
        self.results: list[list[Row]] = []
        """The rows of each execution that has succeeded."""
        self.row_count = 0
        """The number of rows that those executions have written or selected."""

    def add_result(self, rows: list[Row], row_count: int) -> None:
        self.results.append(rows)
        self.row_count += row_count

    @property
    def is_complete(self) -> bool:
        return len(self.results) == len(self.parameter_sets)


type Part = tuple[Batch, Sequence[Sequence[Any]]]
"""A batch, and those of its parameter sets that travel in one round trip."""


def split_round_trips(batches: Sequence[Batch]) -> Iterator[list[Part]]:
    """Yield the executions of each round trip, in order."""
    parts: list[Part] = []
    room = _MAX_EXECUTIONS
    for batch in batches:
        start = 0
        while start < len(batch.parameter_sets):
            if not room:
                yield parts
                parts = []
                room = _MAX_EXECUTIONS
            taken = batch.parameter_sets[start : start + room]
            parts.append((batch, taken))
            start += len(taken)
            room -= len(taken)
    if parts:
        yield parts
