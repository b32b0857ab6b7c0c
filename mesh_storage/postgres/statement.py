"""A statement: SQL with `:name` for its parameters, which is made ready for psycopg and libpq at its first use."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from operator import itemgetter
from typing import Any, NamedTuple

from psycopg.adapt import PyFormat

from mesh_storage.errors import InvalidInputError
from mesh_storage.models.base import Base

Row = tuple[Any, ...]
Parameters = Mapping[str, Any]
Identity = tuple[Any, ...]
"""The values of a primary key, as a session's identity map has them."""
IdentitiesOf = Callable[[Sequence[Row]], Sequence[Identity]]
KeyFilter = Callable[[Parameters, Identity], bool]

IDENTITIES = "mesh_storage__identities"
"""An entry in the parameters that is not sent: the identities of the rows that a statement may read or write, or None
if those are unknown."""

MAX_PARAMETERS = 65_535
"""The number of parameters that the PostgreSQL protocol allows in one statement."""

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
    returned_identities: IdentitiesOf | None = None
    """Returns the identities of the rows that the statement has written, given the rows that it returned."""
    may_write: KeyFilter | None = None
    """For a statement on a range of keys, tells from the parameters whether it may write the row with a given key."""
    is_reused = True
    """Whether the statement is likely to be executed again, so that a connection keeps it prepared."""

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
        numbers: dict[bytes, int] = {}
        formats: list[PyFormat] = []

        def number(placeholder: re.Match[bytes]) -> bytes:
            name, form = placeholder.groups()
            if name is None:
                return b"%"
            if name not in numbers:
                formats.append(PyFormat.BINARY if form == b"b" else PyFormat.AUTO)
                numbers[name] = len(formats)
            return b"$%d" % numbers[name]

        sql = _PLACEHOLDER.sub(number, self.sql)
        return Numbered(sql, _values_of(*map(bytes.decode, numbers)), formats)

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


def check_parameter_count(count: int) -> None:
    """Reject a statement with too many parameters, which libpq would report as a connection failure."""
    if count > MAX_PARAMETERS:
        raise InvalidInputError(
            f"the statement has {count} parameters, and PostgreSQL allows {MAX_PARAMETERS}; split the in_() list, or "
            "pass the values as one array with `column == any_(values)`",
            field="criteria",
        )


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
