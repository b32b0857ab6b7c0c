"""Describe the rows and the objects of a Session as text that is the same in two processes."""

import json
import re
from typing import Any

from psycopg.pq.abc import PGconn
from sqlalchemy.orm import Session

from tools.sqlalchemy_suite.database import DUMP_ROWS
from tools.sqlalchemy_suite.records import Objects, Rows

_MAX_OBJECTS = 300
_PLAIN_MODULES = ("builtins", "decimal", "datetime", "uuid")
_VARYING = re.compile(
    r"20[2-9]\d-\d\d-\d\d[ T]\d\d:\d\d:\d\d[.\d]*"  # The current time in a row
    r"|datetime\(20[2-9]\d[\d, ]*"  # The current time in an attribute
    r"|0x[0-9a-f]{8,}"  # An address in memory
    r"|[0-9a-f]{32}|[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}"  # A UUID
)


def describe_rows(connection: PGconn) -> Rows | None:
    """Return the rows that a connection sees. This uses libpq, because neither kind of Session must notice it."""
    result = connection.exec_(DUMP_ROWS)
    if not result.ntuples:
        return None
    text = result.get_value(0, 0)
    assert text is not None
    rows: Rows = json.loads(_VARYING.sub("*", text.decode()))
    return {table: sorted(lines) for table, lines in rows.items()}  # The server has sorted them by their UUIDs.


def describe_objects(session: Session) -> Objects:
    """Return the loaded attributes of each persistent object, without loading any."""
    objects = {}
    for state in session.identity_map.all_states()[:_MAX_OBJECTS]:
        entity = state.obj()
        if entity is None:
            continue
        label = _describe_value(entity)
        if not _VARYING.search(label):  # The other process has no object with the same random key.
            mapped = {name: value for name, value in state.dict.items() if name in state.manager}
            objects[label] = {name: _describe_value(value) for name, value in mapped.items()}
    return objects


def _describe_value(value: Any) -> str:
    state = getattr(value, "__dict__", {}).get("_sa_instance_state")
    if state is not None:
        return f"{state.class_.__name__}{state.identity}"
    if isinstance(value, (list, set, tuple)):
        # A relationship without `order_by` is loaded in any order.
        members = sorted(_describe_value(member) for member in value)
        return f"[{', '.join(members)}]"
    if isinstance(value, dict):
        items = [f"{_describe_value(key)}: {_describe_value(member)}" for key, member in dict.items(value)]
        return _describe_value(items)
    if type(value).__module__ in _PLAIN_MODULES:
        return _VARYING.sub("*", repr(value))
    return type(value).__name__  # The `repr` of a test's own class could load attributes.
