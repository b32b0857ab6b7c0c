"""A statement: SQL with `:name` for its parameters, which is made ready for psycopg and libpq at its first use."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from operator import itemgetter
from typing import Any, NamedTuple

from psycopg.adapt import PyFormat

from mesh_storage.models.base import Base

Row = tuple[Any, ...]
Parameters = Mapping[str, Any]

_NAME = re.compile(r"(?<![:\w\\]):(\w+)")
_PLACEHOLDER = re.compile(rb"%(?:\(([^)]+)\)(s|b)|%)")
_WRITES = re.compile(r""""[^"]*"|'[^']*'|\b(INSERT INTO|UPDATE|DELETE FROM|FOR SHARE|LOCK TABLE)\b""")
"""Passes over what is quoted, such as the name of a service's table."""
_WRITTEN = re.compile(r"\b(?:INSERT INTO|UPDATE|DELETE FROM)\s+(\w+)")


class Numbered(NamedTuple):
    """A statement as the server takes it, with `$1` for the first parameter."""

    sql: bytes
    values: Callable[[Any], Sequence[Any]]
    """Returns the parameters in their order."""
    formats: list[PyFormat]
    """The format of each parameter."""


class Statement:
    """A statement, and what a unit of work must know of it."""

    binary = True
    """Whether its rows come in the binary format, in which psycopg knows fewer types than in text."""
    is_callers = False
    """Whether it may hold a caller's expressions."""

    def __init__(self, sql: str, /, *, planned_by_length: bool = False, **types: str) -> None:
        r"""Initialize with its text, in which `\:` is a colon, and the types of the parameters that need one.

        The server plans it once, unless its plan is to depend on how long its arrays are.
        """
        self._text, self._types, self._planned_by_length = sql, types, planned_by_length

    @cached_property
    def sql(self) -> bytes:
        """The SQL with psycopg's named placeholders."""
        return _NAME.sub(self._placeholder, self._text.replace("%", "%%")).replace(r"\:", ":").encode()

    @cached_property
    def numbered(self) -> Numbered:
        """The same for libpq itself, which knows no names."""
        formats: dict[bytes, PyFormat] = {}

        def number(placeholder: re.Match[bytes]) -> bytes:
            name, form = placeholder.groups()
            if name is None:
                return b"%"
            formats.setdefault(name, PyFormat.BINARY if form == b"b" else PyFormat.AUTO)
            return b"$%d" % (list(formats).index(name) + 1)

        sql = _PLACEHOLDER.sub(number, self.sql)
        return Numbered(sql, _values_of(*map(bytes.decode, formats)), list(formats.values()))

    @cached_property
    def writes(self) -> bool:
        """Whether it writes or locks."""
        return any(_WRITES.findall(self._text))

    @cached_property
    def tables(self) -> frozenset[str]:
        """The names of the tables with a model that it reads or writes."""
        return frozenset(Base.metadata.tables).intersection(re.findall(r"\w+", self._text))

    @cached_property
    def written(self) -> frozenset[str]:
        """Those of them that it writes, without the tables of deliveries, of which there are no objects."""
        mapped = {getattr(mapper.local_table, "name", None) for mapper in Base.registry.mappers}  # a join has none
        return frozenset(filter(mapped.__contains__, _WRITTEN.findall(self._text)))

    @cached_property
    def changes_versions(self) -> bool:
        """Whether it may write rows that have a version."""
        return any("version" in Base.metadata.tables[name].c for name in self.written)

    def _placeholder(self, parameter: re.Match[str]) -> str:
        name, kind = parameter[1], self._types.get(parameter[1])
        if kind is None:
            return f"%({name})s"
        if kind.endswith("[]"):
            return array_parameter(name, kind, is_planned=self._planned_by_length)
        return f"%({name})s::{kind}"


def array_parameter(name: str, kind: str, *, is_planned: bool = False) -> str:
    """Return the placeholder of an array, whose length the planner does not see unless it `is_planned`.

    Seeing a short one, the server would expect less work than for one of any length, and plan each execution anew: that
    takes three times as long as acknowledging a delivery.
    """
    # In text format, psycopg would escape each element with a regular expression, at four times the cost of binary.
    array = f"%({name})b::{kind}"
    return array if is_planned else f"(SELECT {array})::{kind}"


def _values_of(*names: str) -> Callable[[Any], Sequence[Any]]:
    """Return what takes these values out of a mapping; of one name, `itemgetter` would not make a sequence."""
    if len(names) > 1:
        return itemgetter(*names)
    return (lambda parameters: (parameters[names[0]],)) if names else lambda _: ()
