"""Run the SQL of a backup's archive in the restore's transaction: create objects, load rows and restore access rules.

No role gets more access than the backup or the target gives it.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Collection, Generator, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psycopg

from mesh_storage.backup import catalog, client_tools, dump_script, overwriting
from mesh_storage.backup.arguments import Progress, Report
from mesh_storage.backup.catalog import Name
from mesh_storage.backup.dump_script import Entry, TableData
from mesh_storage.errors import ConfigurationError, ConflictError, InvalidInputError
from mesh_storage.models import table_names
from mesh_storage.schema.migrations import frozen_sql
from mesh_storage.schema.sql_helpers import Driver, column, execute, quoted, rows, value
from mesh_storage.schema.triggers import library_tables as library_triggers

logger = logging.getLogger("mesh_storage")

# The block size is smaller than the pipe buffer, so pg_restore can keep writing while a block is sent to the server.
_BLOCK = 1 << 16
_REPORT = 1 << 20
"""The number of bytes of row data to load between progress reports."""
_INDEXES = ("INDEX", "CONSTRAINT", "FK CONSTRAINT")
_AFTER_ROWS = (*_INDEXES, "INDEX ATTACH", "CHECK CONSTRAINT", "STATISTICS")
_REFRESH = "MATERIALIZED VIEW DATA"
_LAST = ("TRIGGER", "RULE", "COMMENT", _REFRESH)
"""The entries that follow the library's migrations, which a trigger must not see, and a rule could block."""
_PARTS = ("COMMENT", "DEFAULT", "SEQUENCE OWNED BY", "INDEX ATTACH")
"""The entries that complete another entry's object, and apply only if that object is new."""
_OPTIONAL_OBJECTS = re.compile(
    r"idx_mesh_(consensus_log_(term|index|term_index)|node_state_node_id|routing_table_destination|runtime_config_key"
    r"|messages_(timestamp|from_to|to_node|from_node)|state_key)|nodes_mesh_id_node_name_idx"
    r"|mesh_mesh_id_check|nodes_node_id_check|routes_route_id_check"
)
"""The library's indexes that a revision has dropped, and the constraints that the Go service's tables lack."""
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
_DUPLICATE_ERRORS = (psycopg.errors.DuplicateObject, psycopg.errors.DuplicateFunction, psycopg.errors.UniqueViolation)
# Each object's catalog, schema and name, as pg_dump writes them with an empty `search_path`.
_EXISTING = """
    SELECT catalog::bigint, coalesce(nspname::text, '-'), name FROM (
        SELECT tableoid, 0, nspname::text FROM pg_namespace
        UNION ALL SELECT tableoid, 0, extname FROM pg_extension
        UNION ALL SELECT tableoid, relnamespace, relname FROM pg_class
        UNION ALL SELECT tableoid, typnamespace, typname FROM pg_type WHERE typisdefined
        UNION ALL SELECT tableoid, pronamespace, concat(proname, '(', oidvectortypes(proargtypes), ')') FROM pg_proc
        UNION ALL SELECT part.tableoid, relnamespace, concat(relname, ' ', name) FROM (
            SELECT tableoid, conrelid, conname FROM pg_constraint
            UNION ALL SELECT tableoid, tgrelid, tgname FROM pg_trigger
            UNION ALL SELECT tableoid, ev_class, rulename FROM pg_rewrite
            UNION ALL SELECT i.tableoid, indrelid, relname FROM pg_index AS i JOIN pg_class ON oid = indexrelid
            UNION ALL SELECT tableoid, polrelid, polname FROM pg_policy
        ) AS part (tableoid, relation, name) JOIN pg_class ON oid = relation
    ) AS objects (catalog, namespace, name) LEFT JOIN pg_namespace ON oid = namespace
    WHERE nspname IS DISTINCT FROM 'pg_catalog'
"""
_PG_INDEX = 2610
_PG_CONSTRAINT = 2606

_ACCESS_KINDS = ("POLICY", "ROW SECURITY", "ACL")
"""The entries that restrict access. They come last, because a policy could block a migration or hide counted rows."""
_INVOKER = re.compile(rb"(?m)^CREATE VIEW .* WITH \(.*security_invoker='?(on|true|1)\b")
_IS_EXEMPT = "SELECT rolsuper OR rolbypassrls FROM pg_roles WHERE rolname = %s"
_IS_SUPERUSER = "SELECT rolsuper FROM pg_roles WHERE rolname = %s"
_PROTECTED = """
    SELECT format('%I.%I', nspname, relname), EXISTS (SELECT FROM pg_policy WHERE polrelid = c.oid AND polpermissive)
    FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = relnamespace WHERE relrowsecurity
"""


@dataclass(frozen=True, slots=True)
class Selection:
    """The parts of an archive to restore."""

    namespace: str
    """The library's schema."""
    tables: Mapping[Name, Name]
    """The tables whose rows are loaded, each with its name in the target."""
    rows: int
    skipped: Collection[int]
    is_trial: bool
    """Whether the target is the temporary server of a verification, which has no roles and few extensions."""


@contextmanager
def translate_missing_prerequisites(subject: str = "the backup") -> Generator[None]:
    """Raise `ConfigurationError` for errors that mean the server is missing something that the backup needs."""
    try:
        yield
    except _MISSING_PREREQUISITE_ERRORS as error:
        raise ConfigurationError(
            f"this server lacks something that {subject} needs: PostgreSQL reports {error.diag.message_primary!r} "
            f"(SQLSTATE {error.sqlstate}); install or create it first, or restore on a server that has it",
            sqlstate=error.sqlstate,
        ) from error


class ArchiveLoader:
    """Restores an archive in three steps: `load`, `build_indexes` and `finish`."""

    def __init__(self, connection: Driver, selection: Selection, report: Report) -> None:
        self._connection = connection
        self._selection = selection
        self._report = report
        self._loaded = 0
        self._postponed: list[Entry] = []
        self._created = set[int]()
        self._skipped = {*selection.skipped}
        self.columns: dict[Name, list[str]] = {}
        """The columns of each table in the archive."""
        self._existing = self._list_existing()
        self._access = AccessRules(connection, selection.namespace, creates_roles=selection.is_trial)
        self._trigger_functions = frozen_sql.read_trigger_functions().keys() - {"mesh_record_commit"}
        self._settings = {*column(connection, "SELECT name FROM pg_settings")} - {"lock_timeout"}
        query = "SELECT 'lz4' = ANY(enumvals) FROM pg_settings WHERE name = 'default_toast_compression'"
        self._lz4 = value(connection, query)

    def load(self, program: Path, dump: Path) -> None:
        """Create the missing tables and what they need, and load all rows."""
        with client_tools.output([program, *dump_script.OPTIONS, dump], path=dump) as output:
            for entry in dump_script.read_entries(client_tools.read_lines(output)):
                if isinstance(entry, TableData):
                    self._copy(entry)
                elif self._is_skipped(entry):
                    self._skipped.add(entry.id)
                elif entry.kind in (*_AFTER_ROWS, *_LAST, *_ACCESS_KINDS):
                    self._postponed.append(entry)
                else:
                    self._run(entry)

    def build_indexes(self) -> None:
        """Create the missing indexes and constraints. Call this after the existing tables have got theirs back."""
        self._existing = self._list_existing()
        entries = [entry for entry in self._postponed if entry.kind in _AFTER_ROWS]
        total = sum(entry.kind in _INDEXES and not self._exists(entry) for entry in entries)
        built = 0
        for entry in entries:
            if self._run(entry) and entry.kind in _INDEXES:
                built += 1
                self._report(Progress("index", built, total))

    @property
    def has_row_security(self) -> bool:
        return any(entry.kind in ("POLICY", "ROW SECURITY") for entry in self._postponed)

    def finish(self) -> None:
        """Create the triggers and rules, restrict the access to everything, and fill the materialized views."""
        for entry in self._postponed:
            if entry.kind in ("TRIGGER", "RULE"):
                self._run(entry)
        for entry in self._postponed:
            if entry.kind in _ACCESS_KINDS and not self._exists(entry):
                is_new = not self._created.isdisjoint(entry.dependencies)
                with translate_missing_prerequisites(entry.description):
                    if self._access.apply(entry, is_new=is_new):
                        self._created.add(entry.id)
        # A materialized view that has got another owner stays empty, because that role cannot read the tables yet.
        unfilled = self._access.finish()
        self._connection.execute("SET LOCAL row_security = on")
        for entry in self._postponed:
            if entry.kind == "COMMENT" or (entry.kind == _REFRESH and unfilled.isdisjoint(entry.dependencies)):
                self._run(entry)
            elif entry.kind == _REFRESH:
                unfilled.add(entry.id)

    def _list_existing(self) -> set[tuple[int, str, str]]:
        with catalog.searching(self._connection, ""):
            return {*rows(self._connection, _EXISTING)}

    def _is_skipped(self, entry: Entry) -> bool:
        if entry.id in self._skipped or entry.kind == "SEQUENCE SET":
            return True
        if entry.kind == "EXTENSION" and self._selection.is_trial:  # A definition that needs it will fail.
            return not value(self._connection, "SELECT true FROM pg_available_extensions WHERE name = %s", entry.name)
        if entry.namespace != self._selection.namespace:
            return False
        table, _, last_word = entry.name.rpartition(" ")
        # The migrations' own statements create the library's triggers, for backups of every format.
        if entry.kind == "FUNCTION":
            return entry.name.partition("(")[0] in self._trigger_functions
        if entry.kind == "TRIGGER":
            return last_word in library_triggers.TRIGGERS
        if _OPTIONAL_OBJECTS.fullmatch(last_word):
            return self._created.isdisjoint(entry.dependencies)
        name = (entry.namespace, table if entry.kind == "CONSTRAINT" else entry.name)
        return entry.kind in ("TABLE", "CONSTRAINT") and self._selection.tables.get(name, name) != name

    def _exists(self, entry: Entry) -> bool:
        if entry.kind == "INDEX":  # A renamed table may still have an index of that name.
            ((table,), *_) = entry.find(dump_script.CREATE_INDEX)
            names = [(_PG_INDEX, f"{dump_script.split_identifiers(table)[1]} {entry.name}")]
        else:  # A revision has replaced a unique constraint with an index.
            names = [(entry.catalog, entry.name), *([(_PG_INDEX, entry.name)] if entry.kind == "CONSTRAINT" else [])]
        return any((catalog_oid, entry.namespace, name) in self._existing for catalog_oid, name in names)

    def _is_due(self, entry: Entry) -> bool:
        if entry.kind == "TABLE ATTACH":
            query = "SELECT NOT relispartition FROM pg_class WHERE oid = %s::regclass"
            return bool(value(self._connection, query, quoted(entry.namespace, entry.name)))
        # pg_dump adds an identity to its table, and may define a view in two steps.
        is_identity = entry.kind == "SEQUENCE" and b" AS IDENTITY (" in entry.sql
        if entry.kind in _PARTS or is_identity or entry.name.endswith(" _RETURN"):
            return not self._created.isdisjoint(entry.dependencies)
        return not self._exists(entry)

    def _run(self, entry: Entry) -> bool:
        """Run an entry unless its object exists, and return whether it has run."""
        if entry.kind == "TABLE":
            self._access.note_table(entry)
        if self._is_due(entry):
            self._access.note_new(entry)
            try:
                with self._explain_errors(entry), self._connection.transaction():
                    self._connection.execute(self._adapt(entry))
            except _DUPLICATE_ERRORS:  # `_EXISTING` has only the usual kinds of objects.
                return False
            self._created.add(entry.id)
            return True
        if entry.kind == "TABLE" and entry.name != table_names.VERSION_TABLE:
            self._add_checks(entry)
            for (name,) in entry.find(dump_script.GENERATED_COLUMN):  # The rows of the backup lack these columns.
                with self._explain_errors(entry):
                    execute(self._connection, f"SELECT {name} FROM {quoted(entry.namespace, entry.name)} LIMIT 0")
        return False

    def _add_checks(self, table: Entry) -> None:
        """Postpone the check constraints that an existing table lacks. They are part of its entry."""
        for match in dump_script.CHECK.finditer(table.sql):
            (name,) = dump_script.split_identifiers(match[1].decode())
            if not _OPTIONAL_OBJECTS.fullmatch(name):
                sql = b"ALTER TABLE %b ADD %b" % (quoted(table.namespace, table.name).encode(), match[0])
                check = Entry(f"{table.name} {name}", "CHECK CONSTRAINT", sql, table.namespace, catalog=_PG_CONSTRAINT)
                self._postponed.append(check)

    @contextmanager
    def _explain_errors(self, entry: Entry) -> Generator[None]:
        try:
            with translate_missing_prerequisites(entry.description):
                yield
        except psycopg.errors.ForeignKeyViolation as error:
            raise overwriting.explain_foreign_keys({entry.name: error}) from error
        except psycopg.IntegrityError as error:
            if error.diag.schema_name == "pg_catalog":  # Some kinds of objects report a duplicate in this way.
                raise
            raise overwriting.explain_violation(error) from error
        except psycopg.errors.DuplicateTable as error:
            raise ConflictError(
                f"{entry.description} cannot be created: {error.diag.message_primary}; {overwriting.UNCHANGED}. Rename "
                "or drop that relation",
                sqlstate=error.sqlstate,
            ) from error
        except psycopg.errors.UndefinedColumn as error:
            raise ConflictError(
                f"the backup has columns that the tables lack: {entry.description} fails with "
                f"{error.diag.message_primary!r}; {overwriting.UNCHANGED}. Add them, or restore into another database",
                sqlstate=error.sqlstate,
            ) from error

    def _adapt(self, entry: Entry) -> bytes:
        """Return an entry's SQL without its owner, `SET lock_timeout`, and settings that the server does not have."""
        if not entry.kind:
            return dump_script.SET_PARAMETER.sub(
                lambda setting: setting[0] if setting[1].decode() in self._settings else b"", entry.sql
            )
        sql = dump_script.SET_OWNER.sub(b"", entry.sql)
        if not self._lz4 and entry.find(dump_script.SET_LZ4):
            logger.warning(
                "this server does not support lz4; values are compressed with pglz", extra={"event": "restore"}
            )
            return dump_script.SET_LZ4.sub(b"", sql)
        return sql

    def _copy(self, data: TableData) -> None:
        """Load a table's rows with COPY, if the table is selected."""
        columns = self.columns[data.name] = dump_script.split_identifiers(data.columns)
        if data.name not in self._selection.tables:
            return
        name = self._selection.tables[data.name]
        target = value(self._connection, "SELECT format('%%I.%%I', %s::text, %s::text)", *name)
        overwriting.check_columns(self._connection, target, columns)
        with (
            overwriting.redact_data_errors(data.table),
            translate_missing_prerequisites(),
            self._connection.cursor() as cursor,
            cursor.copy(f"COPY {target} {data.columns} FROM stdin".encode()) as copy,
        ):
            unreported = 0
            for block, size in _group_rows(data.rows):
                copy.write(b"".join(block))
                self._loaded += len(block)
                if (unreported := unreported + size) > _REPORT:
                    self._report(Progress("load", self._loaded, self._selection.rows))
                    unreported = 0
        self._report(Progress("load", self._loaded, self._selection.rows))


def _group_rows(lines: Iterator[bytes]) -> Iterator[tuple[list[bytes], int]]:
    """Yield blocks of rows with their size in bytes."""
    block = list[bytes]()
    size = 0
    for row in lines:
        block.append(row)
        if (size := size + len(row)) > _BLOCK:
            yield block, size
            block = list[bytes]()
            size = 0
    yield block, size


class AccessRules:
    """The row-level security, the revocations from PUBLIC, and the owners that an archive's objects act as."""

    def __init__(self, connection: Driver, namespace: str, *, creates_roles: bool) -> None:
        self._connection = connection
        self._namespace = namespace
        self._creates_roles = creates_roles
        self._protected: dict[str, bool] = dict(rows(connection, _PROTECTED))
        """The tables that have row-level security before the restore, and whether a policy admits anyone to them."""
        self._forced: list[str] = []
        self._definers: list[Entry] = []
        """The new views and routines that act as their owner."""
        self._new_tables: list[Entry] = []
        self._secured = set[int]()
        """The entries of the tables that have row-level security in the backup."""
        self._migrator = ""
        """The owner of the library's tables in the backup, whose place the restoring role takes."""
        self._is_new_database = False

    def note_table(self, entry: Entry) -> None:
        self._forced += [table for (table,) in entry.find(dump_script.FORCE_ROW_SECURITY)]
        if (entry.namespace, entry.name) == (self._namespace, "nodes"):
            self._migrator = entry.owner

    def note_new(self, entry: Entry) -> None:
        self._is_new_database |= (entry.kind, entry.namespace, entry.name) == ("TABLE", self._namespace, "nodes")
        is_routine = entry.kind in ("FUNCTION", "PROCEDURE")
        is_view = entry.kind in ("VIEW", "MATERIALIZED VIEW") and not _INVOKER.search(entry.sql)
        if is_view or (is_routine and b" SECURITY DEFINER" in entry.sql):
            self._definers.append(entry)
        elif entry.kind == "TABLE":
            self._new_tables.append(entry)

    def apply(self, entry: Entry, *, is_new: bool) -> bool:
        """Run an entry of `_ACCESS_KINDS`, and return whether it created an object. `is_new` describes its subject."""
        if entry.kind == "POLICY":
            return self._create_policy(entry)
        if entry.kind == "ROW SECURITY":
            self._connection.execute(entry.sql)
            self._secured.update(entry.dependencies)
        elif b" TO PUBLIC;" not in entry.sql and (is_new or self._is_new_database):
            # In a new database, this includes the schema `public` and the functions of the server, if the role may.
            for revocation in dump_script.REVOKE_FROM_PUBLIC.findall(entry.sql):
                with suppress(*() if is_new else (psycopg.ProgrammingError,)), self._connection.transaction():
                    self._connection.execute(revocation)
        return False

    def _create_policy(self, entry: Entry) -> bool:
        if not (found := entry.find(dump_script.CREATE_POLICY)):
            raise InvalidInputError(f"the format of the policy {entry.name} in the backup is unknown", field="path")
        table, restrictive, roles = found[0]
        if table in self._protected and not restrictive:
            if self._protected[table]:  # Like its grants, the table's own permissive policies decide who has access.
                return False
            raise ConflictError(
                f"no policy admits anyone to {table}, and the restore would open it with the backup's policy "
                f"{entry.name}; {overwriting.UNCHANGED}. Create the table's policies first, or disable its row-level "
                "security to get those of the backup"
            )
        for role in dump_script.split_identifiers(roles):
            self._provide_role(role)
        self._connection.execute(dump_script.SET_OWNER.sub(b"", entry.sql))
        return True

    def _provide_role(self, role: str) -> None:
        if self._creates_roles and value(self._connection, _IS_EXEMPT, role) is None:
            execute(self._connection, f"CREATE ROLE {quoted(role)}")

    def finish(self) -> set[int]:
        """Force row-level security, assign the owners that matter, and return the ids of their entries."""
        connection = self._connection
        execute(connection, *(f"ALTER TABLE {table} FORCE ROW LEVEL SECURITY" for table in self._forced))
        restorer: str = value(connection, "SELECT current_user::text")
        # The restoring role replaces the migrator, unless it would pass policies that have applied to the migrator.
        replaced = (
            {restorer} if self._forced and value(connection, _IS_EXEMPT, restorer) else {restorer, self._migrator}
        )
        entries = [
            entry
            for entry in self._definers
            if entry.owner not in replaced and not value(connection, _IS_SUPERUSER, entry.owner)
        ]
        if self._definers:  # Policies do not apply to a definer that comes to own their table.
            secured = (table for table in self._new_tables if table.id in self._secured)
            entries += [table for table in secured if table.owner not in (restorer, self._migrator)]
        for entry in entries:
            self._keep_owner(entry)
        return {entry.id for entry in entries}

    def _keep_owner(self, entry: Entry) -> None:
        self._provide_role(entry.owner)
        try:
            for statement in dump_script.SET_OWNER.finditer(entry.sql):
                self._connection.execute(statement[0])
        except (psycopg.errors.UndefinedObject, psycopg.errors.InsufficientPrivilege) as error:
            raise ConfigurationError(
                f"{entry.description} must keep its owner {entry.owner}, or it could expose rows: PostgreSQL reports "
                f"{error.diag.message_primary!r}; {overwriting.UNCHANGED}. Create that role, and restore as a member "
                "of it or as a superuser",
                sqlstate=error.sqlstate,
            ) from error
