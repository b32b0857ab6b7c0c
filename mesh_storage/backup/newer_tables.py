"""Handle library tables that were added after the head revision of the release that takes or restores a backup.

During a rolling release, the previous release can take a backup of the upgraded schema. The manifest then records the
previous release's head revision, although the dump has the columns and tables of a later revision.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping
from dataclasses import replace

from mesh_storage import schema
from mesh_storage.backup.catalog import Name
from mesh_storage.backup.manifest import Manifest
from mesh_storage.errors import SchemaMismatchError
from mesh_storage.models import table_names
from mesh_storage.schema import table_lookup
from mesh_storage.schema.sql_helpers import Driver, column, oid_of, quoted, rows
from mesh_storage.schema.table_lookup import Location

logger = logging.getLogger("mesh_storage")

_COLUMNS_ADDED_WITH_TABLES: Mapping[tuple[str, str], str] = {
    ("mesh_consensus_log", "data"): "0019",
    ("mesh_deliveries", "expires_at"): "0027",
}
"""Maps a `(table, column)` pair to the revision that added the column and also created new tables. If an earlier
release took the backup, the dump may contain the column but not the new tables."""
_KNOWN = (*table_names.TABLES, table_names.FORMER_VERSION_TABLE)


def include(connection: Driver, location: Location, application_oids: Collection[int]) -> Location:
    """Extend `location` with the tables that a later release added, which are identified by the reserved name prefix.

    Raises:
        SchemaMismatchError: A table from a later release needs a type or a sequence that the backup would not contain.
    """
    if location.revision in schema.revisions():
        return location
    later = dict(rows(connection, _UNKNOWN, location.namespace, table_lookup.PREFIX, [*_KNOWN], [*application_oids]))
    if needed := column(connection, _DEPENDENCIES, oids=[*later.values()]):
        raise SchemaMismatchError(
            f"the tables of revision {location.revision} need objects that this mesh_storage (at {schema.head()}) "
            f"cannot back up: {', '.join(needed)}; take the backup with a newer mesh_storage"
        )
    return replace(location, tables={**location.tables, **later})


def existing(connection: Driver, manifest: Manifest) -> dict[Name, int]:
    """Return the OIDs of the backup's library tables that exist in the database but are unknown to this release."""
    unknown = (name for table, name in manifest.ours.items() if table not in _KNOWN)
    return {name: oid for name in unknown if (oid := oid_of(connection, quoted(*name)))}


def warn_of_mismatch(manifest: Manifest, columns: Mapping[Name, Collection[str]]) -> None:
    """Log a warning if a backup is missing library tables, or has library tables that this release does not know.

    The expected tables are determined from the revision in the manifest and from the columns in the dump.
    """
    shown = (
        revision
        for (table, name), revision in _COLUMNS_ADDED_WITH_TABLES.items()
        if name in columns.get((manifest.namespace, table), ())
    )
    revision = max([manifest.revision, *shown])
    if missing := table_lookup.missing(revision, manifest.ours):
        logger.warning(
            "the backup has columns of revision %s but lacks that revision's tables %s, because an earlier release "
            "took it; these tables are empty after the restore. To recover their rows, restore a backup taken by a "
            "newer mesh_storage",
            revision,
            ", ".join(missing),
            extra={"event": "restore", "revision": revision, "left_out": missing},
        )
    if unknown := [table for table in manifest.ours if table not in _KNOWN]:
        logger.warning(
            "the backup has tables of a revision that this mesh_storage does not know: %s; they are restored, but "
            "further backups include them only after a newer mesh_storage has upgraded the schema",
            ", ".join(unknown),
            extra={"event": "restore", "revision": manifest.revision},
        )


_UNKNOWN = """
    SELECT relname::text, pg_class.oid::bigint FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
    WHERE nspname = %s AND starts_with(relname, %s) AND relname <> ALL(%s) AND pg_class.oid <> ALL(%s::oid[])
    AND relkind IN ('r', 'p') AND NOT relispartition AND NOT EXISTS (
        SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = pg_class.oid AND deptype = 'e'
    )
    ORDER BY 1
"""
# Skip domains, which the manifest defines, and sequences owned by the tables, which pg_dump includes.
_DEPENDENCIES = """
    SELECT format('type %%s', atttypid::regtype) FROM pg_attribute JOIN pg_type ON pg_type.oid = atttypid
    WHERE attrelid = ANY(%(oids)s::oid[]) AND NOT attisdropped AND atttypid >= 16384 AND typtype <> 'd'
    UNION
    SELECT format('sequence %%s', used.refobjid::regclass) FROM pg_attrdef
    JOIN pg_depend AS used ON used.classid = 'pg_attrdef'::regclass AND used.objid = pg_attrdef.oid
    JOIN pg_sequence ON used.refclassid = 'pg_class'::regclass AND seqrelid = used.refobjid
    WHERE adrelid = ANY(%(oids)s::oid[]) AND NOT EXISTS (
        SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = seqrelid AND refobjid = adrelid
    )
    ORDER BY 1
"""
