"""Lock, truncate and reload existing tables during a restore, preserving the user-defined objects on those tables.

Objects that would block or slow down the load are dropped and recreated in the same transaction: foreign keys, NOT
VALID constraints, and indexes that have no dependents. Triggers are disabled during the load.
"""

import math
import time
from collections.abc import Collection, Generator, Iterable, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from typing import Any

import psycopg

from mesh_storage import schema
from mesh_storage._postgres.blocking import engine
from mesh_storage.backup import catalog
from mesh_storage.backup.app_tables import find_with_partitions
from mesh_storage.backup.arguments import Progress, Report
from mesh_storage.backup.catalog import Name
from mesh_storage.backup.differences import Differences
from mesh_storage.backup.manifest import Manifest
from mesh_storage.errors import ConflictError, MissingReferenceError, StorageTimeoutError, UnavailableError
from mesh_storage.models import table_names
from mesh_storage.schema import table_lookup
from mesh_storage.schema.migrations import frozen_sql
from mesh_storage.schema.migrations.runner import IN_USE
from mesh_storage.schema.sql_helpers import Driver, execute, oid_of, quoted, rows, value
from mesh_storage.schema.table_lookup import Location
from mesh_storage.schema.triggers import library_tables as library_triggers

UNCHANGED = "nothing was changed"
type _Dropped = list[tuple[str, str]]
"""The names of dropped objects, each paired with the SQL that recreates the object."""

_EXCLUSIVE = "ACCESS EXCLUSIVE"
_LOCK_TIMEOUT_S = 0.3
"""The longest time, in seconds, that one lock wait may block other sessions. The same value is used as the delay
between attempts to lock the tables."""
_ATTEMPTS = 3
"""The number of partly successful lock attempts after which the gate sessions are opened. An attempt is partly
successful if it locked the first table but not all remaining tables."""
_GATED_S = 8.0
"""The longest time, in seconds, for which the gate sessions block other sessions."""
_MIN_LOCK_TIMEOUT_MS = 1
"""The lock timeout, in milliseconds, for a table that is expected to be unlocked. NOWAIT is not used, because it would
fail whenever a gate session is waiting for the same table."""
_MILLISECONDS = "SELECT setting::int FROM pg_settings WHERE name = %s"
# A running unit of work may be stuck in a lock queue behind a gate session (see the module docstring). PostgreSQL
# reorders the queue after `deadlock_timeout`, so a shorter timeout ends that wait sooner. Changing `deadlock_timeout`
# requires a superuser or GRANT SET ON PARAMETER.
_SHORTEN_DEADLOCK_TIMEOUT = """
    SELECT set_config('deadlock_timeout', '20ms', true) WHERE has_parameter_privilege('deadlock_timeout', 'SET')
"""
_HOLDERS = """
    SELECT string_agg(format('server process %%s (%%L)', pid, application_name), ', ' ORDER BY pid)
    FROM pg_stat_activity WHERE pid <> pg_backend_pid()
    AND pid IN (SELECT pid FROM pg_locks WHERE granted AND relation = to_regclass(%s))
"""

_COLUMNS_ADDED_WITH_TABLES: Mapping[tuple[str, str], str] = {
    ("mesh_consensus_log", "data"): "0019",
    ("mesh_deliveries", "expires_at"): "0027",
}
"""Maps a `(table, column)` pair to the revision that added the column and also created new tables. If an earlier
release took the backup, the dump may contain the column but not the new tables."""
_KNOWN = (*table_names.TABLES, table_names.FORMER_VERSION_TABLE)


@dataclass(frozen=True, slots=True)
class Existing:
    """The tables of a backup that already exist in the target database."""

    connection: Driver
    location: Location
    """The location of the library tables."""
    app_owned: Mapping[Name, int]
    """The application tables, and the library tables that this release does not know, with their OIDs."""

    @property
    def oids(self) -> list[int]:
        return [*self.location.tables.values(), *self.app_owned.values()]

    @property
    def names(self) -> list[Name]:
        """The names of all existing tables except the library's version table."""
        library_tables = self.location.tables.keys() - {self.location.version_table}
        return [*((self.location.namespace, table) for table in library_tables), *self.app_owned]


def lock(existing: Existing, connect: Mapping[str, Any]) -> None:
    """Lock the tables and all related tables that the restore changes, so that units of work wait for the restore."""
    if existing.oids:
        log = [quoted(existing.location.namespace, table) for table in table_names.LOG_TABLES]
        locked = _query_qualified(existing.connection, _LOCKED, oids=existing.oids, log=log)
        _lock_tables(existing.connection, connect, [table for (table,) in locked])


def check(existing: Existing, manifest: Manifest, *, overwrite: bool, overwrite_all: bool) -> list[Name]:
    """Return the tables that have rows. Raise if they may not be replaced, or if their schema is too new."""
    location = existing.location
    catalog.check_kinds(existing.connection, [*location.tables.values()], [*existing.app_owned.values()])
    if location.tables and location.revision is not None and location.revision not in schema.revisions():
        schema.check(location.revision)
    filled = [
        name
        for name in existing.names
        if name not in manifest.version_tables and catalog.has_rows(existing.connection, name)
    ]
    if overwrite_all:
        return filled
    named = [*manifest.own_tables] if manifest.own is None or manifest.own.named is None else manifest.own.named
    unnamed = find_with_partitions(
        existing.connection, [name for key, name in manifest.own_tables.items() if key not in named]
    )
    unnamed |= list_newer_tables(existing.connection, manifest)  # These may be the application's tables.
    if protected := sorted(".".join(name) for name in filled if name in unnamed):
        raise ConflictError(
            f"the restore would replace the rows of the application's tables {', '.join(protected)}; {UNCHANGED}. To "
            "return them to the time of the backup too, restore with overwrite_all=True (--overwrite-all)"
        )
    if filled and not overwrite:
        _, table = filled[0]
        raise ConflictError(
            f"the table {table} contains rows; restore with overwrite (--overwrite) to replace the rows of all "
            "tables in the backup"
        )
    return filled


def empty(existing: Existing) -> _Dropped:
    """Drop the foreign keys from non-library tables, and then truncate the existing tables.

    Return the dropped foreign keys, so that the caller can recreate them.
    """
    library_tables = [*existing.location.tables.values()]
    foreign_keys = _drop(existing.connection, _FOREIGN_KEYS_OF_OTHERS, oids=existing.oids, ours=library_tables)
    names = [quoted(*name) for name in existing.names]
    if tables := [table for (table,) in _query_qualified(existing.connection, _WITH_STORAGE, names=names)]:
        with _triggers_off(existing):
            execute(existing.connection, f"TRUNCATE {', '.join(tables)}")
    return foreign_keys


@contextmanager
def prepare_for_load(existing: Existing, foreign_keys: _Dropped, report: Report) -> Generator[None]:
    """Prepare the emptied tables for loading. After the block, recreate the dropped objects and `foreign_keys`."""
    connection = existing.connection
    oids = existing.oids
    with _triggers_off(existing):
        if existing.location.tables:
            execute(connection, f"DELETE FROM {quoted(existing.location.namespace, table_names.VERSION_TABLE)}")
        keys = [*_drop(connection, _FOREIGN_KEYS_AND_NOT_VALIDATED, oids=oids), *foreign_keys]
        indexes = _drop(connection, _INDEXES, oids=oids)
        try:
            yield
            # Reset the session parameters, because the archive's script has changed them.
            catalog.set_up(connection)
            for number, (_, create) in enumerate(indexes, 1):
                # A partition that the restore has attached again already has its parent's indexes.
                execute(connection, create.replace(" INDEX ", " INDEX IF NOT EXISTS ", 1))
                report(Progress("index", number, len(indexes) + len(keys)))
        except psycopg.IntegrityError as error:
            if not oids or isinstance(error, psycopg.errors.ForeignKeyViolation):
                raise
            raise explain_violation(error) from error
    violations: dict[str, psycopg.Error] = {}
    for number, (name, create) in enumerate(keys, len(indexes) + 1):
        try:
            with suppress(psycopg.errors.DuplicateObject), connection.transaction():  # A partition may inherit it.
                execute(connection, create)
        except psycopg.errors.ForeignKeyViolation as error:
            violations[name] = error
        except (psycopg.errors.UndefinedColumn, psycopg.errors.InvalidForeignKey) as error:
            raise ConflictError(
                f"{name} refers to a column or key that does not exist while the rows are loaded, PostgreSQL reports "
                f"{error.diag.message_primary!r}; {UNCHANGED}. Drop the constraint and recreate it after the restore. "
                "A foreign key to nodes.node_name must use nodes.node_id instead",
                sqlstate=error.sqlstate,
            ) from error
        report(Progress("index", number, len(indexes) + len(keys)))
    if violations:
        raise explain_foreign_keys(violations) from next(iter(violations.values()))


def explain_foreign_keys(violations: Mapping[str, psycopg.Error]) -> MissingReferenceError:
    first = next(iter(violations.values()))
    return MissingReferenceError(
        f"the rows of the backup would violate these foreign keys: {', '.join(violations)}; {UNCHANGED}. "
        "Add the referenced rows, delete the referencing ones, or drop the foreign keys that the backup does not have",
        sqlstate=first.sqlstate,
        constraint=first.diag.constraint_name,
    )


def begin_log(connection: Driver, revision: str, *, created: bool) -> None:
    """Reset the change log and advance the version sequence.

    Afterwards, existing watch cursors are invalid, and no row version is reused. Pass `created=True` if the restore
    created tables, so that they get the triggers of `revision`. The library's schema must be on the `search_path`.
    """
    if created or not oid_of(connection, table_names.LOG):
        execute(connection, *frozen_sql.read_triggers(revision))
    execute(
        connection,
        *library_triggers.INVALIDATE_CURSORS,
        library_triggers.advance_sequence_sql(library_triggers.SEQUENCE),
    )


def clear_extension_table(connection: Driver, oid: int, *, may_delete: bool) -> bool:
    """Delete the rows of a table that an extension has registered for pg_dump. Return False for any other table."""
    registered = rows(connection, _REGISTERED_ROWS, oid)
    for table, condition in registered:
        if value(connection, f"SELECT EXISTS (SELECT FROM ONLY {table} {condition})"):
            _require_overwrite_all(f"the rows of the extension's table {table}", may_delete=may_delete)
            execute(connection, f"DELETE FROM ONLY {table} {condition}")
    return bool(registered)


def unlink_large_object(connection: Driver, oid: int, *, may_delete: bool) -> None:
    if value(connection, "SELECT true FROM pg_largeobject_metadata WHERE oid = %s", oid):
        _require_overwrite_all(f"the large object {oid}", may_delete=may_delete)
        value(connection, "SELECT lo_unlink(%s)", oid)


def _require_overwrite_all(described: str, *, may_delete: bool) -> None:
    if not may_delete:
        raise ConflictError(
            f"the restore would replace {described}; {UNCHANGED}. To return that to the time of the backup too, "
            "restore with overwrite_all=True (--overwrite-all)"
        )


def explain_violation(error: psycopg.Error) -> ConflictError:
    diagnosis = error.diag
    table_suffix = f" of {diagnosis.schema_name}.{diagnosis.table_name}" if diagnosis.table_name else ""
    what = diagnosis.constraint_name or (diagnosis.column_name and f"column {diagnosis.column_name}") or "a constraint"
    return ConflictError(
        f"the rows of the backup violate {what}{table_suffix}, PostgreSQL reports {diagnosis.message_primary!r}; "
        f"{UNCHANGED}. Drop it, or restore into another database",
        sqlstate=error.sqlstate,
        constraint=diagnosis.constraint_name,
    )


def _drop(connection: Driver, query: str, **oids: list[int]) -> _Dropped:
    objects = _query_qualified(connection, query, **oids)
    execute(connection, *(drop for _, drop, _ in objects))
    return [(name, create) for name, _, create in objects]


@contextmanager
def _triggers_off(existing: Existing) -> Generator[None]:
    """Disable all non-internal triggers on the tables during the block, so that the rows are restored unchanged."""
    triggers = _query_qualified(existing.connection, _TRIGGERS, oids=existing.oids)
    execute(existing.connection, *(disable for disable, _ in triggers))
    yield
    execute(existing.connection, *(enable for _, enable in triggers))


def _query_qualified(connection: Driver, query: str, **parameters: object) -> list[Any]:
    """Run a catalog query with an empty `search_path`, so that all names in the results are schema-qualified."""
    with catalog.searching(connection, ""):
        return rows(connection, query, **parameters)


def advance_sequences(connection: Driver, names: Iterable[Name]) -> None:
    """Advance the tables' sequences past the restored values. A rollback does not undo `setval`."""
    for (statement,) in _query_qualified(connection, _SEQUENCES, tables=[quoted(*name) for name in names]):
        execute(connection, statement)


# Select every table that a restore changes: the restored tables, the change log, and tables linked to them by foreign
# keys.
_LOCKED = """
    SELECT 'ONLY ' || oid::regclass FROM unnest(%(oids)s::oid[]) AS oid
    UNION
    SELECT 'ONLY ' || log FROM unnest(%(log)s::text[]) AS log WHERE to_regclass(log) IS NOT NULL
    UNION
    SELECT other::regclass::text
    FROM pg_constraint, LATERAL (VALUES (conrelid, confrelid), (confrelid, conrelid)) AS ends (one, other)
    WHERE contype = 'f' AND one = ANY(%(oids)s::oid[]) AND other <> ALL(%(oids)s::oid[])
    AND has_table_privilege(other, 'UPDATE, DELETE, TRUNCATE')
"""
# PostgreSQL rejects TRUNCATE ONLY for a partitioned table, which has no rows of its own.
_WITH_STORAGE = """
    SELECT 'ONLY ' || oid::regclass FROM pg_class WHERE oid = ANY(%(names)s::text[]::regclass[]) AND relkind = 'r'
"""
# Skip constraints on partitions, which are dropped and recreated with the parent table's constraint.
_CONSTRAINTS = """
    SELECT format('%%I of %%s', conname, conrelid::regclass),
        format('ALTER TABLE %%s DROP CONSTRAINT %%I', conrelid::regclass, conname),
        format('ALTER TABLE %%s ADD CONSTRAINT %%I %%s;', conrelid::regclass, conname, pg_get_constraintdef(oid))
        || coalesce(format('COMMENT ON CONSTRAINT %%I ON %%s IS %%L', conname, conrelid::regclass,
                           obj_description(oid, 'pg_constraint')), '')
    FROM pg_constraint WHERE conparentid = 0 AND coninhcount = 0
"""
_FOREIGN_KEYS_OF_OTHERS = f"""
    {_CONSTRAINTS} AND contype = 'f' AND confrelid = ANY(%(oids)s::oid[]) AND conrelid <> ALL(%(ours)s::oid[])
    ORDER BY 1
"""
# NOT VALID constraints are dropped along with the foreign keys. PostgreSQL enforces a NOT VALID constraint on inserted
# rows, and older rows in the backup may violate it.
_FOREIGN_KEYS_AND_NOT_VALIDATED = f"""
    {_CONSTRAINTS} AND (contype = 'f' OR NOT convalidated) AND conrelid = ANY(%(oids)s::oid[]) ORDER BY 1
"""
# Select only indexes that can be fully recreated from their definition and have no dependents.
_INDEXES = """
    SELECT indexrelid::regclass::text, format('DROP INDEX %%s', indexrelid::regclass),
        pg_get_indexdef(indexrelid) || ';' || coalesce(format('COMMENT ON INDEX %%s IS %%L', indexrelid::regclass,
                                                              obj_description(indexrelid, 'pg_class')), '')
    FROM pg_index JOIN pg_class AS i ON i.oid = indexrelid
    WHERE indrelid = ANY(%(oids)s::oid[]) AND indisvalid AND indisready AND NOT indisclustered AND NOT indisreplident
    AND relkind = 'i' AND reltablespace = 0 AND NOT EXISTS (SELECT FROM pg_constraint WHERE conindid = indexrelid)
    AND NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = indexrelid AND coalesce(attstattarget, -1) >= 0)
    AND NOT EXISTS (
        SELECT FROM pg_depend
        WHERE refclassid = 'pg_class'::regclass AND refobjid = indexrelid
        OR classid = 'pg_class'::regclass AND objid = indexrelid AND deptype IN ('e', 'x', 'P', 'S')
    )
    ORDER BY 1
"""
# A partitioned table passes its state on to all partitions, including new ones, so it comes before them.
_TRIGGERS = """
    SELECT format('ALTER TABLE %%s DISABLE TRIGGER %%I', tgrelid::regclass, tgname),
        format('ALTER TABLE %%s %%s TRIGGER %%I', tgrelid::regclass, CASE tgenabled
            WHEN 'D' THEN 'DISABLE' WHEN 'R' THEN 'ENABLE REPLICA' WHEN 'A' THEN 'ENABLE ALWAYS' ELSE 'ENABLE'
        END, tgname)
    FROM pg_trigger WHERE NOT tgisinternal AND tgrelid = ANY(%(oids)s::oid[])
    ORDER BY (SELECT count(*) FROM pg_partition_ancestors(tgrelid))
"""
_REGISTERED_ROWS = """
    SELECT id::regclass::text, condition FROM pg_extension, unnest(extconfig, extcondition) AS config (id, condition)
    WHERE id = %s::oid
"""
_SEQUENCES = """
    SELECT format(
        'SELECT setval(%%L, newest) FROM (SELECT max(%%I) AS newest FROM ONLY %%s) AS loaded'
        ' WHERE newest >= (SELECT last_value FROM %%s)',
        objid::regclass, attname, attrelid::regclass, objid::regclass
    )
    FROM pg_depend
    JOIN pg_class AS s ON s.oid = objid AND relkind = 'S'
    JOIN pg_attribute ON attrelid = refobjid AND attnum = refobjsubid
    WHERE classid = 'pg_class'::regclass AND refclassid = 'pg_class'::regclass AND deptype IN ('a', 'i')
    AND refobjid = ANY(%(tables)s::text[]::regclass[]) AND atttypid = ANY('{int2, int4, int8}'::regtype[])
"""


def _lock_tables(connection: Driver, connect: Mapping[str, Any], tables: Sequence[str]) -> None:
    """Lock the tables exclusively until the transaction ends, waiting at most `lock_timeout`.

    Holding one lock while waiting for the next can deadlock. The restore therefore waits for a lock only while it holds
    no lock that blocks other sessions. Each attempt first waits for the table that the previous attempt failed to lock.
    The attempt then locks the remaining tables if they become free shortly afterwards.

    Under steady traffic, the tables may never all be free at the same time. In that case, the restore opens one extra
    session per table, called a gate session. A gate session waits for an exclusive lock on its table, so new units of
    work queue behind the gate session.

    Units of work that have already started can still finish, although a wait cycle forms. A running unit of work waits
    for a gate session, the gate session waits for the restore, and the restore waits for the unit of work. PostgreSQL
    resolves this cycle by reordering the lock's wait queue, without aborting any transaction (see storage/lmgr/README
    in the PostgreSQL source). The server checks for cycles after a wait has lasted `deadlock_timeout`.

    `connect` holds the connection arguments for the gate sessions.
    """
    limit: int = value(connection, _MILLISECONDS, "lock_timeout")
    end = time.monotonic() + (limit / 1000 or math.inf)
    # An ACCESS SHARE lock conflicts only with ACCESS EXCLUSIVE. The gate sessions request ACCESS EXCLUSIVE, so they
    # have to wait for this lock. Units of work are not blocked by this lock.
    _lock(connection, ", ".join(tables), "ACCESS SHARE", end)
    order = [*tables]
    contended_attempts = 0
    while (busy_table := _try_to_lock(connection, order, end)) is not None:
        if time.monotonic() > end:
            table = busy_table.removeprefix("ONLY ")
            holders = value(connection, _HOLDERS, table) or "different sessions on each attempt"
            raise StorageTimeoutError(
                f"the table {table} was locked for longer than lock_timeout ({limit / 1000:g} s), by {holders}; "
                "nothing was changed"
            )
        contended_attempts += busy_table != order[0]
        order.sort(key=busy_table.__ne__)
        if contended_attempts == _ATTEMPTS:
            contended_attempts = 0
            with _gates(connect, order):
                if _let_through(connection, order, min(end, time.monotonic() + _GATED_S)):
                    break
        time.sleep(_LOCK_TIMEOUT_S)
    connection.execute(f"SET LOCAL lock_timeout = {limit}".encode())


def _try_to_lock(connection: Driver, order: Sequence[str], end: float) -> str | None:
    """Wait for the lock on the first table, then briefly try to lock the remaining tables.

    Return the name of a table that could not be locked, or None on success.
    """
    first, *remaining = order
    busy_table: str | None = first
    with suppress(*IN_USE), connection.transaction():
        # SHARE UPDATE EXCLUSIVE blocks no unit of work, and makes the server cancel any autovacuum that holds a
        # conflicting lock.
        _lock(connection, first, "SHARE UPDATE EXCLUSIVE", end)
        _lock(connection, first, _EXCLUSIVE, time.monotonic() + _LOCK_TIMEOUT_S)
        soon = time.monotonic() + _LOCK_TIMEOUT_S
        while (busy_table := _take_free(connection, remaining)) is not None:
            if time.monotonic() > soon:
                raise psycopg.errors.LockNotAvailable
    return busy_table


def _take_free(connection: Driver, tables: Iterable[str]) -> str | None:
    """Lock all tables without waiting. Return the first table that could not be locked, or None on success."""
    table = None
    with suppress(*IN_USE), connection.transaction():
        for table in tables:
            _lock(connection, table, _EXCLUSIVE, 0)
        return None
    return table


def _let_through(connection: Driver, tables: Sequence[str], end: float) -> bool:
    """Wait for the running transactions to end, then lock all tables. Return False on timeout.

    The caller must have opened the gate sessions, which hold back new transactions.
    """
    value(connection, _SHORTEN_DEADLOCK_TIMEOUT)
    deadlock_timeout: float = value(connection, _MILLISECONDS, "deadlock_timeout") / 1000
    while _take_free(connection, tables) is not None:
        if time.monotonic() > end:
            return False
        for table in tables:
            with suppress(*IN_USE), connection.transaction(force_rollback=True):
                _lock(connection, table, _EXCLUSIVE, min(end, time.monotonic() + 2 * deadlock_timeout))
    return True


@contextmanager
def _gates(connect: Mapping[str, Any], tables: Iterable[str]) -> Generator[None]:
    """For the duration of the block, open one session per table that waits for an exclusive lock on that table.

    If the server rejects a connection, the remaining tables get no gate session.
    """
    limit = f"SET LOCAL lock_timeout = '{2 * _GATED_S}s'"
    with ExitStack() as stack:
        with suppress(UnavailableError):
            for table in tables:
                gate = engine.connect(connect)
                stack.callback(gate.close)
                catalog.set_up(gate)
                gate.pgconn.send_query(f"BEGIN; {limit}; LOCK TABLE {table} IN {_EXCLUSIVE} MODE".encode())
                stack.callback(gate.cancel_safe, timeout=_LOCK_TIMEOUT_S)
        yield


def _lock(connection: Driver, tables: str, mode: str, end: float) -> None:
    remaining_ms = 0 if end == math.inf else max(_MIN_LOCK_TIMEOUT_MS, round((end - time.monotonic()) * 1000))
    connection.execute(f"SET LOCAL lock_timeout = {remaining_ms}; LOCK TABLE {tables} IN {mode} MODE".encode())


def list_newer_tables(connection: Driver, manifest: Manifest) -> dict[Name, int]:
    """Return the OIDs of the backup's library tables that exist in the database but are unknown to this release.

    During a rolling release, the previous release can take a backup of the upgraded schema. The manifest then records
    the previous release's head revision, although the dump has the columns and tables of a later revision.
    """
    unknown = (name for table, name in manifest.ours.items() if table not in _KNOWN)
    return {name: oid for name in unknown if (oid := oid_of(connection, quoted(*name)))}


def check_newer_tables(
    manifest: Manifest, columns: Mapping[Name, Collection[str]], filled: Collection[Name], differences: Differences
) -> None:
    """Raise if the restore has emptied one of the `filled` tables, which an earlier release has left out."""
    shown = (
        revision
        for (table, name), revision in _COLUMNS_ADDED_WITH_TABLES.items()
        if name in columns.get((manifest.namespace, table), ())
    )
    revision = max([manifest.revision, *shown])
    missing = table_lookup.missing(revision, manifest.ours)
    if emptied := [table for table in missing if (manifest.namespace, table) in filled]:
        raise ConflictError(
            f"the backup has columns of revision {revision} but lacks that revision's tables {', '.join(emptied)}, "
            "because an earlier release took it, so their rows would be lost; nothing was changed. Restore a backup "
            "of a newer mesh_storage, or empty these tables first"
        )
    if missing:
        differences.add_empty_tables(
            f"the backup has columns of revision {revision} but lacks that revision's tables {', '.join(missing)}, "
            "because an earlier release took it; these tables stay empty",
            [*missing],
        )
