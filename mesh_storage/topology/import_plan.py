"""Compare the records of a file with the stored rows, and decide which rows to add and which to change."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Any

import sqlalchemy as sa

from mesh_storage.models import Mesh, Node, Route
from mesh_storage.models.base import new_id, new_ids
from mesh_storage.sync.unit_of_work import UnitOfWork
from mesh_storage.topology.columns import ATTRIBUTES, quoted
from mesh_storage.topology.records import KINDS, Kind, Problem, Record, Topology

CHUNK_SIZE = 5000
Values = dict[str, Any]
_ANY_MESH = object()
_EXAMPLES = 3
"""The number of names that a warning lists."""


@dataclass
class Changes:
    """The attribute values of the rows to write, for one table."""

    added: list[Values] = field(default_factory=list[Values])
    changed: list[Values] = field(default_factory=list[Values])
    unchanged: int = 0


def chunks(items: Iterable[Any]) -> Iterator[list[Any]]:
    """Split items into lists that are small enough for one statement."""
    iterator = iter(items)
    while chunk := [*islice(iterator, CHUNK_SIZE)]:
        yield chunk


class ImportPlan:
    """The changes that an import makes. Building the plan only reads from the database."""

    def __init__(self, uow: UnitOfWork, topology: Topology, mesh: str | None, rejected_nodes: set[str]) -> None:
        self._rejected_nodes = {*rejected_nodes}
        self.changes = {kind: Changes() for kind in KINDS}
        self.problems: list[Problem] = []
        self.warnings: list[str] = []
        self._uow, self._topology, self._mesh = uow, topology, mesh
        self._mesh_ids: dict[str | None, str | None] = {None: None}
        self._nodes = defaultdict[str, dict[str | None, Values]](dict)
        """The stored and the new nodes, by name and mesh id."""
        self._stored_ids: set[str] = set()
        self._in_file = defaultdict[str, list[Values]](list)
        self._new_ids = {
            "meshes": iter(partial(new_id, "mesh"), None),
            "nodes": iter(new_ids("node", len(topology.nodes))),
            "routes": iter(new_ids("route", len(topology.routes))),
        }
        self._plan_meshes()
        self._read_nodes()
        self._plan_nodes()
        self._plan_routes()

    def _plan_meshes(self) -> None:
        topology, described = self._topology, dict[str, Record]()
        for record in topology.meshes:
            if (first := described.setdefault(record.values["name"], record)) is not record:
                self._problem(record, "name", f"the mesh is already listed in {first.location}")
        used = {each.values.get("mesh") for each in topology.nodes} if self._mesh is None else {self._mesh}
        ends = {each.values.get(end) for each in topology.routes for end in ("source_mesh", "target_mesh")}
        names = {*described, *used, *ends} - {None}
        stored = {each.name: each for part in chunks(names) for each in self._uow.meshes.list(Mesh.name.in_(part))}
        self._mesh_ids |= {name: each.id for name, each in stored.items()}
        for name in sorted(filter(None, used if self._mesh is not None else {*used, *described})):
            values = described[name].values if name in described else {"name": name}
            if name in stored:
                self._compare("meshes", _values("meshes", stored[name]), values)
            else:
                self._mesh_ids[name] = self._add("meshes", values)["id"]

    def _read_nodes(self) -> None:
        topology = self._topology
        names = {each.values["name"] for each in topology.nodes}
        names.update(each.values[end] for each in topology.routes for end in ("source", "target"))
        for part in chunks(names):
            for node in self._uow.nodes.list(_is_among(Node.name, part)):
                self._nodes[node.name][node.mesh_id] = _values("nodes", node, "mesh_id")
                self._stored_ids.add(node.id)

    def _plan_nodes(self) -> None:
        topology, seen = self._topology, dict[str, Record]()
        repeated, preferred, in_a_mesh = list[str](), list[str](), list[str]()
        for record in topology.nodes:
            values = dict(record.values)
            name, mesh = values["name"], self._mesh_of(values.pop("mesh", _ANY_MESH))
            matches = self._matches(name, mesh)
            if len(matches) > 1:
                self._problem(record, "name", f"{quoted(name)} exists in several meshes; choose one with --mesh")
            elif matches and matches[0]["id"] in seen:
                self._problem(record, "name", f"{quoted(name)} is already listed in {seen[matches[0]['id']].location}")
            elif matches:
                seen[matches[0]["id"]] = record
                self._in_file[name].append(matches[0])
                self._compare("nodes", matches[0], values)
                if mesh is _ANY_MESH and matches[0]["mesh_id"] is not None:
                    in_a_mesh.append(name)
                elif mesh is _ANY_MESH and len(self._nodes[name]) > 1:
                    preferred.append(name)
            elif "ip_address" not in values and not topology.address_defaults_to_name:
                self._problem(record, "ip_address", "a value is required for a new node")
                self._rejected_nodes.add(name)
            else:
                if self._nodes.get(name):
                    repeated.append(name)
                mesh_id = None if mesh is _ANY_MESH else self._mesh_ids[mesh]
                added = self._add("nodes", {"ip_address": name, **values, "mesh_id": mesh_id})
                self._nodes[name][mesh_id], seen[added["id"]] = added, record
                self._in_file[name].append(added)
        self._warn(
            repeated, "new nodes share a name with nodes of other meshes", "use their ids for heartbeats and messages"
        )
        self._warn(
            preferred, "names match the node without a mesh, but also exist in a mesh", "pass --mesh to choose the mesh"
        )
        if any(each["mesh_id"] is None for each in self.changes["nodes"].added):
            self._warn(
                in_a_mesh, "names match existing nodes of a mesh", "pass --mesh to import the file as a separate mesh"
            )

    def _warn(self, names: list[str], problem: str, remedy: str) -> None:
        if names:
            more = f" and {len(names) - _EXAMPLES:,} more" * (len(names) > _EXAMPLES)
            self.warnings.append(f"{problem}: {', '.join(map(quoted, names[:_EXAMPLES]))}{more}; {remedy}")

    def _mesh_of(self, in_file: Any) -> Any:
        return in_file if self._mesh is None else self._mesh

    def _matches(self, name: str, mesh: Any) -> list[Values]:
        """Return the nodes that a name may refer to. If the file names no mesh, a node without a mesh is preferred."""
        by_mesh = self._nodes.get(name, {})
        if mesh is _ANY_MESH:
            return [by_mesh[None]] if None in by_mesh else [*by_mesh.values()]
        return [by_mesh[self._mesh_ids[mesh]]] if self._mesh_ids.get(mesh, _ANY_MESH) in by_mesh else []

    def _end_id(self, record: Record, end: str) -> str | None:
        name, mesh = record.values[end], self._mesh_of(record.values.get(f"{end}_mesh", _ANY_MESH))
        matches = (self._in_file.get(name) if mesh is _ANY_MESH else None) or self._matches(name, mesh)
        if len(matches) == 1:
            return str(matches[0]["id"])
        if matches:
            self._problem(record, end, f"{quoted(name)} exists in several meshes; choose one with --mesh")
        elif name not in self._rejected_nodes:
            place = f" in mesh {quoted(mesh)}" if isinstance(mesh, str) else ""
            self._problem(record, end, f"there is no node {quoted(name)}{place}; import the node first")
        return None

    def _plan_routes(self) -> None:
        wanted = defaultdict[tuple[str, str], list[Values]](list)
        for record in self._topology.routes:
            source, target = self._end_id(record, "source"), self._end_id(record, "target")
            if source is not None and source == target:
                self._problem(record, "target", "the route leads from a node to itself")
            elif source is not None and target is not None:
                wanted[source, target].append({k: v for k, v in record.values.items() if k in ATTRIBUTES["routes"]})
        stored = defaultdict[tuple[str, str], list[Values]](list)
        for part in chunks({source for source, _ in wanted} & self._stored_ids):
            for route in self._uow.routes.list(_is_among(Route.source_node_id, part), order_by=Route.id):
                ends = route.source_node_id, route.target_node_id
                if ends in wanted:
                    stored[ends].append(_values("routes", route, "source_node_id", "target_node_id"))
        for (source, target), routes in wanted.items():
            for values, match in _pair(routes, stored.get((source, target), [])):
                if match is None:
                    self._add("routes", {**values, "source_node_id": source, "target_node_id": target})
                else:
                    self._compare("routes", match, values)

    def _add(self, kind: Kind, values: Values) -> Values:
        self.changes[kind].added.append(row := {**values, "id": next(self._new_ids[kind])})
        return row

    def _compare(self, kind: Kind, stored: Values, values: Values) -> None:
        if all(stored[name] == value for name, value in values.items()):
            self.changes[kind].unchanged += 1
        else:
            self.changes[kind].changed.append(stored | values)

    def _problem(self, record: Record, column: str, message: str) -> None:
        self.problems.append(Problem(record.location, column, message))


def _is_among(attribute: Any, values: list[str]) -> Any:
    """Return a criterion for a join. With IN and without statistics, the server compares each row with every value."""
    return attribute.in_(sa.select(sa.func.unnest(sa.literal(values, sa.ARRAY(sa.Text)))))


def _values(kind: Kind, entity: object, *more: str) -> Values:
    return {name: getattr(entity, name) for name in ("id", *ATTRIBUTES[kind], *more)}


def _pair(wanted: list[Values], stored: list[Values]) -> list[tuple[Values, Values | None]]:
    """Pair the parallel routes of a file with stored routes: equal routes first, and the rest in order."""
    if not stored or len(wanted) == len(stored) == 1:
        return [(values, stored[0] if stored else None) for values in wanted]
    if len(wanted) == len(stored) and all(a.items() <= b.items() for a, b in zip(wanted, stored, strict=True)):
        return [*zip(wanted, stored, strict=True)]
    unpaired = {route["id"]: route for route in stored}
    matches: dict[int, Values] = {}
    by_columns = defaultdict[tuple[str, ...], list[int]](list)
    for position, values in enumerate(wanted):
        by_columns[tuple(sorted(values))].append(position)
    for names in sorted(by_columns, key=len, reverse=True):  # A route with fewer columns is equal to more routes.
        equal = defaultdict[tuple[Any, ...], deque[Values]](deque)
        for route in unpaired.values():
            equal[tuple(map(route.get, names))].append(route)
        for position in by_columns[names]:
            if candidates := equal.get(tuple(map(wanted[position].get, names))):
                matches[position] = unpaired.pop(candidates.popleft()["id"])
    rest = iter(unpaired.values())
    return [(values, matches.get(position) or next(rest, None)) for position, values in enumerate(wanted)]
