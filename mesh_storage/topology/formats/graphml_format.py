"""Read and write GraphML as a stream, keeping only the attributes of its nodes and edges."""

import json
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from decimal import Decimal
from functools import lru_cache
from html import escape
from typing import Any
from xml.parsers import expat

from mesh_storage.errors import InvalidInputError
from mesh_storage.topology.columns import ATTRIBUTES, COLUMNS, mentions_address, quoted
from mesh_storage.topology.formats import json_format
from mesh_storage.topology.records import (
    ENDS,
    FURTHER_LABEL,
    Kind,
    Layout,
    Options,
    Problem,
    Record,
    Row,
    Table,
    Topology,
    check_value_count,
    drain,
    sample_columns,
    unreadable,
)

_MAX_DEPTH = 200
_FLAGS = {"true": True, "1": True, "false": False, "0": False}
_STRUCTURE = frozenset({"graph", "node", "edge", "key", "port", "hyperedge"})

_MESHES = "mesh_storage_meshes"
NULLS = "null_attributes"
"""GraphML has neither lists nor null values. These attributes hold the meshes as JSON, and the names of null values."""
_NOT_IN_XML = re.compile("[\x00-\x08\x0b\x0c\x0e-\x1f\ufffe\uffff]")
_TYPES: dict[type, str] = {bool: "boolean", int: "long", Decimal: "double"}
_KEYS: dict[tuple[str, str], type] = {
    ("graph", _MESHES): str,
    ("node", "label"): str,
    **{("node", name): column.kind for name, column in COLUMNS["nodes"].items()},
    ("node", NULLS): str,
    **{("edge", name): column.kind for name, column in ATTRIBUTES["routes"].items()},
    ("edge", NULLS): str,
}
_KEY_IDS = {key: f"d{number}" for number, key in enumerate(_KEYS)}


@dataclass(slots=True)
class _Element:
    """An open element of the graph's structure."""

    tag: str
    attributes: dict[str, str]
    cells: dict[str, Any] = field(default_factory=dict[str, Any])
    labels: list[str] = field(default_factory=list[str])
    """The texts that a drawing shows on the element."""
    is_drawn: bool = False
    arrows: tuple[bool, bool] | None = None
    """Whether yEd draws an arrow at the source and at the target."""


def read(chunks: Iterable[bytes], file: Topology) -> Iterator[Table]:
    """Yield the meshes, the nodes and the edges of a GraphML file."""
    graph = _GraphParser(file.source)
    graph.parse(chunks)
    if graph.meshes is not None:
        yield from json_format.read(str(graph.meshes), file, Options())
    if graph.frame_count:
        file.warnings.append(f"group frames are not imported as nodes ({graph.frame_count:,})")
    for kind, rows in graph.rows.items():
        yield Table(kind, sample_columns(rows), drain(rows), layout=Layout.GRAPHML, is_graph=True)


class _GraphParser:
    def __init__(self, source: str) -> None:
        self.rows: dict[Kind, list[Row | Problem]] = {"nodes": [], "routes": []}
        self.meshes: Any = None
        self.frame_count = 0
        self._source = source
        self._graph_count = 0
        self._value_count = 0
        self._size = 0
        self._ids: set[str] = set()
        self._keys: dict[tuple[str, str], tuple[str, str]] = {}
        """The name and the type of each key, by the element that it is for and its id."""
        self._defaults: dict[str, dict[str, Any]] = {"node": {}, "edge": {}}
        self._open = [_Element("", {})]
        self._depth = 0
        self._data_depth = 0
        """The depth of the open `data` or `default` element, or 0."""
        self._data_key: str | None = None
        self._texts: list[list[str]] = [[]]
        self._convert = lru_cache(maxsize=4096)(_convert_text)  # Repeated values share one object.

    def parse(self, chunks: Iterable[bytes]) -> None:
        parser = expat.ParserCreate()
        parser.buffer_text = True
        parser.EntityDeclHandler = parser.AttlistDeclHandler = self._reject_entities
        parser.StartElementHandler = self._start
        parser.EndElementHandler = self._end
        parser.CharacterDataHandler = self._add_text
        try:
            for number, chunk in enumerate(chunks):
                self._size += len(chunk)
                parser.Parse(chunk if number else chunk.lstrip(b" \t\r\n"), False)
            parser.Parse(b"", True)
        except InvalidInputError:
            raise
        except (expat.ExpatError, ValueError, LookupError) as error:
            raise unreadable(self._source, f"the file is not well-formed XML: {error}") from None
        if self._graph_count != 1:
            raise unreadable(self._source, f"the file must contain one GraphML graph, but contains {self._graph_count}")

    def _reject_entities(self, *_: object) -> None:
        cause = "the file declares XML entities, which could expand without limit; remove the DOCTYPE"
        raise unreadable(self._source, cause)

    def _add_text(self, text: str) -> None:
        if self._data_depth:
            self._texts[-1].append(text)

    def _start(self, name: str, attributes: dict[str, str]) -> None:
        tag = name.rpartition(":")[2]
        parent = self._open[-1]
        self._depth += 1
        self._texts.append([])
        if self._depth > _MAX_DEPTH:
            raise unreadable(self._source, f"the file nests more than {_MAX_DEPTH} elements")
        if self._data_depth:
            self._data_key = None  # The element contains a drawing instead of a value.
            parent.is_drawn = True
            if tag == "Arrows":
                parent.arrows = attributes.get("source", "none") != "none", attributes.get("target", "none") != "none"
            elif tag == "Label":
                self._texts[-1].append(attributes.get("Text", ""))
        elif tag in ("data", "default"):
            self._data_depth = self._depth
            self._data_key = attributes.get("key", "")
        elif tag in _STRUCTURE:
            self._check_structure(tag, parent)
            self._open.append(_Element(tag, attributes))

    def _check_structure(self, tag: str, parent: _Element) -> None:
        if tag == "hyperedge":
            raise unreadable(self._source, "the file has a hyperedge, but a route has two ends; replace it with edges")
        if tag == "graph" and not parent.tag:
            self._graph_count += 1
        elif tag == "graph" and "yfiles.foldertype" not in parent.attributes:
            name = quoted(parent.attributes.get("id"))
            cause = f"{parent.tag} {name} has a nested graph, but is not a yEd group; move its nodes to the top level"
            raise unreadable(self._source, cause)

    def _end(self, name: str) -> None:
        tag = name.rpartition(":")[2]
        text = "".join(self._texts.pop())
        element = self._open[-1]
        if self._depth == self._data_depth:
            self._data_depth = 0
            if (key := self._data_key) is not None:
                header, type_name = self._keys.get((element.tag, key)) or self._keys.get(("", key), (key, "string"))
                element.cells[header] = self._convert(header, type_name, text)
        elif self._data_depth:
            if tag in ("NodeLabel", "EdgeLabel", "Label", "Label.Text") and text.strip():
                element.labels.append(" ".join(text.split()))
        elif tag in _STRUCTURE:
            self._close(self._open.pop())
        self._depth -= 1

    def _close(self, element: _Element) -> None:
        if element.tag == "key":
            self._add_key(element)
        elif element.tag == "node":
            self._add_node(element)
        elif element.tag == "edge":
            self._add_edge(element)
        elif element.tag == "graph":
            self.meshes = element.cells.get(_MESHES)

    def _add_key(self, key: _Element) -> None:
        key_id = key.attributes.get("id", "")
        header = key.attributes.get("attr.name", key_id)
        type_name = key.attributes.get("attr.type", "string")
        scope = key.attributes.get("for", "all")
        self._keys[scope, key_id] = self._keys["", key_id] = header, type_name
        for tag, defaults in self._defaults.items():
            if scope in (tag, "all") and key.cells.get(""):
                defaults[header] = self._convert(header, type_name, key.cells[""])

    def _collect_cells(self, kind: Kind, element: _Element) -> dict[str, Any]:
        cells = {
            header: value
            for header, value in (self._defaults[element.tag] | element.cells).items()
            if value != "" or header not in COLUMNS[kind] or isinstance(COLUMNS[kind][header].default, str)
        }
        if element.labels and not cells.get("label"):
            cells["label"] = element.labels[0]
        if kind == "nodes":
            further = [label for label in element.labels if label != cells["label"] and mentions_address(label)]
            if further:
                cells.setdefault(FURTHER_LABEL, ", ".join(further))
        cells.update(dict.fromkeys(str(cells.pop(NULLS, "")).split()))
        self._value_count += len(cells)
        check_value_count(self._source, "GraphML", self._value_count, self._size)  # Defaults take no space.
        return cells

    def _add_node(self, node: _Element) -> None:
        node_id = node.attributes.get("id")
        if node_id is None or node_id in self._ids:
            raise unreadable(self._source, f"node {len(self._ids) + 1} has no unique id; give each node its own id")
        self._ids.add(node_id)
        if node.attributes.get("yfiles.foldertype") in ("group", "folder"):
            self.frame_count += 1
        else:
            cells = self._collect_cells("nodes", node)
            self.rows["nodes"].append(Row(f"node {quoted(node_id)}", cells, node_id, is_drawn=node.is_drawn))

    def _add_edge(self, edge: _Element) -> None:
        source = edge.attributes.get("source")
        target = edge.attributes.get("target")
        default = self._open[-1].attributes.get("edgedefault") == "directed"
        is_directed = _FLAGS.get(edge.attributes.get("directed", "").lower(), default)
        if is_directed and edge.arrows is not None:  # yEd declares every graph as directed.
            is_directed = edge.arrows[0] != edge.arrows[1]
            if edge.arrows == (True, False):
                source, target = target, source
        cells = self._collect_cells("routes", edge) | {"source": source, "target": target}
        rows = self.rows["routes"]
        rows.append(Row(f"edge {len(rows) + 1}", cells, bidirectional=not is_directed))


def _convert_text(header: str, type_name: str, text: str) -> Any:
    """Convert text to its declared type. Invalid text is kept, because it matters only if it is imported."""
    with suppress(ValueError, ArithmeticError):
        if type_name in ("int", "long", "integer"):
            return int(text)
        if type_name in ("float", "double"):
            number = float(text)
            return Decimal(text) if header in COLUMNS["routes"] else number
    return _FLAGS.get(text.strip().lower(), text) if type_name == "boolean" else text


def write(topology: Topology) -> Iterator[str]:
    """Yield the lines of a directed multigraph, and empty `topology`. The ends of each route must name their meshes."""
    yield '<?xml version="1.0" encoding="utf-8"?>\n<graphml xmlns="http://graphml.graphdrawing.org/xmlns">\n'
    for (tag, name), kind in _KEYS.items():
        type_name = _TYPES.get(kind, "string")
        yield f'  <key id="{_KEY_IDS[tag, name]}" for="{tag}" attr.name="{name}" attr.type="{type_name}"/>\n'
    meshes = Record("the graph", {_MESHES: {"meshes": [mesh.values for mesh in topology.meshes]}})
    yield f'  <graph edgedefault="directed">\n    {_format_data("graph", meshes)}\n'
    numbers: dict[tuple[str | None, str], int] = {}
    for number, node in enumerate(drain(topology.nodes)):
        numbers[node.values["mesh"], node.values["name"]] = number
        node.values["label"] = node.values["name"]
        yield f'    <node id="n{number}">{_format_data("node", node)}</node>\n'
    for number, route in enumerate(drain(topology.routes)):
        source, target = (numbers[route.values.pop(f"{end}_mesh"), route.values.pop(end)] for end in ENDS)
        yield f'    <edge id="e{number}" source="n{source}" target="n{target}">{_format_data("edge", route)}</edge>\n'
    yield "  </graph>\n</graphml>\n"


def _format_data(tag: str, record: Record) -> str:
    nulls = " ".join(name for name, value in record.values.items() if value is None)
    parts: list[str] = []
    for name, value in (record.values | {NULLS: nulls or None}).items():
        if value is None:
            continue
        text = str(value) if isinstance(value, (str, Decimal)) else json.dumps(value)
        if _NOT_IN_XML.search(text):
            raise InvalidInputError(
                f"the {name} of {record.location} contains a control character, which GraphML cannot represent; export "
                "JSON or CSV instead",
                field="format",
            )
        parts.append(f'<data key="{_KEY_IDS[tag, name]}">{escape(text, quote=False)}</data>')
    return "".join(parts).replace("\r", "&#13;")  # An XML parser would turn a literal CR into LF.
