"""Read our own JSON, node-link JSON and lists of devices, and write our own JSON."""

import json
import re
from collections.abc import Iterator
from decimal import Decimal
from itertools import islice
from typing import Any, cast

from mesh_storage.topology.column_mapping import is_own_address
from mesh_storage.topology.columns import COMMON_VALUES, list_examples, normalized, parse_address, quoted
from mesh_storage.topology.grids import find_column, is_complete, parse_header
from mesh_storage.topology.records import (
    CONVERT,
    CONVERT_TEXT,
    ENDS,
    KINDS,
    MAX_JSON_COLUMNS,
    SAMPLE_SIZE,
    Kind,
    Layout,
    Options,
    Problem,
    Row,
    Table,
    Topology,
    check_value_count,
    drain,
    sample_columns,
    unreadable,
)

_SHAPE = 'the file must contain an object with the lists "meshes", "nodes", "routes", "links" or "devices"'
_STRING = re.compile(r'"[^"\\]*+(?:\\.[^"\\]*+)*+"?')
_RESULTS = ("results", "result")
_LINK_NAMES = COMMON_VALUES | {"name", "displayname", "visiblename", "sharedname", "caption"}
"""The headers for a node's name that a link may also have."""
_LISTS: dict[Kind, tuple[str, ...]] = {
    "meshes": ("meshes",),
    "nodes": ("nodes", "devices", "vertices", "hosts", "machines", *_RESULTS),
    "routes": ("routes", "links", "edges", "connections"),
}
_ROLES = frozenset({"switches", "routers", "gateways", "firewalls", "servers", "accesspoints"})
"""The keys under which some files list a part of their nodes."""
_ITEM_WRAPPERS = ("data", "properties", "attributes", "nodeinfo", "network")
_WRAPPERS = (*_ITEM_WRAPPERS, "elements", "graph", "topology", "zabbix_export")
"""The keys of objects whose members are read as members of the enclosing object."""


def read(text: str, file: Topology, options: Options) -> Iterator[Table]:
    """Yield the tables of a JSON file. A list at the top level contains either nodes or routes."""
    # A list or an object needs the memory of two values.
    check_value_count(file.source, "JSON", sum(map(_STRING.sub("", text).count, ",[[{{")), len(text))
    repeated: dict[str, None] = {}
    document = _parse(text, file.source, options, repeated)
    del text
    keys = _find_lists(document, file.source, options)
    further = _find_further_lists(document, keys, options)
    is_foreign = any(kind != key for kind, key in keys.items())
    is_node_link = keys.get("routes", "routes") != "routes" and keys["routes"].lower() in _LISTS["routes"]
    is_graph = is_node_link and "nodes" in keys
    unused = {key: value for key, value in document.items() if key not in keys.values() and key not in further}
    problems = [] if options.is_lenient else _list_losses(unused, repeated, options)
    if ignored := [key for key, value in unused.items() if not is_foreign or _has_objects(value)]:
        advice = "" if is_foreign else f"; {_SHAPE}"
        file.warnings.append(f"unknown keys are ignored: {list_examples(ignored, 20)}{advice}")
    bidirectional = document.get("directed") is not True if is_node_link else None
    layout = Layout.NODE_LINK if is_graph else Layout.INVENTORY if is_foreign else Layout.PLAIN
    layouts = {"nodes": Layout.NODE_LINK} if is_foreign and "routes" in keys else {}
    layouts |= {"nodes": Layout.KEYED} if isinstance(document.get(keys.get("nodes", "")), dict) else {}
    # Under other keys, links refer to ids, which an earlier import may have stored as the names of nodes.
    by_name = keys.get("routes", "").lower() in _RESULTS and not options.has_several_files
    kinds: dict[str, Kind] = {key: kind for kind, key in keys.items()}
    kinds.update(further)
    rows = {
        key: [*_read_rows(key, document.pop(key), layout, bidirectional=bidirectional, by_name=by_name)]
        for key in kinds
    }
    if is_graph and not further:
        _resolve_positions(rows[keys["nodes"]], rows[keys["routes"]])
    next(iter(rows.values())).extend(problems)
    for key, items in rows.items():
        if len(samples := sample_columns(items)) > MAX_JSON_COLUMNS:
            raise unreadable(file.source, f"the items have more than {MAX_JSON_COLUMNS:,} different keys; remove some")
        kind = kinds[key]
        is_response = key.lower() not in {*_LISTS[kind]} - {*_RESULTS}
        table_layout = layouts.get(kind, layout)
        yield Table(kind, samples, drain(items), layout=table_layout, is_response=is_response, is_graph=is_graph)


def _find_further_lists(document: dict[str, Any], keys: dict[Kind, str], options: Options) -> dict[str, Kind]:
    """Return the other lists whose key and items both show that they are nodes, such as `switches` next to `hosts`."""
    return {
        key: "nodes"
        for key, items in document.items()
        if key not in keys.values() and normalized(key) in _ROLES and _has_objects(items)
        if any(_find_item_kind(item, options, expects_nodes=True) == "nodes" for item in _sample_items(items))
    }


def _list_losses(unused: dict[str, Any], repeated: dict[str, None], options: Options) -> list[Problem]:
    """Return a problem for each part of the file that seems to describe the network, but would not be stored."""
    messages = dict.fromkeys(repeated, "an object has this key twice; remove one; --lenient reads only the last")
    known = {*_ROLES, *_LISTS["meshes"], *_LISTS["nodes"], *_LISTS["routes"]} - {*_RESULTS}
    for key, items in unused.items():
        is_list = bool(items) and (isinstance(items, list) or _has_objects(items))
        has_rows = is_list and any(_is_row(key, _unwrap({**item}), options) for item in _sample_items(items))
        is_nested = any(normalized(name) in known and _has_objects(inner) for name, inner in _as_object(items).items())
        if is_nested or has_rows or (is_list and normalized(key) in known):
            remedy = "move its items into the list that is imported, as objects; --lenient ignores it"
            messages[key] = f"this list seems to describe the network, but is not imported; {remedy}"
    return [Problem(f"key {quoted(key)}", "", message) for key, message in messages.items()]


def _is_row(key: str, item: dict[str, Any], options: Options) -> bool:
    """Return whether an item of the list under `key` seems to be a node or a link."""
    header = parse_header(0, [*item], options)
    if header and is_complete(header):
        return True
    return any(is_own_address(f"{key} {name}") and parse_address(value) for name, value in item.items())


def _sample_items(items: Any) -> Iterator[dict[str, Any]]:
    values = cast("list[object]", items) if isinstance(items, list) else _as_object(items).values()
    return map(_as_object, islice(values, SAMPLE_SIZE))


def _parse(text: str, source: str, options: Options, repeated: dict[str, None]) -> dict[str, Any]:
    """Return the file's top-level object. Add the keys to `repeated` whose first value a second one replaces."""

    def build_object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        members = dict(pairs)
        if len(members) < len(pairs):
            for key, value in pairs:
                is_read = isinstance(value, (dict, list)) or any(find_column(kind, key) for kind in KINDS)
                if is_read and members[key] != value:
                    repeated[key] = None
        return members

    try:
        document: Any = json.loads(text, parse_float=Decimal, object_pairs_hook=build_object)
    except (ValueError, ArithmeticError, RecursionError) as error:
        advice = "" if re.match(r"[\s\[]*{", text) else f"; {CONVERT_TEXT}"
        raise unreadable(source, f"the file is not valid JSON: {error}{advice}") from None
    if isinstance(document, list):
        return {_find_kind(document, options): document}
    members = _as_object(document)
    if {"Self", "Peer"} <= members.keys():  # `tailscale status --json` lists its own device separately.
        return {"devices": [members["Self"], *_as_object(members["Peer"]).values()]}
    for wrapper in _WRAPPERS:
        shadowed = (key for key, inner in _as_object(members.get(wrapper)).items() if members.get(key, inner) != inner)
        repeated.update(dict.fromkeys(key for key in shadowed if _has_objects(members[wrapper][key])))
    return _unwrap(members)


def _find_kind(items: Any, options: Options, *, expects_nodes: bool = False) -> Kind:
    """Return the kind that most of the first items describe, because any one of them may lack a key."""
    first = _sample_items(items)
    kinds = [kind for item in first if (kind := _find_item_kind(item, options, expects_nodes=expects_nodes))]
    return "routes" if kinds and kinds.count("routes") >= kinds.count("nodes") else "nodes"


def _find_item_kind(item: dict[str, Any], options: Options, *, expects_nodes: bool) -> Kind | None:
    header = parse_header(0, [*item], options)
    if header and header.kind == "routes" and not expects_nodes:
        return "routes"
    keys = [*(item if _has_own_keys(item) else _unwrap({**item}))]
    names = {normalized(key) for key in keys if find_column("nodes", key) == "name"}
    has_address = any(find_column("nodes", key) == "ip_address" for key in keys)
    is_node = names - _LINK_NAMES or (names and has_address)
    if is_node and not any(map(options.columns.get, ENDS)):  # A device may also have keys such as `from` and `to`.
        return "nodes"
    header = parse_header(0, keys, options)
    return header.kind if header else None


def _find_lists(document: dict[str, Any], source: str, options: Options) -> dict[Kind, str]:
    keys: dict[Kind, str] = {}
    spellings = {key.lower(): key for key in document}
    for kind, names in _LISTS.items():
        for key in filter(None, map(spellings.get, names)):
            if _has_objects(document[key]) or (key in (kind, "devices", "links") and isinstance(document[key], list)):
                keys.setdefault(kind, key)
            elif key == kind:
                raise unreadable(source, _SHAPE)
    if keys:
        for key in _find_further_lists(document, keys, options):
            keys.setdefault("nodes", key)
    key = keys.get("nodes", "")
    has_chosen_ends = keys.keys() == {"nodes"} and any(map(options.columns.get, ENDS))
    may_link = key.lower() in _RESULTS or has_chosen_ends
    if may_link and _find_kind(document[key], options, expects_nodes=True) == "routes":
        keys["routes"] = keys.pop("nodes")
    lists = [key for key, value in document.items() if key != "errors" and _has_objects(value) and type(value) is list]
    if not keys and len(lists) != 1:
        raise unreadable(source, f"{_SHAPE}, or only one list; {CONVERT}")
    return keys or {_find_kind(document[lists[0]], options): lists[0]}


def _as_object(value: Any) -> dict[str, Any]:
    return cast("dict[str, Any]", value) if isinstance(value, dict) else {}


def _has_objects(value: Any) -> bool:
    items = cast("list[object]", value) if isinstance(value, list) else _as_object(value).values()
    return bool(items) and all(isinstance(item, dict) for item in items)


def _has_own_keys(item: dict[str, Any]) -> bool:
    return {*ENDS} <= item.keys() or ("name" in item and not item.keys().isdisjoint(("ip_address", "port")))


def _unwrap(item: dict[str, Any]) -> dict[str, Any]:
    for key in _WRAPPERS:
        if isinstance(item.get(key), dict):
            item = item.pop(key) | item
    return item


def _read_rows(
    key: str, items: Any, layout: Layout, *, bidirectional: bool | None, by_name: bool
) -> Iterator[Row | Problem]:
    """Yield the items of a list, or of an object whose keys are their ids."""
    pairs: Any = _as_object(items).items() or ((None, item) for item in items)
    for number, (item_id, item) in enumerate(pairs, 1):
        location = f"item {number} of {key}"
        if not isinstance(item, dict):
            yield Problem(location, "1", "the item must be an object")
            continue
        members = _as_object(item)
        cells = members if layout is Layout.PLAIN and _has_own_keys(members) else _unwrap(members)
        for header, value in cells.items():
            if header != "labels" and (related := _as_object(value)):  # REST APIs nest a related object.
                end_keys = ("name",) if by_name and related.get("name") else ("id", "name")
                names = end_keys if header in ENDS else ("address", "value", "name")
                cells[header] = next((related[name] for name in names if name in related), value)
        if _has_objects(interfaces := cells.get("interfaces", ())):
            addresses = [address for interface in interfaces if (address := _as_object(interface).get("ip"))]
            cells.update({"interfaces.ip": addresses} if addresses else {})
        yield Row(location, cells, item_id, bidirectional)


def _resolve_positions(nodes: list[Row | Problem], links: list[Row | Problem]) -> None:
    """Replace the ends of links that are positions in the list of nodes, as D3 writes them, with ids."""
    cells = [link.cells for link in links if isinstance(link, Row)]
    if not cells or any(type(link.get(end)) is not int for link in cells for end in ENDS):
        return
    ids: dict[int, Any] = {}
    for position, node in enumerate(nodes):
        if isinstance(node, Row):
            members = {normalized(header): value for header, value in node.cells.items()}
            if (node_id := members.get("id", members.get("nodeid", node.id))) is None:
                nodes[position] = node._replace(id=str(position))
            else:
                ids[position] = node_id
    if {str(link[end]) for link in cells for end in ENDS}.isdisjoint(map(str, ids.values())) and all(
        isinstance(node_id, str) for node_id in ids.values()
    ):
        for link in cells:
            link.update({end: ids.get(link[end], link[end]) for end in ENDS})


def exact(value: Decimal) -> int | float | str:
    """Return a `Decimal` as an int or a float if that loses no digits, and otherwise as a string."""
    if value == value.to_integral_value() and abs(value) < 2**53:
        return int(value)
    return float(value) if Decimal(repr(float(value))) == value else str(value)


def write(topology: Topology) -> str:
    """Return the JSON text, with one record per line so that two exports can be compared."""
    encode = json.JSONEncoder(default=exact).encode
    lists = {kind: ",".join(f"\n    {encode(record.values)}" for record in getattr(topology, kind)) for kind in KINDS}
    return "{\n" + ",\n".join(f'  "{kind}": [{rows}\n  ]' for kind, rows in lists.items()) + "\n}\n"
