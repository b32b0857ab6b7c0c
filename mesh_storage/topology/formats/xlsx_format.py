"""Read the worksheets of an Excel workbook, with openpyxl."""

from __future__ import annotations

import io
import warnings
from collections.abc import Iterator
from contextlib import closing
from importlib import import_module
from typing import Any
from zipfile import ZipFile

from mesh_storage._util.extras import describe_extra
from mesh_storage.errors import ConfigurationError, InvalidInputError
from mesh_storage.topology import grids
from mesh_storage.topology.columns import list_examples, quoted
from mesh_storage.topology.formats import csv_format
from mesh_storage.topology.limits import SizeBudget
from mesh_storage.topology.records import Topology, unreadable
from mesh_storage.topology.tables import EMPTY, Options, Table, is_blank

_USUAL_TITLES = ("nodes", "devices", "hosts", "inventory", "links", "edges", "routes")
_FORMULA_ERRORS = ("#N/A", "#REF!", "#VALUE!", "#NAME?", "#DIV/0!")
_LAST_ROW = 2**20
_MAX_CELLS = 20_000_000
"""The gaps between cells take no space in the file, but they do in memory."""


def read(data: bytes, file: Topology, options: Options, budget: SizeBudget) -> Iterator[tuple[str, Table]]:
    """Yield the best sheets of nodes and of links, and all sheets with the same headers, each with its name."""
    sheets = _load_sheets(data, file.source, options.sheet, budget)
    headers = {title: header for title, lines in sheets.items() if (header := _find_header(lines, options))}
    if not headers:
        raise grids.missing_header(file.source, is_empty=not sheets)
    ranked = sorted(headers, key=lambda title: (title.lower() not in _USUAL_TITLES, -headers[title].known))
    best = {headers[title].kind: {*headers[title].cells, ""} for title in reversed(ranked)}
    chosen = {title: header for title, header in headers.items() if {*header.cells, ""} == best[header.kind]}
    if ignored := [title for title in sheets if title not in chosen]:
        file.warnings.append(f"these sheets are ignored: {list_examples(ignored, 20)}; to read one, pass --sheet NAME")
    for title, header in chosen.items():
        source = file.source if len(sheets) == 1 else f"{file.source}, sheet {quoted(title)}"
        grids.check_title(file, header, [(line, cells) for line, cells in sheets[title] if line < header.line], options)
        below = [(line, cells) for line, cells in sheets[title] if line > header.line]
        yield source, grids.build_table(source, header, below.copy, options)


def _find_header(lines: list[grids.Line], options: Options) -> grids.Header | None:
    first = lines[: grids.HEADER_LINES]
    candidates = [grids.parse_header(number, cells, options) for number, cells in first]
    return grids.choose_header([*filter(None, candidates)], lambda _delimiter: first)


def _load_sheets(data: bytes, source: str, wanted: str | None, budget: SizeBudget) -> dict[str, list[grids.Line]]:
    try:
        import_module("defusedxml")  # With it, openpyxl rejects XML entities.
        openpyxl = import_module("openpyxl")
    except ImportError as error:
        raise ConfigurationError(f"Excel files require {describe_extra('xlsx')}") from error
    try:
        with ZipFile(io.BytesIO(data)) as archive:  # zipfile never unpacks more than a member's declared size.
            budget.spend(source, "xlsx", max(0, sum(member.file_size for member in archive.infolist()) - len(data)))
        with (
            warnings.catch_warnings(action="ignore"),
            closing(openpyxl.load_workbook(io.BytesIO(data), read_only=True, data_only=True)) as workbook,
        ):
            return _read_sheets(workbook, source, wanted)
    except (InvalidInputError, MemoryError):
        raise
    except Exception as error:  # noqa: BLE001 - openpyxl raises many types for a damaged file
        cause = f"the file is not a valid workbook ({error}); save it as .xlsx without a password, or as CSV"
        raise unreadable(source, cause) from None


def _read_sheets(workbook: Any, source: str, wanted: str | None) -> dict[str, list[grids.Line]]:
    if wanted is not None and wanted not in workbook.sheetnames:
        titles = list_examples(workbook.sheetnames, 20)
        raise unreadable(source, f"there is no sheet {quoted(wanted)}; the sheets are {titles}")
    sheets: dict[str, list[grids.Line]] = {}
    cell_count = 0
    for sheet in workbook.worksheets:
        if sheet.title == wanted or (wanted is None and sheet.sheet_state == "visible"):
            sheet.reset_dimensions()  # Some programs declare a wrong size.
            for number, values in enumerate(sheet.iter_rows(values_only=True), 1):
                cell_count += len(values)
                if cell_count > _MAX_CELLS or number > _LAST_ROW:
                    raise unreadable(source, "the workbook has too many cells; save the sheet as CSV")
                if not all(map(is_blank, values)):
                    sheets.setdefault(sheet.title, []).append((number, [*map(_convert_cell, values)]))
    return sheets


def _convert_cell(value: Any) -> Any:
    if is_blank(value) or value in _FORMULA_ERRORS:
        return EMPTY
    if isinstance(value, float):
        return int(value) if value.is_integer() else value
    return csv_format.parse_cell(str(value))
