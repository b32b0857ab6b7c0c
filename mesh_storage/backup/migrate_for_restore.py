"""Migrate existing tables to a backup's revision and back, without losing user-defined objects on those tables."""

from __future__ import annotations

import psycopg
import sqlalchemy
import sqlalchemy.exc

from mesh_storage import schema
from mesh_storage.backup import catalog
from mesh_storage.backup.overwriting import UNCHANGED
from mesh_storage.errors import ConflictError
from mesh_storage.models import table_names
from mesh_storage.schema import table_lookup
from mesh_storage.schema.deploy import migrate
from mesh_storage.schema.migrations import compatibility
from mesh_storage.schema.sql_helpers import Driver, column, quoted, value
from mesh_storage.schema.table_lookup import Location

# These SQLSTATE classes mean that another object depends on the migrated object (2B) or prevents the change (0A, 42).
_BLOCKING_SQLSTATE_CLASSES = ("2B", "0A", "42")
_OLDEST_LOADABLE = "0014"
"""The oldest revision whose rows fit the head revision. Later revisions only add columns and relax constraints."""


def migrate_to(session: sqlalchemy.Connection, connection: Driver, location: Location, revision: str) -> Location:
    """Migrate the existing library tables to `revision`, and return their new location.

    A restore uses this function to migrate the emptied tables to the backup's revision, and later to upgrade the
    reloaded tables to the head revision.
    """
    if location.tables.keys() <= {table_names.VERSION_TABLE} or _fit(location, revision):
        return location
    if absent := table_lookup.missing(location.revision or "0001", location.tables):
        raise ConflictError(
            f"the tables {', '.join(sorted(location.tables))} exist at revision {location.revision or 'none'}, but "
            f"not {', '.join(absent)}, so they cannot be migrated to {revision} for the restore; {UNCHANGED}. "
            "Restore a backup of the same revision, or drop or rename the existing tables"
        )
    oids = list(location.tables.values())
    lock_timeout: str = value(connection, "SHOW lock_timeout")
    compatibility.rename_version_table(session, location)
    before = _read_grants(connection, oids)
    # Record the objects that depend on the tables, to detect later whether the migration dropped any of them. Skip this
    # check for a schema older than the head revision, because an upgrade may drop library objects on purpose.
    attached = _find_dependents(connection, oids) if location.revision == schema.head() else set[str]()
    try:
        with catalog.searching(connection, quoted(location.namespace)):
            migrate(session, revision)
    except sqlalchemy.exc.DBAPIError as error:
        refusal = error.orig
        if isinstance(refusal, psycopg.errors.InsufficientPrivilege):
            raise refusal from None  # The role is the cause, and `catalog.transaction` names the remedy.
        if not isinstance(refusal, psycopg.Error) or (refusal.sqlstate or "")[:2] not in _BLOCKING_SQLSTATE_CLASSES:
            raise
        raise ConflictError(
            f"the tables cannot be migrated to revision {revision} for the restore, because of a user-defined "
            f"object: {refusal.diag.message_primary}: {refusal.diag.message_detail}; {UNCHANGED}. Drop that object "
            "and recreate it after the restore",
            sqlstate=refusal.sqlstate,
        ) from error
    lost = before - _read_grants(connection, oids)
    gone = attached - _find_dependents(connection, oids)
    if lost or gone:
        again, attached_again = _at_head(session, connection, location)
        if again == before:
            lost = set[str]()
        if refused := sorted(lost | (gone - attached_again)):
            raise ConflictError(
                f"migrating to revision {revision} for the restore would lose these user-defined objects or "
                f"grants: {', '.join(refused)}; {UNCHANGED}. Remove them, and add them again after the restore"
            )
    # Reset the timeouts, because the migrations changed them for the rest of the transaction.
    connection.execute(
        "SELECT set_config('lock_timeout', %s, true), set_config('statement_timeout', '0', true)", [lock_timeout]
    )
    return catalog.locate(connection)


def _fit(location: Location, revision: str) -> bool:
    """Return whether the current schema can load rows from a backup at `revision` without being migrated."""
    if location.version_table != table_names.VERSION_TABLE or not location.revision or not location.oldest_release:
        return False
    oldest = location.oldest_release
    if location.revision in schema.revisions():
        oldest = min(oldest, _OLDEST_LOADABLE)
    return oldest <= revision <= location.revision


def _at_head(session: sqlalchemy.Connection, connection: Driver, location: Location) -> tuple[set[str], set[str]]:
    """Return the grants and dependent objects that the tables would have at the head revision.

    To find them, this function upgrades the schema inside a savepoint and then rolls the upgrade back.
    """
    connection.execute("SAVEPOINT older")
    try:
        with catalog.searching(connection, quoted(location.namespace)):
            migrate(session, schema.head())
        oids = [oid for table, oid in catalog.locate(connection).tables.items() if table in location.tables]
        return _read_grants(connection, oids), _find_dependents(connection, oids)
    finally:
        connection.execute("ROLLBACK TO older")


def _read_grants(connection: Driver, oids: list[int]) -> set[str]:
    return {*column(connection, _GRANTED, oids=oids)}


def _find_dependents(connection: Driver, oids: list[int]) -> set[str]:
    """Return all objects, library or user-defined, that would be dropped together with the tables."""
    return {*column(connection, _ATTACHED, oids=oids)}


_ATTACHED = """
    SELECT pg_describe_object(classid, objid, objsubid) FROM pg_depend
    WHERE refclassid = 'pg_class'::regclass AND refobjid = ANY(%(oids)s::oid[]) AND deptype = 'a'
    UNION ALL
    SELECT format('column %%s of %%s', attname, attrelid::regclass) FROM pg_attribute
    WHERE attrelid = ANY(%(oids)s::oid[]) AND attnum > 0 AND NOT attisdropped
    UNION ALL
    SELECT format('%%s of %%s', option, pg_class.oid::regclass) FROM pg_class, unnest(reloptions) AS option
    WHERE pg_class.oid = ANY(%(oids)s::oid[])
    UNION ALL
    SELECT format('row-level security on %%s', oid::regclass) FROM pg_class
    WHERE oid = ANY(%(oids)s::oid[]) AND relrowsecurity
    UNION ALL
    SELECT 'the comment on ' || pg_describe_object(classoid, objoid, objsubid) FROM pg_description
    WHERE classoid = 'pg_class'::regclass AND objoid = ANY(%(oids)s::oid[])
"""
# Select the grants, policies, publications and statistics objects that would be lost with a table or column. The
# owner's own privileges are not included.
_GRANTED = """
    SELECT format('%%s on %%s to %%s', privilege_type, relname, coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC'))
    FROM pg_class, aclexplode(relacl)
    WHERE pg_class.oid = ANY(%(oids)s::oid[]) AND grantee <> relowner
    UNION ALL
    SELECT format('%%s on %%s.%%s to %%s', privilege_type, relname, attname,
                  coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC'))
    FROM pg_class JOIN pg_attribute ON attrelid = pg_class.oid AND NOT attisdropped, aclexplode(attacl)
    WHERE pg_class.oid = ANY(%(oids)s::oid[])
    UNION ALL
    SELECT format('policy %%s on %%s', polname, polrelid::regclass) FROM pg_policy
    WHERE polrelid = ANY(%(oids)s::oid[])
    UNION ALL
    SELECT format('publication %%s of %%s', pubname, prrelid::regclass)
    FROM pg_publication_rel JOIN pg_publication AS p ON p.oid = prpubid WHERE prrelid = ANY(%(oids)s::oid[])
    UNION ALL
    SELECT format('statistics object %%s on %%s', stxname, stxrelid::regclass) FROM pg_statistic_ext
    WHERE stxrelid = ANY(%(oids)s::oid[])
    UNION ALL
    SELECT format('the rights on %%s, which default privileges would change', relname) FROM pg_class
    WHERE oid = ANY(%(oids)s::oid[])
    AND EXISTS (SELECT FROM pg_default_acl WHERE defaclobjtype = 'r' AND defaclnamespace IN (0, relnamespace))
"""
