"""Validate the rows of a file, and collect all problems instead of stopping at the first."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from mesh_storage.errors import InvalidInputError
from mesh_storage.topology.columns import Column, column_of, quoted, unknown_column
from mesh_storage.topology.records import Kind, Problem, Record, Topology

DEFAULT = object()
"""Stands for an empty cell."""
_MAX_UNKNOWN_COLUMNS = 100
"""The maximum number of warnings about unknown columns. Finding the nearest known column is slow."""


class Collector:
    """Builds a `Topology` from the rows that a reader finds."""

    def __init__(self, source: str) -> None:
        self.topology = Topology(source)
        self.problems: list[Problem] = []
        self.rejected_nodes: set[str] = set()
        """The names of the invalid nodes, whose routes need no further error."""
        self.decimal_mark = "."
        self._columns: dict[tuple[Kind, str], Column | None] = {}
        self._unknown_count = 0

    def column(self, kind: Kind, header: str) -> Column | None:
        """Return the column that a header names. Warn about an unknown header, once."""
        if (kind, header) not in self._columns:
            self._columns[kind, header] = column = column_of(kind, header)
            if column is None and self._unknown_count < _MAX_UNKNOWN_COLUMNS:
                self._unknown_count += 1
                self.topology.warnings.append(unknown_column(kind, header))
        return self._columns[kind, header]

    def add_mapping(self, kind: Kind, location: str, row: Mapping[str, Any]) -> None:
        """Add a row that has its own column names, as in JSON."""
        self.add(kind, location, ((column, row[name]) for name in row if (column := self.column(kind, name))))

    def add(
        self, kind: Kind, location: str, cells: Iterable[tuple[Column, Any]], extra: dict[str, Any] | None = None
    ) -> None:
        """Validate a row, and record either the row or its problems."""
        values: dict[str, Any] = {}
        problems: dict[str, str] = {}
        for column, cell in cells:
            try:
                if cell is not DEFAULT:
                    values[column.name] = column.convert(cell, self.decimal_mark)
                elif column.is_required:
                    problems[column.name] = "a value is required"
                else:
                    values[column.name] = column.default
            except InvalidInputError as error:
                problems[column.name] = str(error)
        for name in ("source", "target") if kind == "routes" else ("name",):
            if name not in values:
                problems.setdefault(name, "a value is required")
        if problems:
            if kind == "nodes" and "name" in values:
                self.rejected_nodes.add(values["name"])
            self.problems += [Problem(location, name, message) for name, message in problems.items()]
        elif kind == "routes" and _is_loop(values):
            self.topology.warnings.append(f"{location}: skipped the route from {quoted(values['source'])} to itself")
        else:
            getattr(self.topology, kind).append(Record(location, values, extra))


def _is_loop(route: dict[str, Any]) -> bool:
    meshes = {route[name] for name in ("source_mesh", "target_mesh") if name in route}
    return route["source"] == route["target"] and len(meshes) <= 1
