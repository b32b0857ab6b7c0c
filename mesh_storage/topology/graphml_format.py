"""Read and write a topology as GraphML, with networkx."""

from __future__ import annotations

import io
import json
import re
import warnings
from collections import Counter
from contextlib import suppress
from importlib import import_module
from typing import Any
from xml.etree.ElementTree import Element, ParseError
from xml.parsers import expat

from mesh_storage.errors import ConfigurationError, InvalidInputError
from mesh_storage.models.column_types import NAME_LENGTH
from mesh_storage.topology import json_format
from mesh_storage.topology.collector import Collector
from mesh_storage.topology.columns import COLUMNS, quoted
from mesh_storage.topology.records import Kind, Record, Topology, unreadable

_MESHES, _NULLS = "mesh_storage_meshes", "null_attributes"
"""GraphML has neither lists nor null values. These attributes hold the meshes as JSON, and the names of null values."""
_NOT_IN_XML = re.compile("[\x00-\x08\x0b\x0c\x0e-\x1f\ufffe\uffff]")
_MAX_LISTED = 30


def _networkx() -> Any:
    try:
        return import_module("networkx")
    except ImportError as error:
        raise ConfigurationError("GraphML requires the graphml extra: install mesh-storage[graphml]") from error


class _RootElementError(Exception):
    """Stops the parser at the root element, after which no entity can be declared."""


def _reject_entities(source: str, data: bytes) -> None:
    def reject(*_: object) -> None:
        raise unreadable(source, "the file declares XML entities, which could expand without limit; remove the DOCTYPE")

    def stop(*_: object) -> None:
        raise _RootElementError

    parser = expat.ParserCreate()
    parser.EntityDeclHandler = parser.AttlistDeclHandler = reject
    parser.StartElementHandler = stop
    with suppress(_RootElementError):
        parser.Parse(data, True)


def _parse(source: str, data: bytes) -> tuple[Any, list[tuple[str, str]]]:
    """Return the graph, and the ends of its edges in file order. An edge's key is its position in that list."""
    networkx, ends = _networkx(), list[tuple[str, str]]()
    reader = networkx.GraphMLReader(force_multigraph=True)
    add_edge, find_keys = reader.add_edge, reader.find_graphml_keys

    def find_keys_without_empty_defaults(root: Element) -> Any:
        for key in root.iterfind("{*}key"):  # networkx would read an empty default as the string "None".
            key[:] = [each for each in key if each.text]
        return find_keys(root)

    def add_numbered_edge(graph: Any, element: Element, keys: Any) -> None:
        element.set("id", str(len(ends)))  # networkx would merge parallel edges that have the same id or key.
        ends.append((element.attrib["source"], element.attrib["target"]))
        add_edge(graph, element, keys)

    reader.add_edge, reader.find_graphml_keys = add_numbered_edge, find_keys_without_empty_defaults
    try:
        _reject_entities(source, data)
        with warnings.catch_warnings(action="ignore"):
            graphs = [*reader(string=data)] or [*reader(string=_with_namespace(data, reader.NS_GRAPHML))]
    except InvalidInputError:
        raise
    except (expat.ExpatError, ParseError) as error:
        raise unreadable(source, f"the file is not well-formed XML: {error}") from None
    except (networkx.NetworkXError, ValueError, LookupError, TypeError, AttributeError, RecursionError) as error:
        raise unreadable(source, f"the file is not valid GraphML: {error}") from None
    if len(graphs) != 1:
        raise unreadable(source, f"the file must contain one GraphML graph, but contains {len(graphs)}")
    ids = [each.get("id") for each in reader.xml.iterfind(".//{*}graph/{*}node")]
    if len({*ids}) < len(ids) or not all(each in graphs[0] for each in ids):
        raise unreadable(source, "a node is in a nested graph, or has no unique id; give each top-level node an id")
    if not all(isinstance(graphs[0].graph[name], dict) for name in ("node_default", "edge_default")):
        raise unreadable(source, "networkx reserves the attribute names node_default and edge_default; rename them")
    return graphs[0], ends


def _with_namespace(data: bytes, namespace: str) -> bytes:
    return data.replace(b"<graphml>", b'<graphml xmlns="%s">' % namespace.encode(), 1)


def read(data: bytes, collector: Collector) -> None:
    """Add every node and every edge of a GraphML file to `collector`."""
    graph, ends = _parse(collector.topology.source, data.lstrip(b" \t\r\n"))
    collector.topology.address_defaults_to_name = True
    if _MESHES in graph.graph:
        json_format.read(str(graph.graph[_MESHES]), collector)
    ignored: dict[str, None] = {}
    nodes = {key: graph.graph["node_default"] | attributes for key, attributes in graph.nodes(data=True)}
    names = _unique_names(nodes, collector.topology)
    for key, attributes in nodes.items():
        ignored |= _add(collector, "nodes", f"node {quoted(key)}", attributes, {"name": names[key]})
    undirected = {} if graph.is_directed() else {"bidirectional": True}
    for number, (source, target) in enumerate(ends):
        known = {"source": names[source], "target": names[target]}
        for end, key in (("source_mesh", source), ("target_mesh", target)):
            if nodes[key].get("mesh") or "mesh" in str(nodes[key].get(_NULLS)):
                known[end] = nodes[key].get("mesh") or None
        attributes = undirected | graph.graph["edge_default"] | graph.edges[source, target, number]
        ignored |= _add(collector, "routes", f"edge {number + 1}", attributes, known)
    if listed := [quoted(name) for name in ignored if name not in ("label", "id", "key", _NULLS)]:
        collector.topology.warnings.append(f"these attributes are ignored: {', '.join(listed[:_MAX_LISTED])}")


def _add(
    collector: Collector, kind: Kind, location: str, attributes: dict[str, Any], known: dict[str, Any]
) -> dict[str, None]:
    """Add a node or an edge, and return the names of its ignored attributes. `known` overrides `attributes`."""
    cells: dict[str, Any] = {}
    extra: dict[str, Any] = {}
    for name, value in (attributes | dict.fromkeys(str(attributes.get(_NULLS, "")).split())).items():
        # Only exact names count, because other programs write attributes such as `Version` with other meanings.
        if (column := COLUMNS[kind].get(name)) is None:
            extra[name] = value
        elif value != "" or isinstance(column.default, str):
            cells[name] = value
    collector.add(kind, location, [(COLUMNS[kind][name], value) for name, value in (cells | known).items()], extra)
    return dict.fromkeys(extra)


def _unique_names(nodes: dict[str, dict[str, Any]], topology: Topology) -> dict[str, Any]:
    """Return each node's name, label or id, with a number appended to a name that an earlier node of its mesh has."""
    names = {
        key: str(each.get("name") or "") or str(each.get("label") or "").strip() or key for key, each in nodes.items()
    }
    taken = {(nodes[key].get("mesh"), name) for key, name in names.items()}
    counts = Counter[tuple[Any, str]]()
    for key, name in names.items():
        mesh, unique = nodes[key].get("mesh"), name
        counts[mesh, name] += 1
        while counts[mesh, name] > 1:
            suffix = f" ({counts[mesh, name]})"
            if (mesh, unique := name[: NAME_LENGTH - len(suffix)] + suffix) not in taken:
                taken.add((mesh, unique))
                topology.warnings.append(f"node {quoted(key)} is named {quoted(unique)}, because its name was taken")
                break
            counts[mesh, name] += 1
        names[key] = unique
    return names


def write(topology: Topology) -> str:
    """Return the GraphML text of a directed multigraph. The ends of each route must name their meshes."""
    networkx = _networkx()
    graph = networkx.MultiDiGraph(**{_MESHES: json.dumps({"meshes": [each.values for each in topology.meshes]})})
    keys = {(each.values["mesh"], each.values["name"]): f"n{number}" for number, each in enumerate(topology.nodes)}
    for key, record in zip(keys.values(), topology.nodes, strict=True):
        graph.add_node(key, label=record.values["name"], **_attributes(record))
    for number, record in enumerate(topology.routes):
        ends = [keys[record.values.pop(f"{end}_mesh"), record.values.pop(end)] for end in ("source", "target")]
        graph.add_edge(*ends, key=f"e{number}", **_attributes(record))
    output = io.BytesIO()
    networkx.write_graphml_xml(graph, output, named_key_ids=False, infer_numeric_types=True)
    return output.getvalue().decode().replace("\r", "&#13;")  # An XML parser would turn a literal CR into LF.


def _attributes(record: Record) -> dict[str, Any]:
    attributes = {name: json_format.exact(value) for name, value in record.values.items() if value is not None}
    for name, value in attributes.items():
        if isinstance(value, str) and _NOT_IN_XML.search(value):
            raise InvalidInputError(
                f"the {name} of {record.location} contains a control character, which GraphML cannot represent; export "
                "JSON or CSV instead",
                field="format",
            )
    nulls = " ".join(name for name, value in record.values.items() if value is None)
    return attributes | ({_NULLS: nulls} if nulls else {})
