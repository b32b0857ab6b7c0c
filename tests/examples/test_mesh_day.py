"""Tests that the mesh_day example is repeatable, accepts any network, and has a correct report and picture."""

import itertools
import math
import os
import re
import select
import shutil
import subprocess
import sys
import xml.etree.ElementTree as ET
from collections.abc import Iterable, Iterator
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

import networkx as nx
import psycopg
import pytest

from mesh_storage.schema import head
from tests.examples.conftest import EXAMPLES, Day, rows, run, write_network

SVG = "{http://www.w3.org/2000/svg}"
Place = tuple[float, float]
ABILENE = pytest.mark.parametrize("day", ["abilene"], indirect=True)
SECOND_DAY = """
  N nodes: one for each city
  N node states: what each node reported last; none of them older than an hour
  N routes: one for each link, with its latency
  N messages: N of this day (one from each city to each other city, N x N) and N from before
  N log entries: N of this day (one for the leader of term N and one for each city that joined) and N from before;"""


def check(day: Day) -> None:
    """Check the example's report against the database."""
    config = rows(day.url, "SELECT key, value FROM mesh_runtime_config ORDER BY key")
    assert f"  {len(config)} settings: " + ", ".join(f"{key} = {value}" for key, value in config) in day.report
    ((name, join_key_hash),) = rows(day.url, "SELECT mesh_name, mesh_join_key_hash FROM mesh")
    assert f"the mesh {name} admits a node that shows the join key, and refuses one that guesses" in day.report
    assert join_key_hash.startswith("scrypt$")
    assert "failed half-way left nothing behind" in day.report
    assert "delivered to its receiver once, and none of them is left to deliver" in day.report
    assert rows(day.url, "SELECT FROM mesh_deliveries") == []
    assert rows(day.url, "SELECT FROM mesh_node_state WHERE NOT state ? 'greeted_by'") == []
    assert rows(day.url, "SELECT FROM mesh_state") == []
    assert f"it is healthy, and its schema is revision {head()}\n" in day.report
    assert re.findall(r"link between (.+) and (.+) failed", day.report) == day.failed
    source = re.search(r"those that begin in (.+) \(\d+, and no city has more\)", day.report)
    for target, now in re.findall(r"^    to (.+?)  .+  now (.+)$", day.report, re.MULTILINE):
        assert source is not None
        route = day.table.get(f"{source[1]} > {target.rstrip()}")
        if route is None:
            assert now == "unreachable"
        else:
            way = "directly" if route["next_hop"] == target.rstrip() else f"via {route['next_hop']}"
            assert now == f"{route['latency_ms']:.1f} ms {way}"


@pytest.mark.heavy
def test_mesh_day_runs_twice_on_one_database(url: str) -> None:
    check(Day(url))
    with psycopg.connect(url) as connection:  # Simulate external changes to the rows that the next run reuses.
        connection.execute("UPDATE mesh SET allow_join = false")
        connection.execute("UPDATE routes SET status = 'STATUS_DISCONNECTED'")
    second = Day(url)
    check(second)
    assert second.numbers(SECOND_DAY) == [11, 11, 14, 220, 110, 11, 10, 110, 24, 12, 2, 12]
    assert second.numbers("; indexes N to N") == [1, 24]
    assert rows(url, "SELECT count(*), count(mesh_id) FROM nodes") == [(11, 11)]


@ABILENE
def test_mesh_day_draws_the_picture_of_the_manual(day: Day) -> None:
    assert "  22 of the 110 best routes changed" in day.report
    assert day.picture == (EXAMPLES.parent / "docs/abilene.svg").read_text(encoding="utf-8")


@ABILENE
def test_mesh_day_link_latency_matches_speed_of_light_in_fiber(day: Day) -> None:
    # The two cities are about 328 km apart.
    assert day.links["New York", "Washington DC"] == pytest.approx(328 / 200, rel=0.01)


def test_mesh_day_routing_table_contains_shortest_paths(day: Day) -> None:
    graph = day.graph
    graph.remove_edges_from(day.failed)
    best = nx.floyd_warshall(graph)  # Use a different algorithm than the example does.
    pairs = [(a, b) for a, b in itertools.permutations(graph, 2) if best[a][b] < math.inf]
    assert day.table.keys() == {f"{a} > {b}" for a, b in pairs}
    for a, b in pairs:
        route = day.table[f"{a} > {b}"]
        assert route["latency_ms"] == pytest.approx(best[a][b], abs=0.01)
        assert graph[a][route["next_hop"]]["weight"] + best[route["next_hop"]][b] == pytest.approx(best[a][b], abs=0.01)


@pytest.mark.heavy
def test_mesh_day_handles_missing_coordinates_duplicate_names_and_parallel_links(url: str, tmp_path: Path) -> None:
    places = [("A", 0.0, 0.0), ("A", 0.0, 10.0), ("Ünlü ' %", 0.0, 20.0), ("Nowhere", None, None), (None, None, None)]
    links = [(0, 1), (1, 0), (0, 1), (1, 2), (2, 2), (2, 3), (0, 2)]
    day = Day(url, write_network(tmp_path / "odd.graphml", places, links))
    check(day)
    assert day.numbers("N cities and N links") == [5, 4]
    assert day.numbers("\n  N messages") == [20]
    assert "one from each city to each other city that it can reach\n" in day.report
    names = {name for (name,) in rows(url, "SELECT node_name FROM nodes")}
    assert names == {f"odd/{name}" for name in ("A", "A (2)", "Ünlü ' %", "Nowhere", "4")}
    degree = math.pi / 180 * 6371 / 200  # The latency of one degree along the equator, in milliseconds.
    known = [10 * degree, 10 * degree, 20 * degree]
    assert sorted(day.links.values()) == pytest.approx(sorted([*known, sum(known) / 3]), abs=0.01)
    assert not [key for key in day.table if "4" in key], "nobody reaches the city without links"


@pytest.mark.heavy
def test_mesh_day_handles_network_without_links(url: str, tmp_path: Path) -> None:
    day = Day(url, write_network(tmp_path / "still.graphml", [(None, None, None)] * 2, []))
    check(day)
    assert day.numbers("\n  N message") == [2]
    assert day.numbers("\n  N best route") == [0]
    assert "failed:" not in day.report


@pytest.mark.heavy
def test_mesh_day_reports_no_route_changes_when_unused_link_fails(url: str, tmp_path: Path) -> None:
    # The cities are in a line. After rounding, the direct link from A to C is slightly slower than the route through B.
    places = [("A", 0.0, 0.0), ("B", 0.0, 1.0006), ("C", 0.0, 2.0012)]
    day = Day(url, write_network(tmp_path / "detour.graphml", places, [(0, 1), (1, 2), (0, 2)]))
    check(day)
    assert "\nThe link between A and C failed:\n  0 of the 6 best routes changed\n\n" in day.report


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("content", "words"),
    [("", "no element found"), ("<graphml/>", ""), ('<graphml xmlns="http://graphml.graphdrawing.org/xmlns"/>', "")],
)
def test_mesh_day_rejects_invalid_graphml_file_with_one_line_error(tmp_path: Path, content: str, words: str) -> None:
    file = tmp_path / "none.graphml"
    file.write_text(content)
    ran = subprocess.run([sys.executable, EXAMPLES / "mesh_day.py", file], capture_output=True, text=True, check=False)
    last = ran.stderr.splitlines()[-1]
    assert (ran.returncode, ran.stdout) == (2, "")
    assert f"{file} holds no network: " in last
    assert words in last


@pytest.mark.heavy
def test_mesh_day_escapes_non_ascii_names_on_ascii_terminal(url: str, tmp_path: Path) -> None:
    network = write_network(tmp_path / "odd.graphml", [("Ünlü", 0.0, 0.0), ("B", 0.0, 10.0)], [(0, 1)])
    report = run(EXAMPLES / "mesh_day.py", network, MESH_STORAGE_URL=url, PYTHONIOENCODING="ascii")
    assert "The link between B and \\xdcnl\\xfc failed" in report


@pytest.mark.heavy
def test_mesh_day_escapes_control_characters_in_names(url: str, tmp_path: Path) -> None:
    places = [("A\x9b2J", 0.0, 0.0), ("B\x9b", 0.0, 10.0), ("C\x9b", 10.0, 5.0)]
    network = write_network(tmp_path / "odd\x9b.graphml", places, [(0, 1), (1, 2), (0, 2)])
    report = run(EXAMPLES / "mesh_day.py", network, "--picture", tmp_path / "\x9b.svg", MESH_STORAGE_URL=url)
    assert "A\\x9b2J" in report
    assert report.replace("\n", "").isprintable()


@pytest.mark.heavy
def test_mesh_day_flushes_progress_lines_when_stdout_is_piped(mesh_storage_url: str, tmp_path: Path) -> None:
    command = [sys.executable, str(EXAMPLES / "mesh_day.py"), "--picture", str(tmp_path / "day.svg")]
    environment = {**os.environ, "MESH_STORAGE_URL": mesh_storage_url, "PYTHONUNBUFFERED": ""}
    with psycopg.connect(mesh_storage_url) as connection:
        connection.execute("LOCK TABLE mesh_messages IN SHARE MODE")  # Block the example partway through.
        with subprocess.Popen(command, stdout=subprocess.PIPE, env=environment, bufsize=0) as process:
            assert process.stdout is not None
            early = b""
            while (
                b"Simulating" not in early and process.poll() is None and select.select([process.stdout], [], [], 60)[0]
            ):
                early += process.stdout.read(4096)
            connection.rollback()
            late = process.stdout.read()
    assert process.returncode == 0
    assert early.endswith(b"\nSimulating a day of abilene, a network of 11 cities and 14 links ...\n")
    assert re.match(rb"  \.\.\. [0-9.]+ s\n", late)
    assert not re.search(rb"[\r\x1b]", early + late)


@pytest.mark.heavy
def test_mesh_day_reports_failed_step_when_database_is_unreachable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MESH_STORAGE_URL", f"postgresql:///none?host={tmp_path}")
    ran = subprocess.run([sys.executable, EXAMPLES / "mesh_day.py"], capture_output=True, text=True, check=False)
    assert ran.returncode == 1
    assert ran.stdout == "Deploying the schema to the database of MESH_STORAGE_URL ...\n  ... failed\n"
    assert "UnavailableError" in ran.stderr


@pytest.mark.heavy
@pytest.mark.parametrize("writable", [True, False])
def test_mesh_day_writes_picture_to_build_or_temp_directory_by_default(tmp_path: Path, writable: bool) -> None:
    examples = shutil.copytree(EXAMPLES, tmp_path / "checkout" / "examples")
    build, temporary = tmp_path / "checkout" / "build", tmp_path / "temporary"
    temporary.mkdir()
    if not writable:
        build.touch()  # Use a file instead of permissions, which do not restrict root.
    found = re.search(
        r"A picture of it, to open in a browser: (.+)\n$", run(examples / "mesh_day.py", TMPDIR=str(temporary))
    )
    assert found is not None
    picture = Path(found[1])
    assert picture.parent == build if writable else picture.parent.parent == temporary
    assert picture.name == "abilene.svg"
    assert picture.read_text(encoding="utf-8").startswith("<svg ")


class Map:
    """The network shown in one map of the picture, reconstructed from the SVG coordinates."""

    def __init__(self, day: Day, name: str) -> None:
        # generated by the example
        [self._group] = ET.fromstring(day.picture).findall(f"{SVG}g[@id='{name}']")  # noqa: S314
        self.cities: dict[str, Place] = {
            circle.findtext(f"{SVG}title", ""): (float(circle.attrib["cx"]), float(circle.attrib["cy"]))
            for circle in self._group.iter(f"{SVG}circle")
        }

    def lines(self, kind: str) -> list[list[Place]]:
        paths = [path.attrib["d"] for path in self._group.iter(f"{SVG}path") if path.attrib["class"] == kind]
        return [[(float(x), float(y)) for x, y in re.findall(r"([-.\d]+),([-.\d]+)", path)] for path in paths]

    def between(self, kind: str) -> list[list[str]]:
        """Return the cities along each line of the CSS class `kind`."""
        at = {place: city for city, place in self.cities.items()}
        return [[at[place] for place in line] for line in self.lines(kind)]

    @cached_property
    def details(self) -> dict[str, str]:
        """The caption below each city's name."""
        names: dict[str, str] = {}
        for text in self._group.iter(f"{SVG}text"):
            if text.attrib["class"] == "name":
                name = text.text or ""
                assert name not in names
                names[name] = ""
            else:
                names[name] = text.text or ""
        return names


def ends(lines: Iterable[Iterable[str]]) -> list[list[str]]:
    return sorted(sorted(line) for line in lines)


@pytest.mark.parametrize("panel", ["before", "after"])
def test_mesh_day_map_shows_every_city_and_link(day: Day, panel: str) -> None:
    drawn = Map(day, panel)
    assert drawn.details.keys() == drawn.cities.keys() == {city for link in day.links for city in link}
    assert ends(drawn.between("link") + drawn.between("failed")) == ends(day.links)


def test_mesh_day_map_marks_only_failed_link(day: Day) -> None:
    before, after = Map(day, "before"), Map(day, "after")
    assert before.lines("failed") + before.lines("cross") == []
    [link], [cross] = after.between("failed"), after.lines("cross")
    assert ends([link]) == ends(day.failed)
    for axis in (0, 1):
        middle = sum(after.cities[city][axis] for city in link) / 2
        assert sum(place[axis] for place in cross) / 4 == pytest.approx(middle, abs=0.1)


@pytest.mark.parametrize("panel", ["before", "after"])
def test_mesh_day_map_draws_routes_affected_by_failed_link(day: Day, panel: str) -> None:
    graph, [failed] = day.graph, day.failed
    source = Map(day, "before").between("route")[0][0]
    before = nx.single_source_dijkstra_path(graph, source)
    targets = {to for to, path in before.items() if set(failed) in map(set, itertools.pairwise(path))}
    if panel == "after":
        graph.remove_edge(*failed)
    latencies, paths = nx.single_source_dijkstra(graph, source)
    drawn = Map(day, panel)
    assert sorted(drawn.between("route")) == sorted(paths[target] for target in targets & paths.keys())
    details = {city: detail for city, detail in drawn.details.items() if detail}
    assert details.keys() == targets
    for target, detail in details.items():
        if target in paths:
            assert ("(+" in detail) == (panel == "after"), "what the detour adds"
            assert float(detail.partition(" ms")[0]) == pytest.approx(latencies[target], abs=0.06)
        else:
            assert detail == "unreachable"


@ABILENE
def test_mesh_day_map_has_north_up_and_west_left(day: Day) -> None:
    cities = Map(day, "before").cities
    assert cities["Seattle"][1] < cities["Los Angeles"][1]
    assert cities["Seattle"][0] < cities["Denver"][0] < cities["New York"][0]
    # Los Angeles and Atlanta are at about the same latitude.
    assert cities["Los Angeles"][1] == pytest.approx(cities["Atlanta"][1], abs=10)


class Box(NamedTuple):
    """A bounding box in the picture, with its content."""

    left: float
    top: float
    right: float
    bottom: float
    what: str


def boxes(element: ET.Element, x: float = 0, y: float = 0) -> Iterator[Box]:
    """Yield approximate bounding boxes of labels and cities, using the average letter width of a wide font."""
    moved = re.match(r"translate\(([-.\d]+) ([-.\d]+)\)", element.get("transform", ""))
    x, y = (x + float(moved[1]), y + float(moved[2])) if moved else (x, y)
    if element.tag == f"{SVG}text":
        text, size = element.text or "", float(element.attrib["font-size"])
        width = size * sum(1.0 if letter > "\u2fff" else 0.6 for letter in text)
        start = {"start": 0.0, "middle": 0.5, "end": 1.0}[element.attrib["text-anchor"]]
        left, line = x + float(element.attrib["x"]) - start * width, y + float(element.attrib["y"])
        yield Box(left, line - 0.75 * size, left + width, line + 0.2 * size, text)
    elif element.tag == f"{SVG}circle":
        cx, cy, r = x + float(element.attrib["cx"]), y + float(element.attrib["cy"]), float(element.attrib["r"])
        yield Box(cx - r, cy - r, cx + r, cy + r, "a city")
    for child in element:
        yield from boxes(child, x, y)


def test_mesh_day_map_labels_are_not_overlapping_or_clipped(day: Day) -> None:
    svg = ET.fromstring(day.picture)  # noqa: S314 - generated by the example
    drawn = list(boxes(svg))
    _, _, width, height = map(float, svg.attrib["viewBox"].split())
    assert [box for box in drawn if min(box[:2]) < 0 or box.right > width or box.bottom > height] == []
    texts = [box for box in drawn if box.what != "a city"]
    assert len(texts) > 2 * 11
    assert [
        (a.what, b.what)
        for a, b in itertools.product(texts, drawn)
        if a is not b and a.left < b.right and b.left < a.right and a.top < b.bottom and b.top < a.bottom
    ] == []


def luminance(colour: str) -> float:
    """Return the relative luminance of a color (WCAG 2.2)."""
    parts = [int(colour[i : i + 2], 16) / 255 for i in (1, 3, 5)]
    red, green, blue = (part / 12.92 if part <= 0.04045 else ((part + 0.055) / 1.055) ** 2.4 for part in parts)
    return 0.2126 * red + 0.7152 * green + 0.0722 * blue


@ABILENE
def test_mesh_day_map_has_sufficient_contrast_in_light_and_dark_mode(day: Day) -> None:
    light, dark = re.findall(r"<style>(.*?)</style>", day.picture, re.DOTALL)
    assert dark.startswith("@media (prefers-color-scheme: dark)")
    least = {"text": 4.5, ".faint": 4.5, ".link": 3, ".route": 3, ".failed": 3}
    for style in (light, dark):
        colours = dict(re.findall(r"^([.\w]+).* {.*?(#\w{6})", style, re.MULTILINE))
        for ground, drawn in itertools.product((".paper", ".map"), least):
            darker, lighter = sorted(luminance(colours[each]) for each in (ground, drawn))
            assert (lighter + 0.05) / (darker + 0.05) >= least[drawn], (drawn, ground, style)
