"""`mesh-storage import` explains how it reads a file."""

from __future__ import annotations

import io

import pytest

from mesh_storage import Node, topology
from mesh_storage.cli import Exit
from tests.support import reusable_database

mesh_storage_url = reusable_database.mesh_storage_url


@pytest.fixture
def pipe(call, mesh_storage_url, monkeypatch):
    def run(text, *flags):
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(text.encode())))
        return call("import", "-", *flags, "--url", mesh_storage_url)

    return run


def test_dry_run_shows_the_mapping_and_the_first_changes(pipe, mesh_storage):
    mesh_storage.nodes.add(Node(name="n0", ip_address="old"))
    text = "Asset,IP,Site,password\n" + "".join(f"n{number},10.0.0.{number},ams,hush-hush\n" for number in range(13))
    status, output, _ = pipe(text, "--format=csv", "--column=name=Asset", "--label=site=Site", "--dry-run")
    assert output.splitlines()[:2] == [
        "standard input: read 'Asset' as name, 'IP' as ip_address, 'Site' as label site",
        "change node 'n0': ip_address 'old' -> '10.0.0.0', labels {} -> {'site': 'ams'}",
    ]
    assert (status, "and 2 more changes" in output, mesh_storage.nodes.count()) == (Exit.OK, True, 1)


@pytest.mark.usefixtures("mesh_storage")
def test_repeated_problems_are_grouped_and_json_lists_them_all(pipe):
    text = "name\n" + "".join(f"n{number}\n" for number in range(100))
    status, _, error = pipe(text, "--format=csv")
    assert (status, len(error.splitlines()), "100 times: line 2, line 3" in error) == (Exit.FAILED, 2, True)
    status, output, _ = pipe(text, "--format=csv", "--json")
    assert (status, output["error"], len(output["problems"])) == (Exit.FAILED, "InvalidFileError", 100)
    assert pipe(text, "--format=csv", "--json", "--lenient")[1]["nodes"]["added"] == 100
    assert pipe("source,target,latency_ms\nn1,n2,1.5", "--format=csv", "--json")[1]["changes"] == [
        {"kind": "routes", "name": "n1 -> n2", "old": None, "new": {"latency_ms": 1.5}}
    ]


def test_incomplete_arguments_name_the_remedy(pipe):
    assert "--format" in pipe("name\n")[2]
    assert pipe("name\n", "--label=site")[0] == Exit.USAGE


def test_lack_of_memory_is_reported_without_a_traceback(pipe, monkeypatch):
    def fail(*_arguments, **_options):
        raise MemoryError

    monkeypatch.setattr(topology, "import_file", fail)
    assert "ran out of memory" in pipe("", "--format=csv")[2]


def test_edge_list_without_nodes_names_the_option_that_creates_them(call, mesh_storage_url, tmp_path):
    path = tmp_path / "cables.csv"
    path.write_text("side_a_device,side_b_device\nx,y\ny,z\n")
    command = ("import", path, "--mesh", "cables", "--url", mesh_storage_url)
    status, _, error = call(*command)
    assert (status, "--create-nodes" in error) == (Exit.FAILED, True)
    answers = [call(*command, "--create-nodes", "--json")[1] for _ in range(2)]
    assert [(answer["nodes"]["added"], answer["routes"]["added"]) for answer in answers] == [(3, 2), (0, 0)]
