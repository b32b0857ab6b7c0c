"""Pair the routes that a file lists between two nodes with the stored routes between them."""

from __future__ import annotations

from collections import defaultdict, deque
from typing import Any

from mesh_storage.topology.records import Values

_ENDS = frozenset({"source_node_id", "target_node_id"})


def pair_routes(wanted: list[Values], stored: list[Values]) -> list[tuple[Values, Values | None]]:
    """Pair equal routes first, and the rest in order. A bidirectional route also matches from its other end."""
    if not stored:
        return [(values, None) for values in wanted]
    if len(wanted) == len(stored) and all(a.items() <= b.items() for a, b in zip(wanted, stored, strict=True)):
        return [*zip(wanted, stored, strict=True)]
    by_columns = defaultdict[tuple[str, ...], list[int]](list)
    for position, values in enumerate(wanted):
        by_columns[tuple(sorted(values.keys() - _ENDS))].append(position)
    # A route with fewer columns is equal to more routes. The last round compares no columns.
    rounds = [(columns, by_columns[columns]) for columns in sorted(by_columns, key=len, reverse=True)]
    rounds.append(((), [*range(len(wanted))]))
    unpaired = {route["id"]: route for route in stored}
    matches: dict[int, Values] = {}
    for names, positions in rounds:
        for start, is_reversed in (("source_node_id", False), ("target_node_id", True)):
            equal = defaultdict[tuple[Any, ...], deque[str]](deque)
            for route_id, route in unpaired.items():
                if route["bidirectional"] or not is_reversed:
                    equal[tuple(map(route.get, (start, *names)))].append(route_id)
            for position in positions:
                values = wanted[position]
                candidates = equal.get(tuple(map(values.get, ("source_node_id", *names))))
                if candidates and position not in matches and (not is_reversed or values.get("bidirectional", True)):
                    matches[position] = unpaired.pop(candidates.popleft())
    return [(values, matches.get(position)) for position, values in enumerate(wanted)]
