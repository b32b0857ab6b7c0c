"""Decide which header of a table supplies which column, and whether the table is read strictly."""

from __future__ import annotations

import re
from collections import defaultdict

from mesh_storage.topology.addresses import choose_address, has_addresses, is_host, parse_address
from mesh_storage.topology.columns import COLUMNS, column_of, list_examples, normalized, quoted
from mesh_storage.topology.records import unreadable
from mesh_storage.topology.synonyms import SYNONYMS, find_misspelled, recognize
from mesh_storage.topology.tables import Options, Table

DIRECTIONS = {"undirected": True, "mutual": True, "bidirectional": True, "directed": False}
_REQUIRED = frozenset({"name", "ip_address", "source", "target"})
_MAYBE_ADDRESS = re.compile(r"^ip|ip(v?[46])?\d?$|addr|^host(name)?$|^mgmt|^management")
_OTHER_ADDRESS = re.compile(r"gateway|gw|mask|subnet|network|dns|ntp|peer|neighbor|remote|proxy|localaddresses")
_HOST_HEADERS = ("host", "hostname", "address")
_MAX_LISTED = 40


class ColumnMapping:
    """The meaning of the headers of one table."""

    def __init__(self, source: str, table: Table, options: Options) -> None:
        self._source = source
        self._table = table
        self.headers: dict[str, str] = {}
        """The header of each column."""
        self.fallbacks: dict[str, list[str]] = {"name": [], "ip_address": []}
        """The headers to try if a row has no value under the column's own header."""
        self.labels = {
            key: header
            for key, wanted in options.labels.items()
            if table.kind == "nodes" and (header := self._find_header(wanted))
        }
        """The header of each label."""
        self.chosen = {
            name: header
            for name, wanted in options.columns.items()
            if table.kind != "meshes" and name in {*COLUMNS[table.kind], *SYNONYMS[table.kind]}
            if wanted and (header := self._find_header(wanted))
        }
        self._disabled = {name for name, wanted in options.columns.items() if not wanted}
        self._map_headers()
        present = _REQUIRED & self.headers.keys()
        self._misspelled = {
            header: name
            for header in self._list_unused()
            if not recognize(table.kind, header) and (name := find_misspelled(table.kind, header, present))
        }
        if table.kind == "nodes":
            self._guess_address()
            self._add_fallbacks()
        self.ignored = self._list_unused()
        own = {*self._misspelled, *(["label"] if table.is_graphml else [])}
        is_foreign = table.is_foreign or any(not column_of(table.kind, name) for name in table.samples.keys() - own)
        is_foreign |= "name" not in self.headers and self.headers.get("ip_address", "ip_address") != "ip_address"
        may_adjust = options.strict is None and _REQUIRED.isdisjoint(self._misspelled.values())
        self.is_lenient = options.strict is False or (may_adjust and is_foreign)
        self.completes_nodes = self.is_lenient or (may_adjust and table.is_graphml)
        """Whether missing names and addresses are filled in, and repeated names get a suffix."""

    def _find_header(self, wanted: str) -> str | None:
        if wanted in self._table.samples:
            return wanted
        return next((header for header in self._table.samples if normalized(header) == normalized(wanted)), None)

    def _list_unused(self) -> list[str]:
        used = {*self.headers.values(), *self.labels.values(), *self.fallbacks["name"], *self.fallbacks["ip_address"]}
        return [header for header in self._table.samples if header not in used]

    def _map_headers(self) -> None:
        self.headers |= self.chosen
        ranked = defaultdict[str, dict[int, list[str]]](dict)
        for header in self._table.samples:
            if match := recognize(self._table.kind, header):
                name, rank = match
                is_free = name == "id" or header not in self.chosen.values()
                if is_free and name not in {*self.chosen, *self._disabled} and self._is_plausible(name, header):
                    ranked[name].setdefault(rank, []).append(header)
        for name, by_rank in ranked.items():
            self._choose(name, by_rank[min(by_rank)])

    def _is_plausible(self, name: str, header: str) -> bool:
        table = self._table
        values = table.samples[header]
        if name == "labels":  # Neo4j and others have a column of this name with another meaning.
            return header == "labels" and header not in self.labels.values() and self._has_own_headers()
        if name == "direction":
            return any(str(value).lower() in DIRECTIONS for value in values)
        if table.is_graphml:  # Other programs write attributes such as `Version` with other meanings.
            return (header == name != "id") or (name in ("name", "ip_address") and name not in table.samples)
        return True

    def _has_own_headers(self) -> bool:
        table = self._table
        others = table.samples.keys() - COLUMNS[table.kind].keys()
        if table.is_graphml:
            return "ip_address" in table.samples and others <= {"label"}
        return not others and not table.is_foreign

    def _choose(self, name: str, headers: list[str]) -> None:
        filled = [header for header in headers if self._table.samples[header]] or headers
        if len(filled) > 1 and (self._table.samples[filled[0]] or column_of(self._table.kind, filled[0])):
            count = "several" if filled[2:] else "two"
            raise unreadable(
                self._source,
                f"the file has {count} columns for {name}: {list_examples(filled, _MAX_LISTED)}; choose one with "
                f"--column {name}=HEADER",
            )
        self.headers[name] = filled[0]

    def _guess_address(self) -> None:
        """Recognize a header such as `public_ip` or `Address` if most of its values are addresses."""
        if "ip_address" in {*self.headers, *self._disabled, *self._misspelled.values()}:
            return
        unused = self._list_unused()
        headers = [
            header
            for header in unused
            if _MAYBE_ADDRESS.search(normalized(header)) and not _OTHER_ADDRESS.search(normalized(header))
            if has_addresses(self._table.samples[header])
        ] or [*filter(self._has_hosts, unused)]
        if headers:
            self._choose("ip_address", headers)
        elif self._table.is_keyed and "name" not in self.chosen and self._has_hosts(self.headers.get("name", "")):
            self.headers["ip_address"] = self.headers.pop("name")  # The key is the name, as in Nornir's inventory.

    def _has_hosts(self, header: str) -> bool:
        return normalized(header) in _HOST_HEADERS and has_addresses(self._table.samples[header], is_host)

    def _add_fallbacks(self) -> None:
        unused = self._list_unused()
        if "name" not in self._disabled:
            self.fallbacks["name"] = [header for header in unused if normalized(header) == "label"]
        if "ip_address" not in {*self.chosen, *self._disabled}:
            matches = [(match, header) for header in unused if (match := recognize("nodes", header))]
            headers = [header for (name, _), header in sorted(matches) if name == "ip_address"]
            # The id of a NetJSON node is usually its main address.
            self.fallbacks["ip_address"] = headers + [
                header
                for header in (self.headers.get("id", ""), "local_addresses")
                if any(parse_address(choose_address(value)) for value in self._table.samples.get(header, ()))
            ]

    def describe(self) -> str | None:
        """Describe the mapping, unless all headers are our own column names."""
        shown = {name: headers[0] for name, headers in self.fallbacks.items() if headers} | self.headers
        shown |= {f"label {key}": header for key, header in self.labels.items()}
        if all(name == header for name, header in shown.items()):
            return None
        pairs = ", ".join(f"{quoted(header)} as {name}" for name, header in shown.items())
        return f"{self._source}: read {pairs}"

    def list_warnings(self) -> list[str]:
        """Return the warnings about ignored headers."""
        warnings = [
            f"unknown column {quoted(header)} is ignored; the nearest known column is {name!r}"
            for header, name in [*self._misspelled.items()][:_MAX_LISTED]
        ]
        silent = {*self._misspelled, *(("label", "id", "key") if self._table.is_graphml else ())}
        if ignored := [header for header in self.ignored if header not in silent]:
            noun = "attributes" if self._table.is_graphml else "columns"
            remedy = "; to store one, pass --label KEY=HEADER or --column NAME=HEADER" * (self._table.kind == "nodes")
            warnings.append(f"these {noun} are ignored: {list_examples(ignored, _MAX_LISTED)}{remedy}")
        return warnings
