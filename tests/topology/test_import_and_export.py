"""An import adds and updates in one transaction, and an export followed by an import gives the same data."""

import csv
import io
import json
import os
import re
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st

from mesh_storage import InvalidInputError, Mesh, MeshStorage, Node, Route, topology
from mesh_storage.topology import Counts
from mesh_storage.topology.columns import ATTRIBUTES
from tests.support.helpers import at_once
from tests.support.processes import ROOT

ABILENE = ROOT / "examples" / "abilene.graphml"


def load(storage: MeshStorage, directory: Path, text: str, **options: Any) -> topology.Imported:
    (directory / "file.csv").write_text(text)
    return topology.import_file(storage, directory / "file.csv", **options)


def contents(storage: MeshStorage) -> tuple[list[Any], ...]:
    """Return the stored data without ids and timestamps."""
    nodes = storage.nodes.list(order_by="name", load=[Node.mesh])
    routes = storage.routes.list(order_by=Route.id, load=[Route.source, Route.target])
    return (
        [(each.mesh and each.mesh.name, *(getattr(each, name) for name in ATTRIBUTES["nodes"])) for each in nodes],
        [
            (each.source.name, each.target.name, *(getattr(each, name) for name in ATTRIBUTES["routes"]))
            for each in routes
        ],
    )


def test_import_adds_and_updates_but_never_deletes(mesh_storage: MeshStorage, tmp_path: Path) -> None:
    first = load(mesh_storage, tmp_path, "name,ip_address,port,platform\na,1,1,x\nb,2,2,x\nc,3,3,x\n", mesh="office")
    before = {each.name: each for each in mesh_storage.nodes.list()}
    text = "name,port\na,\nb,2\n"
    assert load(mesh_storage, tmp_path, text, dry_run=True).nodes == Counts(0, 1, 1)
    assert mesh_storage.nodes.get_by_name("a").port == 1
    assert (first.meshes, first.nodes, load(mesh_storage, tmp_path, text).nodes) == (
        Counts(1, 0, 0),
        Counts(3, 0, 0),
        Counts(0, 1, 1),
    )
    after = mesh_storage.nodes.list(order_by="name", mesh_id=mesh_storage.meshes.get_by_name("office").id)
    assert [(each.id, each.port, each.platform) for each in after] == [
        (before[name].id, port, "x") for name, port in zip("abc", (8443, 2, 3), strict=True)
    ]
    assert [each.row_version == before[each.name].row_version for each in after] == [False, True, True]


def test_invalid_file_stores_nothing_and_reports_problems_in_line_order(
    mesh_storage: MeshStorage, tmp_path: Path
) -> None:
    with pytest.raises(topology.InvalidFileError, match="already listed in line 2") as nodes:
        load(mesh_storage, tmp_path, "name,ip_address,port\na,1,\na,1,\nb,1,x\n", mesh="office")
    with pytest.raises(topology.InvalidFileError, match="no node 'b'") as routes:
        load(mesh_storage, tmp_path, "source,target\na,b\n")
    assert [(each.location, each.column) for each in (*nodes.value.problems, *routes.value.problems)] == [
        ("line 3", "name"),
        ("line 4", "port"),
        ("line 2", "source"),
        ("line 2", "target"),
    ]
    assert (mesh_storage.meshes.count(), mesh_storage.nodes.count()) == (0, 0)


def test_parallel_routes_are_matched_by_value_and_then_in_order(mesh_storage: MeshStorage, tmp_path: Path) -> None:
    load(mesh_storage, tmp_path, "name,ip_address\na,1\nb,2\n")
    assert load(mesh_storage, tmp_path, "source,target,cost\na,b,1\na,b,2\na,b,2\n").routes == Counts(3, 0, 0)
    assert load(mesh_storage, tmp_path, "source,target,cost\na,b,2\na,b,5\na,b,1\na,b,6\n").routes == Counts(1, 1, 2)
    assert [each.cost for each in mesh_storage.routes.list(order_by=Route.id)] == [1, 2, 5, 6]


def test_parallel_routes_with_different_columns_are_stable(mesh_storage: MeshStorage, tmp_path: Path) -> None:
    routes = [{"source": "a", "target": "b"} | each for each in ({"cost": 5}, {"latency_ms": 1}, {"cost": 100})]
    nodes = [{"name": name, "ip_address": name} for name in "ab"]
    (tmp_path / "a.json").write_text(json.dumps({"nodes": nodes, "routes": routes}))
    counts = [topology.import_file(mesh_storage, tmp_path / "a.json").routes for _ in range(2)]
    assert counts == [Counts(3, 0, 0), Counts(0, 0, 3)]


def test_import_into_a_second_mesh_repeats_the_names_with_a_warning(mesh_storage: MeshStorage) -> None:
    first, second, again = (
        topology.import_file(mesh_storage, ABILENE, mesh=name, strict=False) for name in ("a", "b", "b")
    )
    assert (second.nodes, second.routes) == (first.nodes, first.routes) == (Counts(11, 0, 0), Counts(14, 0, 0))
    assert second.warnings[-1].startswith("new nodes share a name with nodes of other meshes: 'Seattle', ")
    assert (again.nodes, again.routes, again.warnings) == (Counts(0, 0, 11), Counts(0, 0, 14), first.warnings)


@pytest.mark.parametrize("suffixes", [["json"], ["graphml"], ["csv", "routes.csv"]], ids=["json", "graphml", "csv"])
def test_export_and_import_keep_nodes_that_share_a_name_apart(
    mesh_storage: MeshStorage, tmp_path: Path, suffixes
) -> None:
    for mesh in (None, "a", "b"):
        topology.import_file(mesh_storage, ABILENE, mesh=mesh, strict=False)
    before, paths = (
        topology.export_text(mesh_storage, format="json").text,
        [tmp_path / f"all.{each}" for each in suffixes],
    )
    for path in paths:
        topology.export_file(mesh_storage, path, routes="routes" in path.name)
    mesh_storage.nodes.delete_many(Node.name != "")
    for path in paths:
        topology.import_file(mesh_storage, path)
    after = topology.export_text(mesh_storage, format="json").text
    for kind, rows in json.loads(after).items():
        assert sorted(rows, key=repr) == sorted(json.loads(before)[kind], key=repr)


def test_import_without_a_mesh_warns_when_it_may_match_the_wrong_nodes(
    mesh_storage: MeshStorage, tmp_path: Path
) -> None:
    load(mesh_storage, tmp_path, "name,ip_address\na,1\nb,2\n", mesh="x")
    assert load(mesh_storage, tmp_path, "name,port\na,1\n").warnings == ()
    (warning,) = load(mesh_storage, tmp_path, "name,ip_address\na,1\nc,3\n").warnings
    assert warning.startswith("names match existing nodes of a mesh: 'a';")
    without_mesh = mesh_storage.nodes.add(Node(name="b", ip_address="4"))
    (warning,) = load(mesh_storage, tmp_path, "name,port\nb,99\n").warnings
    assert ("--mesh" in warning, mesh_storage.nodes.get(Node.port == 99).id) == (True, without_mesh.id)


def test_concurrent_imports_of_one_file_add_each_row_once(mesh_storage: MeshStorage) -> None:
    results = at_once(3, lambda: topology.import_file(mesh_storage, ABILENE, mesh="abilene", strict=False))
    assert sorted(each.routes.added for each in results) == [0, 0, 14]
    assert (mesh_storage.nodes.count(), mesh_storage.routes.count()) == (11, 14)


def test_lenient_import_uses_the_name_as_the_address_only_for_a_new_node(mesh_storage: MeshStorage) -> None:
    mesh_storage.nodes.add(Node(name="Chicago", ip_address="10.0.0.1"))
    assert topology.import_file(mesh_storage, ABILENE, strict=False).nodes == Counts(10, 0, 1)
    assert [mesh_storage.nodes.get_by_name(name).ip_address for name in ("Chicago", "Denver")] == ["10.0.0.1", "Denver"]


def test_names_that_exist_in_several_meshes_need_a_mesh(mesh_storage: MeshStorage, tmp_path: Path) -> None:
    load(mesh_storage, tmp_path, "name,ip_address,mesh\na,1,x\nb,2,x\n")
    mesh_storage.nodes.add(Node(name="a", ip_address="3", mesh_id=mesh_storage.meshes.add(Mesh(name="y")).id))
    with pytest.raises(topology.InvalidFileError, match="--mesh"):
        load(mesh_storage, tmp_path, "source,target\na,b\n")
    assert load(mesh_storage, tmp_path, "source,target\na,b\n", mesh="x").routes == Counts(1, 0, 0)
    assert load(mesh_storage, tmp_path, topology.export_text(mesh_storage, routes=True).text).routes == Counts(0, 0, 1)


TEXTS = st.text("ab7 '\"=+-@,;\t\r\n\\Né€<&#", max_size=6) | st.sampled_from(
    ["\\N", "007", "1e3", "true", "name", "x;=1", "x;'=1"]
)
NODES = st.fixed_dictionaries(
    {
        "name": TEXTS.filter(bool),
        "ip_address": TEXTS.filter(bool),
        "port": st.none() | st.integers(1, 65535),
        "description": st.none() | TEXTS,
        "platform": st.none() | TEXTS,
        "region_id": st.none() | TEXTS.filter(bool),
    }
)
NUMBERS = st.sampled_from([None, *map(Decimal, ("0", "1.250", "1250", "1E+30", "1E-9", "0.1234567890123456789012"))])
ROUTES = st.fixed_dictionaries({"latency_ms": NUMBERS, "bandwidth_mbps": NUMBERS, "bidirectional": st.booleans()})


@pytest.mark.parametrize("suffix", ["csv", "json", "graphml"])
@settings(
    max_examples=25,
    phases=[Phase.generate],
    derandomize=True,
    database=None,
    deadline=None,
    suppress_health_check=[*HealthCheck],
)
@given(
    nodes=st.lists(NODES, min_size=2, max_size=4, unique_by=lambda each: each["name"]),
    routes=st.lists(ROUTES, max_size=4),
    mesh_name=TEXTS.filter(bool),
)
def test_export_and_import_give_the_same_data(
    mesh_storage: MeshStorage, raw, tmp_path: Path, *, suffix: str, nodes: list, routes: list, mesh_name: str
) -> None:
    raw.execute("DELETE FROM nodes; DELETE FROM mesh")
    mesh = mesh_storage.meshes.add(Mesh(name=mesh_name))
    for _ in range(2):  # Only an update stores None in a column that has a default.
        stored = mesh_storage.nodes.put_many(
            Node(**each, mesh_id=mesh.id if number else None) for number, each in enumerate(nodes)
        )
    for each in routes:
        route = mesh_storage.routes.add(Route(source_node_id=stored[0].id, target_node_id=stored[1].id))
        mesh_storage.routes.update_many(Route.id == route.id, values=each)
    expected = contents(mesh_storage)
    paths = [tmp_path / f"{name}.{suffix}" for name in (("nodes", "routes") if suffix == "csv" else ("all",))]
    for path in paths:
        text = topology.export_file(mesh_storage, path, routes=path.stem == "routes").text
        cells = [cell for row in csv.reader(io.StringIO(text, newline="")) for cell in row] if suffix == "csv" else []
        assert not any(cell.lstrip(" ").startswith(tuple("=+-@\t\r")) for cell in cells)
        assert not any(re.search(r"[;\t\r\n][=+@-]", cell) for cell in cells)
    raw.execute("DELETE FROM nodes; DELETE FROM mesh")
    for path in paths:
        topology.import_file(mesh_storage, path)
    assert contents(mesh_storage) == expected
    again = [topology.import_file(mesh_storage, path) for path in paths]
    assert {(c.added, c.changed) for each in again for c in (each.meshes, each.nodes, each.routes)} == {(0, 0)}


@pytest.mark.parametrize("name", ["#a", "#\t", "#a, b "])
def test_exported_name_with_a_number_sign_is_no_comment(mesh_storage, tmp_path, name):
    added = mesh_storage.nodes.add(Node(name=name, ip_address="10.0.0.1"))
    topology.export_file(mesh_storage, tmp_path / "nodes.csv")
    mesh_storage.nodes.delete(added.id)
    topology.import_file(mesh_storage, tmp_path / "nodes.csv")
    assert [node.name for node in mesh_storage.nodes.list()] == [name]


@pytest.mark.parametrize("suffix", ["json", "graphml"])
def test_export_omits_the_join_key_and_does_not_open_the_copy(
    mesh_storage: MeshStorage, tmp_path: Path, suffix: str
) -> None:
    mesh = mesh_storage.meshes.add(Mesh(name="office", description="first floor", allow_join=True))
    mesh_storage.meshes.set_join_key(mesh.id, "secret")
    exported = topology.export_file(mesh_storage, tmp_path / f"a.{suffix}")
    assert ("scrypt" in exported.text, len(exported.warnings)) == (False, 1)
    mesh_storage.meshes.delete(mesh.id)
    topology.import_file(mesh_storage, tmp_path / f"a.{suffix}")
    copy = mesh_storage.meshes.get_by_name("office")
    assert (copy.description, mesh_storage.meshes.admits(copy.id)) == ("first floor", False)


def test_failed_export_keeps_the_existing_file(mesh_storage: MeshStorage, tmp_path: Path) -> None:
    mesh_storage.nodes.add(Node(name="a", ip_address="\x1b[2J"))
    (tmp_path / "a.graphml").write_text("kept")
    with pytest.raises(InvalidInputError, match="ip_address of node 'a'"):
        topology.export_file(mesh_storage, tmp_path / "a.graphml")
    with pytest.raises(InvalidInputError, match="cannot write"):
        topology.export_file(mesh_storage, tmp_path / "missing" / "a.json")
    assert [(each.name, each.read_text()) for each in tmp_path.glob("*a.*")] == [("a.graphml", "kept")]


def test_mesh_export_omits_and_counts_routes_that_leave_the_mesh(mesh_storage: MeshStorage, tmp_path: Path) -> None:
    load(mesh_storage, tmp_path, "name,ip_address,mesh\na,1,x\nb,2,x\nc,3,y\nd,4,y\n")
    load(mesh_storage, tmp_path, "source,target\na,b\nb,c\nd,a\nc,d\n")
    exported = topology.export_text(mesh_storage, mesh="x", format="json")
    assert [(route["source"], route["target"]) for route in json.loads(exported.text)["routes"]] == [("a", "b")]
    assert exported.warnings == ("routes to or from nodes outside the mesh are not exported (2)",)


@pytest.mark.parametrize(("options", "cause"), [({}, "with commas"), ({"format": "xlsx"}, "format must be")])
def test_export_rejects_unsupported_format(
    mesh_storage: MeshStorage, tmp_path: Path, options: dict, cause: str
) -> None:
    with pytest.raises(InvalidInputError, match=cause):
        topology.export_file(mesh_storage, tmp_path / "a.tsv", **options)
    assert not (tmp_path / "a.tsv").exists()


@pytest.mark.skipif(not hasattr(os, "mkfifo"), reason="needs named pipes")
def test_export_writes_into_a_named_pipe(mesh_storage: MeshStorage, tmp_path: Path) -> None:
    pipe = tmp_path / "a.json"
    os.mkfifo(pipe)
    with os.fdopen(os.open(pipe, os.O_RDONLY | os.O_NONBLOCK), "rb") as reader:
        exported = topology.export_file(mesh_storage, pipe)
        assert reader.read() == exported.text.encode()


@pytest.mark.parametrize(
    ("text", "options", "cause"),
    [
        ('{"meshes": [{"name": "x"}, {"name": "x"}]}', {"format": "json"}, "mesh is already listed"),
        ("name,port\na,1\n", {}, "exists in several meshes"),
        ("source,target,source_mesh,target_mesh\na,a,x,y\n", {"mesh": "x"}, "leads from a node to itself"),
        (
            "name,port,rack\nb,1,r\n",
            {"labels": {f"k{number}": "rack" for number in range(64)}},
            "would have more than 64",
        ),
    ],
)
def test_import_rejects_conflicting_rows(
    mesh_storage: MeshStorage, tmp_path: Path, text: str, options: dict, cause: str
) -> None:
    load(mesh_storage, tmp_path, "name,ip_address,mesh\na,1,x\na,2,y\nb,3,x\n")
    mesh_storage.nodes.label(mesh_storage.nodes.get_by_name("b").id, {"site": "ams"})
    with pytest.raises(topology.InvalidFileError, match=cause):
        load(mesh_storage, tmp_path, text, **options)
