"""`mesh-storage nodes`."""

import argparse
from collections.abc import Callable, Iterator
from dataclasses import asdict
from typing import Any

from psycopg.errors import InsufficientPrivilege
from sqlalchemy import or_

from mesh_storage import InvalidInputError, MeshStorage, MeshStorageError, Node, NodeState
from mesh_storage.cli.data import queue, routes
from mesh_storage.cli.data.display import Columns, Item, as_json, cell, counted, item_table, listing, table, warn
from mesh_storage.cli.data.editing import (
    apply,
    attributes,
    confirm,
    duplicate_reported_as,
    filter_by_mesh,
    mesh_named,
    new_values,
    node_named,
)
from mesh_storage.cli.output import Answer, Exit
from mesh_storage.models.base import as_status

_COLUMNS: Columns = {
    "NAME": "name",
    "MESH": "mesh",
    "ADDRESS": "ip_address",
    "PORT": "port",
    "STATUS": "status",
    "LAST HEARTBEAT": lambda item: cell(item["last_seen"] or "never") + (" (lost)" if item["lost"] else ""),
}


def _item(node: Node, mesh: str | None, state: NodeState | None) -> Item:
    last_seen, lost_at = (None, None) if state is None else (state.updated_at, state.lost_at)
    is_lost = lost_at is not None and lost_at >= (last_seen or lost_at)
    extra = {"labels": node.mesh_labels, "mesh": mesh, "last_seen": last_seen, "lost": is_lost}
    return attributes("nodes", node) | extra


def _format_labels(labels: dict[str, str]) -> list[str]:
    return [f"{key}={value}" for key, value in sorted(labels.items())]


def _items(storage: MeshStorage, *criteria: Any, **filters: Any) -> Iterator[Item]:
    meshes: dict[str | None, str] = {mesh.id: mesh.name for mesh in storage.meshes.stream()}
    after: str | None = None
    while True:
        page = storage.nodes.page(*criteria, order_by="name", limit=1000, after=after, **filters)
        listed = Node.id.in_([node.id for node in page.items])
        states = {node.id: state for node, state in storage.nodes.with_state(listed, batch_size=1001)}
        yield from (_item(node, meshes.get(node.mesh_id), states.get(node.id)) for node in page.items)
        if (after := page.next) is None:
            return


def _list(options: argparse.Namespace, storage: MeshStorage) -> Answer:
    filters = storage.run(lambda uow: filter_by_mesh(uow, options.mesh), read_only=True)
    if statuses := [*map(as_status, options.status or ())]:
        filters["status"] = statuses
    criteria: list[Any] = []
    if options.search:
        searched = (Node.name, Node.ip_address)
        criteria.append(
            or_(*(column.collate("default").icontains(options.search, autoescape=True) for column in searched))
        )
    filters["selector"] = ",".join(options.selector or ())
    filters["lost"] = options.lost or None
    items = _items(storage, *criteria, **filters)
    if options.lost:
        return listing(options, "lost nodes", items, _COLUMNS)
    if as_status("lost") in statuses:
        warn(options, "a node's status does not change when the node is lost; to list lost nodes, use --lost")
    return listing(options, "nodes", items, _COLUMNS)


def _show(options: argparse.Namespace, storage: MeshStorage) -> Answer:
    with storage.begin(read_only=True) as uow:
        node = node_named(uow, options.name, options.mesh)
        state = next((state for _, state in uow.nodes.with_state(Node.id == node.id)), None)
        # A message can be addressed to a node's id, or to its name if that name identifies the node.
        is_shared = uow.nodes.count((Node.name == node.name) | (Node.id == node.name)) > 1
        receivers = [node.id] if is_shared else [node.name, node.id]
        backlogs: list[Item] = [
            {"receiver": receiver} | asdict(uow.messages.backlog(receiver)) for receiver in receivers
        ]
    item = _item(node, None if node.mesh is None else node.mesh.name, state)
    value = None if state is None else state.state
    links = [*routes.items(storage, routes.touching(node))]
    total = {name: sum(backlog[name] for backlog in backlogs) for name in queue.COUNTS}
    shown = [backlogs[0], *(backlog for backlog in backlogs[1:] if any(map(backlog.get, queue.COUNTS)))]
    fields = item | {"state": value, "routes": links, "backlog": total}
    if options.json:
        return Exit.OK, fields, ""
    labels = [("label", label) for label in _format_labels(item.pop("labels"))]
    parts = (
        table(None, [*item.items(), *labels]),
        f"State: {'none' if state is None else as_json(value, indent=2)}",
        f"Routes:\n{item_table(links, routes.choose_columns)}" if links else "Routes: none",
        f"Backlog:\n{item_table([*queue.add_node_names(storage, shown)], queue.BACKLOG_COLUMNS)}",
    )
    return Exit.OK, fields, "\n\n".join(parts)


def _in_mesh(mesh: str | None) -> str:
    return "without a mesh" if mesh is None else f"in mesh {mesh!r}"


def _duplicate(name: str, mesh: str | None) -> str:
    return f"a node named {name!r} already exists {_in_mesh(mesh)}; change it with `nodes set`, or choose another name"


def _warn_if_shared(options: argparse.Namespace, storage: MeshStorage, name: str) -> None:
    if (count := storage.nodes.count(Node.name == name)) > 1:
        warn(options, f"{count} nodes are named {name!r}, so they must use their ids for heartbeats and messages")


def _add(options: argparse.Namespace, storage: MeshStorage) -> Answer:
    if (options.address is None) == (options.new_ip_address is None):
        raise InvalidInputError("a new node needs exactly one address: `mesh-storage nodes add NAME ADDRESS`")
    values = {"ip_address": options.address} | new_values("nodes", options)
    with storage.begin() as uow:
        mesh_id = None if options.mesh is None else mesh_named(uow, options.mesh).id
        with duplicate_reported_as(_duplicate(options.name, options.mesh)):
            node = uow.nodes.add(Node(name=options.name, mesh_id=mesh_id, **values))
    _warn_if_shared(options, storage, node.name)
    return Exit.OK, attributes("nodes", node) | {"mesh": options.mesh}, f"added node {node.name!r} ({node.id})"


def _set(options: argparse.Namespace, storage: MeshStorage) -> Answer:
    values = new_values("nodes", options)
    with storage.begin() as uow:
        named = node_named(uow, options.name, options.mesh)
        mesh = named.mesh if options.move_to is None else mesh_named(uow, options.move_to)
        if mesh is not None and options.move_to is not None:
            values["mesh_id"] = mesh.id
        node = uow.nodes.get(named.id, for_update=True)
        apply(node, values, options)
        with duplicate_reported_as(_duplicate(node.name, None if mesh is None else mesh.name)):
            uow.nodes.update(node)
    if "name" in values:
        _warn_if_shared(options, storage, node.name)
    return Exit.OK, attributes("nodes", node) | {"mesh": mesh and mesh.name}, f"changed node {node.name!r}"


def _parse_label(argument: str) -> tuple[str, str | None]:
    key, equals, value = argument.partition("=")
    following = value.split(",")[1:]
    if any("=" in part or part.endswith("-") for part in following) or "," in key:
        raise InvalidInputError(
            f"{argument!r} looks like several labels; separate them with spaces, as in `site=ams role=gateway`"
        )
    if equals:
        return key, value
    if not key.endswith("-"):
        raise InvalidInputError(f"{argument!r} has no value; write KEY=VALUE to set a label, or KEY- to remove it")
    return key[:-1], None


def _label(options: argparse.Namespace, storage: MeshStorage) -> Answer:
    changes = dict(map(_parse_label, options.labels))
    with storage.begin() as uow:
        named = node_named(uow, options.name, options.mesh)
        node = uow.nodes.label(named.id, changes)
    fields = attributes("nodes", node) | {"labels": node.mesh_labels, "mesh": named.mesh and named.mesh.name}
    labels = ", ".join(map(cell, _format_labels(node.mesh_labels)))
    return Exit.OK, fields, f"labels of node {node.name!r}: {labels or 'none'}"


_RUNTIME_DATA: dict[str, Callable[[MeshStorage, list[str]], int]] = {
    "state": lambda storage, keys: len(storage.node_states.get_many(keys)),
    "routing entry": lambda storage, keys: len(storage.routing_table.get_many(keys)),
    "delivery": lambda storage, keys: sum(
        backlog.due + backlog.leased + backlog.delayed + backlog.waiting + backlog.dead
        for backlog in map(storage.messages.backlog, keys)
    ),
}


def _count_permitted(storage: MeshStorage, keys: list[str], count: Callable[[MeshStorage, list[str]], int]) -> int:
    """Count a node's runtime rows, or return 0 if the role may not read them. Deleting the node does not need them."""
    try:
        return count(storage, keys)
    except MeshStorageError as error:
        if error.sqlstate != InsufficientPrivilege.sqlstate:
            raise
        return 0


def _delete(options: argparse.Namespace, storage: MeshStorage) -> Answer:
    with storage.begin(read_only=True) as uow:
        node = node_named(uow, options.name, options.mesh)
        count = uow.routes.count(routes.touching(node))
        keys = [node.id] if uow.nodes.count(Node.name == node.name) > 1 else [node.id, node.name]
    found = {noun: _count_permitted(storage, keys, count_rows) for noun, count_rows in _RUNTIME_DATA.items()}
    runtime = [counted(number, noun) for noun, number in found.items() if number]
    place = "" if node.mesh is None else f" {_in_mesh(node.mesh.name)}"
    described = f"node {node.name!r}{place} with {', '.join([counted(count, 'route'), *runtime])}"
    if count or runtime:
        confirm(options, f"this deletes {described}")
    storage.nodes.delete(node.id)
    verb = "deleted" if options.action == "delete" else "decommissioned"
    return Exit.OK, {verb: node.name, "routes": count}, f"{verb} {described}"


ACTIONS = {
    "list": _list,
    "show": _show,
    "add": _add,
    "set": _set,
    "label": _label,
    "delete": _delete,
    "decommission": _delete,
}
