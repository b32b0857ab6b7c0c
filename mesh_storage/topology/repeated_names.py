"""Give nodes that share a name a suffix, and keep each node's suffix from one import to the next."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from itertools import count
from typing import Any

from mesh_storage.models.column_types import NAME_LENGTH
from mesh_storage.topology.records import Record

NodeKey = tuple[Any, str]
"""The name of a node's mesh, and the node's name."""
_SUFFIX = re.compile(r" \(([1-9][0-9]{0,6})\)$")
_STEM_LENGTH = NAME_LENGTH - len(" (1234567)")
"""The length of the part of a name that no suffix replaces."""


def _add_suffix(name: str, number: int) -> str:
    suffix = f" ({number})"
    return name[: NAME_LENGTH - len(suffix)] + suffix


def _read_suffix(name: str) -> int:
    match = _SUFFIX.search(name)
    return int(match[1]) if match else 0


def add_suffixes(nodes: list[Record]) -> list[str]:
    """Number the nodes of a mesh that share a name, by id and then in file order. Return the new names."""
    taken = Counter((node.values.get("mesh"), node.values["name"]) for node in nodes)
    groups = defaultdict[NodeKey, list[Record]](list)
    for node in nodes:
        if taken[key := (node.values.get("mesh"), node.values["name"])] > 1:
            groups[key].append(node)
    renamed: list[str] = []
    for (mesh, name), group in groups.items():
        group.sort(key=lambda node: (len(node.id or ""), node.id or ""))
        candidates = (_add_suffix(name, number) for number in count(2))
        for node in group:
            node.repeated_name = name
            if node is not group[0]:
                unique = next(candidate for candidate in candidates if (mesh, candidate) not in taken)
                taken[mesh, unique] = 1
                node.values["name"] = unique
                renamed.append(unique)
    return renamed


def find_siblings(names: Iterable[str], stored_names: Iterable[str]) -> dict[str, list[str]]:
    """Return the stored names that are one of `names` with a suffix, by that name."""
    by_stem = defaultdict[str, list[str]](list)
    for stored in stored_names:
        if _read_suffix(stored) > 1:
            by_stem[_SUFFIX.sub("", stored)[:_STEM_LENGTH]].append(stored)
    return {
        name: [stored for stored in similar if stored == _add_suffix(name, _read_suffix(stored))]
        for name in names
        if (similar := by_stem.get(name[:_STEM_LENGTH]))
    }


def match_suffixes(
    nodes: list[Record], siblings: dict[str, list[str]], find_stored_address: Callable[[Record, str], str | None]
) -> dict[NodeKey, str]:
    """Return the names to replace, so that a node keeps the suffix under which its address is stored."""
    groups = defaultdict[NodeKey, list[Record]](list)
    for node in nodes:
        if node.repeated_name is not None or (node.is_lenient and node.values["name"] in siblings):
            groups[node.values.get("mesh"), node.repeated_name or node.values["name"]].append(node)
    if not groups:
        return {}
    taken = {(node.values.get("mesh"), node.values["name"]) for node in nodes}
    names: dict[NodeKey, str] = {}
    for (mesh, name), group in groups.items():
        wanted = {node.values["name"]: node.values.get("ip_address") for node in group}
        unlisted = [sibling for sibling in siblings.get(name, ()) if (mesh, sibling) not in taken]
        stored = {candidate: find_stored_address(group[0], candidate) for candidate in (*wanted, *unlisted)}
        names |= {(mesh, old): new for old, new in _match_addresses(wanted, stored).items()}
    return names


def _match_addresses(wanted: dict[str, str | None], stored: dict[str, str | None]) -> dict[str, str]:
    """Return the final name for each name of a group. Both arguments map names to addresses."""
    rows = _group_by_address(wanted)
    kept: dict[str | None, list[str]] = {
        address: names[: len(rows.get(address, ()))] for address, names in _group_by_address(stored).items() if address
    }
    used = {name for names in kept.values() for name in names}
    free = (name for name in sorted(wanted, key=_read_suffix) if name not in used)
    unmatched = [name for address, names in rows.items() for name in names[len(kept.get(address, ())) :]]
    for name in sorted(unmatched, key=_read_suffix):
        kept.setdefault(wanted[name], []).append(next(free))
    # Rows with the same address take their names in order, so that the next import pairs them in the same way.
    return {
        old: new
        for address, names in rows.items()
        for old, new in zip(names, sorted(kept[address], key=_read_suffix), strict=True)
    }


def _group_by_address(addresses: dict[str, str | None]) -> dict[str | None, list[str]]:
    groups: dict[str | None, list[str]] = {}
    for name in sorted(addresses, key=_read_suffix):
        groups.setdefault(addresses[name], []).append(name)
    return groups
