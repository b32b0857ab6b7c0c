"""The importer gives the results in headers.toml, which explains each difference from an earlier release."""

from __future__ import annotations

import json
from itertools import permutations

import pytest

from mesh_storage import topology
from tests.rolling.conftest import RELEASES, taken
from tests.topology import import_twice
from tests.topology.import_twice import FILES, REASONS

VERSIONS = [version for version in RELEASES if version != "0.1.0"]  # That release has no importer.


def find_usual_result(case, version):
    """Return the result of a release that has no entry of its own."""
    is_before_0_11 = [*map(int, version.split("."))] < [0, 11]
    return case.get("before", case["now"]) if is_before_0_11 else case["now"]


@pytest.mark.heavy
def test_import_gives_the_frozen_results(mesh_storage, tmp_path):
    assert import_twice.import_twice(mesh_storage, tmp_path) == {text: case["now"] for text, case in FILES.items()}


@pytest.mark.heavy
@pytest.mark.parametrize("version", VERSIONS)
def test_release_differs_only_as_recorded(version, mesh_storage_url, tmp_path, tmp_path_factory):
    release = taken(RELEASES[version][0], tmp_path_factory.mktemp("release"))
    status, output = release.run(mesh_storage_url, import_twice.__file__, tmp_path)
    assert status == 0, output
    expected = {text: case.get(version, find_usual_result(case, version))[:2] for text, case in FILES.items()}
    assert json.loads(output.splitlines()[-1]) == expected


def test_each_difference_has_a_reason():
    used = set()
    for text, case in FILES.items():
        for version in case.keys() - {"now"}:
            *results, reason = case[version]
            assert version in {*VERSIONS, "before"}, text
            assert results != (case["now"] if version == "before" else find_usual_result(case, version)[:2]), text
            used.add(reason)
    assert used == REASONS.keys()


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
