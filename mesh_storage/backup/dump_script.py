"""Parse the SQL scripts that pg_dump and pg_restore write. Statements stay in the encoding of the archive."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import NamedTuple

from mesh_storage.backup.catalog import Name
from mesh_storage.errors import InvalidInputError

# pg_dump quotes every identifier that has other characters, and qualifies every table with its schema.
_QUOTED = rb'"(?:[^"]|"")*"'
_IDENTIFIER = rb"(?:%s|\w+)" % _QUOTED
_TABLE = rb"%s\.%s" % (_IDENTIFIER, _IDENTIFIER)

_HEADER = re.compile(rb"-- Name: (.*); Type: ([A-Z ]+); ")
_VERBOSE_HEADER = re.compile(rb"(?m)^--\n-- TOC entry \d+ \(class (\d+) OID (\d+)\)\n(?:-- .*\n)*--\n")
_COPY = re.compile(rb"COPY (%s) \((.*)\) FROM stdin;$" % _TABLE)
_QUOTED_OR_COMMENT = re.compile(rb"--[^\n]*|(%s)|'(?:[^']|'')*'" % _QUOTED)
"""Matches SQL comments, quoted identifiers and string literals, which can contain arbitrary text."""
_COLUMN_OPTIONS = re.compile(rb"(?m)^ALTER .*? ALTER COLUMN .*? SET \(([^()]+)\)")

CREATE_RELATION = re.compile(rb"(?m)^CREATE (?:UNLOGGED )?(?:TABLE|SEQUENCE) (%s)" % _TABLE)
CREATE_POLICY = re.compile(rb"(?m)^CREATE POLICY %s ON (%s)( AS RESTRICTIVE|)" % (_IDENTIFIER, _TABLE))
ADD_FOREIGN_KEY = re.compile(rb"ADD CONSTRAINT (%s) FOREIGN KEY" % _IDENTIFIER)
SET_ROW_SECURITY = re.compile(rb"(?m)^ALTER TABLE (?:ONLY )?(%s) (ENABLE|FORCE) ROW LEVEL SECURITY;$" % _TABLE)
SET_LZ4 = re.compile(rb"(?m)^ALTER TABLE ONLY %s ALTER COLUMN %s SET COMPRESSION lz4;$" % (_TABLE, _IDENTIFIER))
SET_PARAMETER = re.compile(rb"(?m)^SET (\w+) = .*")


class Entry(NamedTuple):
    """The statements that define one object. `name` and `kind` are empty for the script's preamble."""

    name: str
    kind: str
    sql: bytes

    def find(self, statement: re.Pattern[bytes]) -> list[list[str]]:
        """Return the variable parts of each matching statement."""
        return [[part.decode(errors="replace") for part in match.groups()] for match in statement.finditer(self.sql)]

    def mentions(self, table: str) -> bool:
        """Return whether the statements contain a qualified name."""
        return re.search(rb'(?<![\w."])%s(?![\w"])' % re.escape(table.encode()), self.sql) is not None


class TableData(NamedTuple):
    """The rows of one table. `table` and `columns` are SQL."""

    table: str
    columns: str
    rows: Iterator[bytes]

    @property
    def name(self) -> Name:
        namespace, name = split_identifiers(self.table)
        return namespace, name


def read_entries(script: Iterator[bytes]) -> Iterator[Entry | TableData]:
    """Yield the parts of pg_restore's script. Rows that the caller does not read are skipped."""
    name = kind = ""
    lines: list[bytes] = []
    for line in script:
        if header := _HEADER.match(line):
            yield Entry(name, kind, b"".join(lines))
            name, kind = (part.decode(errors="replace") for part in header.groups())
            lines = [line]
        elif line.startswith(b"COPY ") and line.endswith(b" FROM stdin;\n"):
            yield Entry(name, kind, b"".join(lines))
            name = kind = ""
            lines = []
            if (copy := _COPY.match(line)) is None:
                raise InvalidInputError("the format of the rows in the backup is unknown", field="path")
            rows = _read_rows(script)
            yield TableData(copy[1].decode(), copy[2].decode(), rows)
            for _ in rows:
                pass
        elif not line.startswith((b"\\restrict ", b"\\unrestrict ")):  # Only psql understands these commands.
            lines.append(line)
    yield Entry(name, kind, b"".join(lines))


def _read_rows(script: Iterator[bytes]) -> Iterator[bytes]:
    """Yield rows up to the end-of-data marker. No row can equal the marker, because COPY escapes backslashes."""
    for row in script:
        if row == b"\\.\n":
            return
        yield row
    raise InvalidInputError("the rows of the backup end prematurely", field="path")


def read_definitions(script: bytes) -> Iterator[tuple[tuple[int, int], str]]:
    """Yield each object's catalog class and OID with its definition, from the output of `pg_dump --verbose`."""
    _, *parts = _VERBOSE_HEADER.split(script.rpartition(b"\n-- Completed on ")[0])
    for class_id, oid, definition in zip(parts[::3], parts[1::3], parts[2::3], strict=True):
        yield (int(class_id), int(oid)), definition.decode().strip()


def find_column_options(script: bytes) -> set[str]:
    """Return the names of the column options that a script sets."""
    bare = _QUOTED_OR_COMMENT.sub(lambda word: (word[1] or b"").translate(None, b"()"), script)
    lists = (found.decode(errors="replace") for found in _COLUMN_OPTIONS.findall(bare))
    return {option.partition("=")[0].strip() for options in lists for option in options.split(",")}


def split_identifiers(sql: str) -> list[str]:
    """Return the unquoted identifiers of a qualified name or a column list."""
    names = (name.decode() for name in re.findall(_IDENTIFIER, sql.encode()))
    return [name[1:-1].replace('""', '"') if name.startswith('"') else name for name in names]
