"""Read CSV as spreadsheets save it, and write CSV that a spreadsheet cannot mistake for formulas."""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Generator, Iterator
from contextlib import contextmanager, suppress
from decimal import Decimal
from itertools import islice
from typing import Any, NamedTuple

from mesh_storage.topology.collector import DEFAULT, Collector
from mesh_storage.topology.columns import COLUMNS, Column, column_of, decimal_mark_of, quoted
from mesh_storage.topology.records import Kind, Problem, Record, unreadable

_DELIMITERS = ",;\t|"
_SEPARATOR_LINE = re.compile(r'"?sep=([^\r\n" ])"?[,;\t]*\s*', re.IGNORECASE)
_HEADER_LINES = 50
"""The number of lines that are searched for the header."""
_MAX_HEADER_LENGTH = 20_000
_NULL = "\\N"
_FORMULA_STARTS = ("=", "+", "-", "@", "\uff1d", "\uff0b", "\uff0d", "\uff20")
_INNER_FORMULA = r"""(?<=[;\t\r\n]){}(?=['" ]*[=+@-])"""
_UNESCAPED, _ESCAPED = re.compile(_INNER_FORMULA.format("")), re.compile(_INNER_FORMULA.format("'"))
"""Match inside a value where a formula would start, if a spreadsheet splits the rows at semicolons or tabs."""


class _Header(NamedTuple):
    known: int
    """The number of known columns."""
    line: int
    delimiter: str
    kind: Kind
    cells: list[str]


def read(text: str, collector: Collector) -> None:
    """Add the nodes or the routes of a CSV file to `collector`."""
    source, lines = collector.topology.source, io.StringIO(text, newline="")
    header = _find_header(source, [*islice(lines, _HEADER_LINES)])
    columns = _columns(header, collector)
    with _long_cells(len(text)):
        numeric = [position for position, column in columns.items() if column.kind in (int, Decimal)]
        marks = {
            decimal_mark_of(cells[position].strip())
            for _, cells in _rows(source, lines, header)
            for position in numeric
            if position < len(cells)
        } - {None}
        # Spreadsheets use semicolons if the decimal mark is a comma. Tabs do not reveal the decimal mark.
        usual = {",": ".", ";": ","}.get(header.delimiter, "")
        collector.decimal_mark = str(*marks) if len(marks) == 1 else usual
        width = len(header.cells)
        for line, cells in _rows(source, lines, header):
            if any(map(str.strip, cells[width:])):
                message = (
                    f"the row has more cells than the header; put a value that contains {header.delimiter!r} in quotes"
                )
                collector.problems.append(Problem(f"line {line}", str(width + 1), message))
                continue
            cells.extend([""] * (width - len(cells)))
            values = [(column, _value(cells[position])) for position, column in columns.items()]
            collector.add(header.kind, f"line {line}", values)


def _find_header(source: str, lines: list[str]) -> _Header:
    """Return the line that has the most known columns, so that a title above the header is skipped."""
    declared = _SEPARATOR_LINE.fullmatch(lines[0]) if lines else None
    found: list[_Header] = []
    starts = [line[:_MAX_HEADER_LENGTH] for line in lines]
    for skipped in range(len(lines)):
        for delimiter in declared[1] if declared else _DELIMITERS:
            with suppress(csv.Error):
                reader = csv.reader(starts[skipped:], delimiter=delimiter, skipinitialspace=True)
                cells, number = next(reader), skipped + reader.line_num  # A quoted cell can span several lines.
                names = {kind: {each.name for cell in cells if (each := column_of(kind, cell))} for kind in COLUMNS}
                if {"source", "target"} <= names["routes"]:
                    if {"name", "ip_address"} <= names["nodes"]:
                        raise unreadable(
                            source,
                            f"line {number} has the columns of both nodes (name, ip_address) and routes (source, "
                            "target); use a separate file for each",
                        )
                    found.append(_Header(len(names["routes"]), number, delimiter, "routes", cells))
                elif "name" in names["nodes"]:
                    found.append(_Header(len(names["nodes"]), number, delimiter, "nodes", cells))
    if not found:
        first = next((line.strip() for line in lines[bool(declared) :] if line.strip()), None)
        raise unreadable(
            source,
            "the file is empty"
            if first is None
            else "no header has the required columns; nodes need name and ip_address, and routes need source and "
            f"target, but the first line is {quoted(first)}",
        )
    return max(found, key=lambda each: (each.known, -each.line))


def _columns(header: _Header, collector: Collector) -> dict[int, Column]:
    """Return the known columns by position."""
    columns: dict[int, Column] = {}
    for position, cell in enumerate(header.cells):
        if cell.strip() and (column := collector.column(header.kind, cell.strip())):
            if column in columns.values():
                problem = f"the header in line {header.line} has two columns for {column.name}; remove one of them"
                raise unreadable(collector.topology.source, problem)
            columns[position] = column
    return columns


def _rows(source: str, lines: io.StringIO, header: _Header) -> Iterator[tuple[int, list[str]]]:
    """Yield each row below the header with the number of its first line. Skip empty rows and repeated headers."""
    lines.seek(0)
    reader = csv.reader(
        islice(lines, header.line, None), delimiter=header.delimiter, skipinitialspace=True, strict=True
    )
    line = header.line + 1
    try:
        for cells in reader:
            if cells != header.cells and any(map(str.strip, cells)):
                yield line, cells
            line = header.line + reader.line_num + 1
    except csv.Error as error:
        raise unreadable(
            source, f"the row in line {line} has a misplaced or unclosed quotation mark ({error})"
        ) from None


@contextmanager
def _long_cells(length: int) -> Generator[None]:
    """Raise the process-wide limit of the csv module on the length of a cell."""
    previous = csv.field_size_limit(max(length, csv.field_size_limit()))
    try:
        yield
    finally:
        csv.field_size_limit(previous)


def _needs_apostrophe(text: str) -> bool:
    """Return whether a spreadsheet would evaluate a string, or `_value` would change it."""
    text = text.lstrip("'")
    return text in ("", _NULL) or text.startswith(_FORMULA_STARTS) or text != text.strip()


def _value(cell: str) -> Any:
    if "'" in cell:
        cell = _ESCAPED.sub("", cell)
    if cell.startswith("'") and _needs_apostrophe(cell):
        return cell[1:]
    text = cell.strip()
    return None if text == _NULL else text or DEFAULT


def _cell(column: Column, value: Any) -> str:
    if value == column.default and value in (None, ""):
        return ""
    if isinstance(value, str):
        return "'" * _needs_apostrophe(value) + _UNESCAPED.sub("'", value)
    return _NULL if value is None else str(value).lower()


def write(kind: Kind, records: list[Record]) -> str:
    """Return the CSV text for nodes or routes."""
    present = {name for record in records for name in record.values}
    columns = [each for each in COLUMNS[kind].values() if each.name in present or not each.name.endswith("_mesh")]
    output = io.StringIO(newline="")
    writer = csv.writer(output)
    writer.writerow(each.name for each in columns)
    writer.writerows([_cell(each, record.values.get(each.name)) for each in columns] for record in records)
    return output.getvalue()
