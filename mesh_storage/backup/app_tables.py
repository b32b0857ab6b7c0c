"""Select the application tables for a backup, and check that they can be backed up and restored."""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

from mesh_storage.backup import catalog, table_prerequisites
from mesh_storage.backup.catalog import Name
from mesh_storage.backup.manifest import Manifest, SequenceState, ServicePart
from mesh_storage.backup.table_prerequisites import Dependencies
from mesh_storage.errors import ConfigurationError, ConflictError, InvalidInputError
from mesh_storage.models import table_names
from mesh_storage.schema.sql_helpers import Driver, column, oid_of, quoted, rows, value
from mesh_storage.schema.table_lookup import Location

logger = logging.getLogger("mesh_storage")

_VERSION_TABLE = table_names.FORMER_VERSION_TABLE
"""Alembic's default version table name. This table belongs to the application, because the library uses another name.
"""


@dataclass(frozen=True, slots=True)
class AppTables:
    """The application tables of a backup, keyed by their names in the manifest."""

    names: Mapping[str, Name]
    oids: Mapping[str, int]
    needed: Dependencies


def find(connection: Driver, location: Location, named: Collection[str]) -> AppTables:
    """Look up the named application tables, and add the version table of the application's Alembic environment."""
    if not named:
        return AppTables({}, {}, Dependencies(frozenset(), {}))
    matches = rows(connection, _NAMED, list(named), location.namespace)
    if not_found := sorted({*named} - {name for name, *_ in matches}):
        raise _invalid_tables_error(
            f"there is no table {', '.join(not_found)} (write SCHEMA.TABLE for a table outside {location.namespace})"
        )
    known = {(location.namespace, table) for table in (*table_names.TABLES, *location.tables)}
    if library_names := [name for _, schema, name, _ in matches if (schema, name) in known]:
        raise _invalid_tables_error(
            f"{', '.join(library_names)} belongs to mesh_storage and must not be listed: library tables are backed up "
            "automatically"
        )
    schemas = [schema for _, schema, _, _ in matches]
    versions = rows(connection, _VERSIONS, schemas, location.namespace, list(location.tables.values()))
    oids = {(schema, name): oid for _, schema, name, oid in (*matches, *versions)}
    names = {
        name if schema == location.namespace and "." not in name else f"{schema}.{name}": (schema, name)
        for schema, name in oids
    }
    if unsupported := catalog.unsupported_relations(connection, [*oids.values()]):
        raise _invalid_tables_error(f"only ordinary tables can be backed up, not {unsupported}")
    needed = table_prerequisites.find(connection, location.tables.values(), oids.values())
    if grants := column(connection, _MISSING_GRANTS, [*oids.values(), *needed.sequences.values()]):
        raise ConfigurationError(
            "this role may not read all of the application tables; run as an administrator or superuser: "
            + "; ".join(grants)
        )
    return AppTables(names, {table: oids[name] for table, name in names.items()}, needed)


def describe(connection: Driver, service: AppTables, script: bytes) -> ServicePart:
    """Build the manifest section for the application tables. `script` is the schema SQL written by pg_dump."""
    return ServicePart(
        tables=dict(service.names),
        revisions={table: _revisions(connection, name) for table, name in service.names.items() if is_version(name)},
        sequences=[
            SequenceState(name=name, last=last, given=is_called)
            for name in service.needed.sequences
            for last, is_called in rows(connection, f"SELECT last_value, is_called FROM {quoted(*name)}")
        ],
        needs=[*table_prerequisites.definitions(connection, service.needed, script)],
    )


def warn_about_omitted_tables(connection: Driver, namespace: str, backed_up: Iterable[int]) -> None:
    """Log a warning that lists the tables that are not in the backup. `backed_up` holds the included tables' OIDs."""
    known = [*table_names.TABLES, _VERSION_TABLE]
    if omitted := column(connection, _OMITTED_TABLES, namespace, list(backed_up), known):
        logger.warning(
            "these tables are not in the backup, because they were not specified: %s; to include them, pass "
            "--table NAME for each, or tables= in Python",
            ", ".join(omitted),
            extra={"event": "backup", "left_out": omitted},
        )


def existing(connection: Driver, manifest: Manifest) -> dict[Name, int]:
    """Return the OIDs of the backup's application tables that exist in the target database.

    Raises `ConflictError` if the application's Alembic revision in the database differs from the revision in the
    backup.
    """
    oids = {name: oid_of(connection, quoted(*name)) for name in manifest.own_tables.values()}
    revisions = manifest.own.revisions if manifest.own else {}
    for table, backed_up in revisions.items():
        name = manifest.own_tables[table]
        current = _revisions(connection, name) if oids[name] else []
        if current and current != backed_up:
            raise ConflictError(
                f"the application tables are at revision {', '.join(current)} in this database ({table}), but at "
                f"{', '.join(backed_up) or 'none'} in the backup; nothing was changed. Migrate them to the backup's "
                "revision and migrate them back after the restore, or drop them together with that version table"
            )
    return {name: oid for name, oid in oids.items() if oid}


def advance_sequences(connection: Driver, manifest: Manifest) -> None:
    """Advance each application sequence to its value in the backup, unless the sequence is already past that value."""
    if manifest.own:
        for sequence in manifest.own.sequences:
            name = quoted(*sequence.name)
            value(connection, _ADVANCE.format(name), name, sequence.last, sequence.given, name)


def is_version(name: Name) -> bool:
    """Return whether a table is the application's Alembic version table."""
    _, table = name
    return table == _VERSION_TABLE


def _revisions(connection: Driver, name: Name) -> list[str]:
    return column(connection, f"SELECT version_num FROM {quoted(*name)} ORDER BY 1")


def _invalid_tables_error(reason: str) -> InvalidInputError:
    return InvalidInputError(f"{reason}; no backup was written", field="tables")


# Skip tables that belong to an extension, and partitions, which are represented by their parent table.
_OMITTED_TABLES = """
    SELECT CASE nspname WHEN %s THEN relname::text ELSE nspname || '.' || relname END
    FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
    WHERE relkind IN ('r', 'p') AND NOT relispartition AND relpersistence <> 't' AND pg_class.oid >= 16384
    AND pg_class.oid <> ALL(%s::bigint[]::oid[]) AND relname <> ALL(%s) AND NOT EXISTS (
        SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = pg_class.oid AND deptype = 'e'
    )
    ORDER BY 1
"""
_NAMED = """
    SELECT DISTINCT given, nspname::text, relname::text, pg_class.oid::bigint
    FROM unnest(%s::text[]) AS given, pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
    WHERE relkind IN ('r', 'p', 'v', 'm', 'f') AND relpersistence <> 't' AND pg_class.oid >= 16384
    AND (given IN (concat(nspname, '.', relname), format('%%I.%%I', nspname, relname))
         OR nspname = %s AND given IN (relname, quote_ident(relname)))
    ORDER BY 1, 2, 3
"""
_MISSING_GRANTS = """
    WITH needed AS (
        SELECT pg_class.oid, nspname, relname, relnamespace
        FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace WHERE pg_class.oid = ANY(%s::oid[])
    )
    SELECT DISTINCT format('GRANT USAGE ON SCHEMA %%I TO %%I', nspname, current_user)
    FROM needed WHERE NOT has_schema_privilege(relnamespace, 'USAGE')
    UNION ALL
    SELECT format('GRANT SELECT ON %%I.%%I TO %%I', nspname, relname, current_user)
    FROM needed WHERE NOT has_table_privilege(oid, 'SELECT')
    UNION ALL
    SELECT DISTINCT format('ALTER ROLE %%I BYPASSRLS', current_user) FROM needed WHERE row_security_active(oid)
"""
# Look for the application's Alembic version table in the schema of each application table. If that schema has no
# version table, look in the library's schema.
_VERSIONS = f"""
    SELECT DISTINCT ON (schema) '', nspname::text, relname::text, pg_class.oid::bigint
    FROM unnest(%s::text[]) AS schema, pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
    WHERE relname = '{_VERSION_TABLE}' AND relkind = 'r' AND nspname IN (schema, %s) AND pg_class.oid <> ALL(%s::oid[])
    ORDER BY schema, nspname = schema DESC
"""
# Never reuse a sequence value. The value may have been allocated after the backup, or before the backup for a row that
# was later deleted.
_ADVANCE = """
    SELECT setval(%s, last, given) FROM (
        SELECT %s::bigint AS last, %s::boolean AS given UNION ALL SELECT last_value, is_called FROM {}
    ) AS position
    ORDER BY last::numeric * (SELECT sign(seqincrement) FROM pg_sequence WHERE seqrelid = %s::regclass) DESC, given DESC
    LIMIT 1
"""
