"""Combine the tables of all files into one topology with unique node names, and collect all of its problems."""

import re
from collections import defaultdict
from dataclasses import replace
from typing import Any

from mesh_storage.topology.column_mapping import ColumnMapping
from mesh_storage.topology.columns import COLUMNS, count_rows, list_examples, mentions_address, quoted
from mesh_storage.topology.records import (
    ALL_SKIPPED,
    ENDS,
    GENERATED_ID,
    KINDS,
    LENIENT,
    Layout,
    Options,
    Problem,
    Record,
    Remedy,
    Table,
    Topology,
    choose_column,
    show_option,
    unreadable,
)
from mesh_storage.topology.row_conversion import Findings, Flaw, RowConverter
from mesh_storage.topology.suffixes import NodeKey, add_suffixes

type NodesById = dict[str, Record | None]
"""None marks an id that several nodes have."""
_AMBIGUOUS_END = Flaw(
    "several nodes are called {value}; refer to one by its id; --lenient links to the first",
    "attached {rows} to the first of several nodes with the same name; use ids to choose another",
    options=(),
)
_UNDECLARED = Flaw(
    "there is no node {value}; declare it; --lenient skips the route", "skipped {rows} to undeclared nodes"
)
_MISSPELLED_END = _UNDECLARED._replace(
    problem="there is no node {value}; refer to a declared node by its exact id; --lenient skips the route", options=()
)
_LOOP = Flaw("the route leads from {value} to itself; --lenient skips it", "skipped {rows} from a node to itself")
_CONFLICT = Flaw(
    "an earlier file or sheet gives {value} another value; --lenient stores only one",
    "chose one of two values for {rows} that an earlier file or sheet lists",
    options=(),
)


class Collector:
    """Builds a `Topology` from the tables that the readers find."""

    def __init__(self, topology: Topology, options: Options | None = None) -> None:
        self.topology = topology
        self.problems: list[Problem] = []
        self.rejected_nodes: set[str] = set()
        """The names of the invalid nodes, whose routes need no further error."""
        self.options = options or Options()
        self.address_remedy: Remedy | None = None
        """The remedy for missing addresses, if an ignored column may supply them."""
        self._name_options: list[str | None] = []
        """For each table of nodes, the option that gives its rows unique names, if there is one."""
        self._has_only_graphs = True
        self._repeated_names: set[str] = set()
        self._mappings: list[ColumnMapping] = []
        self._headers: dict[str, None] = {}
        self._ids = defaultdict[str, NodesById](dict)
        self._links: list[tuple[str, Layout, list[Record]]] = []
        self._findings = Findings(self.problems, is_lenient=self.options.is_lenient)

    def add_table(self, source: str, table: Table) -> None:
        """Validate the rows of a table, and record either each row or its problems."""
        mapping = ColumnMapping(source, table, self.options)
        place = "" if source == self.topology.source else f" of {source}"
        self.problems += [replace(problem, location=problem.location + place) for problem in mapping.list_problems()]
        self._mappings.append(mapping)
        self.address_remedy = self.address_remedy or mapping.advise_address()
        self._headers |= dict.fromkeys(table.samples)
        self.topology.warnings += mapping.list_warnings()
        if description := mapping.describe():
            self.topology.mappings.append(description)
        records = self._convert_rows(source, place, table, mapping)
        if table.kind == "routes":
            self._links.append((source, table.layout, records))
        elif table.kind == "nodes":
            self._add_nodes(records)
            self._name_options.append(self._find_name_option(source, table, mapping))
            self._has_only_graphs &= table.is_graph
            if table.layout is Layout.GRAPHML and source == self.topology.source:
                self.topology.address_defaults_to_name = mapping.is_lenient
        else:
            self.topology.meshes += records

    def _find_name_option(self, source: str, table: Table, mapping: ColumnMapping) -> str | None:
        if header := mapping.find_unused_name():
            return choose_column("name", header)
        has_own_ids = table.layout in (Layout.GRAPHML, Layout.KEYED) and "id" not in mapping.headers
        if (
            has_own_ids
            and "name" not in mapping.chosen
            and not any(map(GENERATED_ID.fullmatch, self._ids.get(source, ())))
        ):
            return choose_column("name")  # These ids have no header, and stand in for a missing name.
        return None

    def _convert_rows(self, source: str, place: str, table: Table, mapping: ColumnMapping) -> list[Record]:
        converter = RowConverter(table, mapping, self._findings, place)
        records: list[Record] = []
        for row in table.rows:
            if isinstance(row, Problem):
                self.problems.append(replace(row, location=row.location + place))
                continue
            if not (converted := converter.convert(row._replace(location=row.location + place) if place else row)):
                continue
            record, problems = converted
            if table.layout is Layout.GRAPHML and self.options.keeps_extra:
                record.extra = {name: value for name, value in row.cells.items() if name not in COLUMNS[table.kind]}
            if table.kind == "nodes" and (node_id := converter.read_id(row)) is not None:
                _register(self._ids[source], node_id, record)
                record.id = None if table.layout is Layout.GRAPHML else node_id
            if not problems:
                records.append(record)
            else:
                self.problems += problems
                if table.kind == "nodes" and "name" in record.values:
                    self.rejected_nodes.add(record.values["name"])
        return records

    def _add_nodes(self, records: list[Record]) -> None:
        """Add a table's nodes. A node that an earlier table lists without another address or id is the same node."""
        earlier = {key: node for node in reversed(self.topology.nodes) for key in _list_keys(node)}
        merged: set[int] = set()
        for record in records:
            candidates = filter(None, map(earlier.get, _list_keys(record)))
            first = next((node for node in candidates if id(node) not in merged and _can_merge(node, record)), None)
            if first:
                merged.add(id(first))
                for column in _list_conflicts(first, record):
                    self._findings.add_flaw("nodes", record.location, column, _CONFLICT, quoted(record.values["name"]))
                first.id = first.id or record.id
                certain = {name: value for name, value in first.values.items() if name in (record.guesses or ())}
                guesses = {name: value for name, value in (record.guesses or {}).items() if name not in certain}
                first.guesses = (first.guesses or {}) | guesses
                first.guessed_headers = (record.guessed_headers or {}) | (first.guessed_headers or {})
                first.values |= record.values | certain
                first.labels = (first.labels or {}) | (record.labels or {})
                record.values = first.values
                self._findings.add_warning(
                    "nodes", record.location, "merged {rows} that an earlier file or sheet lists"
                )
            else:
                self.topology.nodes.append(record)

    def finish(self) -> None:
        """Make the names unique and resolve the ends of the links, after all tables have been added."""
        self._check_options_were_used()
        has_addresses = self.address_remedy or any("ip_address" in node.values for node in self.topology.nodes)
        if self.topology.nodes and self._has_only_graphs and not has_addresses:
            self.address_remedy = self._advise_for_graph()
            self.topology.address_defaults_to_name |= self.address_remedy is None
        if not self.options.is_lenient:
            self._reject_repeated_names()
        if renamed := add_suffixes(self.topology.nodes):
            self.topology.warnings.append(
                f"added a suffix to {count_rows(len(renamed), 'nodes')} whose name was taken: {list_examples(renamed)}"
            )
        all_ids: NodesById = {}
        for ids in self._ids.values():
            for node_id, node in ids.items():
                _register(all_ids, node_id, node)
        for source, layout, records in self._links:
            self._add_links(layout, records, self._ids.get(source, all_ids))
        warnings = self._findings.list_warnings()
        self.topology.warnings += warnings
        self._ids.clear()
        if warnings and not (self.problems or any(getattr(self.topology, kind) for kind in KINDS)):
            self.problems.append(ALL_SKIPPED)

    def _advise_for_graph(self) -> Remedy | None:
        """Return the remedy for missing addresses, if ids such as `10.0.0.1:179` or other values contain some."""
        if self.options.columns.get("ip_address") == "":
            return None
        otherwise = f"{choose_column('ip_address')} uses the names instead"
        if any(mentions_address(node_id) for ids in self._ids.values() for node_id in ids):
            return Remedy(f"the ids have addresses among other text; give them a column; {otherwise}")
        for node in self.topology.nodes:
            if node.unread_address is not None:
                cause = f"{quoted(node.unread_address)} of {node.location} has an address"
                return Remedy(f"{cause}; give the addresses a column; {otherwise}")
        return None

    def _reject_repeated_names(self) -> None:
        """Reject the nodes whose name is taken, unless they have their own ids in a graph without addresses."""
        with_own_id: set[int] = set()
        if self._has_only_graphs and not any("ip_address" in node.values for node in self.topology.nodes):
            with_own_id = {id(node) for ids in self._ids.values() for node in ids.values()}
        first_nodes: dict[NodeKey, Record] = {}
        accepted: list[Record] = []
        for node in self.topology.nodes:
            name = node.values["name"]
            first = first_nodes.setdefault((node.values.get("mesh"), name), node)
            if first is node or {id(first), id(node)} <= with_own_id:
                accepted.append(node)
            else:
                remedy = self._advise_name(first, node)
                message = f"{quoted(name)} is already listed in {first.location}; {remedy.text}"
                self.problems.append(Problem(node.location, "name", message, remedy.options))
                self._repeated_names.add(name)
        self.topology.nodes = accepted

    def _advise_name(self, first: Record, node: Record) -> Remedy:
        suffix = "--lenient adds a suffix such as (2)"
        # An option applies to all tables, so it must suit each of them.
        if len({*self._name_options}) == 1 and (option := self._name_options[0]):
            return Remedy(f"{show_option(option)} gives each node its own name, and {suffix}", (option,))
        if (node.id or node.values.get("ip_address")) and (node.id, node.values) == (first.id, first.values):
            return Remedy(f"remove the repeated row; {suffix}")
        return Remedy(suffix, (LENIENT,))

    def _check_options_were_used(self) -> None:
        for flag, wanted, used in (
            ("--column", self.options.columns, {name for mapping in self._mappings for name in mapping.chosen}),
            ("--label", self.options.labels, {key for mapping in self._mappings for key in mapping.labels}),
        ):
            for name, header in wanted.items():
                if header and name not in used:
                    headers = list_examples([*self._headers], 40)
                    cause = f"there is no column {quoted(header)} for {flag} {name}; the headers are {headers}"
                    raise unreadable(self.topology.source, cause)

    def _add_links(self, layout: Layout, records: list[Record], ids: NodesById) -> None:
        names: set[str] = set() if layout is Layout.GRAPHML else {node.values["name"] for node in self.topology.nodes}
        is_graph = layout in (Layout.GRAPHML, Layout.NODE_LINK)
        ends = {record.values[end] for record in records for end in ENDS}
        if len(ends & names) > len(ends & ids.keys()):  # The links use names, so an equal id is a coincidence.
            ids = {node_id: node for node_id, node in ids.items() if node_id not in names}
        repeated = {*self._repeated_names, *(node.repeated_name for node in self.topology.nodes)} - ids.keys()
        spellings = self._list_spellings(ids) if is_graph and ends - ids.keys() - names else set[str]()
        for record in records:
            ambiguous = {end: record.values[end] for end in ENDS if record.values[end] in repeated}
            unknown = [end for end in ENDS if record.values[end] not in ids and record.values[end] not in names]
            if unknown and is_graph:
                if (name := record.values[unknown[0]]) not in self.rejected_nodes:
                    # A link to `b:eth1`, or between two unknown ends, probably connects nodes that the file has.
                    is_dangling = len(unknown) == 1 and spellings.isdisjoint(_list_words(name))
                    flaw = _UNDECLARED if is_dangling else _MISSPELLED_END
                    self._findings.add_flaw("routes", record.location, unknown[0], flaw, quoted(name))
            elif not all(self._resolve_end(record, end, ids) for end in ENDS):
                continue
            elif not _is_loop(record.values):
                self.topology.routes.append(record)
                if ambiguous:
                    end, name = ambiguous.popitem()
                    self._findings.add_flaw("routes", record.location, end, _AMBIGUOUS_END, quoted(name))
            elif record.values["source"] not in self._repeated_names:
                self._findings.add_flaw("routes", record.location, "target", _LOOP, quoted(record.values["source"]))

    def _list_spellings(self, ids: NodesById) -> set[str]:
        """Return the ids, names and addresses of the nodes, without their letter case."""
        values = (node.values.get(column) for node in self.topology.nodes for column in ("name", "ip_address"))
        return {str(value).casefold() for value in (*ids, *values) if value is not None}

    def _resolve_end(self, route: Record, end: str, ids: NodesById) -> bool:
        """Replace an id with the node's name. Return whether the end is valid."""
        if route.values[end] not in ids:
            return True
        node = ids[route.values[end]]
        if node is None:
            message = f"several nodes have the id {quoted(route.values[end])}; choose the ids with --column id=HEADER"
            self.problems.append(Problem(route.location, end, message))
            return False
        if "mesh" in node.values:
            route.values["source_mesh" if end == "source" else "target_mesh"] = node.values["mesh"]
        route.values[end] = node.values.get("name")
        return "name" in node.values


def _list_words(end: str) -> list[str]:
    """Return the end of a link, and those of its parts that could name a node."""
    text = end.casefold()
    return [text, *re.split(r"[\s:/@,()]+", text), *re.split(r"[\W_]+", text)]


def _list_keys(node: Record) -> list[tuple[str | None, ...]]:
    """Return the keys by which another table's row finds a node, the most specific first."""
    key = (node.values.get("mesh"), node.values["name"])
    return [key] if node.id is None else [(*key, node.id), key]


def _can_merge(first: Record, second: Record) -> bool:
    addresses = {first.values.get("ip_address"), second.values.get("ip_address")} - {None}
    ids = {first.id, second.id} - {None}
    return len(addresses) <= 1 and len(ids) <= 1


def _list_conflicts(first: Record, second: Record) -> list[str]:
    """Return the columns in which two rows of one node differ."""
    columns = [name for name, value in second.values.items() if first.values.get(name, value) != value]
    labels = first.labels or {}
    has_other_labels = any(labels.get(key, value) != value for key, value in (second.labels or {}).items())
    return [*columns, "labels"] if has_other_labels else columns


def _register(ids: NodesById, node_id: str, node: Record | None) -> None:
    first = ids.setdefault(node_id, node)
    if first is None or node is None or first.values.get("name") != node.values.get("name"):
        ids[node_id] = None


def _is_loop(route: dict[str, Any]) -> bool:
    meshes = {route[name] for name in ("source_mesh", "target_mesh") if name in route}
    return route["source"] == route["target"] and len(meshes) <= 1
