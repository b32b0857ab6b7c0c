"""Tests of revision 0030, which makes node names unique per mesh instead of across all meshes."""

import psycopg
import pytest

from mesh_storage import ConflictError, Mesh, MeshStorage, Node, backup, schema
from tests.support.schema_helpers import execute, rows, server

NAMES = "SELECT node_id, node_name FROM nodes"


def add_nodes(url, *names):
    """Add each node to a separate mesh, and return the node ids."""
    with MeshStorage.open(url) as storage:
        meshes = storage.meshes.add_many([Mesh(name=str(number)) for number in range(len(names))])
        nodes = [Node(name=name, ip_address="::1", mesh_id=mesh.id) for name, mesh in zip(names, meshes, strict=True)]
        return [node.id for node in storage.nodes.add_many(nodes)]


def test_downgrade_renames_nodes_that_share_a_name_only_with_discard(mesh_storage_url):
    long = "n" * 255
    first, second, other = add_nodes(mesh_storage_url, long, long, "other")
    with pytest.raises(ConflictError, match=r"share their name with another node \(2\).* Rename the nodes"):
        schema.downgrade("0028", mesh_storage_url)
    assert dict(rows(mesh_storage_url, NAMES)) == {first: long, second: long, other: "other"}
    schema.downgrade("0028", mesh_storage_url, discard=True)
    renamed = {each: f"{long[: 254 - len(each)]}-{each}" for each in (first, second)}
    assert dict(rows(mesh_storage_url, NAMES)) == renamed | {other: "other"}
    with pytest.raises(psycopg.errors.UniqueViolation, match="nodes_node_name_key"):
        execute(mesh_storage_url, "UPDATE nodes SET node_name = 'same', mesh_id = NULL")


@pytest.mark.parametrize(
    ("create", "remove", "named"),
    [
        (
            "CREATE TABLE racks (node text CONSTRAINT by_name REFERENCES nodes (node_name))",
            "DROP TABLE racks",
            "foreign key by_name of racks",
        ),
        (
            "ALTER TABLE nodes REPLICA IDENTITY USING INDEX nodes_node_name_key",
            "ALTER TABLE nodes REPLICA IDENTITY DEFAULT",
            "the replica identity of nodes",
        ),
    ],
)
def test_upgrade_names_the_objects_that_need_the_global_constraint(mesh_storage_url, create, remove, named):
    schema.downgrade("0028", mesh_storage_url)
    execute(mesh_storage_url, create)
    with pytest.raises(ConflictError, match=named):
        schema.upgrade(mesh_storage_url)
    execute(mesh_storage_url, remove)
    schema.upgrade(mesh_storage_url)
    assert len(add_nodes(mesh_storage_url, "gw", "gw")) == 2


def test_upgrade_removes_the_indexes_of_an_interrupted_downgrade(mesh_storage_url):
    schema.downgrade("0030", mesh_storage_url)
    execute(
        mesh_storage_url,
        "CREATE UNIQUE INDEX nodes_node_name_downgrade_idx ON nodes (node_name)",
        "CREATE UNIQUE INDEX nodes_mesh_id_node_name_idx ON nodes (mesh_id, node_name)",
        "COMMENT ON TABLE mesh_revision IS 'a downgrade has begun'",
    )
    schema.upgrade(mesh_storage_url)
    assert len(add_nodes(mesh_storage_url, "gw", "gw")) == 2


def test_backup_with_shared_names_is_restored_over_an_older_schema(mesh_storage_url, tmp_path):
    ids = add_nodes(mesh_storage_url, "gw", "gw")
    backup.backup(server(mesh_storage_url), tmp_path / "backup")
    schema.downgrade("0028", mesh_storage_url, discard=True)
    backup.restore(server(mesh_storage_url), tmp_path / "backup", overwrite=True)
    assert dict(rows(mesh_storage_url, NAMES)) == dict.fromkeys(ids, "gw")
