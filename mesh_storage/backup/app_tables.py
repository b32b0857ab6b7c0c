"""The tables of a service's own in a backup: which ones are meant, and whether they can be backed up and restored."""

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
"""Alembic's default name, which is the service's since ours has another."""


@dataclass(frozen=True, slots=True)
class ServiceTables:
    """Tables of a service's own, by the names that a manifest gives them."""

    names: Mapping[str, Name]
    oids: Mapping[str, int]
    needed: Dependencies


def find(connection: Driver, location: Location, named: Collection[str]) -> ServiceTables:
    """Return the tables that are named, with the version table of the service's Alembic environment."""
    if not named:
        return ServiceTables({}, {}, Dependencies(frozenset(), {}))
    matches = rows(connection, _NAMED, list(named), location.namespace)
    if lacking := sorted({*named} - {name for name, *_ in matches}):
        raise _refused(f"there is no table {', '.join(lacking)} (one outside of {location.namespace} is SCHEMA.TABLE)")
    known = {(location.namespace, table) for table in (*table_names.TABLES, *location.tables)}
    if ours := [name for _, schema, name, _ in matches if (schema, name) in known]:
        raise _refused(
            f"{', '.join(ours)} belongs to mesh_storage, and is not to be named: a backup has all that it needs of ours"
        )
    schemas = [schema for _, schema, _, _ in matches]
    versions = rows(connection, _VERSIONS, schemas, location.namespace, list(location.tables.values()))
    oids = {(schema, name): oid for _, schema, name, oid in (*matches, *versions)}
    names = {
        name if schema == location.namespace and "." not in name else f"{schema}.{name}": (schema, name)
        for schema, name in oids
    }
    if odd := catalog.odd_kinds(connection, [*oids.values()]):
        raise _refused(f"only ordinary tables can be backed up, not {odd}")
    needed = table_prerequisites.find(connection, location.tables.values(), oids.values())
    if grants := column(connection, _LACKING, [*oids.values(), *needed.sequences.values()]):
        raise ConfigurationError(
            "this role may not read all of the service's own tables; run as their owner or a superuser: "
            + "; ".join(grants)
        )
    return ServiceTables(names, {table: oids[name] for table, name in names.items()}, needed)


def describe(connection: Driver, service: ServiceTables, script: str) -> ServicePart:
    """Return what the manifest says of the tables, given all definitions that pg_dump has written."""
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


def warn_of_others(connection: Driver, namespace: str, backed_up: Iterable[int]) -> None:
    """Log which tables of the database are not in a backup, given the OIDs of those that are."""
    known = [*table_names.TABLES, _VERSION_TABLE]
    if others := column(connection, _OTHERS, namespace, list(backed_up), known):
        logger.warning(
            "not in the backup, since they were not named: %s",
            ", ".join(others),
            extra={"event": "backup", "left_out": others},
        )


def existing(connection: Driver, manifest: Manifest) -> dict[Name, int]:
    """Return those of a backup that exist here, with their OIDs; raise if they are at another revision."""
    oids = {name: oid_of(connection, quoted(*name)) for name in manifest.own_tables.values()}
    for table, backed_up in manifest.own.revisions.items() if manifest.own else ():
        name = manifest.own_tables[table]
        here = _revisions(connection, name) if oids[name] else []
        if here and here != backed_up:
            raise ConflictError(
                f"the service's own tables are at the revision {', '.join(here)} of its own here ({table}), and at "
                f"{', '.join(backed_up) or 'none'} in the backup; nothing was changed. Bring them there with the "
                "service's migrations and back after the restore, or drop them and that table"
            )
    return {name: oid for name, oid in oids.items() if oid}


def advance_sequences(connection: Driver, manifest: Manifest) -> None:
    """Let the sequences go on behind the last number of the backup, or where they are if that is further."""
    for each in manifest.own.sequences if manifest.own else ():
        name = quoted(*each.name)
        value(connection, _ADVANCE.format(name), name, each.last, each.given, name)


def is_version(name: Name) -> bool:
    """Return whether a table of the service's has the revision of its own."""
    return name[1] == _VERSION_TABLE


def _revisions(connection: Driver, name: Name) -> list[str]:
    return column(connection, f"SELECT version_num FROM {quoted(*name)} ORDER BY 1")


def _refused(reason: str) -> InvalidInputError:
    return InvalidInputError(f"{reason}; no backup was written", field="tables")


# Those of extensions come with these; a partition goes with its table.
_OTHERS = """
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
_LACKING = """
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
# That in the schema of a table is meant, or else that beside ours.
_VERSIONS = f"""
    SELECT DISTINCT ON (schema) '', nspname::text, relname::text, pg_class.oid::bigint
    FROM unnest(%s::text[]) AS schema, pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
    WHERE relname = '{_VERSION_TABLE}' AND relkind = 'r' AND nspname IN (schema, %s) AND pg_class.oid <> ALL(%s::oid[])
    ORDER BY schema, nspname = schema DESC
"""
# A number that was given must not be given again: neither to a row that was deleted before the backup, nor after it.
_ADVANCE = """
    SELECT setval(%s, last, given) FROM (
        SELECT %s::bigint AS last, %s::boolean AS given UNION ALL SELECT last_value, is_called FROM {}
    ) AS position
    ORDER BY last::numeric * (SELECT sign(seqincrement) FROM pg_sequence WHERE seqrelid = %s::regclass) DESC, given DESC
    LIMIT 1
"""
