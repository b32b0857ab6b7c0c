"""Tell nodes with the same name apart by suffixes such as ` (2)`, and find them again in a later import."""

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from itertools import count
from typing import Any, NamedTuple

from mesh_storage.models.base import NAME_LENGTH
from mesh_storage.topology.records import Record

type NodeKey = tuple[Any, str]
"""The name of a node's mesh, and the node's name."""
_SUFFIX = re.compile(r" \(([1-9][0-9]{0,6})\)$")
_STEM_LENGTH = NAME_LENGTH - len(" (1234567)")
"""The length of the part of a name that no suffix replaces."""


class SuffixMatch(NamedTuple):
    """How the nodes that share a name correspond to the stored ones."""

    renamed: dict[NodeKey, str]
    """The stored name of each node whose suffix in the file has to be replaced."""
    uncertain: dict[NodeKey, str]
    """The shared name of each node that only its position pairs with a stored one. An edit may have moved it."""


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
) -> SuffixMatch:
    """Let each node keep the suffix under which its address is stored, and find those that no address identifies."""
    groups = defaultdict[NodeKey, list[Record]](list)
    for node in nodes:
        if (name := _find_shared_name(node, siblings)) is not None:
            groups[node.values.get("mesh"), name].append(node)
    match = SuffixMatch({}, {})
    if not groups:
        return match
    taken = {(node.values.get("mesh"), node.values["name"]) for node in nodes}
    for (mesh, name), group in groups.items():
        wanted = {node.values["name"]: node.values.get("ip_address") for node in group}
        unlisted = [sibling for sibling in siblings.get(name, ()) if (mesh, sibling) not in taken]
        stored = {candidate: find_stored_address(group[0], candidate) for candidate in (*wanted, *unlisted)}
        if _is_named_exactly(group[0]):
            # An earlier, lenient import may have stored this row with a suffix.
            if wanted[name] is not None and wanted[name] != stored[name] and wanted[name] in stored.values():
                match.uncertain[mesh, name] = name
            continue
        final_names = _match_addresses(wanted, stored)
        match.renamed.update({(mesh, old): new for old, new in final_names.items()})
        match.uncertain.update({(mesh, row): name for row in _list_uncertain(wanted, stored, final_names)})
    return match


def _find_shared_name(node: Record, siblings: dict[str, list[str]]) -> str | None:
    """Return the name that a node shares with others, in the file or since an earlier import."""
    name = node.values["name"]
    if node.repeated_name is None:
        return name if name in siblings else None
    # The caller of `import_topology` may have given the node another name.
    is_renamed = name not in (node.repeated_name, _add_suffix(node.repeated_name, _read_suffix(name)))
    return None if is_renamed else node.repeated_name


def _is_named_exactly(node: Record) -> bool:
    """Return whether a row's name is meant as a key, unlike a graph's label or a console server's address."""
    return not (node.is_lenient or node.is_in_graph or node.repeated_name or node.has_address_as_name)


def _list_uncertain(
    wanted: dict[str, str | None], stored: dict[str, str | None], final_names: dict[str, str]
) -> list[str]:
    """Return the names of a group's rows that could be more than one node."""
    in_file = Counter(wanted.values())
    in_database = Counter(stored.values())
    identifying = {address for address in in_file if address and in_database[address] == in_file[address] == 1}
    rows = [name for name, address in wanted.items() if address not in identifying]
    candidates = [name for name, address in stored.items() if address is not None and address not in identifying]
    # If one row remains, and the only remaining node has its name, they match like any unique name.
    is_unique = len(rows) == 1 and candidates == [final_names[rows[0]]]
    return rows if candidates and not is_unique else []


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
