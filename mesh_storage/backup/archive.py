"""The archive of a backup: the SQL that pg_restore generates from it, and its execution in our transaction."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Collection, Generator, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import IO

import psycopg

from mesh_storage.backup import client_tools, refill
from mesh_storage.backup.arguments import Progress, Report
from mesh_storage.backup.catalog import Name
from mesh_storage.errors import ConfigurationError, InvalidInputError
from mesh_storage.schema import changes
from mesh_storage.schema.queries import Driver, column, value

logger = logging.getLogger("mesh_storage")

# Less than the capacity of the pipe from pg_restore, so that it can continue while a block is sent to the server.
_BLOCK = 1 << 16
_REPORT = 1 << 20
"""Bytes of rows between two progress reports."""
# A line of pg_restore's list: dump id; catalog OID and OID, type, schema, names, owner.
_INDEX = re.compile(r"\d+; \d+ \d+ (?:INDEX|(?:FK )?CONSTRAINT) ")
_ATTACHED = re.compile(r"\d+; \d+ \d+ (?:TRIGGER|RULE|POLICY|ROW SECURITY) ")
_OURS = re.compile(rf" (?:{'|'.join(changes.TRIGGERS)}) ")
# The comment at the start of each entry in the SQL.
_BEGIN = b"-- Name: "
_BEGIN_INDEX = re.compile(rb"-- Name: .*; Type: (?:INDEX|CONSTRAINT); ")
_BEGIN_FOREIGN_KEY = re.compile(rb"-- Name: .*; Type: FK CONSTRAINT; ")
_BEGIN_POLICY = re.compile(rb"-- Name: (.*); Type: POLICY; ")
# Commands of psql only.
_FOR_PSQL = re.compile(rb"\\(?:un)?restrict ")
_BEGIN_TABLE = re.compile(rb"-- Name: .*; Type: TABLE; ")
_COMPRESSION = re.compile(rb"ALTER TABLE ONLY .* ALTER COLUMN .* SET COMPRESSION lz4;$")
_CREATED = re.compile(rb'^CREATE (?:UNLOGGED )?(?:TABLE|SEQUENCE) ((?:"(?:[^"]|"")*"|[^\s("])+)', re.MULTILINE)
_COPY = re.compile(rb'COPY ((?:"(?:[^"]|"")*"|[^\s"])+) \((.*)\) FROM stdin;$')
_NAME = re.compile(rb'"(?:[^"]|"")*"|[^\s,"]+')
_CONSTRAINT = re.compile(rb'ADD CONSTRAINT ("(?:[^"]|"")*"|\S+) FOREIGN KEY')
# Errors meaning that the server lacks something a definition needs: an object, function, table, schema, extension
# file, build option, setting or encoding.
_LACKING = (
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
# At the top of the SQL; pg_restore knows more settings than an older server.
_SETTING = re.compile(rb"SET (\w+) = ")


@dataclass(frozen=True, slots=True)
class Selection:
    """The selection of entries to restore."""

    of_service: Collection[Name]
    """The tables of the service's own, which come back with their triggers, rules and policies."""
    to_create: Collection[str] | None
    """The tables and sequences, by qualified name, that the archive creates; None for all."""
    to_refill: Mapping[str, str]
    """The existing tables that it fills: their names here, by their names in the archive."""
    rows: int
    """How many rows the archive has."""


def _entries(program: Path, dump: Path, selection: Selection) -> list[str]:
    """Return the selected entries of an archive's list, without objects that other systems added to our tables."""
    with client_tools.output([program, "--list", dump], path=dump) as listing:
        lines = listing.read().decode().splitlines(keepends=True)
    of_service = tuple(f"{namespace} {table} " for namespace, table in selection.of_service)

    def added(line: str) -> bool:
        kind = _ATTACHED.match(line)
        return kind is not None and not line.startswith(of_service, kind.end())

    def on_created_table(line: str) -> bool:
        names = selection.to_create
        return names is None or any(f" {table.rpartition('.')[2]} " in line for table in names)

    attached = [line for line in lines if added(line) and on_created_table(line)]
    if left_out := [line.split(" ", 3)[3].rsplit(" ", 1)[0] for line in attached if not _OURS.search(line)]:
        logger.warning(
            "skipped, since other systems added it to the tables: %s",
            ", ".join(left_out),
            extra={"event": "restore", "left_out": left_out},
        )
    return [line for line in lines if not added(line)]


def load(connection: Driver, program: Path, dump: Path, selection: Selection, report: Report) -> Callable[[], None]:
    """Run the SQL of the selected entries.

    Return what adds the foreign keys of the created tables, as soon as all tables have their indexes.
    """
    wanted = _entries(program, dump, selection)
    with client_tools.file_with(wanted) as chosen:
        options = [f"--use-list={chosen}", "--no-owner", "--no-privileges", "--no-tablespaces", "--file=-"]
        with client_tools.output([program, *options, dump], path=dump) as script:
            indexes = sum(_INDEX.match(line) is not None for line in wanted)
            loaded = _Script(connection, selection, report, indexes)
            loaded.run(script)
            return loaded.add_foreign_keys


@contextmanager
def surroundings() -> Generator[None]:
    """Translate errors that mean the server lacks something the backup needs, as opposed to a broken backup."""
    try:
        yield
    except _LACKING as error:
        raise ConfigurationError(
            f"this server lacks something that the backup needs: PostgreSQL reports {error.diag.message_primary!r} "
            f"(SQLSTATE {error.sqlstate}); install or create it first, or restore on a server that has it",
            sqlstate=error.sqlstate,
        ) from error


class _Script:
    """The SQL of an archive, executed entry by entry in the transaction of a connection."""

    def __init__(self, connection: Driver, selection: Selection, report: Report, indexes: int) -> None:
        self._connection = connection
        self._to_create = None if selection.to_create is None else [name.encode() for name in selection.to_create]
        self._to_refill = {name.encode(): here for name, here in selection.to_refill.items()}
        self._report = report
        self._rows, self._loaded = selection.rows, 0
        self._indexes, self._built = indexes, 0
        self._entry: list[bytes] = []
        self._foreign_keys: list[bytes] = []
        self._settings = {*column(connection, "SELECT name FROM pg_settings")}
        query = "SELECT 'lz4' = ANY(enumvals) FROM pg_settings WHERE name = 'default_toast_compression'"
        self._lz4 = value(connection, query)

    def run(self, script: IO[bytes]) -> None:
        for line in script:
            if line.startswith(_BEGIN):
                self._execute()
                self._entry.append(line)
            elif line.startswith(b"COPY ") and line.endswith(b" FROM stdin;\n"):
                self._execute()
                self._copy(line, script)
            elif not self._for_others(line):
                self._entry.append(line)
        self._execute()

    def _for_others(self, line: bytes) -> bool:
        """Return whether a line is for psql only, lifts the limit of locks, or uses what this server lacks."""
        if _FOR_PSQL.match(line):
            return True
        if self._entry and self._entry[0].startswith(_BEGIN):
            if self._lz4 or not _COMPRESSION.match(line) or not _BEGIN_TABLE.match(self._entry[0]):
                return False
            logger.warning(
                "this server does not support lz4; values are compressed with pglz", extra={"event": "restore"}
            )
            return True
        setting = _SETTING.match(line)
        return setting is not None and (setting[1] == b"lock_timeout" or setting[1].decode() not in self._settings)

    def _execute(self) -> None:
        entry, self._entry = b"".join(self._entry), []
        if not entry or (self._to_create is not None and entry.startswith(_BEGIN) and not self._creates(entry)):
            return
        if _BEGIN_FOREIGN_KEY.match(entry):
            self._foreign_keys.append(entry)
            return
        policy = _BEGIN_POLICY.match(entry)
        with surroundings() if policy is None else self._for_roles(policy[1].decode()):
            self._connection.execute(entry)
        if self._to_create is None and _BEGIN_INDEX.match(entry):
            self._note_built()

    def add_foreign_keys(self) -> None:
        """Add the foreign keys of the created tables, but for those to tables that do not exist."""
        missing: list[str] = []
        for entry in self._foreign_keys:
            try:
                with surroundings(), self._connection.transaction():
                    self._connection.execute(entry)
            except ConfigurationError as error:
                name = _CONSTRAINT.search(entry)
                if error.sqlstate not in _NO_TABLE or name is None:
                    raise
                missing.append(_unquoted(name[1]))
            if self._to_create is None:
                self._note_built()
        if missing:
            logger.warning(
                "foreign keys skipped, since the referenced tables do not exist: %s",
                ", ".join(missing),
                extra={"event": "restore", "foreign_keys": missing},
            )

    @contextmanager
    def _for_roles(self, policy: str) -> Generator[None]:
        """Skip a policy for a role that does not exist here: its table is then closed to that role."""
        try:
            with self._connection.transaction():
                yield
        except psycopg.errors.UndefinedObject:
            logger.warning(
                "policy skipped, since it is for a role that does not exist: %s",
                policy,
                extra={"event": "restore", "policy": policy},
            )

    def _note_built(self) -> None:
        self._built += 1
        self._report(Progress("index", self._built, self._indexes))

    def _report_rows(self) -> None:
        self._report(Progress("load", self._loaded, self._rows))

    def _creates(self, entry: bytes) -> bool:
        """Return whether an entry belongs to a table or sequence to be created."""
        created = _CREATED.search(entry)
        if created is not None:
            return created[1] in (self._to_create or ())
        return any(
            re.search(rb"(?<![\w.\"])" + re.escape(name) + rb"(?![\w\"])", entry) for name in self._to_create or ()
        )

    def _copy(self, statement: bytes, script: IO[bytes]) -> None:
        """Copy the rows of a table, if it is selected."""
        header = _COPY.match(statement)
        if header is None:
            raise InvalidInputError("the format of the rows in the backup is unknown", field="path")
        table = header[1]
        rows = _rows_in(script)
        if table in self._to_refill:
            here = self._to_refill[table]
            refill.check_columns(self._connection, here, [_unquoted(name) for name in _NAME.findall(header[2])])
            statement = b"COPY %s (%s) FROM stdin;" % (here.encode(), header[2])
        elif self._to_create is not None and table not in self._to_create:
            for _ in rows:
                pass
            return
        with refill.fitting(table.decode()), surroundings():
            self._pass_on(statement, rows)
        self._report_rows()

    def _pass_on(self, statement: bytes, rows: Iterator[bytes]) -> None:
        block, size, unreported = list[bytes](), 0, 0
        with self._connection.cursor() as cursor, cursor.copy(statement) as copy:
            for row in rows:
                block.append(row)
                size += len(row)
                if size > _BLOCK:
                    self._send(copy, block)
                    unreported += size
                    block, size = list[bytes](), 0
                if unreported > _REPORT:
                    self._report_rows()
                    unreported = 0
            self._send(copy, block)

    def _send(self, copy: psycopg.Copy, block: list[bytes]) -> None:
        copy.write(b"".join(block))
        self._loaded += len(block)


def _rows_in(script: IO[bytes]) -> Iterator[bytes]:
    """Yield the rows up to the end-of-data line, which no row can equal, since COPY doubles backslashes."""
    for row in script:
        if row == b"\\.\n":
            return
        yield row
    raise InvalidInputError("the rows of the backup end prematurely", field="path")


def _unquoted(name: bytes) -> str:
    words = name.decode()
    return words[1:-1].replace('""', '"') if words.startswith('"') else words
