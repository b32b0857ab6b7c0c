"""Find and create the prerequisites of application tables: types, functions, schemas, extensions and sequences.

The dependencies come from PostgreSQL's catalogs. The definitions come from pg_dump, which writes them in creation
order.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass

import psycopg

from mesh_storage.backup import dump_script
from mesh_storage.backup.catalog import Name
from mesh_storage.backup.manifest import Dependency, Manifest
from mesh_storage.errors import InvalidInputError
from mesh_storage.schema.sql_helpers import Driver, execute, rows, value

DUMP_OPTIONS = ("--schema-only", "--exclude-table=*.*", "--verbose")
"""Options that make pg_dump write all definitions except tables, each preceded by the object's catalog class and OID.
"""
_UNKNOWN = (
    psycopg.errors.UndefinedObject,
    psycopg.errors.UndefinedFunction,
    psycopg.errors.UndefinedTable,
    psycopg.errors.InvalidSchemaName,
)


@dataclass(frozen=True, slots=True)
class Dependencies:
    """The database objects that a set of tables depends on."""

    objects: Collection[tuple[int, int]]
    """The catalog class OID and object OID of each object."""
    sequences: Mapping[Name, int]
    """The sequences that column defaults and identity columns use, with their OIDs."""


def find(connection: Driver, ours: Collection[int], app_owned: Collection[int]) -> Dependencies:
    """Return the dependencies of the library tables `ours` and the application tables `app_owned`, given as OIDs.

    Triggers, rules and policies are considered only for application tables. Library tables are restored without
    user-defined triggers and rules, and a policy on them must not prevent a backup by referring to another table.
    """
    dependencies = rows(connection, _NEEDED, list(ours), list(app_owned))
    # A table may depend on a sequence or a composite type, which the backup can supply. A dependency on any other
    # relation outside the backup is an error.
    if others := sorted({f"{by} needs {what}" for *_, kind, what, by in dependencies if kind and kind not in "Sc"}):
        raise InvalidInputError(
            f"the tables depend on relations that are not in the backup: {', '.join(others)}; add those tables to the "
            "backup, or drop the dependent objects",
            field="tables",
        )
    return Dependencies(
        objects={(class_id, oid) for class_id, oid, _, _, kind, *_ in dependencies if kind is None},
        sequences={(schema, name): oid for _, oid, schema, name, kind, *_ in dependencies if kind == "S"},
    )


def definitions(connection: Driver, needed: Dependencies, script: bytes) -> Iterator[Dependency]:
    """Yield the definitions of the required objects, extracted from the pg_dump output in `script`."""
    for address, definition in dump_script.read_definitions(script):
        if address in needed.objects:
            ((kind, names, arguments),) = rows(connection, _ADDRESS, *address)
            yield Dependency(kind=kind, names=names, arguments=arguments, definition=definition)


def create(connection: Driver, manifest: Manifest) -> None:
    """Create any missing objects that the backup's tables depend on. Function bodies are not validated."""
    connection.execute("SET LOCAL check_function_bodies = off")
    if manifest.own:
        for need in manifest.own.needs:
            try:
                with connection.transaction():
                    value(connection, _EXISTS, need.kind, need.names, need.arguments)
            except _UNKNOWN:
                execute(connection, need.definition)
    for name, definition in manifest.definitions.items():
        if value(connection, f"SELECT {'to_regprocedure' if name.endswith(')') else 'to_regtype'}(%s)", name) is None:
            execute(connection, definition)


_ADDRESS = "SELECT type, object_names, object_args FROM pg_identify_object_as_address(%s::oid, %s::oid, 0)"
_EXISTS = "SELECT pg_get_object_address(%s, %s::text[], %s::text[])"
# Find the objects that the tables depend on. The CTE `part` lists the tables and the objects that belong to them, such
# as defaults, constraints and indexes. The CTE `needed` recursively adds the dependencies of those objects. The
# recursion does not follow foreign keys, and it stops at tables outside the backup.
_NEEDED = """
    WITH RECURSIVE given (ours, own) AS (
        VALUES (%s::oid[], %s::oid[])
    ), part (classid, objid, own) AS (
        SELECT 'pg_class'::regclass::oid, oid, oid = ANY(own) FROM given, unnest(ours || own) AS oid
        UNION
        SELECT d.classid, d.objid, own
        FROM part JOIN pg_depend AS d ON d.refclassid = part.classid AND d.refobjid = part.objid
        WHERE deptype IN ('a', 'i') AND (
            d.classid IN ('pg_attrdef'::regclass, 'pg_constraint'::regclass)
            OR d.classid = 'pg_class'::regclass AND EXISTS (SELECT FROM pg_index WHERE indexrelid = d.objid)
            OR own AND d.classid = ANY('{pg_class, pg_trigger, pg_policy, pg_rewrite}'::regclass[])
        )
    ), needed (classid, objid, by_class, by_id) AS (
        SELECT classid, objid, 0::oid, 0::oid FROM part
        UNION
        SELECT next.classid, next.objid, needed.classid, needed.objid FROM given, needed, LATERAL (
            SELECT refclassid, refobjid FROM pg_depend
            WHERE classid = needed.classid AND objid = needed.objid AND deptype IN ('n', 'i', 'e')
            AND NOT (refclassid = 'pg_class'::regclass AND classid = 'pg_constraint'::regclass)
            UNION ALL
            SELECT unnest('{pg_type, pg_class}'::regclass[]), unnest(ARRAY[typelem, typrelid])
            FROM pg_type WHERE needed.classid = 'pg_type'::regclass AND oid = needed.objid
            UNION ALL
            SELECT 'pg_constraint'::regclass, oid
            FROM pg_constraint WHERE needed.classid = 'pg_type'::regclass AND contypid = needed.objid
        ) AS next (classid, objid)
        WHERE next.objid >= 16384 AND NOT EXISTS (
            SELECT FROM pg_class
            WHERE needed.classid = 'pg_class'::regclass AND oid = needed.objid AND relkind IN ('r', 'p', 'v', 'm', 'f')
            AND oid <> ALL(ours || given.own)
        )
    )
    SELECT DISTINCT needed.classid::bigint, needed.objid::bigint, nspname::text, relname::text, relkind::text,
        pg_describe_object(needed.classid, needed.objid, 0), pg_describe_object(by_class, by_id, 0)
    FROM needed LEFT JOIN part USING (classid, objid)
    LEFT JOIN pg_class ON needed.classid = 'pg_class'::regclass AND pg_class.oid = needed.objid
    LEFT JOIN pg_namespace ON pg_namespace.oid = relnamespace
    WHERE part.objid IS NULL OR relkind = 'S'
"""
