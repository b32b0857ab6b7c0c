"""Run the SQL of a backup's archive in the restore's transaction, in the order that pg_restore has chosen.

An entry whose object exists is left out, so the same steps recover an empty database and overwrite a used one.
"""

import re
from collections.abc import Collection, Generator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psycopg

from mesh_storage.backup import catalog, client_tools, dump_script, overwriting, table_rows
from mesh_storage.backup.access_rules import AccessRules
from mesh_storage.backup.arguments import Progress, Report
from mesh_storage.backup.catalog import Name
from mesh_storage.backup.database_settings import DatabaseSettings
from mesh_storage.backup.differences import Differences
from mesh_storage.backup.dump_script import Entry, LargeObjectData, TableData
from mesh_storage.backup.event_triggers import EventTriggers
from mesh_storage.backup.kept_objects import KeptObjects
from mesh_storage.backup.materialized_views import REFRESH, MaterializedViews
from mesh_storage.backup.overwriting import UNCHANGED
from mesh_storage.errors import ConfigurationError, ConflictError
from mesh_storage.models import table_names
from mesh_storage.schema.migrations import frozen_sql
from mesh_storage.schema.sql_helpers import Driver, column, execute, oid_of, quoted, rows, value
from mesh_storage.schema.triggers import library_tables as library_triggers

_BLOCKS_PER_REPORT = 16
_INDEXES = ("INDEX", "CONSTRAINT", "FK CONSTRAINT")
_PRIVILEGES = ("ACL", "DEFAULT ACL")
_AFTER_OWNERS = (*_PRIVILEGES, "EVENT TRIGGER", REFRESH)
_AFTER_MIGRATIONS = ("POLICY", "ROW SECURITY", "PUBLICATION", "PUBLICATION TABLE", "SUBSCRIPTION", *_AFTER_OWNERS)
"""The first entry of these kinds ends the schema's part. A policy or a publication could block the library's writes."""
_PARTS = ("COMMENT", "SECURITY LABEL", "DEFAULT", "SEQUENCE OWNED BY", "INDEX ATTACH")
"""The entries that complete another entry's object, and apply only if that object is new."""
_MEMBERSHIPS = ("PUBLICATION TABLE", "PUBLICATION TABLES IN SCHEMA", "USER MAPPING")
"""The entries that give access. Between existing objects, their absence is a decision of the operator."""
_OPTIONAL = ("EVENT TRIGGER", "PUBLICATION", "PUBLICATION TABLE", "PUBLICATION TABLES IN SCHEMA", "SUBSCRIPTION")
"""The entries that may need a superuser, and on which no row depends."""
_ON_LOGIN = re.compile(rb"(?m)^CREATE EVENT TRIGGER .* ON login$")
_BLOCKS_MIGRATIONS = ("POLICY", "ROW SECURITY", "EVENT TRIGGER")
_MISSING_ROLE = re.compile(r'role "(.*)" does not exist')
_FUNCTION_IN_CONTEXT = re.compile(r'^(?:SQL|PL/\w+) function "?([^"(\n]+)', re.MULTILINE)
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
        UNION ALL SELECT tableoid, 0, evtname FROM pg_event_trigger
        UNION ALL SELECT tableoid, 0, pubname FROM pg_publication
        UNION ALL SELECT m.tableoid, relnamespace, concat(pubname, ' ', relname) FROM pg_publication_rel AS m
            JOIN pg_publication AS p ON p.oid = prpubid JOIN pg_class AS c ON c.oid = prrelid
        UNION ALL SELECT m.tableoid, pnnspid, concat(pubname, ' ', nspname) FROM pg_publication_namespace AS m
            JOIN pg_publication AS p ON p.oid = pnpubid JOIN pg_namespace AS n ON n.oid = pnnspid
        UNION ALL SELECT 'pg_subscription'::regclass, 0, subname FROM pg_subscription
            WHERE subdbid = (SELECT oid FROM pg_database WHERE datname = current_database())
        UNION ALL SELECT 0, 0, concat('USER MAPPING ', usename, ' SERVER ', srvname) FROM pg_user_mappings
        UNION ALL SELECT tableoid, 0, concat('CAST (', castsource::regtype, ' AS ', casttarget::regtype, ')')
            FROM pg_cast
        UNION ALL SELECT 0, relnamespace, relname FROM pg_class WHERE relrowsecurity
        UNION ALL SELECT tableoid, 0, fdwname FROM pg_foreign_data_wrapper
        UNION ALL SELECT tableoid, 0, srvname FROM pg_foreign_server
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


@dataclass(frozen=True, slots=True)
class Selection:
    """The parts of an archive to restore."""

    namespace: str
    """The library's schema."""
    tables: Mapping[Name, Name]
    """The tables whose rows are loaded, each with its name in the target."""
    rows: int
    skipped: Collection[int]
    merged: Collection[Name]
    """The tables that keep their rows if they exist."""
    keeps_migrator: bool
    """Whether the owner of the library's tables gets its objects back. Old formats lack some of them."""
    has_library_triggers: bool
    """Whether the archive provides the library's triggers. Otherwise, the statements of the migrations do."""
    is_empty: bool
    """Whether the target has no relations, so that its settings and privileges may become those of the backup."""
    has_new_namespace: bool
    """Whether the restore has already created the library's schema."""
    may_overwrite_all: bool
    is_trial: bool
    """Whether the target is the temporary server of a verification, which has no roles and few extensions."""


@contextmanager
def translate_missing_prerequisites(subject: str = "the backup") -> Generator[None]:
    """Raise `ConfigurationError` for errors that mean the server is missing something that the backup needs."""
    try:
        yield
    except _MISSING_PREREQUISITE_ERRORS as error:
        # Like pg_restore, the restore runs with an empty `search_path`. SQLSTATE class 42 includes unknown names.
        functions = _FUNCTION_IN_CONTEXT.findall(error.diag.context or "")
        if functions and isinstance(error, psycopg.ProgrammingError):
            raise ConflictError(
                f"{subject} needs the function {functions[0]}, which fails without a search path: PostgreSQL reports "
                f"{error.diag.message_primary!r}; {UNCHANGED}. Add `SET search_path` to that function, in the source "
                "database before the next backup, or in this one before the restore",
                sqlstate=error.sqlstate,
            ) from error
        raise ConfigurationError(
            f"this server lacks something that {subject} needs: PostgreSQL reports {error.diag.message_primary!r} "
            f"(SQLSTATE {error.sqlstate}); install or create it first, or restore on a server that has it",
            sqlstate=error.sqlstate,
        ) from error


class ArchiveLoader:
    """Restores an archive in four steps, between which the restore does its own work."""

    def __init__(
        self,
        connection: Driver,
        selection: Selection,
        settings: DatabaseSettings,
        differences: Differences,
        report: Report,
        *,
        triggers: EventTriggers,
    ) -> None:
        self._connection = connection
        self._selection = selection
        self._settings = settings
        self._differences = differences
        self._report = report
        self._triggers = triggers
        self._loaded_rows = 0
        self._loaded_blocks = 0
        self._pending: list[Entry] = []
        """The entries that have been read, but not yet run."""
        self._session_sql: list[bytes] = []
        """The settings of the script so far. The work between the steps may change them."""
        self._created = set[int]()
        self._skipped = {*selection.skipped}
        self._omitted = set[int]()
        """The entries that were reported as left out. The report does not repeat those that depend on them."""
        self._types: dict[Name, dict[str, str]] = {}
        """The column types in the archive of the tables that exist."""
        self._types_by_entry: dict[int, dict[str, str]] = {}
        self._domains: dict[str, str] = {}
        """The base types in the archive of the domains that exist with another one."""
        self._checks: list[Entry] = []
        self.columns: dict[Name, list[str]] = {}
        """The columns of each table in the archive."""
        self._existing = self._list_existing()
        self._access = AccessRules(
            connection, selection.namespace, differences, keeps_migrator=selection.keeps_migrator
        )
        self._views = MaterializedViews(connection, differences)
        self._kept = KeptObjects(connection, selection.namespace)
        self._trigger_functions = frozen_sql.read_trigger_functions().keys() - {"mesh_record_commit"}
        self._parameters = {*column(connection, "SELECT name FROM pg_settings")} - {"lock_timeout"}
        query = "SELECT 'lz4' = ANY(enumvals) FROM pg_settings WHERE name = 'default_toast_compression'"
        self._lz4 = value(connection, query)

    @property
    def may_block_migrations(self) -> bool:
        """Whether a policy, an event trigger or a setting could interfere with an upgrade after the commit."""
        return self._settings.may_block_migrations or any(entry.kind in _BLOCKS_MIGRATIONS for entry in self._pending)

    def load(self, program: Path, dump: Path) -> None:
        """Run the entries up to the last rows."""
        with client_tools.output([program, *dump_script.OPTIONS, dump], path=dump) as output:
            for part in dump_script.read_entries(client_tools.read_lines(output)):
                if isinstance(part, Entry):
                    self._pending.append(part)
                    continue
                if self._pending:
                    self._run_until(())
                    self._settings.apply_to_session()
                if isinstance(part, TableData):
                    self._copy(part)
                else:
                    self._write_large_objects(part)

    def complete_schema(self) -> None:
        """Create the missing indexes, constraints and triggers, after the existing tables have got theirs back."""
        self._existing = self._list_existing()
        self._pending[:0] = self._checks
        self._repeat_settings()
        self._run_until(_AFTER_MIGRATIONS)

    def protect_rows(self) -> None:
        """Create the policies and the publications."""
        self._repeat_settings()
        self._run_until(_AFTER_OWNERS)
        self._access.force_row_security()

    def finish(self) -> None:
        """Assign the owners and the privileges, fill the materialized views, and create the event triggers."""
        self._assign_owners()
        # pg_restore creates the event triggers first, which then fire for each refresh.
        event_triggers = [entry for entry in self._pending if _is_of_event_trigger(entry)]
        self._pending = [entry for entry in self._pending if not _is_of_event_trigger(entry)]
        self._run_until(())
        # The locales of a temporary server say nothing about the backup.
        self._views.refresh(() if self._selection.is_trial else self._settings.unusable)
        self._assign_owners()
        self._pending = event_triggers
        self._run_until(())
        self._assign_owners()
        self._views.report_others(self._selection.tables.values())
        self._kept.report(self._differences)
        self._settings.report_unusable()

    def _assign_owners(self) -> None:
        if not self._selection.is_trial:
            self._access.assign_owners()

    def _repeat_settings(self) -> None:
        for sql in self._session_sql:
            self._connection.execute(sql)
        self._settings.apply_to_session()

    def _run_until(self, kinds: Collection[str]) -> None:
        """Run the pending entries before the first one of these kinds."""
        end = next((number for number, entry in enumerate(self._pending) if entry.kind in kinds), len(self._pending))
        entries = self._pending[:end]
        del self._pending[:end]
        total = sum(entry.kind in _INDEXES and not self._exists(entry) for entry in entries)
        built = 0
        for entry in entries:
            self._run(entry)
            if entry.kind in _INDEXES and entry.id in self._created:
                built += 1
                self._report(Progress("index", built, total))

    def _list_existing(self) -> set[tuple[int, str, str]]:
        with catalog.searching(self._connection, ""):
            return {*rows(self._connection, _EXISTING)}

    def _is_skipped(self, entry: Entry) -> bool:
        # Release 0.11 has listed these as skipped, although a user mapping or a closed function needs them.
        is_needed = entry.kind in ("FOREIGN DATA WRAPPER", "SERVER", "DEFAULT ACL") and entry.namespace == "-"
        if entry.id in self._skipped and not is_needed:
            return True
        if entry.kind == "SEQUENCE SET":  # The manifest has the positions of the sequences.
            return True
        if entry.kind == "EXTENSION" and self._selection.is_trial:  # A definition that needs it will fail.
            return not value(self._connection, "SELECT true FROM pg_available_extensions WHERE name = %s", entry.name)
        if entry.namespace != self._selection.namespace:
            return False
        table, _, last_word = entry.name.rpartition(" ")
        if entry.kind == "FUNCTION" and not self._selection.has_library_triggers:
            return entry.name.partition("(")[0] in self._trigger_functions
        if entry.kind == "TRIGGER" and not self._selection.has_library_triggers:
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
        if self._exists(entry):
            return False
        if entry.kind in _MEMBERSHIPS and not self._selection.is_empty and self._created.isdisjoint(entry.dependencies):
            self._omit(entry, "it would give access to objects that already exist")
            return False
        return entry.kind != "POLICY" or self._access.admits_policy(entry)

    def _run(self, entry: Entry) -> None:
        selection = self._selection
        if self._is_skipped(entry):
            self._skipped.add(entry.id)
            if entry.id in selection.skipped and entry.kind not in _PRIVILEGES and not self._exists(entry):
                self._omit(
                    entry, "it is outside the backup's scope, like the objects of a provider or an omitted table"
                )
        elif entry.kind == "DATABASE":
            self._settings.compare_database(entry)
        elif not entry.kind:
            self._change_settings(entry)
        elif entry.kind == "DATABASE PROPERTIES":
            self._settings.store(entry)
            self._repeat_settings()
        elif entry.kind in _PRIVILEGES:
            self._grant(entry)
        elif entry.kind == "COMMENT" and entry.name.startswith(("DATABASE ", "SCHEMA ")) and not self._is_due(entry):
            self._comment_on_existing(entry)
        else:
            self._define(entry)

    def _define(self, entry: Entry) -> None:
        """Create an entry's object, or compare it with the one that exists."""
        self._access.note_entry(entry)
        self._views.note_entry(entry)
        self._kept.compare(entry)
        if entry.kind == REFRESH:  # `finish` refreshes all views together.
            return
        if self._is_due(entry):
            self._create(entry)
        elif entry.kind == "TABLE" and entry.name != table_names.VERSION_TABLE:
            self._compare_table(entry)
        elif entry.kind == "DOMAIN":
            self._compare_domain(entry)
        elif (entry.kind, entry.name) == ("SCHEMA", self._selection.namespace) and self._selection.has_new_namespace:
            self._created.add(entry.id)
            self._access.note_created(entry)
        elif entry.kind == "SCHEMA" and self._selection.is_empty:
            self._access.note_created(entry)

    def _change_settings(self, entry: Entry) -> None:
        """Run the script's settings, except `lock_timeout` and those that the server does not have."""
        sql = dump_script.SET_PARAMETER.sub(
            lambda setting: setting[0] if setting[1].decode() in self._parameters else b"", entry.sql
        )
        for (identifier,) in entry.find(dump_script.SET_TABLESPACE):
            (name,) = dump_script.split_identifiers(identifier)
            query = "SELECT has_tablespace_privilege(oid, 'CREATE') FROM pg_tablespace WHERE spcname = %s"
            if not value(self._connection, query, name):
                sql += b"\nSET default_tablespace = '';"
                sql = dump_script.SET_TABLESPACE.sub(b"", sql)
                self._note_limit_of_server(f"the default tablespace replaces the unavailable {name}")
        with translate_missing_prerequisites():
            self._connection.execute(sql)
        self._session_sql.append(sql)

    def _grant(self, entry: Entry) -> None:
        """Apply privileges. An object that existed keeps its own, but a recovery closes it to PUBLIC if it was."""
        selection = self._selection
        is_of_database = entry.name.startswith("DATABASE ")
        if selection.is_trial or not (is_of_database or self._skipped.isdisjoint(entry.dependencies)):
            return
        if is_of_database:
            entry = entry._replace(sql=dump_script.rename_database(entry.sql, self._connection.info.dbname))
        if selection.is_empty or not self._created.isdisjoint(entry.dependencies):
            self._access.grant(entry, only_closing=False)
        elif selection.has_library_triggers:
            self._differences.add(f"the grants on {entry.name} were left out, as other applications may be using it")
            if not is_of_database:
                self._access.grant(entry, only_closing=True)

    def _comment_on_existing(self, entry: Entry) -> None:
        """Comment on an empty database or on one of its schemas, which only their owner may do."""
        if self._selection.is_empty and self._skipped.isdisjoint(entry.dependencies):
            sql = dump_script.rename_database(entry.sql, self._connection.info.dbname)
            if catalog.attempt(self._connection, sql) is not None:
                self._omit(entry, "only the owner may set it", sql)

    def _create(self, entry: Entry) -> None:
        sql = entry.omit_owner_statements()
        if not self._lz4 and entry.find(dump_script.SET_LZ4):
            self._note_limit_of_server("this server does not support lz4, so values are compressed with pglz")
            sql = dump_script.SET_LZ4.sub(b"", sql)
        for (oid,) in entry.find(dump_script.CREATE_LARGE_OBJECT) if entry.kind.startswith("BLOB") else ():
            overwriting.unlink_large_object(self._connection, int(oid), may_delete=self._selection.may_overwrite_all)
        # `_EXISTING` has only the usual kinds of objects.
        with suppress(*_DUPLICATE_ERRORS), self._explain_errors(entry):
            try:
                self._execute_with_roles(entry, sql)
            except (psycopg.errors.InsufficientPrivilege, psycopg.errors.UndefinedObject) as error:
                if not self._may_omit(entry, error):
                    raise
                # The connection string of a subscription may have a password.
                shown = None if entry.kind == "SUBSCRIPTION" else sql
                self._omit(entry, f"PostgreSQL reports {error.diag.message_primary!r}", shown)
                return
            self._created.add(entry.id)
            self._access.note_created(entry)

    def _may_omit(self, entry: Entry, error: psycopg.Error) -> bool:
        if entry.kind not in _OPTIONAL or _ON_LOGIN.search(entry.sql):  # A login trigger may keep roles out.
            return False
        lacks_publication = not self._omitted.isdisjoint(entry.dependencies)
        return lacks_publication or isinstance(error, psycopg.errors.InsufficientPrivilege)

    def _omit(self, entry: Entry, reason: str, sql: bytes | None = None) -> None:
        """Report an entry that is left out. One without a statement is implied if it depends on such an entry."""
        self._omitted.add(entry.id)
        if self._selection.is_trial or (sql is None and not self._omitted.isdisjoint(entry.dependencies)):
            return
        statement = None
        if sql is not None:
            statement = dump_script.remove_comments(sql).decode(self._connection.info.encoding, errors="replace")
        self._differences.add(f"{entry.description} was left out ({reason})", statement)

    def _note_limit_of_server(self, description: str) -> None:
        if not self._selection.is_trial:
            self._differences.add(description)

    def _execute_with_roles(self, entry: Entry, sql: bytes) -> None:
        """Execute an entry. A verification creates the roles that a policy or a user mapping names."""
        while True:
            try:
                # Each overwrite creates the large objects again, although they were not missing.
                self._triggers.create(sql, entry.description, is_missing=not _is_of_large_object(entry))
            except psycopg.errors.UndefinedObject as error:
                missing = _MISSING_ROLE.fullmatch(error.diag.message_primary or "")
                if missing is None or not self._selection.is_trial:
                    raise
                execute(self._connection, f"CREATE ROLE {quoted(missing[1])}")
            else:
                return

    def _compare_domain(self, domain: Entry) -> None:
        for name, base in domain.find(dump_script.CREATE_DOMAIN):
            query = "SELECT format_type(typbasetype, typtypmod) FROM pg_type WHERE oid = %s::regtype"
            if value(self._connection, query, name) != base:
                self._domains[name] = base

    def _compare_table(self, table: Entry) -> None:
        """Note the column types of a table that exists, and the check constraints that it may lack."""
        name = quoted(table.namespace, table.name)
        types = self._types[table.namespace, table.name] = self._types_by_entry[table.id] = {}
        for parent in table.dependencies:  # A table's definition leaves out the columns that it inherits.
            types |= self._types_by_entry.get(parent, {})
        types |= {name: self._domains.get(kind, kind) for name, kind in dump_script.read_column_types(table).items()}
        for (generated,) in table.find(dump_script.GENERATED_COLUMN):  # The rows of the backup lack these columns.
            with self._explain_errors(table):
                execute(self._connection, f"SELECT {generated} FROM {name} LIMIT 0")
        for match in dump_script.CHECK.finditer(table.sql):
            (check,) = dump_script.split_identifiers(match[1].decode())
            if not _OPTIONAL_OBJECTS.fullmatch(check):
                sql = b"ALTER TABLE %b ADD %b" % (name.encode(), match[0])
                self._checks.append(
                    Entry(f"{table.name} {check}", "CHECK CONSTRAINT", sql, table.namespace, catalog=_PG_CONSTRAINT)
                )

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
                f"{entry.description} cannot be created: {error.diag.message_primary}; {UNCHANGED}. Rename "
                "or drop that relation",
                sqlstate=error.sqlstate,
            ) from error
        except psycopg.errors.UndefinedColumn as error:
            raise ConflictError(
                f"the backup has columns that the tables lack: {entry.description} fails with "
                f"{error.diag.message_primary!r}; {UNCHANGED}. Add them, or restore into another database",
                sqlstate=error.sqlstate,
            ) from error
        except psycopg.errors.InsufficientPrivilege as error:
            raise ConfigurationError(
                f"this role lacks a privilege for {entry.description} ({error.diag.message_primary}); {UNCHANGED}. "
                "Create that object first, or restore as a superuser, or as a role that owns the tables and has CREATE "
                "on their schema and on the database (see docs/roles.md)",
                sqlstate=error.sqlstate,
            ) from error
        except (psycopg.DataError, psycopg.errors.RaiseException) as error:  # The message may quote a stored value.
            raise ConflictError(
                f"{entry.description} fails with SQLSTATE {error.sqlstate} for the rows of the backup; {UNCHANGED}. "
                "Correct that object or those rows in the source database, and take another backup",
                sqlstate=error.sqlstate,
            ) from error

    def _copy(self, data: TableData) -> None:
        """Load the rows of a selected table, or those that an extension has registered for pg_dump."""
        self.columns[data.name] = dump_script.split_identifiers(data.columns)
        selection = self._selection
        name = selection.tables.get(data.name)
        is_counted = name is not None
        if name is None:
            oid = oid_of(self._connection, data.table)
            if not oid or not overwriting.clear_extension_table(
                self._connection, oid, may_delete=selection.may_overwrite_all
            ):
                return
        target = value(self._connection, "SELECT format('%%I.%%I', %s::text, %s::text)", *(name or data.name))

        merges = data.name in selection.merged and data.name in self._types
        may_have_log_rows = is_counted and not merges and self._triggers.may_have_fired
        if may_have_log_rows and catalog.has_rows(self._connection, name or data.name):
            # An event trigger has logged the creation of an object, perhaps under a key that a row of the backup has.
            execute(self._connection, f"TRUNCATE ONLY {target}")

        def count_block(row_count: int) -> None:
            self._loaded_rows += row_count if is_counted else 0
            self._loaded_blocks += 1
            if not self._loaded_blocks % _BLOCKS_PER_REPORT:
                self._report(Progress("load", self._loaded_rows, selection.rows))

        types = self._types.get(data.name, {})
        with translate_missing_prerequisites(f"the backup's table {target}"):
            table_rows.load(
                self._connection, data, target, types, count_block, differences=self._differences, merges=merges
            )
        self._report(Progress("load", self._loaded_rows, selection.rows))

    def _write_large_objects(self, data: LargeObjectData) -> None:
        for statement in data.statements:
            self._connection.execute(statement)


def _is_of_event_trigger(entry: Entry) -> bool:
    return entry.kind == "EVENT TRIGGER" or (entry.kind in _PARTS and entry.name.startswith("EVENT TRIGGER "))


def _is_of_large_object(entry: Entry) -> bool:
    return entry.kind.startswith("BLOB") or (entry.kind in _PARTS and entry.name.startswith("LARGE OBJECT"))
