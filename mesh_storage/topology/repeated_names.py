"""Give nodes that share a name a suffix, and keep each node's suffix from one import to the next."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable
from itertools import count
from typing import Any

from mesh_storage.models.column_types import NAME_LENGTH
from mesh_storage.topology.records import Record

NodeKey = tuple[Any, str]
"""The name of a node's mesh, and the node's name."""


def add_suffixes(nodes: list[Record]) -> list[str]:
    """Number the nodes of a mesh that share a name, by id and then in file order. Return the new names."""
    taken = Counter((node.values.get("mesh"), node.values["name"]) for node in nodes)
    groups = defaultdict[NodeKey, list[Record]](list)
    for node in nodes:
        if taken[key := (node.values.get("mesh"), node.values["name"])] > 1:
            groups[key].append(node)
    renamed: list[str] = []
    for (mesh, name), group in groups.items():
        group.sort(key=lambda node: (node.is_lenient, len(node.id or ""), node.id or ""))
        candidates = (name[: NAME_LENGTH - len(f" ({number})")] + f" ({number})" for number in count(2))
        for node in group:
            if not node.is_lenient:
                continue
            node.repeated_name = name
            if node is not group[0]:
                unique = next(candidate for candidate in candidates if (mesh, candidate) not in taken)
                taken[mesh, unique] = 1
                node.values["name"] = unique
                renamed.append(unique)
    return renamed


def match_suffixes(nodes: list[Record], find_stored_address: Callable[[Record], str | None]) -> dict[NodeKey, str]:
    """Return the names to exchange, so that a node keeps the suffix under which its address is stored."""
    groups = defaultdict[NodeKey, list[Record]](list)
    for node in nodes:
        if node.repeated_name is not None:
            groups[node.values.get("mesh"), node.repeated_name].append(node)
    names: dict[NodeKey, str] = {}
    for (mesh, _), group in groups.items():
        stored = {find_stored_address(node): node.values["name"] for node in reversed(group)}
        addresses = Counter(node.values.get("ip_address") for node in group)
        kept = {address: name for address, name in stored.items() if address and addresses[address] == 1}
        used = {*kept.values()}
        free = (node.values["name"] for node in group if node.values["name"] not in used)
        for node in group:
            names[mesh, node.values["name"]] = kept.get(node.values.get("ip_address", "")) or next(free)
    return names
