"""Tests that the last release without labels can share a database with this release."""

from __future__ import annotations

from pathlib import Path

import pytest

from mesh_storage import MeshStorage, Node
from tests.rolling.conftest import taken

PROGRAM = """
from mesh_storage import MeshStorage, Node
with MeshStorage.open() as storage, storage.begin() as uow:
    node = uow.nodes.update(uow.nodes.put(Node(name="a", ip_address="::2")))
    uow.session.get(Node, node.id).port = 1
    uow.nodes.add(Node(name="b", ip_address="::3"))
"""


@pytest.mark.heavy
def test_release_without_labels_keeps_them(mesh_storage: MeshStorage, mesh_storage_url: str, tmp_path: Path) -> None:
    mesh_storage.nodes.add(Node(name="a", ip_address="::1", labels={"site": "ams"}))
    status, output = taken("0b23817", tmp_path / "release").run(mesh_storage_url, "-c", PROGRAM)
    assert status == 0, output
    nodes = mesh_storage.nodes.list(order_by="name")
    assert [(node.port, node.labels) for node in nodes] == [(1, {"site": "ams"}), (8443, {})]
