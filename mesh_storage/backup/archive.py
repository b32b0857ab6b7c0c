"""Generate SQL from a backup archive with pg_restore, and execute that SQL in the restore transaction."""

from __future__ import annotations

import logging
import re
from collections.abc import Collection, Generator, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psycopg

from mesh_storage.backup import client_tools, dump_script, overwriting
from mesh_storage.backup.arguments import Progress, Report
from mesh_storage.backup.catalog import Name
from mesh_storage.backup.dump_script import CREATE_POLICY, SET_ROW_SECURITY, Entry, TableData
from mesh_storage.errors import ConfigurationError, InvalidInputError
from mesh_storage.schema.sql_helpers import Driver, column, execute, value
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

_UNPROTECTED = """
    SELECT name FROM unnest(%s::text[]) AS name JOIN pg_class ON oid = to_regclass(name)
    WHERE NOT relrowsecurity ORDER BY name
"""


@dataclass(frozen=True, slots=True)
class _Policy:
    entry: Entry
    """The definition, whose name consists of the names of the table and the policy."""
    table: str
    is_restrictive: bool

    def reads(self, table: str) -> bool:
        """Return whether the policy names another table."""
        return table != self.table and self.entry.mentions(table)


class RowSecurity:
    """The row-level security in an archive.

    It is applied last, because a policy could block a migration, or hide rows from the role that counts them.
    """

    def __init__(self) -> None:
        self._policies: list[_Policy] = []
        self._settings: list[list[str]] = []
        """Pairs of a qualified table name and either ENABLE or FORCE."""

    @property
    def is_used(self) -> bool:
        return bool(self._policies or self._settings)

    def record(self, entry: Entry) -> None:
        """Record an archive entry if it creates a policy, or enables or forces row-level security."""
        if entry.kind in ("TABLE", "ROW SECURITY"):  # pg_dump writes FORCE as part of the table's definition.
            self._settings += entry.find(SET_ROW_SECURITY)
        elif entry.kind == "POLICY":
            if not (found := entry.find(CREATE_POLICY)):
                raise InvalidInputError(f"the format of the policy {entry.name} in the backup is unknown", field="path")
            table, restrictive = found[0]
            self._policies.append(_Policy(entry, table, is_restrictive=bool(restrictive)))

    def apply(self, connection: Driver, new_tables: Collection[str], library_tables: Collection[str]) -> None:
        """Protect the new tables, and warn about existing tables that are protected only in the backup."""
        for table, setting in self._settings:
            if table in new_tables:
                execute(connection, f"ALTER TABLE {table} {setting} ROW LEVEL SECURITY")
        _create_policies(
            connection, [policy for policy in self._policies if policy.table in new_tables], library_tables
        )
        enabled = [table for table, setting in self._settings if setting == "ENABLE"]
        if unprotected := column(connection, _UNPROTECTED, enabled):
            logger.warning(
                "these existing tables lack the row-level security that they have in the backup, so all their rows "
                "are visible: %s; enable it, or restore into a database without tables",
                ", ".join(unprotected),
                extra={"event": "restore", "left_out": unprotected},
            )


def _create_policies(connection: Driver, policies: list[_Policy], library_tables: Collection[str]) -> None:
    """Create the policies, except those that the database rejects and those that could then expose rows."""
    skipped = {policy: cause for policy in policies if (cause := _try_policy(connection, policy))}
    # A backup has everything that an application table's policy needs, except roles. A missing role alone is no reason
    # to close other tables.
    pending = [policy for policy in skipped if policy.is_restrictive or policy.table in library_tables]
    while pending:
        missing = pending.pop()
        for policy in policies:
            loses_restriction = missing.is_restrictive and policy.table == missing.table and not policy.is_restrictive
            # Hidden rows widen a policy that reads them with NOT IN or NOT EXISTS.
            if policy not in skipped and (loses_restriction or policy.reads(missing.table)):
                skipped[policy] = f"it could expose rows without the policy {missing.entry.name}"
                pending.append(policy)
    for policy in policies:
        if policy in skipped:
            logger.warning(
                "policy skipped: %s (%s); create it before you grant access",
                policy.entry.name,
                skipped[policy],
                extra={"event": "restore", "policy": policy.entry.name},
            )
        else:
            connection.execute(policy.entry.sql)


def _try_policy(connection: Driver, policy: _Policy) -> str | None:
    """Return the reason why the policy cannot be created, such as a missing role or function, or None if it can."""
    try:
        with connection.transaction(force_rollback=True):
            connection.execute(policy.entry.sql)
    except (psycopg.ProgrammingError, psycopg.DataError) as error:
        return error.diag.message_primary
    return None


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


def load(connection: Driver, program: Path, dump: Path, selection: Selection, report: Report) -> ArchiveLoader:
    """Execute the SQL of the selected archive entries, and return the loader for the postponed steps."""
    entries = [*_entries(program, dump, selection)]
    loader = ArchiveLoader(connection, selection, report, indexes=sum(bool(_INDEX.match(line)) for line in entries))
    with client_tools.file_with(entries) as chosen:
        options = [f"--use-list={chosen}", "--no-owner", "--no-privileges", "--no-tablespaces", "--file=-"]
        with client_tools.output([program, *options, dump], path=dump) as output:
            loader.run(client_tools.read_lines(output))
    return loader


def _entries(program: Path, dump: Path, selection: Selection) -> Iterator[str]:
    """Yield the archive's list entries, except the triggers and rules on library tables."""
    with client_tools.output([program, "--list", dump], path=dump) as listing:
        lines = [line.decode() for line in client_tools.read_lines(listing)]
    app_owned = tuple(f"{namespace} {table} " for namespace, table in selection.app_owned)
    creates_all = selection.to_create is None
    created = [f" {table.rpartition('.')[2]} " for table in selection.to_create or ()]
    skipped: list[str] = []
    for line in lines:
        attached = _ATTACHED.match(line)
        if attached is None or line.startswith(app_owned, attached.end()):
            yield line
        elif (creates_all or any(table in line for table in created)) and not _LIBRARY_TRIGGER.search(line):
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


class ArchiveLoader:
    """Executes an archive's SQL script, one entry at a time, in a connection's transaction."""

    def __init__(self, connection: Driver, selection: Selection, report: Report, indexes: int) -> None:
        self._connection = connection
        self._to_create = selection.to_create
        self._to_refill = selection.to_refill
        self._report = report
        self._rows = selection.rows
        self._loaded = 0
        self._indexes = indexes
        self._built = 0
        self._foreign_keys: list[Entry] = []
        self.row_security = RowSecurity()
        self._comments: list[bytes] = []
        """The comments on objects that the restore may postpone or skip."""
        self.columns: dict[Name, list[str]] = {}
        """The columns of each table in the archive."""
        self._settings = {*column(connection, "SELECT name FROM pg_settings")} - {"lock_timeout"}
        query = "SELECT 'lz4' = ANY(enumvals) FROM pg_settings WHERE name = 'default_toast_compression'"
        self._lz4 = value(connection, query)

    def run(self, script: Iterator[bytes]) -> None:
        for entry in dump_script.read_entries(script):
            if isinstance(entry, TableData):
                self._copy(entry)
            else:
                self._execute(entry)

    def _adapt(self, entry: Entry) -> bytes:
        """Return an entry's SQL without `SET lock_timeout`, and without settings that the server does not support."""
        if not entry.kind:
            return dump_script.SET_PARAMETER.sub(
                lambda setting: setting[0] if setting[1].decode() in self._settings else b"", entry.sql
            )
        if entry.kind == "TABLE" and not self._lz4 and entry.find(dump_script.SET_LZ4):
            logger.warning(
                "this server does not support lz4; values are compressed with pglz", extra={"event": "restore"}
            )
            return dump_script.SET_LZ4.sub(b"", entry.sql)
        return entry.sql

    def _execute(self, entry: Entry) -> None:
        self.row_security.record(entry)
        if entry.kind in ("POLICY", "ROW SECURITY") or (entry.kind and not self._creates(entry)):
            return
        if entry.kind == "FK CONSTRAINT":
            self._foreign_keys.append(entry)
        elif entry.kind == "COMMENT" and entry.name.startswith(("POLICY ", "TRIGGER ", "RULE ", "CONSTRAINT ")):
            self._comments.append(entry.sql)
        else:
            with translate_missing_prerequisites():
                self._connection.execute(self._adapt(entry))
        if entry.kind in ("INDEX", "CONSTRAINT"):
            self._note_built()

    def add_foreign_keys(self) -> None:
        """Add the new tables' foreign keys, once all tables have their indexes. Skip those to a missing table."""
        missing: list[str] = []
        for entry in self._foreign_keys:
            try:
                with translate_missing_prerequisites(), self._connection.transaction():
                    self._connection.execute(entry.sql)
            except ConfigurationError as error:
                names = entry.find(dump_script.ADD_FOREIGN_KEY)
                if error.sqlstate not in _NO_TABLE or not names:
                    raise
                table, *_ = names[0]
                missing += dump_script.split_identifiers(table)
            self._note_built()
        if missing:
            logger.warning(
                "foreign keys skipped, since the referenced tables do not exist: %s",
                ", ".join(missing),
                extra={"event": "restore", "foreign_keys": missing},
            )

    def add_comments(self) -> None:
        """Add the postponed comments, except those whose object was skipped. Call this method last."""
        for entry in self._comments:
            with suppress(psycopg.errors.UndefinedObject), self._connection.transaction():
                self._connection.execute(entry)

    def _note_built(self) -> None:
        self._built += 1
        # When existing tables are reloaded, the `overwriting` module reports the index progress instead.
        if self._to_create is None:
            self._report(Progress("index", self._built, self._indexes))

    def _creates(self, entry: Entry) -> bool:
        """Return whether an archive entry belongs to a table or sequence that the restore must create."""
        if self._to_create is None:
            return True
        if created := entry.find(dump_script.CREATE_RELATION):
            relation, *_ = created[0]
            return relation in self._to_create
        return any(map(entry.mentions, self._to_create))

    def _copy(self, data: TableData) -> None:
        """Load a table's rows with COPY, if the table is selected."""
        columns = self.columns[data.name] = dump_script.split_identifiers(data.columns)
        target = self._to_refill.get(data.table, data.table)
        if data.table in self._to_refill:
            overwriting.check_columns(self._connection, target, columns)
        elif self._to_create is not None and data.table not in self._to_create:
            return
        with (
            overwriting.redact_data_errors(data.table),
            translate_missing_prerequisites(),
            self._connection.cursor() as cursor,
            cursor.copy(f"COPY {target} ({data.columns}) FROM stdin".encode()) as copy,
        ):
            unreported = 0
            for rows, size in _group_rows(data.rows):
                copy.write(b"".join(rows))
                self._loaded += len(rows)
                if (unreported := unreported + size) > _REPORT:
                    self._report(Progress("load", self._loaded, self._rows))
                    unreported = 0
        self._report(Progress("load", self._loaded, self._rows))


def _group_rows(rows: Iterator[bytes]) -> Iterator[tuple[list[bytes], int]]:
    """Yield blocks of rows with their size in bytes."""
    block = list[bytes]()
    size = 0
    for row in rows:
        block.append(row)
        if (size := size + len(row)) > _BLOCK:
            yield block, size
            block = list[bytes]()
            size = 0
    yield block, size
