"""Parse the SQL scripts that pg_dump and pg_restore write. Statements stay in the encoding of the archive."""

import re
from collections.abc import Iterator
from itertools import takewhile
from typing import NamedTuple

from mesh_storage.backup.catalog import Name
from mesh_storage.errors import InvalidInputError
from mesh_storage.schema.sql_helpers import quoted

# pg_dump quotes every identifier that has other characters, and qualifies every table with its schema.
_QUOTED = rb'"(?:[^"]|"")*"'
_IDENTIFIER = rb"(?:%s|\w+)" % _QUOTED
_TABLE = rb"%s\.%s" % (_IDENTIFIER, _IDENTIFIER)

OPTIONS = ("--verbose", "--create", "--file=-")
"""The options of pg_restore for a script that `read_entries` understands."""
_START = re.compile(rb"-- TOC entry (\d+) \(class (\d+) OID (\d+)\)$")
_HEADER = re.compile(rb"-- (?:Data for )?Name: (.*); Type: ([A-Z ]+); Schema: (.*); Owner: (.*?)(?:; Tablespace: .*)?$")
_COPY = re.compile(rb"COPY (%s) (\(.*\)|) FROM stdin;$" % _TABLE)
_QUOTED_OR_COMMENT = re.compile(rb"--[^\n]*|(%s)|'(?:[^']|'')*'" % _QUOTED)
"""Matches SQL comments, quoted identifiers and string literals, which can contain arbitrary text."""
_COLUMN_OPTIONS = re.compile(rb"(?m)^ALTER .*? ALTER COLUMN .*? SET \(([^()]+)\)")

# The column of a typed table has no type, but continues with a keyword. No type begins with capitals.
_COLUMN = re.compile(
    rb"(?m)^    (%s) (?![A-Z]{3})((?:%s|[^\"\n])+?)(?: COLLATE | DEFAULT | NOT NULL| GENERATED | CONSTRAINT |,?$)"
    % (_IDENTIFIER, _QUOTED)
)
_DATABASE_NAME = re.compile(
    rb"(?m)^((?:ALTER|COMMENT|GRANT|REVOKE) (?:%s|[^\"'])*?\bDATABASE )%s" % (_QUOTED, _IDENTIFIER)
)
_SET_OWNER = re.compile(rb"(?m)^ALTER (?:%s|[^\"\n])* OWNER TO %s;$(?=(?:\n(?:--.*)?)*\Z)" % (_QUOTED, _IDENTIFIER))
"""Matches the last statement of an entry, but no line of a function's body."""
_SET_LARGE_OBJECT_OWNER = re.compile(rb"(?m)^ALTER LARGE OBJECT \d+ OWNER TO %s;$" % _IDENTIFIER)

CREATE_POLICY = re.compile(rb"(?m)^CREATE POLICY %s ON (%s)( AS RESTRICTIVE|)" % (_IDENTIFIER, _TABLE))
CREATE_DATABASE = re.compile(rb"(?m)^CREATE DATABASE %s (WITH .*?)(?: TABLESPACE = .*)?;$" % _IDENTIFIER)
CREATE_DOMAIN = re.compile(
    rb"(?m)^CREATE DOMAIN (%s) AS (.+?)(?: COLLATE | DEFAULT | NOT NULL| CONSTRAINT |;?$)" % _TABLE
)
CREATE_LARGE_OBJECT = re.compile(rb"(?m)^SELECT pg_catalog.lo_create\('(\d+)'\);$")
_DATABASE_OPTION = re.compile(rb" ([A-Z_]+) = (?:E?'((?:[^']|'')*)'|(%s))" % _IDENTIFIER)
DATABASE_PROPERTY = re.compile(
    rb"(?m)^ALTER DATABASE %s (?P<name>CONNECTION LIMIT|IS_TEMPLATE) = (?P<value>\w+);$" % _IDENTIFIER
)
_LITERAL = re.compile(rb"(E?)'((?:[^']|'')*)'")
_DATABASE_SETTING = re.compile(
    rb"(?m)^ALTER (?:ROLE (?P<role>%s) IN )?DATABASE %s " % (_IDENTIFIER, _IDENTIFIER)
    + rb"(?P<assignment>SET (?P<name>%s(?:\.%s)*) TO (?:'[^']*'|[^';])*;)$" % (_IDENTIFIER, _IDENTIFIER)
)
CHECK = re.compile(rb"(?ms)^    CONSTRAINT (%s) CHECK .*?(?=,\n    CONSTRAINT |\n\)(?:;|\n[A-Z]))" % _IDENTIFIER)
CREATE_INDEX = re.compile(rb"(?m)^CREATE (?:UNIQUE )?INDEX %s ON (?:ONLY )?(%s)" % (_IDENTIFIER, _TABLE))
GENERATED_COLUMN = re.compile(rb"(?m)^    (%s) .* GENERATED ALWAYS AS \(" % _IDENTIFIER)
FORCE_ROW_SECURITY = re.compile(rb"(?m)^ALTER TABLE (?:ONLY )?(%s) FORCE ROW LEVEL SECURITY;$" % _TABLE)
PRIVILEGE_STATEMENT = re.compile(
    rb"(?m)^(?:SET SESSION AUTHORIZATION (?P<grantor>%s);\n)?" % _IDENTIFIER
    + rb'(?P<statement>(?:GRANT|REVOKE|ALTER DEFAULT PRIVILEGES) (?:%s|[^";])*;)$' % _QUOTED
)
SET_TABLESPACE = re.compile(rb"(?m)^SET default_tablespace = (%s);$" % _IDENTIFIER)
SET_LZ4 = re.compile(rb"(?m)^ALTER TABLE ONLY %s ALTER COLUMN %s SET COMPRESSION lz4;$" % (_TABLE, _IDENTIFIER))
SET_PARAMETER = re.compile(rb"(?m)^SET (\w+) = .*")


class Entry(NamedTuple):
    """The statements that define one object. `name` and `kind` are empty for the script's settings."""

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

    def list_owner_statements(self) -> list[bytes]:
        return self._owner_pattern.findall(self.sql)

    def omit_owner_statements(self) -> bytes:
        return self._owner_pattern.sub(b"", self.sql)

    @property
    def _owner_pattern(self) -> re.Pattern[bytes]:
        return _SET_LARGE_OBJECT_OWNER if self.kind.startswith("BLOB") else _SET_OWNER


class Setting(NamedTuple):
    """One setting of the database, for all roles or for one."""

    role: str
    name: str
    """The name in lower case."""
    values: list[str]
    statement: bytes
    assignment: bytes
    """The end of `statement`, which is a SET statement by itself."""

    @property
    def description(self) -> str:
        return f"{self.name} of the role {self.role}" if self.role else self.name


class LargeObjectData(NamedTuple):
    """The statements that write the contents of some large objects."""

    statements: Iterator[bytes]


class TableData(NamedTuple):
    """The rows of one table. `table` and the parenthesized `columns` are SQL."""

    table: str
    columns: str
    rows: Iterator[bytes]

    @property
    def name(self) -> Name:
        namespace, name = split_identifiers(self.table)
        return namespace, name


def read_entries(script: Iterator[bytes]) -> Iterator[Entry | TableData | LargeObjectData]:
    """Yield the parts of pg_restore's script. Data that the caller does not read is skipped."""
    entry = Entry("", "", b"")
    lines: list[bytes] = []
    for line in script:
        if start := _START.match(line):
            yield from _separate_settings(entry, lines)
            entry = _read_header(script, *map(int, start.groups()))
            lines = []
        elif (data := _start_data(entry, line, script)) is not None:
            yield data
            for _ in data.rows if isinstance(data, TableData) else data.statements:
                pass
            entry = Entry("", "", b"")
            lines = []
        elif not line.startswith((b"\\restrict ", b"\\unrestrict ")):  # Only psql understands these commands.
            lines.append(line)
    yield from _separate_settings(entry, lines)


def _separate_settings(entry: Entry, lines: list[bytes]) -> Iterator[Entry]:
    """Yield an entry, and then the settings for the next one, which precede that entry's header."""
    settings: list[bytes] = []
    end = len(lines)
    while end and (lines[end - 1] in (b"\n", b"--\n") or lines[end - 1].startswith(b"SET default_table")):
        end -= 1
        settings += [lines[end]] if lines[end].startswith(b"SET") else []
    if entry.kind or any(line.startswith(b"SET") for line in lines[:end]):
        yield entry._replace(sql=b"".join(lines[:end]))
    if settings:
        yield Entry("", "", b"".join(settings))


def _start_data(entry: Entry, line: bytes, script: Iterator[bytes]) -> TableData | LargeObjectData | None:
    if entry.kind == "BLOBS" and line == b"BEGIN;\n":
        statements = takewhile(b"COMMIT;\n".__ne__, script)
        return LargeObjectData(statement for statement in statements if statement.startswith(b"SELECT "))
    if entry.kind != "TABLE DATA" or not line.startswith(b"COPY "):
        return None
    if (copy := _COPY.match(line)) is None:
        raise InvalidInputError("the format of the rows in the backup is unknown", field="path")
    return TableData(copy[1].decode(), copy[2].decode(), _read_rows(script))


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


def remove_comments(sql: bytes) -> bytes:
    return _QUOTED_OR_COMMENT.sub(lambda word: b"" if word[0].startswith(b"--") else word[0], sql).strip()


def find_column_options(script: bytes) -> set[str]:
    """Return the names of the column options that a script sets."""
    bare = _QUOTED_OR_COMMENT.sub(lambda word: (word[1] or b"").translate(None, b"()"), script)
    lists = (found.decode(errors="replace") for found in _COLUMN_OPTIONS.findall(bare))
    return {option.partition("=")[0].strip() for options in lists for option in options.split(",")}


def read_column_types(table: Entry) -> dict[str, str]:
    """Return the types in a table's definition by column name, as `format_type` writes them."""
    return {split_identifiers(name)[0]: kind for name, kind in reversed(table.find(_COLUMN)) if name != "CONSTRAINT"}


def read_database_options(database: Entry) -> dict[str, str]:
    """Return the options of CREATE DATABASE, including those that pg_dump omits if they have their default."""
    options = {"ICU_RULES": "", "TABLESPACE": "pg_default"}
    for match in _DATABASE_OPTION.finditer(database.sql):
        name, literal, identifier = (part.decode(errors="replace") for part in match.groups(b""))
        options[name] = split_identifiers(identifier)[0] if identifier else literal.replace("''", "'")
    return options


def read_settings(properties: Entry) -> Iterator[Setting]:
    for match in _DATABASE_SETTING.finditer(properties.sql):
        (role,) = split_identifiers((match["role"] or b"").decode()) or [""]
        name = ".".join(split_identifiers(match["name"].decode())).lower()
        values: list[str] = []
        for has_escapes, literal in _LITERAL.findall(match["assignment"]):
            text = literal.decode(errors="replace").replace("''", "'")
            values.append(text.replace("\\\\", "\\") if has_escapes else text)
        yield Setting(role, name, values, match[0], match["assignment"])


def rename_database(sql: bytes, name: str) -> bytes:
    """Make the statements about the backup's database apply to another one."""
    return _DATABASE_NAME.sub(lambda match: match[1] + quoted(name).encode(), sql)


def split_identifiers(sql: str) -> list[str]:
    """Return the unquoted identifiers of a qualified name or a column list."""
    names = (name.decode() for name in re.findall(_IDENTIFIER, sql.encode()))
    return [name[1:-1].replace('""', '"') if name.startswith('"') else name for name in names]
