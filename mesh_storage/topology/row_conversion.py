"""Convert the raw rows of a table to validated records."""

from __future__ import annotations

import re
from collections import defaultdict
from decimal import ROUND_HALF_UP
from typing import Any

from mesh_storage.errors import InvalidInputError
from mesh_storage.tables.labels import check_value
from mesh_storage.topology.addresses import choose_address, has_addresses, is_word, parse_address
from mesh_storage.topology.column_mapping import DIRECTIONS, ColumnMapping
from mesh_storage.topology.columns import COLUMNS, Column, column_of, normalized, quoted
from mesh_storage.topology.records import Record
from mesh_storage.topology.synonyms import UNDIRECTED_SOURCES
from mesh_storage.topology.tables import EMPTY, Row, Table, is_blank

_STATUS_WORDS = re.compile(r"[A-Za-z_ -]+")


class RowConverter:
    """Applies a column mapping to the rows of one table."""

    def __init__(self, table: Table, mapping: ColumnMapping) -> None:
        self._table = table
        self._mapping = mapping
        self._columns = COLUMNS[table.kind]
        self._headers = {name: header for name, header in mapping.headers.items() if name in self._columns}
        self._synonyms = {name for name, header in self._headers.items() if not column_of(table.kind, header)}
        self._has_cables = normalized(mapping.headers.get("source", "")) in UNDIRECTED_SOURCES
        self._has_ip_addresses = has_addresses(table.samples.get(mapping.headers.get("ip_address", ""), []))
        self.adjustments = defaultdict[str, list[str]](list)
        """The locations of the adjusted rows, by warning."""

    def read_id(self, row: Row) -> str | None:
        """Return the id by which links refer to a node."""
        value = row.cells.get(self._mapping.headers.get("id", ""))
        return row.id if is_blank(value) else str(value)

    def convert(self, row: Row) -> tuple[Record, dict[str, str]]:
        """Return the record with the row's valid values, and the problem of each invalid column."""
        kind = self._table.kind
        record = Record(row.location, {})
        record.is_lenient = self._mapping.completes_nodes if kind == "nodes" else self._mapping.is_lenient
        cells = self._select_cells(row)
        for name in ("source", "target") if kind == "routes" else ("name",):
            cells.setdefault(name, EMPTY)
        problems: dict[str, str] = {}
        for name, cell in cells.items():
            try:
                record.values[name] = self._convert_cell(row, self._columns[name], cell)
            except InvalidInputError as error:
                problems[name] = f"{error}{self._suggest_remedy(name, cell)}"
        try:
            record.labels = self._read_labels(row) or None
        except InvalidInputError as error:
            problems["labels"] = str(error)
        return record, problems

    def _select_cells(self, row: Row) -> dict[str, Any]:
        cells = {
            name: row.cells[header]
            for name, header in self._headers.items()
            if header in row.cells and not (name in self._synonyms and is_blank(row.cells[header]))
        }
        if self._table.kind == "nodes":
            self._complete_address(row, cells)
            self._complete_name(row, cells)
        elif self._table.kind == "routes":
            direction = str(row.cells.get(self._mapping.headers.get("direction", ""))).lower()
            if (bidirectional := DIRECTIONS.get(direction, self._has_cables or row.bidirectional)) is not None:
                cells.setdefault("bidirectional", bidirectional)
        if self._mapping.is_lenient and cells.get("status", EMPTY) is not EMPTY:
            status = cells.pop("status")
            if isinstance(status, str) and _STATUS_WORDS.fullmatch(status):
                cells["status"] = status.replace("-", "_")
            elif status is None and self._columns["status"].is_nullable:
                cells["status"] = None
            else:
                self.adjustments["ignored the status of {rows}, because it is not a word"].append(row.location)
        return cells

    def _complete_address(self, row: Row, cells: dict[str, Any]) -> None:
        if "ip_address" in cells and self._headers["ip_address"] != "ip_address":
            cells["ip_address"] = choose_address(cells["ip_address"])
            if self._has_ip_addresses and is_word(cells["ip_address"]):
                self.adjustments["found a word instead of an IP address for {rows}"].append(row.location)
        if cells.get("ip_address") in (None, EMPTY, ""):
            others = (choose_address(row.cells.get(header)) for header in self._mapping.fallbacks["ip_address"])
            if address := next(filter(parse_address, others), None):
                cells["ip_address"] = address
            elif self._mapping.completes_nodes:
                cells.pop("ip_address", None)

    def _complete_name(self, row: Row, cells: dict[str, Any]) -> None:
        if isinstance(cells.get("name"), str) and self._headers["name"] != "name":
            cells["name"] = cells["name"].strip()
        if cells.get("name") not in (None, EMPTY, ""):
            return
        labels = [row.cells.get(header) for header in self._mapping.fallbacks["name"]]
        if names := [label for label in labels if not is_blank(label)]:
            cells["name"] = str(names[0]).strip()
        elif self._table.is_graphml:
            cells["name"] = row.id
            self.adjustments["used the id as the name of {rows} without a name"].append(row.location)
        elif self._mapping.completes_nodes:
            node_id = self.read_id(row)
            is_named_by_id = node_id and "name" not in self._headers and not node_id.isdecimal()
            if "ip_address" in cells and not is_named_by_id:
                cells["name"] = cells["ip_address"]
                self.adjustments["used the address as the name of {rows} without a name"].append(row.location)
            elif node_id is not None:
                cells["name"] = node_id
                self.adjustments["used the id as the name of {rows} without a name"].append(row.location)

    def _convert_cell(self, row: Row, column: Column, cell: Any) -> Any:
        if cell is EMPTY and column.is_required:
            raise InvalidInputError("a value is required")
        if cell is EMPTY:
            return {} if column.kind is dict else column.default
        if column.name == "cost" and self._mapping.is_lenient and cell is not None:
            exact = column.parse_number(cell)
            cell = exact.to_integral_value(ROUND_HALF_UP)
            if cell != exact:
                self.adjustments["rounded the cost of {rows} to a whole number"].append(row.location)
        return column.convert(cell, self._table.decimal_mark)

    def _read_labels(self, row: Row) -> dict[str, str | None]:
        labels: dict[str, str | None] = {}
        for key, header in self._mapping.labels.items():
            if header in row.cells:
                cell = row.cells[header]
                labels[key] = None if is_blank(cell) else check_value("labels", key, _format_label(header, cell))
        return labels

    def _suggest_remedy(self, name: str, cell: Any) -> str:
        if not self._columns[name].is_required:
            return f"; to ignore the column, pass --column {name}=" * self._mapping.is_lenient
        if self._table.kind == "meshes" or not is_blank(cell):
            return ""
        lenient = ", or --lenient" * (not self._mapping.is_lenient)
        return f"; fill it in, or pass --column {name}=HEADER{lenient}"

    def explain_skipping(self, row: Row) -> str | None:
        """Return a warning if an invalid row of another tool describes no node or link, as a loose cable does."""
        names = ("source", "target") if self._table.kind == "routes" else ("name", "ip_address")
        headers = [self._headers[name] for name in names if name in self._headers]
        if not self._mapping.is_lenient or not any(self._table.samples[header] for header in headers):
            return None
        blanks = [is_blank(row.cells.get(header)) for header in headers]
        if self._table.kind == "routes" and any(blanks):
            return "skipped {rows} with a missing end"
        if self._table.kind == "nodes" and all(blanks) and self.read_id(row) is None:
            return "skipped {rows} with neither a name nor an address"
        return None


def _format_label(header: str, cell: Any) -> str:
    """Return a cell as the value of a label, with commas between the items of a list."""
    items: list[Any] = cell if issubclass(cell.__class__, list) else [cell]
    if any(isinstance(item, (dict, list)) for item in items):
        raise InvalidInputError(
            f"{quoted(header)} contains an object or a nested list; pass a column of plain values to --label"
        )
    return ",".join(str(item).lower() if isinstance(item, bool) else str(item) for item in items if item is not None)
