"""The importer gives the results in headers.toml."""

import tomllib
from itertools import permutations
from pathlib import Path

import pytest

from mesh_storage import InvalidInputError, MeshStorage, Node, Route, topology

FILES = tomllib.loads(Path(__file__).with_name("headers.toml").read_text(encoding="utf-8"))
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


@pytest.mark.heavy
def test_import_gives_the_frozen_results(mesh_storage, tmp_path):
    assert import_twice(mesh_storage, tmp_path) == {text: case["rows"] for text, case in FILES.items()}


@pytest.mark.parametrize(("name", "address"), [("Device", "IP"), ("Host", "Primary IP"), ("Name", "IP Address")])
def test_inventory_reads_the_same_in_any_column_order(tmp_path, name, address):
    path = tmp_path / "a.csv"
    columns = [(name, "a", "b"), (address, "10.0.0.1", ""), ("Site", "ams", "fra"), ("Port", "1", "2")]
    for order in permutations(columns):
        path.write_text("\n".join(map(",".join, zip(*order, strict=True))))
        assert [(node.values, node.guesses) for node in topology.read_file(path, strict=False).nodes] == [
            ({"name": "a", "ip_address": "10.0.0.1", "port": 1}, None),
            ({"name": "b", "port": 2}, None),
        ], order
