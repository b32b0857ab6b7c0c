"""Read CSV as spreadsheets save it, and write CSV that a spreadsheet cannot mistake for formulas."""

import csv
import io
import json
import re
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from typing import Any

from mesh_storage.topology import grids
from mesh_storage.topology.columns import COLUMNS, Column, column_of
from mesh_storage.topology.records import CONVERT_TEXT, EMPTY, Kind, Options, Record, Table, Topology, unreadable

_DELIMITERS = ",;\t|"
_SEPARATOR_LINE = re.compile(r'"?sep=([^\r\n" ])"?[,;\t]*\s*', re.IGNORECASE)
_MAX_HEADER_LENGTH = 20_000
_COMMENT = re.compile(r"\ufeff?(sep=.?$|# |```$)", re.IGNORECASE)
_YAML_OR_INI = re.compile(r"\s*(\[[\w:. -]+\]|---|[\w.-]+:|- \w+: .*|\S+ +ansible_\w+=.*)\s*(#.*)?$")
_NULL = "\\N"
_FORMULA_STARTS = ("=", "+", "-", "@", "\uff1d", "\uff0b", "\uff0d", "\uff20")
_INNER_FORMULA = r"""(?<=[;\t\r\n]){}(?=['" ]*[=+@-])"""
_UNESCAPED = re.compile(_INNER_FORMULA.format(""))
_ESCAPED = re.compile(_INNER_FORMULA.format("'"))
"""Match inside a value where a formula would start, if a spreadsheet splits the rows at semicolons or tabs."""


def read(text: str, file: Topology, options: Options) -> Table:
    """Return the nodes or the routes of a CSV file."""
    lines = io.StringIO(text, newline="")
    start = [line[:_MAX_HEADER_LENGTH] for line in islice(lines, grids.HEADER_LINES)]
    header = _find_header(file, start, options)
    table = grids.build_table(file.source, header, lambda: _read_lines(file.source, lines, header), options)
    # An export writes a name that starts with # in quotes, or after an apostrophe if the name ends with a space.
    if ('"#' in text or "'#" in text) and not start[header.line - 1].startswith('"'):  # Some programs quote every cell.
        lines.seek(0)
        table.quoted_rows = frozenset(
            f"line {number}" for number, line in enumerate(lines, 1) if line.startswith(('"#', "'#", "\"'#"))
        )
    return table


def _find_header(file: Topology, lines: list[str], options: Options) -> grids.Header:
    declared = _SEPARATOR_LINE.fullmatch(lines[0]) if lines else None
    found: list[grids.Header] = []
    starts: list[int] = []
    for skipped in range(len(lines)):
        for delimiter in declared[1] if declared else _DELIMITERS:
            with suppress(csv.Error):
                reader = csv.reader(lines[skipped:], delimiter=delimiter, skipinitialspace=True)
                cells = next(reader)  # A quoted cell can span several lines.
                if candidate := grids.parse_header(skipped + reader.line_num, cells, options, delimiter):
                    found.append(candidate)
                    starts.append(skipped)
    first = 1 if declared else 0  # The line that declares the separator is not part of the table.
    header = grids.choose_header(found, lambda delimiter: [*_split_lines(lines, delimiter)][first:])
    is_table = header and (any(header.cells[1:]) or column_of("nodes", header.cells[0]))
    if not is_table and any(map(_YAML_OR_INI.match, lines)):
        raise unreadable(file.source, CONVERT_TEXT)
    if header is None:
        raise grids.missing_header(file.source, is_empty=not any(map(str.strip, lines[first:])))
    above = [re.split(f'[{_DELIMITERS}"]', line) for line in lines[: starts[found.index(header)]]]
    grids.check_title(file, header, [*enumerate(above, 1)][first:], options)
    return header


def _split_lines(lines: list[str], delimiter: str) -> Iterator[grids.Line]:
    """Yield each row with the number of its last line, until a row is malformed."""
    reader = csv.reader(lines, delimiter=delimiter, skipinitialspace=True)
    with suppress(csv.Error):
        for cells in reader:
            yield reader.line_num, [] if cells and _COMMENT.match(cells[0]) else [*map(str.strip, cells)]


def _read_lines(source: str, lines: io.StringIO, header: grids.Header) -> Iterator[grids.Line]:
    """Yield each row below the header with the number of its first line."""
    # The csv module has a process-wide limit on the length of a cell.
    previous_limit = csv.field_size_limit(max(lines.seek(0, io.SEEK_END), csv.field_size_limit()))
    lines.seek(0)
    rows = islice(lines, header.line, None)
    reader = csv.reader(rows, delimiter=header.delimiter, skipinitialspace=True, strict=True)
    line = header.line + 1
    try:
        for cells in reader:
            if cells and (any(cells[1:]) or not _COMMENT.match(cells[0])):
                yield line, [*map(parse_cell, cells)]
            line = header.line + reader.line_num + 1
    except csv.Error as error:
        cause = f"the row in line {line} has a misplaced or unclosed quotation mark ({error})"
        raise unreadable(source, cause) from None
    finally:
        csv.field_size_limit(previous_limit)


def _needs_apostrophe(text: str) -> bool:
    """Return whether a spreadsheet would evaluate a string, or `parse_cell` would change it."""
    text = text.lstrip("'")
    return text in ("", _NULL) or text.startswith(_FORMULA_STARTS) or text != text.strip()


def parse_cell(cell: str) -> Any:
    """Return the value of a cell, without the apostrophes that an export adds."""
    if "'" in cell:
        cell = _ESCAPED.sub("", cell)
    if cell.startswith("'") and _needs_apostrophe(cell):
        return cell[1:]
    text = cell.strip()
    return None if text == _NULL else text or EMPTY


def _cell(column: Column, value: Any) -> str:
    if column.kind is dict:
        value = json.dumps(value, ensure_ascii=False) if value else None
    if value == column.default and value in (None, ""):
        return ""
    if isinstance(value, str):
        return ("'" if _needs_apostrophe(value) else "") + _UNESCAPED.sub("'", value)
    return _NULL if value is None else str(value).lower()


def write(kind: Kind, records: list[Record]) -> str:
    """Return the CSV text for nodes or routes."""
    present = {name for record in records for name in record.values}
    omitted = {"source_mesh", "target_mesh"} - present
    columns = [column for name, column in COLUMNS[kind].items() if name not in omitted]
    output = io.StringIO(newline="")
    writer = csv.writer(output)
    writer.writerow(column.name for column in columns)
    quoting_writer = csv.writer(output, quoting=csv.QUOTE_ALL)
    for record in records:
        cells = [_cell(column, record.values.get(column.name)) for column in columns]
        # Without quotes, an import would refuse the row as commented out.
        (quoting_writer if cells[0].startswith("#") else writer).writerow(cells)
    return output.getvalue()
