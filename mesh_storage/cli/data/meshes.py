"""`mesh-storage meshes`."""

import argparse
import getpass
import sys
from contextlib import suppress

from sqlalchemy import or_, select

from mesh_storage import Mesh, MeshStorage, Node, Route
from mesh_storage.cli.data.display import counted, listing
from mesh_storage.cli.data.editing import apply, attributes, confirm, duplicate_reported_as, mesh_named, new_values
from mesh_storage.cli.output import Answer, Exit

_COLUMNS = {
    "NAME": "name",
    "NODES": "nodes",
    "STATUS": "status",
    "ALLOW JOIN": "allow_join",
    "DESCRIPTION": "description",
}


def _list(options: argparse.Namespace, storage: MeshStorage) -> Answer:
    items = (
        attributes("meshes", mesh) | {"nodes": storage.nodes.count(mesh_id=mesh.id)}
        for mesh in storage.meshes.stream(order_by=Mesh.name)
    )
    return listing(options, "meshes", items, _COLUMNS)


def _save(options: argparse.Namespace, storage: MeshStorage) -> Answer:
    """Add or change a mesh."""
    values = new_values("meshes", options)
    key = None
    if options.join_key_stdin:
        key = ""  # `set_join_key` rejects an empty key.
        with suppress(EOFError):
            key = getpass.getpass("Join key: ") if sys.stdin.isatty() else sys.stdin.readline().rstrip("\r\n")
    duplicate = f"a mesh named {values.get('name', options.name)!r} already exists; choose another name"
    with duplicate_reported_as(duplicate), storage.begin() as uow:
        if options.action == "add":
            mesh = uow.meshes.add(Mesh(name=options.name, **values))
        else:
            mesh = mesh_named(uow, options.name)
            if values or key is None:
                apply(mesh, values, options)
                uow.meshes.update(mesh)
        if key is not None:
            uow.meshes.set_join_key(mesh.id, key)
    verb = "added" if options.action == "add" else "changed"
    return Exit.OK, attributes("meshes", mesh), f"{verb} mesh {mesh.name!r}"


def _delete(options: argparse.Namespace, storage: MeshStorage) -> Answer:
    with storage.begin(read_only=True) as uow:
        mesh = mesh_named(uow, options.name)
        members = select(Node.id).where(Node.mesh_id == mesh.id)
        nodes = uow.nodes.count(mesh_id=mesh.id)
        routes = uow.routes.count(or_(Route.source_node_id.in_(members), Route.target_node_id.in_(members)))
    described = f"mesh {mesh.name!r} with {counted(nodes, 'node')} and {counted(routes, 'route')}"
    if nodes:
        confirm(options, f"this deletes {described}")
    storage.meshes.delete(mesh.id)
    return Exit.OK, {"deleted": mesh.name, "nodes": nodes, "routes": routes}, f"deleted {described}"


ACTIONS = {"list": _list, "add": _save, "set": _save, "delete": _delete}
