"""A statement with many sets of parameters. A connection sends several such batches in one round trip."""

from collections.abc import Sequence
from typing import Any

from mesh_storage._postgres.statement import Row, Statement


class Batch:
    """The executions of one statement. Each has its parameter values in the order of the placeholders."""

    def __init__(
        self, statement: Statement, parameter_sets: Sequence[Sequence[Any]], *, is_announced: bool = True
    ) -> None:
        self.statement = statement
        self.parameter_sets = parameter_sets
        self.is_announced = is_announced
        """Whether listeners see the statement. Like BEGIN, one that only prepares for the next batch is hidden."""
        self.results: list[list[Row]] = []
        """The rows of each execution that has succeeded."""
        self.row_count = 0
        """The number of rows that those executions have written or selected."""

    def add_results(self, results: list[list[Row]], row_count: int) -> None:
        self.results += results
        self.row_count += row_count

    @property
    def is_complete(self) -> bool:
        return len(self.results) == len(self.parameter_sets)
