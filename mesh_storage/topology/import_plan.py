"""Compare the records of a file with the stored rows, and decide which rows to add and which to change."""

import sys
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import chain, islice
from typing import Any, NamedTuple

import sqlalchemy as sa

from mesh_storage.models import Mesh, Node, Route
from mesh_storage.models.base import new_id, new_ids
from mesh_storage.models.labels import MAX_LABELS
from mesh_storage.sync.unit_of_work import UnitOfWork
from mesh_storage.topology.columns import (
    ATTRIBUTES,
    SINGULAR,
    choose_address,
    count_rows,
    drop_prefix_length,
    list_examples,
    quoted,
)
from mesh_storage.topology.records import (
    ALL_SKIPPED,
    CREATE_NODES,
    KINDS,
    LENIENT,
    Kind,
    Problem,
    Record,
    Remedy,
    RowChange,
    Values,
    choose_column,
    show_option,
)
from mesh_storage.topology.row_conversion import NO_ADDRESS
from mesh_storage.topology.row_validation import Collector
from mesh_storage.topology.suffixes import find_siblings, match_suffixes

CHUNK_SIZE = 2000
type _Link = tuple[str, str, Record]
"""The ids of a route's source and target, and its record."""
_FOREIGN_KEYS = {"meshes": (), "nodes": ("mesh_id",), "routes": ("source_node_id", "target_node_id")}
_ANY_MESH: Any = sentinel("_ANY_MESH")
_NAME_AS_ADDRESS = "a new node gets its name as the address, unless you pass --column ip_address=HEADER"
_SHARED_NAME = "new nodes share a name with nodes of other meshes: {}; use their ids for heartbeats and messages"
_IN_A_MESH = "names match existing nodes of a mesh: {}; pass --mesh to import the file as a separate mesh"
_ALSO_IN_A_MESH = "names match the node without a mesh, but also exist in a mesh: {}; pass --mesh to choose the mesh"
_OTHER_NAME = "nodes are stored under another of their attributes: {}; choose the name with --column name=HEADER"
_PADDED = "new meshes or nodes have spaces around their names: {}; remove the spaces to match the names without them"
_UNCERTAIN = (
    "several nodes are called {}, and the file changes them or their routes, but it is unclear which stored node is "
    "which; give each its stored name, such as {}, and each new one a name of its own, or import into a new --mesh"
)
_RENUMBERED = (
    "the file changes nodes without a label, or their routes, but an edit renumbers them, so it is unclear which "
    "stored node is which; label each with its stored name, and each new one with a name of its own"
)
_PREVIEW_ROWS = 10
"""The number of added rows, and of changed rows, that the preview shows for each table."""

_ENDS = frozenset({"source_node_id", "target_node_id"})


class Update(NamedTuple):
    """The differences between a file and one stored row."""

    id: str
    values: Values
    labels: dict[str, str | None] | None
    """The labels to set. None removes a label."""


def merge_labels(labels: dict[str, str], changes: dict[str, str | None] | None) -> dict[str, str]:
    """Return the labels after setting and removing some of them."""
    return {key: value for key, value in {**labels, **(changes or {})}.items() if value is not None}


@dataclass
class Changes:
    """The attribute values of the rows to write, for one table."""

    added: list[Values] = field(default_factory=list[Values])
    changed: list[Update] = field(default_factory=list[Update])
    unchanged: int = 0


def chunks(items: Iterable[Any]) -> Iterator[list[Any]]:
    """Split items into lists that are small enough for one statement."""
    iterator = iter(items)
    while chunk := [*islice(iterator, CHUNK_SIZE)]:
        yield chunk


class ImportPlan:
    """The changes that an import makes. Building the plan only reads from the database."""

    def __init__(self, uow: UnitOfWork, collector: Collector, mesh: str | None) -> None:
        topology = collector.topology
        self._create_nodes = collector.options.creates_nodes
        self._address_remedy = collector.address_remedy
        self._rejected_nodes = {*collector.rejected_nodes}
        self.changes = {kind: Changes() for kind in KINDS}
        self.problems: list[Problem] = []
        self._notes = defaultdict[str, list[str]](list)
        """The names that each warning lists."""
        self.preview: list[RowChange] = []
        self._unknown_ends: list[str] = []
        self._names: dict[str, str] = {}
        """The names of the nodes at the ends of routes, by id."""
        self._uow = uow
        self._topology = topology
        self._mesh = mesh
        self._mesh_ids: dict[str | None, str | None] = {None: None}
        self._nodes = defaultdict[str, dict[str | None, Values]](dict)
        """The stored and the new nodes, by name and mesh id."""
        self._stored_ids: set[str] = set()
        self._in_file = defaultdict[str, list[Values]](list)
        self._new_ids = {kind: iter(new_ids(SINGULAR[kind], len(getattr(topology, kind)))) for kind in KINDS}
        self._plan_meshes()
        siblings = self._read_nodes()
        self._renamed, self._uncertain_names = match_suffixes(topology.nodes, siblings, self._find_address)
        numbered = [node for node in topology.nodes if node.is_numbered]
        self._has_stored_numbers = any(self._find_address(node, node.values["name"]) for node in numbered)
        self._uncertain: dict[str, tuple[Record, str]] = {}
        """The record and the problem of each node that may be paired with the wrong stored node, by id."""
        self._reported: set[str] = set()
        self._match_other_names()
        self._plan_nodes()
        self._plan_routes()
        notes = self._notes.items()
        self.warnings = topology.warnings + [text.format(list_examples(names)) for text, names in notes if names]

    def _plan_meshes(self) -> None:
        topology = self._topology
        described = dict[str, Record]()
        for record in topology.meshes:
            if (first := described.setdefault(record.values["name"], record)) is not record:
                self._problem(record, "name", f"the mesh is already listed in {first.location}")
        used = {record.values.get("mesh") for record in topology.nodes} if self._mesh is None else {self._mesh}
        ends = {record.values.get(end) for record in topology.routes for end in ("source_mesh", "target_mesh")}
        names = {*described, *used, *ends} - {None}
        stored = {mesh.name: mesh for part in chunks(names) for mesh in self._uow.meshes.list(Mesh.name.in_(part))}
        self._mesh_ids |= {name: mesh.id for name, mesh in stored.items()}
        for name in sorted(filter(None, used if self._mesh is not None else {*used, *described})):
            values = described[name].values if name in described else {"name": name}
            if name in stored:
                self._compare("meshes", read_values("meshes", stored[name]), values)
            else:
                self._mesh_ids[name] = self._add("meshes", values)["id"]

    def _read_nodes(self) -> dict[str, list[str]]:
        """Read the nodes that the file may mean. Return the names to which an earlier import has added suffixes."""
        topology = self._topology
        stems = {node.repeated_name or node.values["name"] for node in topology.nodes}
        suffixed = sa.select(Node.name).where(Node.name.like("% (%)"))
        siblings = find_siblings(stems, self._uow.session.scalars(suffixed) if stems else ())
        names = {record.values["name"] for record in topology.nodes}
        names.update(chain.from_iterable(siblings.values()))
        names.update(filter(None, (node.alternatives.get("name") for node in topology.nodes if node.alternatives)))
        names.update(record.values[end] for record in topology.routes for end in ("source", "target"))
        for part in chunks(names):
            for node in self._uow.nodes.list(Node.name.in_(part), order_by="name"):
                if self._mesh is not None and node.mesh_id != self._mesh_ids[self._mesh]:
                    self._nodes[node.name][node.mesh_id] = {}  # It matters only that another mesh has the name.
                    continue
                self._nodes[node.name][node.mesh_id] = read_values("nodes", node) | {"labels": dict(node.mesh_labels)}
                self._stored_ids.add(node.id)
        return siblings

    def _find_address(self, record: Record, name: str) -> str | None:
        matches = self._matches(name, self._mesh or record.values.get("mesh", _ANY_MESH))
        return matches[0]["ip_address"] if matches else None

    def _match_other_names(self) -> None:
        taken = {node.values["name"] for node in self._topology.nodes}
        for node in self._topology.nodes:
            name = node.values["name"]
            other = (node.alternatives or {}).get("name", name)
            if other not in taken and self._find_address(node, other) and not self._find_address(node, name):
                taken.add(other)
                self._renamed[node.values.get("mesh"), name] = other
                self._notes[_OTHER_NAME].append(other)

    def _apply_labels(self, record: Record, values: Values, matches: list[Values]) -> None:
        if record.labels:
            stored: dict[str, str] = matches[0].get("labels", {}) if matches else {}
            values["labels"] = merge_labels(values.get("labels", stored), record.labels)
            if len(values["labels"]) > MAX_LABELS:
                self._problem(record, "labels", f"the node would have more than {MAX_LABELS} labels; remove some")

    def _plan_nodes(self) -> None:
        topology = self._topology
        seen = dict[str, Record]()
        unaddressed = (node for node in topology.nodes if "ip_address" not in node.values)
        names = [node.values["name"] for node in unaddressed if node.is_lenient or topology.address_defaults_to_name]
        self._notes[f"the file has no address for {count_rows(len(names), 'nodes')}: {{}}; {_NAME_AS_ADDRESS}"] = names
        for record in topology.nodes:
            values = {name: value for name, value in record.values.items() if name != "mesh"}
            name = values["name"] = self._renamed.get((record.values.get("mesh"), values["name"])) or values["name"]
            mesh = self._mesh or record.values.get("mesh", _ANY_MESH)
            matches = self._matches(name, mesh)
            self._apply_labels(record, values, matches)
            if len(matches) > 1:
                self._problem(record, "name", f"{quoted(name)} exists in several meshes; choose one with --mesh")
            elif matches and matches[0]["id"] in seen:
                self._problem(record, "name", f"{quoted(name)} is already listed in {seen[matches[0]['id']].location}")
            elif matches:
                seen[matches[0]["id"]] = record
                is_changed = self._compare("nodes", matches[0], self._drop_guesses(record, matches[0], values))
                self._pair_node(record, matches[0], is_written=is_changed)
                if mesh is _ANY_MESH and matches[0]["mesh_id"] is not None:
                    self._notes[_IN_A_MESH].append(name)
                elif mesh is _ANY_MESH and len(self._nodes[name]) > 1:
                    self._notes[_ALSO_IN_A_MESH].append(name)
            elif "ip_address" not in values and not self._may_use_name_as_address(record):
                remedy = self._advise_address(record)
                self._problem(
                    record, "ip_address", f"a value is required for a new node; {remedy.text}", *remedy.options
                )
                self._rejected_nodes.add(name)
            else:
                if self._nodes.get(name):
                    self._notes[_SHARED_NAME].append(name)
                mesh_id = None if mesh is _ANY_MESH else self._mesh_ids[mesh]
                address = drop_prefix_length((record.has_address_as_name and record.repeated_name) or name)
                added = self._add("nodes", {"ip_address": address, **values, "mesh_id": mesh_id})
                self._nodes[name][mesh_id] = added
                seen[added["id"]] = record
                self._pair_node(record, added, is_written=True)
        if all(node["mesh_id"] for node in self.changes["nodes"].added):
            self._notes.pop(_IN_A_MESH, None)

    def _advise_address(self, record: Record) -> Remedy:
        """Return the remedy for a new node without an address. It never replaces an unread address with the name."""
        remedy = self._address_remedy or Remedy(NO_ADDRESS, (LENIENT,))
        if record.unread_address is None or {*remedy.options}.isdisjoint((LENIENT, choose_column("ip_address"))):
            return remedy
        return Remedy(f"{quoted(record.unread_address)} seems to have one; {remedy.text}")

    def _pair_node(self, record: Record, node: Values, *, is_written: bool) -> None:
        """Record which stored or new node a row of the file stands for."""
        self._in_file[record.values["name"]].append(node)
        if name := self._uncertain_names.get((record.values.get("mesh"), record.values["name"])):
            self._uncertain[node["id"]] = record, _UNCERTAIN.format(quoted(name), quoted(f"{name} (2)"))
        elif record.is_numbered and self._has_stored_numbers:
            self._uncertain[node["id"]] = record, _RENUMBERED
        if is_written:
            self._check_identity(node["id"])

    def _check_identity(self, *node_ids: str) -> None:
        """Refuse to write a node or its route, if the row may mean another of the stored nodes."""
        for node_id in node_ids:
            if node_id in self._uncertain:
                record, message = self._uncertain[node_id]
                if message not in self._reported:
                    self._reported.add(message)
                    self._problem(record, "name", message)

    def _matches(self, name: str, mesh: Any) -> list[Values]:
        """Return the nodes that a name may refer to. If the file names no mesh, a node without a mesh is preferred."""
        by_mesh = self._nodes.get(name, {})
        if mesh is _ANY_MESH:
            return [by_mesh[None]] if None in by_mesh else [*by_mesh.values()]
        return [by_mesh[self._mesh_ids[mesh]]] if self._mesh_ids.get(mesh, _ANY_MESH) in by_mesh else []

    def _end_id(self, record: Record, end: str) -> str | None:
        name: str = record.values[end]
        mesh: Any = self._mesh or record.values.get(f"{end}_mesh", _ANY_MESH)
        name = self._renamed.get((record.values.get(f"{end}_mesh"), name), name)
        matches = (self._in_file.get(record.values[end]) if mesh is _ANY_MESH else None) or self._matches(name, mesh)
        if not matches and self._create_nodes and (mesh is _ANY_MESH or mesh in self._mesh_ids):
            mesh_id = self._mesh_ids.get(mesh)
            matches = [self._add("nodes", {"name": name, "ip_address": drop_prefix_length(name), "mesh_id": mesh_id})]
            self._nodes[name][mesh_id] = matches[0]
        if len(matches) == 1:
            self._names[matches[0]["id"]] = matches[0]["name"]
            return str(matches[0]["id"])
        if matches:
            self._problem(record, end, f"{quoted(name)} exists in several meshes; choose one with --mesh")
        elif record.is_lenient:
            self._unknown_ends.append(name)
        elif name not in self._rejected_nodes:
            place = f" in mesh {quoted(mesh)}" if isinstance(mesh, str) else ""
            remedy = (
                "import it first; --create-nodes adds it with its name as the address, and --lenient skips the route"
            )
            options = () if self._create_nodes else (CREATE_NODES,)
            self._problem(record, end, f"there is no node {quoted(name)}{place}; {remedy}", *options)
        return None

    def _resolve_routes(self) -> dict[tuple[str, ...], list[_Link]]:
        """Return the file's routes by the sorted ids of their ends."""
        wanted = defaultdict[tuple[str, ...], list[_Link]](list)
        skipped = 0
        for record in self._topology.routes:
            source = self._end_id(record, "source")
            target = self._end_id(record, "target")
            if source is None or target is None:
                skipped += 1
            elif source == target:
                self._problem(record, "target", "the route leads from a node to itself")
            else:
                wanted[tuple(sorted((source, target)))].append((source, target, record))
        problem = f"skipped {count_rows(skipped, 'routes')} to undeclared nodes"
        remedy = "pass the file of the nodes to the same import, or add --create-nodes"
        self._notes[f"{problem}: {{}}; {remedy}"] = [*dict.fromkeys(self._unknown_ends)]
        if self._unknown_ends and not (wanted or self._topology.nodes):
            self.problems.append(ALL_SKIPPED)
        return wanted

    def _plan_routes(self) -> None:
        wanted = self._resolve_routes()
        self._nodes.clear()  # The routes reuse this memory.
        self._in_file.clear()
        for pairs in chunks([*wanted]):
            stored = self._read_routes([pair for pair in pairs if self._stored_ids.issuperset(pair)])
            for pair in pairs:
                links = wanted.pop(pair)
                routes = [
                    {name: value for name, value in record.values.items() if name in ATTRIBUTES["routes"]}
                    | {"source_node_id": source, "target_node_id": target}
                    for source, target, record in links
                ]
                for (*_, record), (values, match) in zip(
                    links, _pair_routes(routes, stored.get(pair, [])), strict=True
                ):
                    if match is None:
                        self._add("routes", values)
                        self._check_identity(*pair)
                    else:
                        del values["source_node_id"], values["target_node_id"]
                        if self._compare("routes", match, self._drop_guesses(record, match, values)):
                            self._check_identity(*pair)

    def _read_routes(self, pairs: list[tuple[str, str]]) -> dict[tuple[str, ...], list[Values]]:
        """Return the stored routes between the pairs of nodes, in both directions."""
        stored = defaultdict[tuple[str, ...], list[Values]](list)
        if pairs:
            first, second = zip(*pairs, strict=True)
            ends = sa.select(_unnest([*first, *second]), _unnest([*second, *first]))
            is_listed = sa.tuple_(Route.source_node_id, Route.target_node_id).in_(ends)
            for route in self._uow.routes.list(is_listed, order_by=Route.id):
                pair = tuple(sorted((route.source_node_id, route.target_node_id)))
                stored[pair].append(read_values("routes", route))
        return stored

    def _add(self, kind: Kind, values: Values) -> Values:
        row = {**values, "id": next(self._new_ids[kind], None) or new_id(SINGULAR[kind])}
        self.changes[kind].added.append(row)
        if "name" in row and row["name"] != row["name"].strip():
            self._notes[_PADDED].append(row["name"])
        if len(self.changes[kind].added) <= _PREVIEW_ROWS:
            shown = {name: values[name] for name in (*ATTRIBUTES[kind], "labels") if name in values and name != "name"}
            self.preview.append(RowChange(kind, self._describe(row), None, shown))
        return row

    def _drop_guesses(self, record: Record, stored: Values, values: Values) -> Values:
        """Return the values that may change a stored row."""
        cell = (record.alternatives or {}).get("ip_address")
        if cell and stored["ip_address"] == cell and values.get("ip_address") == choose_address(cell):
            del values["ip_address"]
        guesses = record.guesses or {}
        for name, guess in guesses.items():
            if name in values and values[name] == guess != stored[name]:
                del values[name]
                if guess is not None:  # A null only says that the tool does not know the value.
                    self._report_kept_value(record, name, stored)
        return values

    def _may_use_name_as_address(self, record: Record) -> bool:
        if record.is_lenient or self._topology.address_defaults_to_name:
            return True
        return record.has_address_as_name and not self._address_remedy

    def _report_kept_value(self, record: Record, name: str, stored: Values) -> None:
        headers = record.guessed_headers or {}
        # If the name is a guess, it is unclear what the row describes, and choosing the name settles the others too.
        options = [choose_column(key, headers[key]) for key in dict.fromkeys(("name", name)) if key in headers]
        if record.is_lenient:
            remedy = f", or pass {show_option(options[0])}" if options else ""
            warning = f"kept the stored {name} of {{}}, because the file is unclear; correct it"
            self._notes[warning + remedy.replace("{", "{{").replace("}", "}}")].append(self._describe(stored))
        else:
            problem = f"it is unclear whether the file means to change the {name} of {quoted(self._describe(stored))}"
            remedy = f"{show_option(options[0])} changes it, and " if options else ""
            self._problem(record, name, f"{problem}; {remedy}--lenient keeps it", *options, LENIENT)

    def _compare(self, kind: Kind, stored: Values, values: Values) -> bool:
        """Plan the update of a stored row, and return whether it needs one."""
        changes = self.changes[kind]
        new = {name: value for name, value in values.items() if stored[name] != value}
        if not new:
            changes.unchanged += 1
            return False
        if len(changes.changed) < _PREVIEW_ROWS:
            self.preview.append(RowChange(kind, self._describe(stored), {name: stored[name] for name in new}, {**new}))
        labels = None
        if "labels" in new:
            before = stored["labels"]
            after = new.pop("labels")
            labels = {key: after.get(key) for key in before | after if before.get(key) != after.get(key)}
        changes.changed.append(Update(stored["id"], new, labels))
        return True

    def _describe(self, row: Values) -> str:
        return row.get("name") or f"{self._names[row['source_node_id']]} -> {self._names[row['target_node_id']]}"

    def _problem(self, record: Record, column: str, message: str, *options: str) -> None:
        self.problems.append(Problem(record.location, column, message, options))


def read_values(kind: Kind, entity: object) -> Values:
    """Return the values of a stored row."""
    values = {name: getattr(entity, name) for name in ("id", *ATTRIBUTES[kind], *_FOREIGN_KEYS[kind])}
    for name in ("status", "platform", "version", "mesh_id"):  # Most rows repeat these values.
        if values.get(name):
            values[name] = sys.intern(values[name])
    return values


def _unnest(values: list[str]) -> Any:
    return sa.func.unnest(sa.literal(values, sa.ARRAY(sa.Text)))


def _pair_routes(wanted: list[Values], stored: list[Values]) -> list[tuple[Values, Values | None]]:
    """Pair the routes that a file lists between two nodes with the stored routes between them.

    Equal routes are paired first, and the rest in order. A bidirectional route also matches from its other end.
    """
    if not stored:
        return [(values, None) for values in wanted]
    if len(wanted) == len(stored) and all(a.items() <= b.items() for a, b in zip(wanted, stored, strict=True)):
        return [*zip(wanted, stored, strict=True)]
    by_columns = defaultdict[tuple[str, ...], list[int]](list)
    for position, values in enumerate(wanted):
        by_columns[tuple(sorted(values.keys() - _ENDS))].append(position)
    # A route with fewer columns is equal to more routes. The last round compares no columns.
    rounds = [(columns, by_columns[columns]) for columns in sorted(by_columns, key=len, reverse=True)]
    rounds.append(((), [*range(len(wanted))]))
    unpaired = {route["id"]: route for route in stored}
    matches: dict[int, Values] = {}
    for names, positions in rounds:
        for start, is_reversed in (("source_node_id", False), ("target_node_id", True)):
            equal = defaultdict[tuple[Any, ...], deque[str]](deque)
            for route_id, route in unpaired.items():
                if route["bidirectional"] or not is_reversed:
                    equal[tuple(map(route.get, (start, *names)))].append(route_id)
            for position in positions:
                values = wanted[position]
                candidates = equal.get(tuple(map(values.get, ("source_node_id", *names))))
                if candidates and position not in matches and (not is_reversed or values.get("bidirectional", True)):
                    matches[position] = unpaired.pop(candidates.popleft())
    return [(values, matches.get(position)) for position, values in enumerate(wanted)]
