"""The network model for the examples: read GraphML, derive latencies from distances, and compute best routes."""

import math
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import networkx as nx

from mesh_storage import topology

KM_PER_MS = 200.0
"""The speed of light in optical fiber."""
EARTH_RADIUS_KM = 6371.0

Table = dict[str, Any]
"""A routing table, which maps the key of a city pair to the next hop, the latency and the hop count."""


def table_key(source: str, target: str) -> str:
    """Return the routing table key for the route between two cities."""
    return f"{source[:120]} > {target[:120]}"


@dataclass(frozen=True)
class Link:
    """A network link between two cities."""

    a: str
    b: str
    latency_ms: float


@dataclass
class Network:
    """Cities and the links between them."""

    name: str
    cities: list[str]
    links: list[Link]
    positions: dict[str, tuple[float, float]]
    """The latitude and longitude in degrees of each city whose coordinates are known."""
    down: set[frozenset[str]] = field(default_factory=set)
    """The pairs of cities whose link has failed."""

    def link_to_fail(self) -> Link | None:
        """Return an arbitrary link (the middle one in the list), or None if the network has no links."""
        return next(iter(self.links[len(self.links) // 2 :]), None)

    def best_routes(self, source: str) -> dict[str, dict[str, Any]]:
        """Return the lowest-latency route from `source` to every reachable city."""
        graph: Any = nx.Graph()
        graph.add_nodes_from(self.cities)
        for link in self.links:
            if frozenset((link.a, link.b)) not in self.down:
                graph.add_edge(link.a, link.b, latency=link.latency_ms)
        latencies, paths = nx.single_source_dijkstra(graph, source, weight="latency")
        return {
            city: {"next_hop": path[1], "latency_ms": round(latencies[city], 2), "hops": len(path) - 1}
            for city, path in paths.items()
            if city != source
        }

    def routing_table(self) -> Table:
        """Return the best route from each city to every city that it can reach."""
        return {
            table_key(source, target): route
            for source in self.cities
            for target, route in self.best_routes(source).items()
        }


@dataclass(frozen=True)
class LinkFailure:
    """A failed link, with the routing tables from before and after the failure."""

    cities: list[str]
    link: Link
    before: Table
    after: Table

    @property
    def changed(self) -> list[tuple[str, str]]:
        """The pairs of cities whose best route changed."""
        pairs = [(source, target) for source in self.cities for target in self.cities if source != target]
        return [pair for pair in pairs if self.before.get(table_key(*pair)) != self.after.get(table_key(*pair))]

    def most_affected(self) -> tuple[str, list[str]]:
        """Return the source city with the most changed routes, and the targets of those routes."""
        changed = self.changed
        [(city, _)] = Counter(source for source, _ in changed).most_common(1) or [(self.link.a, 0)]
        return city, [target for source, target in changed if source == city]


def follow(table: Table, source: str, target: str) -> list[str]:
    """Follow the routing table hop by hop and return the cities on the path. The list is empty if there is no path."""
    path = [source]
    while path[-1] != target:
        route = table.get(table_key(path[-1], target))
        if route is None or route["next_hop"] in path:  # Cities at the same location can form a routing loop.
            return []
        path.append(route["next_hop"])
    return path


def read_network(path: Path) -> Network:
    """Read a network in Internet Topology Zoo format, whose nodes have label, Latitude and Longitude attributes."""
    content = topology.read_file(path, strict=False)  # One of these networks has links from a city to itself.
    cities = [node.values["name"] for node in content.nodes]
    positions = {
        node.values["name"]: (float(node.extra["Latitude"]), float(node.extra["Longitude"]))
        for node in content.nodes
        if node.extra and {"Latitude", "Longitude"} <= node.extra.keys()
    }
    ends = [(route.values["source"], route.values["target"]) for route in content.routes]
    pairs = sorted({(min(pair), max(pair)) for pair in ends})
    known = {(a, b): _latency(a, b, positions) for a, b in pairs}
    measured = [latency for latency in known.values() if latency is not None]
    # A link to a city without coordinates gets the average latency of the other links.
    average = sum(measured) / len(measured) if measured else 1.0
    links = [Link(a, b, average if latency is None else latency) for (a, b), latency in known.items()]
    return Network(path.stem, cities, links, positions)


def _latency(a: str, b: str, positions: dict[str, tuple[float, float]]) -> float | None:
    """Return the latency in milliseconds over fiber, from the great-circle distance given by the haversine formula."""
    if a not in positions or b not in positions:
        return None
    (lat_a, lon_a), (lat_b, lon_b) = (tuple(map(math.radians, positions[city])) for city in (a, b))
    angle = math.sin((lat_b - lat_a) / 2) ** 2 + math.cos(lat_a) * math.cos(lat_b) * math.sin((lon_b - lon_a) / 2) ** 2
    return round(2 * EARTH_RADIUS_KM * math.asin(math.sqrt(angle)) / KM_PER_MS, 3)
