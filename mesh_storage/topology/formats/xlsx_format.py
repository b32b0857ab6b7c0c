"""Read the worksheets of an Excel workbook, with openpyxl."""

import io
import re
import warnings
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import closing
from importlib import import_module
from itertools import chain
from typing import Any
from zipfile import ZipFile

from mesh_storage._util.extras import describe_extra
from mesh_storage.errors import ConfigurationError, InvalidInputError
from mesh_storage.topology import grids
from mesh_storage.topology.column_mapping import may_be_own_address
from mesh_storage.topology.columns import (
    choose_address,
    is_network,
    list_examples,
    mentions_address,
    normalized,
    parse_address,
    quoted,
)
from mesh_storage.topology.formats import csv_format
from mesh_storage.topology.records import (
    EMPTY,
    LENIENT,
    BrokenCell,
    Options,
    Problem,
    SizeBudget,
    Table,
    Topology,
    is_blank,
    unreadable,
)

_USUAL_TITLES = ("nodes", "devices", "hosts", "inventory", "links", "edges", "routes")
_DEVICE = "host|device|node|server|switch|router|computer"
_DEVICE_HEADER = re.compile(rf"({_DEVICE})(name)?|mac(address)?|serial(number|no)?|model")
_NAME_HEADER = re.compile(rf"{_DEVICE}|({_DEVICE}|ap|accesspoint|firewall|printer|camera)?name")
_GATEWAY_HEADER = re.compile(r"gateway|gw")
_UNCALCULATED = BrokenCell("the formula has no stored result")
_STORED_EMPTY = sentinel("_STORED_EMPTY")
"""Stands for a cell that is in the file but has no value, because it has only a style or only a formula."""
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
    problems = [] if options.is_lenient else _list_losses(sheets, headers, chosen)
    for title, header in chosen.items():
        source = file.source if len(sheets) == 1 else f"{file.source}, sheet {quoted(title)}"
        grids.check_title(file, header, [(line, cells) for line, cells in sheets[title] if line < header.line], options)
        below = [(line, cells) for line, cells in sheets[title] if line > header.line]
        table = grids.build_table(source, header, below.copy, options)
        table.has_broken_cells = any(isinstance(cell, BrokenCell) for _, cells in below for cell in cells)
        table.rows = chain(problems, table.rows)
        problems = []
        yield source, table


def _list_losses(
    sheets: dict[str, list[grids.Line]], headers: dict[str, grids.Header], chosen: dict[str, grids.Header]
) -> list[Problem]:
    """Return a problem for each sheet of nodes or routes that is not read, and for each unreadable header."""
    problems: list[Problem] = []
    for title in chosen:
        for position, cell in enumerate(dict(sheets[title])[headers[title].line], 1):
            if isinstance(cell, BrokenCell):
                message = f"in the header, {cell.problem}; correct the cell; --lenient ignores the column"
                problems.append(Problem(f"sheet {quoted(title)}", str(position), message, (LENIENT,)))
    if len(chosen) == len(sheets):
        return problems
    known = {str(choose_address(cell)) for title in chosen for _, cells in sheets[title] for cell in cells}
    for title, lines in sheets.items():
        if title in chosen:
            continue
        header = headers.get(title)
        is_complete = header and grids.is_complete(header) and lines[-1][0] > header.line
        if is_complete or _has_new_address(lines, known) or _has_new_name(lines, known):
            remedy = "give the sheets the same headers, or import each with --sheet; --lenient ignores this one"
            message = f"the sheet also lists {header.kind if header else 'nodes'}, but under other headers; {remedy}"
            problems.append(Problem(f"sheet {quoted(title)}", "", message))
    return problems


def _has_new_address(lines: list[grids.Line], known: set[str]) -> bool:
    """Return whether a sheet has the address of a device that is not in `known`, whatever its headers are."""
    headers: dict[int, str] = {}
    with_addresses: set[int] = set()
    gateways = defaultdict[int, list[str]](list)
    first_cells = (cell for _, cells in lines[: grids.HEADER_LINES] for cell in cells)
    names_gateways = any(normalized(str(cell)) == "gatewayname" for cell in first_cells)
    for _, cells in lines:
        for position, cell in enumerate(cells):
            if parse_address(address := choose_address(cell)) and mentions_address(address):
                with_addresses.add(position)
                header = headers.get(position, "")
                if _GATEWAY_HEADER.search(normalized(header)):
                    if names_gateways or not _has_network(cells):
                        gateways[position].append(address)
                elif address not in known and (not header or may_be_own_address(header)):
                    masks = filter(_is_mask, cells)
                    if not _has_network([address, *masks]):
                        return True
            elif position not in with_addresses and isinstance(address, str) and not address[0].isdigit():
                headers[position] = address
    # Devices share their gateway, so one that differs in each row is probably what the rows describe.
    return any(len({*column}) == len(column) and not known.issuperset(column) for column in gateways.values())


def _is_mask(cell: Any) -> bool:
    return str(cell).startswith(("255.", "/"))


def _has_network(cells: list[Any]) -> bool:
    """Return whether a row has a subnet, as in a list of VLANs. Its mask may be in another cell."""
    masks = ["", *filter(_is_mask, cells)]
    return any(is_network(choose_address(f"{cell} {mask}".strip())) for cell in cells for mask in masks)


def _has_new_name(lines: list[grids.Line], known: set[str]) -> bool:
    """Return whether a sheet names a device that is not in `known`."""
    for number, (_, cells) in enumerate(lines[: grids.HEADER_LINES], 1):
        words = [normalized(cell) if isinstance(cell, str) else "" for cell in cells]
        # VLANs, sites and people have names too, so another header must be typical of devices.
        if any(map(_DEVICE_HEADER.fullmatch, words)) and any(words[1:]):
            position = next((position for position, word in enumerate(words) if _NAME_HEADER.fullmatch(word)), None)
            if position is None:
                return False
            names = {choose_address(row[position]) for _, row in lines[number:] if position < len(row)}
            return not known.issuperset(map(str, names - {None}))
    return False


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
        with warnings.catch_warnings(action="ignore"):
            with closing(_open_values(data)) as workbook:
                sheets = _read_sheets(workbook, source, wanted)
            if any(cell is _STORED_EMPTY for lines in sheets.values() for _, cells in lines for cell in cells):
                # openpyxl reads either the results or the formulas.
                with closing(openpyxl.load_workbook(io.BytesIO(data), read_only=True)) as workbook:
                    sheets = {title: _mark_formulas(workbook[title], lines) for title, lines in sheets.items()}
        return {title: lines for title, lines in sheets.items() if lines}
    except InvalidInputError, MemoryError:
        raise
    except Exception as error:  # noqa: BLE001 - openpyxl raises many types for a damaged file
        cause = f"the file is not a valid workbook ({error}); save it as .xlsx without a password, or as CSV"
        raise unreadable(source, cause) from None


def _open_values(data: bytes) -> Any:
    """Open a workbook like `load_workbook`, but keep the escapes of its shared strings."""
    reader = import_module("openpyxl.reader.excel").ExcelReader(io.BytesIO(data), read_only=True, data_only=True)
    constants = import_module("openpyxl.xml.constants")
    text_class = import_module("openpyxl.cell.text").Text

    def read_strings() -> None:
        # openpyxl's method removes `x005F_`, which turns the literal text `_x0041_` into the escape of `A`.
        if part := reader.package.find(constants.SHARED_STRINGS):
            with reader.archive.open(part.PartName[1:]) as stream:
                for _, element in import_module("openpyxl.xml.functions").iterparse(stream):
                    if element.tag == f"{{{constants.SHEET_MAIN_NS}}}si":
                        reader.shared_strings.append(text_class.from_tree(element).content)
                        element.clear()

    reader.read_strings = read_strings
    reader.read()
    return reader.wb


def _read_sheets(workbook: Any, source: str, wanted: str | None) -> dict[str, list[grids.Line]]:
    if wanted is not None and wanted not in workbook.sheetnames:
        titles = list_examples(workbook.sheetnames, 20)
        raise unreadable(source, f"there is no sheet {quoted(wanted)}; the sheets are {titles}")
    sheets: dict[str, list[grids.Line]] = {}
    cell_count = 0
    gap = import_module("openpyxl.cell.read_only").EMPTY_CELL
    unescape = import_module("openpyxl.utils.escape").unescape
    for sheet in workbook.worksheets:
        if sheet.title == wanted or (wanted is None and sheet.sheet_state == "visible"):
            sheet.reset_dimensions()  # Some programs declare a wrong size.
            for number, row in enumerate(sheet.iter_rows(), 1):
                cell_count += len(row)
                if cell_count > _MAX_CELLS or number > _LAST_ROW:
                    raise unreadable(source, "the workbook has too many cells; save the sheet as CSV")
                cells = [EMPTY if cell is gap else _convert_cell(cell, unescape) for cell in row]
                if not all(map(is_blank, cells)):
                    sheets.setdefault(sheet.title, []).append((number, cells))
    return sheets


def _mark_formulas(sheet: Any, lines: list[grids.Line]) -> list[grids.Line]:
    """Decide for each stored empty cell whether it has a formula, and return the lines that are not blank."""
    by_number = dict(lines)
    sheet.reset_dimensions()
    for number, row in enumerate(sheet.iter_rows(), 1):
        cells = by_number.get(number, [])
        for position, cell in enumerate(cells):
            if cell is _STORED_EMPTY:
                cells[position] = _UNCALCULATED if row[position].data_type == "f" else EMPTY
    return [(number, cells) for number, cells in lines if not all(map(is_blank, cells))]


def _convert_cell(cell: Any, unescape: Callable[[str], str]) -> Any:
    value = cell.value
    if cell.data_type == "e":
        return BrokenCell(f"the cell has the error {quoted(value)}")
    if value is None:  # The type `str` means that a formula has resulted in an empty text.
        return EMPTY if cell.data_type == "str" else _STORED_EMPTY
    if isinstance(value, float):
        return int(value) if value.is_integer() else value
    text = str(value)
    if "_x" in text:  # An escape is a UTF-16 code unit, so two of them may form one character.
        text = unescape(text).encode("utf-16", "surrogatepass").decode("utf-16", "surrogatepass")
    return csv_format.parse_cell(text)
