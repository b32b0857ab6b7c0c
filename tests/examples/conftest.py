"""Shared fixtures for the example tests: completed runs of mesh_day, and networks to run it on."""

import os
import random
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from functools import cached_property
from pathlib import Path
from typing import Any

import networkx as nx
import psycopg
import pytest

from mesh_storage.testing import Databases

EXAMPLES = Path(__file__).parents[2] / "examples"
QUIET = {"MESH_STORAGE_SLOW_UNIT_OF_WORK": "0"}
"""Disables slow-transaction warnings, which a busy machine could trigger in programs that must not write to stderr."""
LINKS = """
    SELECT split_part(source.node_name, '/', 2), split_part(target.node_name, '/', 2), route_latency::float FROM routes
    JOIN nodes AS source ON source.node_id = source_node_id JOIN nodes AS target ON target.node_id = target_node_id
"""


class Day:
    """One run of the mesh_day example, with its report, its picture and the stored data."""

    def __init__(self, url: str, network: Path | None = None) -> None:
        self.url = url
        with tempfile.TemporaryDirectory() as directory:
            picture = Path(directory) / "day.svg"
            arguments = [*([network] if network else []), "--picture", picture]
            self.report = run(EXAMPLES / "mesh_day.py", *arguments, MESH_STORAGE_URL=url)
            self.picture = picture.read_text(encoding="utf-8")

    def numbers(self, words: str) -> list[int]:
        """Find `words` in the report, and return the number that appears in place of each N."""
        found = re.search(re.escape(words).replace("N", r"(\d+)"), self.report)
        assert found is not None, (words, self.report)
        return [int(number) for number in found.groups()]

    @cached_property
    def table(self) -> dict[str, Any]:
        """The routing table, by destination."""
        return dict(rows(self.url, "SELECT destination, route FROM mesh_routing_table"))

    @cached_property
    def links(self) -> dict[tuple[str, str], float]:
        """The latency of each link, including the failed link, keyed by its two cities."""
        return {(a, b): latency for a, b, latency in rows(self.url, LINKS)}

    @cached_property
    def failed(self) -> list[tuple[str, str]]:
        return [(a, b) for a, b, _ in rows(self.url, f"{LINKS} WHERE routes.status = 'STATUS_DISCONNECTED'")]

    @property
    def graph(self) -> Any:
        graph: Any = nx.Graph()
        graph.add_weighted_edges_from((*ends, latency) for ends, latency in self.links.items())
        return graph


def run(program: Path, *arguments: Path | str, **environment: str) -> str:
    """Run a program, assert that it succeeds with an empty stderr, and return its stdout."""
    ran = subprocess.run(
        [sys.executable, program, *arguments],
        capture_output=True,
        text=True,
        check=False,
        env={**os.environ, **QUIET, **environment},
        timeout=120,
    )
    assert (ran.returncode, ran.stderr) == (0, "")
    return ran.stdout


def write_network(
    path: Path, places: list[tuple[str | None, float | None, float | None]], links: list[tuple[int, int]]
) -> Path:
    """Write a GraphML network from links and from cities with optional names, latitudes and longitudes."""
    graph: Any = nx.MultiDiGraph()
    for number, place in enumerate(places):
        known = zip(("label", "Latitude", "Longitude"), place, strict=True)
        graph.add_node(number, **{key: value for key, value in known if value is not None})
    graph.add_edges_from(links)
    nx.write_graphml(graph, path)
    return path


def rows(url: str, query: str) -> list[tuple[Any, ...]]:
    with psycopg.connect(url) as connection:
        return connection.execute(query.encode()).fetchall()


@pytest.fixture
def url(mesh_storage_databases: Databases) -> Iterator[str]:
    """Yield the URL of an empty database: the example deploys the schema itself."""
    with mesh_storage_databases.fresh(with_schema=False) as made:
        yield made


@pytest.fixture(scope="module")
def crowded(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Write a network whose cities are close together and have long names with special characters."""
    chance = random.Random(7)
    names = [f"City {number} of the <crowd> & 'Ünlü' 東京" for number in range(40)]
    places = [(name, chance.uniform(50, 52), chance.uniform(8, 11)) for name in names]
    links = [(number, chance.randrange(max(0, number - 6), number)) for number in range(1, 40)]
    path = tmp_path_factory.mktemp("networks") / "crowded.graphml"
    return write_network(path, places, [*links, (0, 39), (3, 33), (12, 27)])


@pytest.fixture(scope="module", params=["abilene", "crowded"])
def day(request: pytest.FixtureRequest, mesh_storage_databases: Databases, crowded: Path) -> Iterator[Day]:
    """Yield a mesh_day run on the default network or on the crowded network."""
    with mesh_storage_databases.fresh(with_schema=False) as url:
        yield Day(url, crowded if request.param == "crowded" else None)
