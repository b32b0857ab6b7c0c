"""Write a topology as GraphML, one element at a time."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from decimal import Decimal
from html import escape

from mesh_storage.errors import InvalidInputError
from mesh_storage.topology.columns import ATTRIBUTES, COLUMNS
from mesh_storage.topology.records import ENDS, Record, Topology
from mesh_storage.topology.tables import drain

MESHES = "mesh_storage_meshes"
NULLS = "null_attributes"
"""GraphML has neither lists nor null values. These attributes hold the meshes as JSON, and the names of null values."""
_NOT_IN_XML = re.compile("[\x00-\x08\x0b\x0c\x0e-\x1f\ufffe\uffff]")
_TYPES: dict[type, str] = {bool: "boolean", int: "long", Decimal: "double"}
_KEYS: dict[tuple[str, str], type] = {
    ("graph", MESHES): str,
    ("node", "label"): str,
    **{("node", name): column.kind for name, column in COLUMNS["nodes"].items()},
    ("node", NULLS): str,
    **{("edge", name): column.kind for name, column in ATTRIBUTES["routes"].items()},
    ("edge", NULLS): str,
}
_KEY_IDS = {key: f"d{number}" for number, key in enumerate(_KEYS)}


def write(topology: Topology) -> Iterator[str]:
    """Yield the lines of a directed multigraph, and empty `topology`. The ends of each route must name their meshes."""
    yield '<?xml version="1.0" encoding="utf-8"?>\n<graphml xmlns="http://graphml.graphdrawing.org/xmlns">\n'
    for (tag, name), kind in _KEYS.items():
        type_name = _TYPES.get(kind, "string")
        yield f'  <key id="{_KEY_IDS[tag, name]}" for="{tag}" attr.name="{name}" attr.type="{type_name}"/>\n'
    meshes = Record("the graph", {MESHES: {"meshes": [mesh.values for mesh in topology.meshes]}})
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
