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

OPTIONS = ("--verbose", "--no-tablespaces", "--file=-")
"""The options of pg_restore for a script that `read_entries` understands."""
_START = re.compile(rb"-- TOC entry (\d+) \(class (\d+) OID (\d+)\)$")
_HEADER = re.compile(rb"-- (?:Data for )?Name: (.*); Type: ([A-Z ]+); Schema: (.*); Owner: (.*)")
_COPY = re.compile(rb"COPY (%s) (\(.*\)|) FROM stdin;$" % _TABLE)
_QUOTED_OR_COMMENT = re.compile(rb"--[^\n]*|(%s)|'(?:[^']|'')*'" % _QUOTED)
"""Matches SQL comments, quoted identifiers and string literals, which can contain arbitrary text."""
_COLUMN_OPTIONS = re.compile(rb"(?m)^ALTER .*? ALTER COLUMN .*? SET \(([^()]+)\)")

CREATE_POLICY = re.compile(
    rb"(?m)^CREATE POLICY %s ON (%s)( AS RESTRICTIVE|)(?: FOR \w+)?(?: TO )?((?:%s(?:, )?)*)"
    % (_IDENTIFIER, _TABLE, _IDENTIFIER)
)
CHECK = re.compile(rb"(?ms)^    CONSTRAINT (%s) CHECK .*?(?=,\n    CONSTRAINT |\n\)(?:;|\n[A-Z]))" % _IDENTIFIER)
CREATE_INDEX = re.compile(rb"(?m)^CREATE (?:UNIQUE )?INDEX %s ON (?:ONLY )?(%s)" % (_IDENTIFIER, _TABLE))
GENERATED_COLUMN = re.compile(rb"(?m)^    (%s) .* GENERATED ALWAYS AS \(" % _IDENTIFIER)
FORCE_ROW_SECURITY = re.compile(rb"(?m)^ALTER TABLE (?:ONLY )?(%s) FORCE ROW LEVEL SECURITY;$" % _TABLE)
REVOKE_FROM_PUBLIC = re.compile(rb'(?m)^REVOKE (?:%s|[^";])* FROM PUBLIC;$' % _QUOTED)
SET_OWNER = re.compile(rb"(?m)^ALTER (.*) OWNER TO %s;$(?=(?:\n(?:--.*|SET .*)?)*\Z)" % _IDENTIFIER)
"""Matches the last statement of an entry, but no line of a function's body."""
SET_LZ4 = re.compile(rb"(?m)^ALTER TABLE ONLY %s ALTER COLUMN %s SET COMPRESSION lz4;$" % (_TABLE, _IDENTIFIER))
SET_PARAMETER = re.compile(rb"(?m)^SET (\w+) = .*")


class Entry(NamedTuple):
    """The statements that define one object. `name` and `kind` are empty for the script's preamble."""

    name: str
    kind: str
    sql: bytes
    namespace: str = "-"
    owner: str = ""
    id: int = 0
    catalog: int = 0
    """The OID of the system catalog in which the object has the OID `oid`, or 0 for a comment, a grant or rows."""
    oid: int = 0
    dependencies: tuple[int, ...] = ()

    @property
    def description(self) -> str:
        return f"the backup's {self.kind.lower()} {self.name}" if self.kind else "the backup"

    def find(self, statement: re.Pattern[bytes]) -> list[list[str]]:
        """Return the variable parts of each matching statement."""
        return [[part.decode(errors="replace") for part in match.groups()] for match in statement.finditer(self.sql)]


class TableData(NamedTuple):
    """The rows of one table. `table` and the parenthesized `columns` are SQL."""

    table: str
    columns: str
    rows: Iterator[bytes]

    @property
    def name(self) -> Name:
        namespace, name = split_identifiers(self.table)
        return namespace, name


def read_entries(script: Iterator[bytes]) -> Iterator[Entry | TableData]:
    """Yield the parts of pg_restore's script. Rows that the caller does not read are skipped."""
    entry = Entry("", "", b"")
    lines: list[bytes] = []
    for line in script:
        if start := _START.match(line):
            yield entry._replace(sql=b"".join(lines))
            entry = _read_header(script, *map(int, start.groups()))
            lines = []
        elif entry.kind == "TABLE DATA" and line.startswith(b"COPY "):
            if (copy := _COPY.match(line)) is None:
                raise InvalidInputError("the format of the rows in the backup is unknown", field="path")
            rows = _read_rows(script)
            yield TableData(copy[1].decode(), copy[2].decode(), rows)
            for _ in rows:
                pass
            entry = Entry("", "", b"")
            lines = []
        elif not line.startswith((b"\\restrict ", b"\\unrestrict ")):  # Only psql understands these commands.
            lines.append(line)
    yield entry._replace(sql=b"".join(lines))


def _read_header(script: Iterator[bytes], entry_id: int, catalog: int, oid: int) -> Entry:
    line = next(script, b"")
    dependencies: tuple[int, ...] = ()
    if line.startswith(b"-- Dependencies:"):
        dependencies = tuple(map(int, line.split()[2:]))
        line = next(script, b"")
    if (header := _HEADER.match(line)) is None:
        raise InvalidInputError(f"the format of entry {entry_id} in the backup is unknown", field="path")
    name, kind, namespace, owner = (part.decode(errors="replace") for part in header.groups())
    return Entry(name, kind, b"", namespace, owner, entry_id, catalog, oid, dependencies)


def _read_rows(script: Iterator[bytes]) -> Iterator[bytes]:
    """Yield rows up to the end-of-data marker. No row can equal the marker, because COPY escapes backslashes."""
    for row in script:
        if row == b"\\.\n":
            return
        yield row
    raise InvalidInputError("the rows of the backup end prematurely", field="path")


def find_column_options(script: bytes) -> set[str]:
    """Return the names of the column options that a script sets."""
    bare = _QUOTED_OR_COMMENT.sub(lambda word: (word[1] or b"").translate(None, b"()"), script)
    lists = (found.decode(errors="replace") for found in _COLUMN_OPTIONS.findall(bare))
    return {option.partition("=")[0].strip() for options in lists for option in options.split(",")}


def split_identifiers(sql: str) -> list[str]:
    """Return the unquoted identifiers of a qualified name or a column list."""
    names = (name.decode() for name in re.findall(_IDENTIFIER, sql.encode()))
    return [name[1:-1].replace('""', '"') if name.startswith('"') else name for name in names]
