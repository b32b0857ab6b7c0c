"""Import each file of headers.toml twice, and print the results. Any release can run this."""

from __future__ import annotations

import json
import os
import sys
import tomllib
from pathlib import Path

from mesh_storage import InvalidInputError, MeshStorage, Node, Route, topology

FILES = tomllib.loads(Path(__file__).with_name("headers.toml").read_text(encoding="utf-8"))
REASONS = FILES.pop("reasons")
ENDS = ("x", "y")
_DEFAULTS = {name: getattr(column.default, "arg", None) for name, column in Node.__mapper__.columns.items()}


def import_twice(storage: MeshStorage, directory: Path) -> dict[str, list[str]]:
    """Return the results of each file's first and repeated import."""
    storage.nodes.add_many(Node(name=name, ip_address=name) for name in ENDS)
    results = {}
    for text in FILES:
        path = directory / {"{": "a.json", "[": "a.json", "<": "a.graphml"}.get(text[0], "a.csv")
        results[text] = []
        for number in "12":
            path.write_text(text.replace(" | ", "\n").replace("#", number), encoding="utf-8")
            results[text].append(_import_and_describe(storage, path))
        storage.routes.delete_many(Route.id != "")
        storage.nodes.delete_many(Node.name.not_in(ENDS))
    return results


def _import_and_describe(storage: MeshStorage, path: Path) -> str:
    try:
        topology.import_file(storage, path)
    except InvalidInputError:
        return "rejected"
    nodes = {node.id: node for node in storage.nodes.list()}
    rows = [_describe_node(node) for node in nodes.values() if node.name not in ENDS]
    for route in storage.routes.list():
        arrow = "<->" if route.bidirectional else "->"
        rows.append(f"{nodes[route.source_node_id].name}{arrow}{nodes[route.target_node_id].name} cost={route.cost}")
    return ", ".join(sorted(rows)) or "nothing"


def _describe_node(node: Node) -> str:
    values = {name: getattr(node, name) for name in ("port", "status", "description", "platform")}
    details = [f" {name}={value}" for name, value in values.items() if value and value != _DEFAULTS[name]]
    return f"{node.name}@{node.ip_address}{''.join(details)}"


if __name__ == "__main__":
    with MeshStorage.open(os.environ["MESH_STORAGE_URL"]) as opened:
        sys.stdout.write(json.dumps(import_twice(opened, Path(sys.argv[1]))))
