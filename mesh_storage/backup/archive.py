"""Generate SQL from a backup archive with pg_restore, and execute that SQL in the restore transaction."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Collection, Generator, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psycopg

from mesh_storage.backup import client_tools, overwriting
from mesh_storage.backup.arguments import Progress, Report
from mesh_storage.backup.catalog import Name
from mesh_storage.backup.row_security import RowSecurity
from mesh_storage.errors import ConfigurationError, InvalidInputError
from mesh_storage.schema.sql_helpers import Driver, column, value
from mesh_storage.schema.triggers import library_tables as library_triggers

logger = logging.getLogger("mesh_storage")

# The block size is smaller than the pipe buffer, so pg_restore can keep writing while a block is sent to the server.
_BLOCK = 1 << 16
_REPORT = 1 << 20
"""The number of bytes of row data to load between progress reports."""
# A line of `pg_restore --list` has these fields: dump ID; catalog OID, object OID, type, schema, names, owner.
_INDEX = re.compile(r"\d+; \d+ \d+ (?:INDEX|(?:FK )?CONSTRAINT) ")
_ATTACHED = re.compile(r"\d+; \d+ \d+ (?:TRIGGER|RULE) ")
_LIBRARY_TRIGGER = re.compile(rf" (?:{'|'.join(library_triggers.TRIGGERS)}) ")
# Matches the header comment at the start of each entry in pg_restore's SQL output.
_HEADER = re.compile(rb"-- Name: (?P<name>.*); Type: (?P<kind>[A-Z ]+); ")
# Matches psql meta-commands, which the server cannot execute.
_FOR_PSQL = re.compile(rb"\\(?:un)?restrict ")
_COMPRESSION = re.compile(rb"ALTER TABLE ONLY .* ALTER COLUMN .* SET COMPRESSION lz4;$")
_CREATED = re.compile(rb'^CREATE (?:UNLOGGED )?(?:TABLE|SEQUENCE) ((?:"(?:[^"]|"")*"|[^\s("])+)', re.MULTILINE)
_COPY = re.compile(rb'COPY ((?:"(?:[^"]|"")*"|[^\s"])+) \((.*)\) FROM stdin;$')
_NAME = re.compile(rb'"(?:[^"]|"")*"|[^\s,"]+')
_PART_OF_NAME = re.compile(rb'"(?:[^"]|"")*"|[^."]+')
_CONSTRAINT = re.compile(rb'ADD CONSTRAINT ("(?:[^"]|"")*"|\S+) FOREIGN KEY')
# These errors mean that the server is missing something that a definition needs: an object, function, table, schema,
# extension file, build option, setting or encoding.
_MISSING_PREREQUISITE_ERRORS = (
    psycopg.errors.UndefinedObject,
    psycopg.errors.UndefinedFunction,
    psycopg.errors.UndefinedTable,
    psycopg.errors.UndefinedParameter,
    psycopg.errors.InvalidSchemaName,
    psycopg.errors.InvalidParameterValue,
    psycopg.errors.FeatureNotSupported,
    psycopg.errors.UndefinedFile,
    psycopg.errors.SyntaxError,
    psycopg.errors.CharacterNotInRepertoire,
    psycopg.errors.UntranslatableCharacter,
)
_NO_TABLE = (psycopg.errors.UndefinedTable.sqlstate, psycopg.errors.InvalidSchemaName.sqlstate)
# Matches a SET statement at the top of the script. pg_restore may emit settings that an older server does not support.
_SETTING = re.compile(rb"SET (\w+) = ")


@dataclass(frozen=True, slots=True)
class Selection:
    """The archive entries to restore."""

    app_owned: Collection[Name]
    """The application tables, which are restored together with their triggers and rules."""
    to_create: Collection[str] | None
    """The qualified names of the tables and sequences to create from the archive, or None to create all of them."""
    to_refill: Mapping[str, str]
    """The existing tables to load rows into. Maps each name in the archive to the name in the target database."""
    rows: int
    """The total number of rows in the archive."""


@dataclass(frozen=True, slots=True)
class Loaded:
    """The result of loading an archive."""

    columns: Mapping[Name, Collection[str]]
    """The columns of each table in the archive."""
    add_foreign_keys: Callable[[], None]
    """Adds the foreign keys of the newly created tables. Call this function after all tables have their indexes."""
    row_security: RowSecurity
    add_comments: Callable[[], None]
    """Adds the comments on constraints, policies, triggers and rules. Call this function last."""


def load(connection: Driver, program: Path, dump: Path, selection: Selection, report: Report) -> Loaded:
    """Execute the SQL of the selected archive entries."""
    entries = [*_entries(program, dump, selection)]
    script = _Script(connection, selection, report, indexes=sum(bool(_INDEX.match(line)) for line in entries))
    with client_tools.file_with(entries) as chosen:
        options = [f"--use-list={chosen}", "--no-owner", "--no-privileges", "--no-tablespaces", "--file=-"]
        with client_tools.output([program, *options, dump], path=dump) as output:
            script.run(client_tools.read_lines(output))
    return Loaded(script.columns, script.add_foreign_keys, script.row_security, script.add_comments)


def _entries(program: Path, dump: Path, selection: Selection) -> Iterator[str]:
    """Yield the archive's list entries, except the triggers and rules on library tables."""
    with client_tools.output([program, "--list", dump], path=dump) as listing:
        lines = [line.decode() for line in client_tools.read_lines(listing)]
    app_owned = tuple(f"{namespace} {table} " for namespace, table in selection.app_owned)
    created = [f" {table.rpartition('.')[2]} " for table in selection.to_create or ()]
    skipped: list[str] = []
    for line in lines:
        attached = _ATTACHED.match(line)
        if attached is None or line.startswith(app_owned, attached.end()):
            yield line
        elif (selection.to_create is None or any(table in line for table in created)) and not _LIBRARY_TRIGGER.search(
            line
        ):
            skipped.append(line.split(" ", 3)[3].rsplit(" ", 1)[0])
    if skipped:
        logger.warning(
            "skipped these objects, which other systems added to the library tables: %s",
            ", ".join(skipped),
            extra={"event": "restore", "left_out": skipped},
        )


@contextmanager
def translate_missing_prerequisites() -> Generator[None]:
    """Raise `ConfigurationError` for errors that mean the server is missing something that the backup needs."""
    try:
        yield
    except _MISSING_PREREQUISITE_ERRORS as error:
        raise ConfigurationError(
            f"this server lacks something that the backup needs: PostgreSQL reports {error.diag.message_primary!r} "
            f"(SQLSTATE {error.sqlstate}); install or create it first, or restore on a server that has it",
            sqlstate=error.sqlstate,
        ) from error


class _Script:
    """Executes an archive's SQL script, one entry at a time, in a connection's transaction."""

    def __init__(self, connection: Driver, selection: Selection, report: Report, indexes: int) -> None:
        self._connection = connection
        self._to_create = None if selection.to_create is None else [name.encode() for name in selection.to_create]
        self._to_refill = {name.encode(): target_name for name, target_name in selection.to_refill.items()}
        self._report = report
        self._rows = selection.rows
        self._loaded = 0
        self._indexes = indexes
        self._built = 0
        self._entry: list[bytes] = []
        self._name = self._kind = b""
        """The name and type from the current entry's header. Both are empty in the preamble of the script."""
        self._foreign_keys: list[bytes] = []
        self.row_security = RowSecurity()
        self._comments: list[bytes] = []
        """The comments on objects that the restore may postpone or skip."""
        self.columns: dict[Name, list[str]] = {}
        self._settings = {*column(connection, "SELECT name FROM pg_settings")}
        query = "SELECT 'lz4' = ANY(enumvals) FROM pg_settings WHERE name = 'default_toast_compression'"
        self._lz4 = value(connection, query)

    def run(self, script: Iterator[bytes]) -> None:
        for line in script:
            if header := _HEADER.match(line):
                self._execute()
                self._name = header["name"]
                self._kind = header["kind"]
                self._entry.append(line)
            elif line.startswith(b"COPY ") and line.endswith(b" FROM stdin;\n"):
                self._execute()
                self._copy(line, script)
            elif not self._should_skip(line):
                self._entry.append(line)
        self._execute()

    def _should_skip(self, line: bytes) -> bool:
        """Return whether to skip a line of the SQL script.

        The skipped lines are psql meta-commands, `SET lock_timeout`, and lines that use a setting or compression method
        that the server does not support.
        """
        if _FOR_PSQL.match(line):
            return True
        if not self._kind and (setting := _SETTING.match(line)):
            return setting[1] == b"lock_timeout" or setting[1].decode() not in self._settings
        if self._kind == b"TABLE" and not self._lz4 and _COMPRESSION.match(line):
            logger.warning(
                "this server does not support lz4; values are compressed with pglz", extra={"event": "restore"}
            )
            return True
        return False

    def _execute(self) -> None:
        entry = b"".join(self._entry)
        kind = self._kind
        self._entry = []
        self._kind = b""
        if kind == b"POLICY":
            self.row_security.add_policy(self._name.decode(), entry)
        elif kind in (b"TABLE", b"ROW SECURITY"):  # pg_dump writes FORCE as part of the table's definition.
            self.row_security.add_settings(entry)
        if not entry or kind in (b"POLICY", b"ROW SECURITY") or (kind and not self._creates(entry)):
            return
        if kind == b"FK CONSTRAINT":
            self._foreign_keys.append(entry)
        elif kind == b"COMMENT" and self._name.startswith((b"POLICY ", b"TRIGGER ", b"RULE ", b"CONSTRAINT ")):
            self._comments.append(entry)
        else:
            with translate_missing_prerequisites():
                self._connection.execute(entry)
        if kind in (b"INDEX", b"CONSTRAINT"):
            self._note_built()

    def add_foreign_keys(self) -> None:
        """Add the foreign keys of the newly created tables. Skip a foreign key if its referenced table is missing."""
        missing: list[str] = []
        for entry in self._foreign_keys:
            try:
                with translate_missing_prerequisites(), self._connection.transaction():
                    self._connection.execute(entry)
            except ConfigurationError as error:
                name = _CONSTRAINT.search(entry)
                if error.sqlstate not in _NO_TABLE or name is None:
                    raise
                missing.append(_unquote(name[1]))
            self._note_built()
        if missing:
            logger.warning(
                "foreign keys skipped, since the referenced tables do not exist: %s",
                ", ".join(missing),
                extra={"event": "restore", "foreign_keys": missing},
            )

    def add_comments(self) -> None:
        """Add the postponed comments, except those whose object was skipped."""
        for entry in self._comments:
            with suppress(psycopg.errors.UndefinedObject), self._connection.transaction():
                self._connection.execute(entry)

    def _note_built(self) -> None:
        self._built += 1
        # When existing tables are reloaded, the `overwriting` module reports the index progress instead.
        if self._to_create is None:
            self._report(Progress("index", self._built, self._indexes))

    def _creates(self, entry: bytes) -> bool:
        """Return whether an archive entry belongs to a table or sequence that the restore must create."""
        if self._to_create is None:
            return True
        if created := _CREATED.search(entry):
            return created[1] in self._to_create
        return any(re.search(rb'(?<![\w."])' + re.escape(name) + rb'(?![\w"])', entry) for name in self._to_create)

    def _copy(self, statement: bytes, script: Iterator[bytes]) -> None:
        """Load a table's rows with COPY, or discard them if the table is not selected."""
        header = _COPY.match(statement)
        if header is None:
            raise InvalidInputError("the format of the rows in the backup is unknown", field="path")
        table = header[1]
        namespace, name = map(_unquote, _PART_OF_NAME.findall(table))
        columns = self.columns[namespace, name] = [_unquote(identifier) for identifier in _NAME.findall(header[2])]
        blocks = _blocks_of_rows(script)
        if table in self._to_refill:
            target_name = self._to_refill[table]
            overwriting.check_columns(self._connection, target_name, columns)
            statement = b"COPY %s (%s) FROM stdin;" % (target_name.encode(), header[2])
        elif self._to_create is not None and table not in self._to_create:
            for _ in blocks:
                pass
            return
        cursor = self._connection.cursor()
        with (
            overwriting.redact_data_errors(table.decode()),
            translate_missing_prerequisites(),
            cursor,
            cursor.copy(statement) as copy,
        ):
            unreported = 0
            for rows, size in blocks:
                copy.write(b"".join(rows))
                self._loaded += len(rows)
                if (unreported := unreported + size) > _REPORT:
                    self._report(Progress("load", self._loaded, self._rows))
                    unreported = 0
        self._report(Progress("load", self._loaded, self._rows))


def _blocks_of_rows(script: Iterator[bytes]) -> Iterator[tuple[list[bytes], int]]:
    """Yield blocks of rows with their size in bytes, up to the end-of-data marker.

    No row can equal the marker, because COPY escapes backslashes.
    """
    rows = list[bytes]()
    size = 0
    for row in script:
        if row == b"\\.\n":
            yield rows, size
            return
        rows.append(row)
        if (size := size + len(row)) > _BLOCK:
            yield rows, size
            rows = list[bytes]()
            size = 0
    raise InvalidInputError("the rows of the backup end prematurely", field="path")


def _unquote(name: bytes) -> str:
    text = name.decode()
    return text[1:-1].replace('""', '"') if text.startswith('"') else text
