"""Read and write a topology as a JSON object with the lists `meshes`, `nodes` and `routes`."""

from __future__ import annotations

import json
from decimal import Decimal
from typing import Any, cast

from mesh_storage.topology.collector import Collector
from mesh_storage.topology.columns import column_of, quoted
from mesh_storage.topology.records import KINDS, Problem, Topology, unreadable

_SHAPE = 'the file must contain an object with the lists "meshes", "nodes" or "routes"'


def read(text: str, collector: Collector) -> None:
    """Add the contents of a JSON file to `collector`. A list at the top level contains either nodes or routes."""
    source = collector.topology.source
    try:
        document: Any = json.loads(text, parse_float=Decimal)
    except (ValueError, ArithmeticError, RecursionError) as error:
        raise unreadable(source, f"the file is not valid JSON: {error}") from None
    lists = _by_kind(document)
    if lists.keys().isdisjoint(KINDS) or not all(isinstance(lists.get(kind, []), list) for kind in KINDS):
        raise unreadable(source, _SHAPE)
    collector.topology.warnings += [
        f"unknown key {quoted(key)} is ignored; {_SHAPE}" for key in lists if key not in KINDS
    ]
    for kind in KINDS:
        for number, row in enumerate(lists.get(kind, ()), 1):
            if isinstance(row, dict):
                collector.add_mapping(kind, f"item {number} of {kind}", cast("dict[str, Any]", row))
            else:
                collector.problems.append(Problem(f"item {number} of {kind}", "1", "the item must be an object"))


def _by_kind(document: Any) -> dict[str, Any]:
    if not issubclass(document.__class__, list):
        return document if issubclass(document.__class__, dict) else {}
    keys: Any = document[0] if document and issubclass(document[0].__class__, dict) else ()
    has_target = any((column := column_of("routes", key)) and column.name == "target" for key in keys)
    return {"routes" if has_target else "nodes": document}


def exact(value: Any) -> Any:
    """Return a `Decimal` as an int or a float if that loses no digits, and otherwise as a string."""
    if not isinstance(value, Decimal):
        return value
    if value == value.to_integral_value() and abs(value) < 2**53:
        return int(value)
    return float(value) if Decimal(repr(float(value))) == value else str(value)


def write(topology: Topology) -> str:
    """Return the JSON text, with one record per line so that two exports can be compared."""
    encode = json.JSONEncoder(default=exact).encode
    lists = {kind: ",".join(f"\n    {encode(each.values)}" for each in getattr(topology, kind)) for kind in KINDS}
    return "{\n" + ",\n".join(f'  "{kind}": [{rows}\n  ]' for kind, rows in lists.items()) + "\n}\n"
