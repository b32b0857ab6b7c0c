"""Record the state of the application's tables in a manifest, and compare it with the target of a restore."""

import psycopg

from mesh_storage.backup.catalog import Name
from mesh_storage.backup.differences import Differences
from mesh_storage.backup.manifest import Manifest, SequenceState, ServicePart
from mesh_storage.backup.scope import Scope
from mesh_storage.errors import ConflictError
from mesh_storage.schema.sql_helpers import Driver, column, execute, oid_of, quoted, rows, value

_UNKNOWN_OBJECT = (
    psycopg.errors.UndefinedObject,
    psycopg.errors.UndefinedFunction,
    psycopg.errors.UndefinedTable,
    psycopg.errors.InvalidSchemaName,
)


def describe(connection: Driver, scope: Scope, skipped: list[int]) -> ServicePart:
    tables = {key: (table.namespace, table.name) for key, table in scope.app_tables.items()}
    return ServicePart(
        tables=tables,
        named=[*scope.named],
        revisions={
            key: _revisions(connection, name) for key, name in tables.items() if scope.app_tables[key].is_version
        },
        sequences=[
            SequenceState(name=name, last=last, given=is_called)
            for name in ((sequence.namespace, sequence.name) for sequence in scope.sequences)
            for last, is_called in rows(connection, f"SELECT last_value, is_called FROM {quoted(*name)}")
        ],
        needs=[],
        skipped=skipped,
        omitted=[(table.namespace, table.name) for table in scope.list_omitted()],
        provided=[
            key
            for key, (namespace, _) in tables.items()
            if namespace in scope.foreign_schemas and key not in scope.named
        ],
    )


def existing(connection: Driver, manifest: Manifest) -> dict[Name, int]:
    """Return the OIDs of the backup's application tables that exist in the target, and of all their partitions.

    Raises `ConflictError` if the application's Alembic revision in the database differs from the revision in the
    backup.
    """
    oids = find_with_partitions(connection, [*manifest.replaced_tables.values()])
    revisions = manifest.own.revisions if manifest.own else {}
    for table, backed_up in revisions.items():
        name = manifest.own_tables[table]
        current = _revisions(connection, name) if name in oids else []
        if current and current != backed_up:
            raise ConflictError(
                f"the application tables are at revision {', '.join(current)} in this database ({table}), but at "
                f"{', '.join(backed_up) or 'none'} in the backup; nothing was changed. Migrate them to the backup's "
                "revision and migrate them back after the restore, or drop them together with that version table"
            )
    return oids


def check_omitted(connection: Driver, manifest: Manifest) -> None:
    """Raise if a partial backup would record a revision whose tables the target lacks. Alembic would never add them."""
    missing = _list_missing(connection, manifest)
    for name in manifest.version_tables if missing else ():
        if not oid_of(connection, quoted(*name)) or not _revisions(connection, name):
            raise ConflictError(
                f"the backup lacks the tables {', '.join(missing)}, but its {'.'.join(name)} would tell Alembic that "
                "they exist; nothing was changed. Migrate this database to the backup's revision, and then restore "
                "with overwrite (--overwrite)"
            )


def report_omitted(connection: Driver, manifest: Manifest, differences: Differences) -> None:
    if missing := _list_missing(connection, manifest):
        differences.add(f"these tables and views were not named when the backup was taken: {', '.join(missing)}")


def _list_missing(connection: Driver, manifest: Manifest) -> list[str]:
    """Return the tables and views that a partial backup has left out, and that the target lacks."""
    omitted = (manifest.own and manifest.own.omitted) or ()
    return [".".join(name) for name in omitted if not oid_of(connection, quoted(*name))]


def find_with_partitions(connection: Driver, names: list[Name]) -> dict[Name, int]:
    found = rows(connection, _WITH_PARTITIONS, [quoted(*name) for name in names])
    return {(namespace, name): oid for namespace, name, oid in found}


def create_prerequisites(connection: Driver, manifest: Manifest) -> None:
    """Create the missing types and functions that a backup of format 1 or 2 defines in its manifest."""
    connection.execute("SET LOCAL check_function_bodies = off")
    for need in manifest.own.needs if manifest.own else ():
        try:
            with connection.transaction():
                value(connection, _EXISTS, need.kind, need.names, need.arguments)
        except _UNKNOWN_OBJECT:
            execute(connection, need.definition)
            if need.kind == "function" and " SECURITY DEFINER" in need.definition:  # The backup lacks its revocations.
                execute(
                    connection, f"REVOKE ALL ON FUNCTION {quoted(*need.names)}({', '.join(need.arguments)}) FROM PUBLIC"
                )
    for name, definition in manifest.definitions.items():
        if value(connection, f"SELECT {'to_regprocedure' if name.endswith(')') else 'to_regtype'}(%s)", name) is None:
            execute(connection, definition)


def advance_sequences(connection: Driver, manifest: Manifest) -> None:
    """Advance each application sequence to its value in the backup, unless it has been used beyond that value."""
    for sequence in manifest.own.sequences if manifest.own else ():
        name = quoted(*sequence.name)
        value(connection, _ADVANCE.format(name.replace("%", "%%")), name, sequence.last, sequence.given, name, name)


def _revisions(connection: Driver, name: Name) -> list[str]:
    return column(connection, f"SELECT version_num FROM {quoted(*name)} ORDER BY 1")


_EXISTS = "SELECT pg_get_object_address(%s, %s::text[], %s::text[])"
_WITH_PARTITIONS = """
    SELECT nspname::text, relname::text, pg_class.oid::bigint
    FROM unnest(%s::text[]) AS name, to_regclass(name) AS root,
        LATERAL (SELECT root UNION SELECT relid FROM pg_partition_tree(root)) AS tree (id)
    JOIN pg_class ON pg_class.oid = id JOIN pg_namespace ON pg_namespace.oid = relnamespace
    WHERE id = root OR relkind <> 'f'
"""
# Never reuse a sequence value. The value may have been allocated after the backup, or before the backup for a row that
# was later deleted. An unused sequence gets the backup's value, which is before its start if it has wrapped around.
_ADVANCE = """
    SELECT setval(%s, last, given) FROM (
        SELECT %s::bigint AS last, %s::boolean AS given UNION ALL SELECT last_value, is_called FROM {}
        WHERE is_called OR last_value <> (SELECT seqstart FROM pg_sequence WHERE seqrelid = %s::regclass)
    ) AS position
    ORDER BY last::numeric * (SELECT sign(seqincrement) FROM pg_sequence WHERE seqrelid = %s::regclass) DESC, given DESC
    LIMIT 1
"""
