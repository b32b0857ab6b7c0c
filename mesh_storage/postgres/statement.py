"""SQL statements that are built and compiled once, since doing so per call would cost more than executing them."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from functools import cache, cached_property
from operator import itemgetter
from typing import Any, NamedTuple

import sqlalchemy
from psycopg.adapt import PyFormat
from sqlalchemy.engine import make_url
from sqlalchemy.sql import Executable
from sqlalchemy.sql.elements import CompilerElement
from sqlalchemy.sql.visitors import ExternallyTraversible, iterate

from mesh_storage.models.base import Base, table_of

_WRITTEN = re.compile(r"\b(?:INSERT INTO|UPDATE|DELETE FROM)\s+(\w+)")
Row = tuple[Any, ...]
Parameters = Mapping[str, Any]

# In text format, psycopg would escape each array element with a regular expression, at four times the cost of binary.
_ARRAY_PARAMETER = re.compile(r"%\((\w+)\)s(::(?:(?! AS )[^,)%])*?\[\])")
_SEEN_ARRAY = r"%(\1)b\2"
# Seeing a short array, the server would expect less work than for one of any length, and plan each execution anew: that
# took three times as long as acknowledging a delivery.
_HIDDEN_ARRAY = rf"(SELECT {_SEEN_ARRAY})\2"
_PLACEHOLDER = re.compile(rb"%(?:\(([^)]+)\)(s|b)|%)")


class Numbered(NamedTuple):
    """A statement as the server takes it, with `$1` for the first parameter."""

    sql: bytes
    values: Callable[[Any], Sequence[Any]]
    """Returns the parameters in their order."""
    formats: list[PyFormat]
    """The format of each parameter."""


@cache
def dialect() -> sqlalchemy.Dialect:
    """Return the dialect that statements are compiled for, with what an engine learns when it connects."""
    made: Any = make_url("postgresql+psycopg://").get_dialect()()
    made._backslash_escapes = made._has_native_hstore = False  # noqa: SLF001 - see test_dependencies.py
    return made  # type: ignore[no-any-return]


class Statement:
    """A SQL statement from SQLAlchemy Core elements, built and compiled on first use."""

    binary = True
    """Whether its rows come in the binary format, in which psycopg knows fewer types than in text."""
    is_callers = False
    """Whether it may hold a caller's expressions."""

    def __init__(
        self, build: Callable[[], Executable], *, writes: bool | None = None, planned_by_length: bool = False
    ) -> None:
        """Initialize with a builder; `writes` is inferred, except for a SELECT with a data-modifying CTE.

        The server plans it once, unless its plan is to depend on how long its arrays are.
        """
        self._build = build
        self._writes = writes
        self._array = _SEEN_ARRAY if planned_by_length else _HIDDEN_ARRAY

    @classmethod
    def of_sql(cls, sql: str, *, table: str, binary: bool, writes: bool, of_arrays: bool) -> Statement:
        """Return a compiled statement about a table; `of_arrays` if its rows are given as arrays."""
        made = cls(lambda: sqlalchemy.text(sql), writes=writes)
        made.sql = (_ARRAY_PARAMETER.sub(_HIDDEN_ARRAY, sql) if of_arrays else sql).encode()
        made.tables |= {table}
        made.written = frozenset({table} if writes else ())
        made.binary, made.changes_versions, made.is_callers = binary, writes, not of_arrays
        return made

    @cached_property
    def _element(self) -> Executable:
        return self._build()

    @cached_property
    def writes(self) -> bool:
        """Whether the statement writes."""
        return not isinstance(self._element, sqlalchemy.SelectBase) if self._writes is None else self._writes

    @cached_property
    def changes_versions(self) -> bool:
        """Whether it may write rows that have a version; assumed of text, which does not say what it writes."""
        assert isinstance(self._element, ExternallyTraversible)
        tables = [each.table for each in iterate(self._element) if isinstance(each, sqlalchemy.UpdateBase)]
        return self.writes and (not tables or any("version" in each.c for each in tables))

    @cached_property
    def tables(self) -> frozenset[str]:
        """The names of the tables with a model that it reads or writes."""
        return frozenset(Base.metadata.tables).intersection(re.findall(r"\w+", self.sql.decode()))

    @cached_property
    def written(self) -> frozenset[str]:
        """Those of them that it writes, without the tables of deliveries, of which there are no objects."""
        mapped = {table_of(mapper.class_).name for mapper in Base.registry.mappers}
        return frozenset(mapped).intersection(_WRITTEN.findall(self.sql.decode()))

    @cached_property
    def sql(self) -> bytes:
        """The SQL with psycopg's named placeholders."""
        assert isinstance(self._element, CompilerElement)
        compiled = self._element.compile(dialect=dialect())
        fixed = [name for name, value in (compiled.params or {}).items() if value is not None]
        assert not fixed, f"make {fixed} a named parameter or a literal of the statement"
        return _ARRAY_PARAMETER.sub(self._array, str(compiled)).encode()

    @cached_property
    def numbered(self) -> Numbered:
        """The same for libpq itself, which knows no names."""
        formats: dict[bytes, PyFormat] = {}

        def number(found: re.Match[bytes]) -> bytes:
            if found[1] is None:
                return b"%"
            formats.setdefault(found[1], PyFormat.BINARY if found[2] == b"b" else PyFormat.AUTO)
            return b"$%d" % (list(formats).index(found[1]) + 1)

        sql = _PLACEHOLDER.sub(number, self.sql)
        names = [name.decode() for name in formats]
        return Numbered(sql, _values_of(*names), list(formats.values()))


def _values_of(*names: str) -> Callable[[Any], Sequence[Any]]:
    """Return what takes these values out of a mapping; of one name, `itemgetter` would not make a sequence."""
    if len(names) > 1:
        return itemgetter(*names)
    return (lambda parameters: (parameters[names[0]],)) if names else lambda _: ()
