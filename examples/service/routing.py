"""Compute the best routes between all nodes from the configured routes."""

from collections.abc import Iterable, Mapping
from typing import Any

import networkx as nx

from mesh_storage import JSON, Route

UP = "STATUS_CONNECTED"
DOWN = "STATUS_DISCONNECTED"
LONGEST_LATENCY_MS = 86_400_000
"""One day. Links with a higher latency are ignored, so that one bad value cannot stop routing for all nodes."""


def table_key(source: str, target: str) -> str:
    """Return the routing table key for the best route between two nodes."""
    return f"{source}>{target}"


def best_routes(routes: Iterable[Route]) -> dict[str, JSON]:
    """Return the lowest-latency routes between all nodes, as routing table entries."""
    graph: Any = nx.DiGraph()
    for route in routes:
        if route.status == UP and (route.latency_ms or 0) <= LONGEST_LATENCY_MS:
            ends = (route.source_node_id, route.target_node_id)
            for a, b in (ends, ends[::-1]) if route.bidirectional else (ends,):
                graph.add_edge(a, b, latency=float(route.latency_ms or 0))
    return {
        table_key(source, target): {"next": path[1], "latency_ms": round(latencies[target], 3), "hops": len(path) - 1}
        for source, (latencies, paths) in nx.all_pairs_dijkstra(graph, weight="latency")
        for target, path in paths.items()
        if target != source
    }


def follow(table: Mapping[str, Any], source: str, target: str) -> list[str]:
    """Return the nodes along the best route, or an empty list if the target is unreachable."""
    path = [source]
    while path[-1] != target:
        entry = table.get(table_key(path[-1], target))
        if entry is None or entry.route["next"] in path:
            return []
        path.append(entry.route["next"])
    return path
