"""Handle library tables that were added after the head revision of the release that takes or restores a backup."""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping

from mesh_storage.backup.catalog import Name
from mesh_storage.backup.manifest import Manifest
from mesh_storage.errors import ConflictError
from mesh_storage.models import table_names
from mesh_storage.schema import table_lookup
from mesh_storage.schema.sql_helpers import Driver, oid_of, quoted

logger = logging.getLogger("mesh_storage")

_COLUMNS_ADDED_WITH_TABLES: Mapping[tuple[str, str], str] = {
    ("mesh_consensus_log", "data"): "0019",
    ("mesh_deliveries", "expires_at"): "0027",
}
"""Maps a `(table, column)` pair to the revision that added the column and also created new tables. If an earlier
release took the backup, the dump may contain the column but not the new tables."""
_KNOWN = (*table_names.TABLES, table_names.FORMER_VERSION_TABLE)


def list_newer_tables(connection: Driver, manifest: Manifest) -> dict[Name, int]:
    """Return the OIDs of the backup's library tables that exist in the database but are unknown to this release.

    During a rolling release, the previous release can take a backup of the upgraded schema. The manifest then records
    the previous release's head revision, although the dump has the columns and tables of a later revision.
    """
    unknown = (name for table, name in manifest.ours.items() if table not in _KNOWN)
    return {name: oid for name in unknown if (oid := oid_of(connection, quoted(*name)))}


def check_newer_tables(manifest: Manifest, columns: Mapping[Name, Collection[str]], filled: Collection[Name]) -> None:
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
        logger.warning(
            "the backup has columns of revision %s but lacks that revision's tables %s, because an earlier release "
            "took it; these tables stay empty",
            revision,
            ", ".join(missing),
            extra={"event": "restore", "revision": revision, "left_out": missing},
        )
