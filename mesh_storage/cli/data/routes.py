"""`mesh-storage routes`."""

import argparse
from collections.abc import Callable, Iterator
from typing import Any

from sqlalchemy import ColumnElement, or_, select

from mesh_storage import InvalidInputError, MeshStorage, Node, NotFoundError, Route, UnitOfWork
from mesh_storage.cli.data.display import Columns, Item, cell, counted, listing, warn
from mesh_storage.cli.data.editing import apply, attributes, mesh_named, new_values, node_named
from mesh_storage.cli.output import Answer, Exit

_COLUMNS: dict[str, str | Callable[[Item], object]] = {
    "SOURCE": "source",
    "TARGET": "target",
    "MESH": lambda item: " -> ".join(map(cell, dict.fromkeys([item["source_mesh"], item["target_mesh"]]))),
    "BOTH WAYS": "bidirectional",
    "LATENCY MS": "latency_ms",
    "MBIT/S": "bandwidth_mbps",
    "COST": "cost",
    "STATUS": "status",
}
_ENDS = (Route.source, Route.target)


def choose_columns(listed: list[Item]) -> Columns:
    """Return a table's columns. The long ids are shown only if the names of the ends do not identify each route."""
    pairs = {frozenset((item["source"], item["target"])) for item in listed}
    return _COLUMNS if len(pairs) == len(listed) else _COLUMNS | {"ID": "id"}


def touching(node: Node) -> ColumnElement[bool]:
    """Return the criterion for the routes that start or end at a node."""
    return or_(Route.source_node_id == node.id, Route.target_node_id == node.id)


def items(storage: MeshStorage, *criteria: Any) -> Iterator[Item]:
    """Yield the routes that match the criteria, with the names of their nodes and meshes."""
    meshes: dict[str | None, str] = {mesh.id: mesh.name for mesh in storage.meshes.stream()}
    for route in storage.routes.stream(*criteria, load=_ENDS):
        ends = {"source_mesh": meshes.get(route.source.mesh_id), "target_mesh": meshes.get(route.target.mesh_id)}
        yield _item(route) | ends


def _item(route: Route) -> Item:
    return {"source": route.source.name, "target": route.target.name} | attributes("routes", route)


def _answer(verb: str, item: Item) -> Answer:
    return Exit.OK, item, f"{verb} the route from {item['source']!r} to {item['target']!r} ({item['id']})"


def _list(options: argparse.Namespace, storage: MeshStorage) -> Answer:
    criteria: list[Any] = []
    with storage.begin(read_only=True) as uow:
        if options.node is not None:
            criteria.append(touching(node_named(uow, options.node, options.mesh)))
        elif options.mesh is not None:
            members = select(Node.id).where(Node.mesh_id == mesh_named(uow, options.mesh).id)
            criteria.append(Route.source_node_id.in_(members))
    return listing(options, "routes", items(storage, *criteria), choose_columns)


def _add(options: argparse.Namespace, storage: MeshStorage) -> Answer:
    with storage.begin() as uow:
        source, target = (node_named(uow, name, options.mesh) for name in (options.source, options.target))
        if source.id == target.id:
            raise InvalidInputError(f"a route cannot start and end at the same node ({source.name!r})", field="target")
        parallel = len(uow.routes.between(source.id, target.id))
        route = uow.routes.add(
            Route(source_node_id=source.id, target_node_id=target.id, **new_values("routes", options))
        )
    if parallel:
        warn(options, f"these nodes already had {counted(parallel, 'route')}; `routes set` changes an existing route")
    return _answer("added", {"source": source.name, "target": target.name} | attributes("routes", route))


def _chosen(uow: UnitOfWork, options: argparse.Namespace) -> Route:
    """Return the route that the options name by its id or by its nodes."""
    if options.target is None:
        routes = uow.routes.list(Route.id == options.source)
        described = f"with the id {options.source!r}"
    else:
        source, target = (node_named(uow, name, options.mesh) for name in (options.source, options.target))
        routes = uow.routes.between(source.id, target.id)
        described = f"from {source.name!r} to {target.name!r}"
    if not routes:
        raise NotFoundError(
            "Route", options.source, message=f"there is no route {described}; see `mesh-storage routes list`"
        )
    if len(routes) > 1:
        ids = ", ".join(route.id for route in routes)
        raise InvalidInputError(f"there are {len(routes)} routes {described}; pass one of their ids instead: {ids}")
    return uow.routes.get(routes[0].id, load=_ENDS)


def _set(options: argparse.Namespace, storage: MeshStorage) -> Answer:
    with storage.begin() as uow:
        route = _chosen(uow, options)
        before = _item(route)
        apply(route, new_values("routes", options), options)
        changed = attributes("routes", uow.routes.update(route))
    return _answer("changed", before | changed)


def _delete(options: argparse.Namespace, storage: MeshStorage) -> Answer:
    with storage.begin() as uow:
        item = _item(_chosen(uow, options))
        uow.routes.delete(item["id"])
    return _answer("deleted", item)


ACTIONS = {"list": _list, "add": _add, "set": _set, "delete": _delete}
