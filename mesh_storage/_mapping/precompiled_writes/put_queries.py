"""Find and lock the stored rows of a `put` with precompiled queries, and work out what has to change in them."""

import re
from collections.abc import Sequence
from functools import cache
from typing import Any

import sqlalchemy as sa
from sqlalchemy.orm import InstanceState

from mesh_storage._mapping.column_codecs import NUMBER, internal, stored_type
from mesh_storage._mapping.column_values import Names, find_differences, preparer_of
from mesh_storage._mapping.criteria_cache import Bound
from mesh_storage._mapping.model_info import ModelInfo
from mesh_storage._mapping.precompiled_writes.plain_models import PlainModel
from mesh_storage._mapping.precompiled_writes.row_binding import Change, Values
from mesh_storage._mapping.precompiled_writes.statements import is_plain_json
from mesh_storage._mapping.table_sql import values_of
from mesh_storage._postgres import jsonb
from mesh_storage._postgres.statement import IDENTITIES, Row, Statement

_ARRAY_PLACEHOLDER = re.compile(rb"(?<!%%)(%%\(%b\d+\))s" % internal("key_").encode())
"""Matches a parameter that should have the binary format, in which an array is encoded four times as fast."""
_EXACT_CLASSES = {str, int, bool, bytes}


class Put:
    """The rows of one `put`. Its objects stay unchanged, so that a flush can still take over."""

    def __init__(
        self,
        plain: PlainModel,
        states: list[InstanceState[Any]],
        given: list[Values],
        stored: dict[int, Values],
        order: list[str],
    ) -> None:
        self._plain = plain
        self._preparer = preparer = preparer_of(plain.model)
        self._replaceable = plain.columns.writable - plain.columns.overwritten - set(plain.model.keys)
        self.stored = stored
        """The rows that exist, as they were before the call, by the positions of their objects."""
        self.omitted = preparer.list_all_omitted(states, given)
        self.new = [number for number in range(len(given)) if number not in stored]
        """The positions of the other objects, in the order in which they are inserted."""
        if not plain.model.refers_to_itself:
            self.new.sort(key=order.__getitem__)
        self.results = [stored.get(number) or row.copy() for number, row in enumerate(given)]
        """The values that each object will show."""
        self._replaced = {number: self._list_replaced(states[number], given[number]) for number in stored}
        self._changed: dict[int, Values] = {}

    def _list_replaced(self, state: InstanceState[Any], given: Values) -> Values:
        replaced = {name: value for name, value in given.items() if name in self._replaceable and value is not None}
        # Usually, all attributes but the instance state have passed the test above. The full rules are needed if one is
        # None or a key, or if `info` may record a default that only a listener has set.
        is_simple = len(replaced) == len(given) - 1 and "info" not in vars(state)
        return replaced if is_simple else self._preparer.replaced_values(state.obj())

    def list_new_rows(self) -> list[Values]:
        return [self.results[number] for number in self.new]

    def has_valid_json(self) -> bool:
        """Validate the JSON values for the stored rows before anything is inserted."""
        model = self._plain.model
        for name in model.documents:
            values = [row[name] for row in self._replaced.values() if row.get(name) is not None]
            if is_plain_json(model.columns[name], values) and not jsonb.are_valid(values):
                return False
        return True

    def compare_with_stored(self) -> list[Values]:
        """Record the changes for `plan_changes`, and return the stored rows that have any."""
        for number, replaced in self._replaced.items():
            if changed := find_changes(self._plain.model, replaced, self.stored[number]):
                self._changed[number] = changed
        return [self.stored[number] for number in self._changed]

    def plan_changes(self, locked: dict[int, Values]) -> list[Change] | None:
        """Return the updates, given the differing rows as they are under a lock, or None if a flush has to finish."""
        model = self._plain.model
        if len(locked) < len(self._changed):  # Another transaction has deleted a row since the search.
            return None
        changes: list[Change] = []
        for position, (number, found) in enumerate(self._changed.items()):
            row = locked[position]
            is_same = model.has_comparable_rows and row == self.stored[number]
            changed = found if is_same else find_changes(model, self._replaced[number], row)
            if not self._plain.updatable.issuperset(changed):
                return None
            self.stored[number] = row
            self.results[number] = row | changed
            if changed:
                key = tuple(row.get(name) for name in model.keys)
                changes.append(Change(key, self.results[number], frozenset(changed)))
        return changes


def can_match(plain: PlainModel, by: Names, rows: list[Values]) -> bool:
    """Return whether each object has a whole key `by`, and whether all or none of them have a primary key."""
    model = plain.model
    columns = plain.columns
    # A column that a trigger sets has to be read after the UPDATE, which the flush path does. That path also takes
    # advisory locks for a deferred key, because only the commit would report that two calls have inserted it.
    if plain.has_fetched_columns or columns.deferred.intersection(by):
        return False
    # An array of enum values takes its type from a subquery on the table (see `ColumnCodec.array`). The flush path
    # sends one condition for each such key instead.
    if any(_is_enum(model, name) for name in (*by, *model.keys)):
        return False
    if any(row.get(name) is None for name in by for row in rows):
        return False
    if len({row.get(name) is None for name in set(model.keys).difference(by) for row in rows}) > 1:
        return False
    # If the caller passes None for a column with a default, `add` applies the default, whereas `put` stores NULL. The
    # precompiled INSERT can only do the former.
    return not any(name in row and row[name] is None for name in columns.filled_in for row in rows)


def list_keys(model: ModelInfo[Any], rows: list[Values]) -> list[tuple[Any, ...]]:
    return list(zip(*(values_of(name, rows) for name in model.keys), strict=True))


def encode_keys(model: ModelInfo[Any], names: Names, rows: list[Values]) -> list[list[Any]]:
    """Return the values to send for each of the attributes."""
    return [model.values[name].send_many(values_of(name, rows)) for name in names]


def describe_keys(model: ModelInfo[Any], names: Names, sent: list[list[Any]]) -> list[str]:
    """Return a text for each key. Equal keys have the same one, and concurrent calls insert in their order."""
    normalized: list[list[Any]] = []
    for name, values in zip(names, sent, strict=True):
        codec = model.values[name]
        if codec.is_sent_unchanged:
            normalized.append(values)
        else:
            normalized.append([codec.canonical(value) for value in values])
    return [repr(list(key)) for key in zip(*normalized, strict=True)]


def bind_search(model: ModelInfo[Any], names: Names, sent: list[list[Any]], *, locks: bool) -> Bound:
    """Return the query for the rows with these keys. Each row ends with the position of its key, counted from 1."""
    is_single = len(sent[0]) == 1
    parameters: dict[str, Any] = {IDENTITIES: ()}
    for number, values in enumerate(sent):
        parameters[internal("key", number)] = values[0] if is_single else values
    return _compile_search(model, names, is_single=is_single, locks=locks), parameters


def index_by_position(model: ModelInfo[Any], rows: list[Row]) -> dict[int, Values]:
    """Return the result of `bind_search` by the positions of its keys, counted from 0."""
    return {row[-1] - 1: dict(zip(model.columns, row, strict=False)) for row in model.read(rows)}


def find_changes(model: ModelInfo[Any], replaced: Values, stored: Values) -> Values:
    """Return the values that differ from those of the stored row."""
    changed: Values = {}
    for name, value in replaced.items():
        kind = value.__class__
        # Most values need none of the conversions with which `find_differences` compares.
        if kind in _EXACT_CLASSES and kind is stored[name].__class__ and model.values[name].is_compared_exactly:
            if value != stored[name]:
                changed[name] = value
        else:
            changed |= find_differences(model, {name: value}, stored)
    return changed


@cache
def _is_enum(model: ModelInfo[Any], name: str) -> bool:
    return isinstance(stored_type(model.columns[name].type), sa.Enum)


@cache
def _compile_search(model: ModelInfo[Any], names: Names, *, is_single: bool, locks: bool) -> Statement:
    codecs = [model.values[name] for name in names]
    labels = [internal("key", number) for number in range(len(names))]
    wanted: Sequence[Any]
    if is_single:
        wanted = [sa.bindparam(label, type_=codec.sent_as) for label, codec in zip(labels, codecs, strict=True)]
        rows = model.selected.add_columns(sa.literal_column("1"))
    else:
        arrays = (codec.array(label) for label, codec in zip(labels, codecs, strict=True))
        given = sa.func.unnest(*arrays).table_valued(*labels, with_ordinality=NUMBER, name=internal("input"))
        given = given.render_derived()
        wanted = [given.c[label] for label in labels]
        rows = model.selected.add_columns(given.c[NUMBER]).join(given, sa.true())
    for name, codec, value in zip(names, codecs, wanted, strict=True):
        rows = rows.where(model.columns[name] == codec.received(value))
    # Two calls that locked the same rows in different orders could deadlock, so all of them lock in key order.
    if locks:
        rows = rows.order_by(*model.ties).with_for_update(of=model.table, key_share=True)
    statement = model.query(rows, writes=locks).statement
    if is_single:
        return statement
    # The best plan depends on the numbers of keys and rows, so the server plans each execution.
    for_arrays = statement.with_sql(_ARRAY_PLACEHOLDER.sub(rb"\1b", statement.sql))
    for_arrays.writes = locks
    return for_arrays
