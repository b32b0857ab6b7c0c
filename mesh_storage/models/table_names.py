"""The names of the library's tables, and the schema revision that creates each table."""

from collections.abc import Mapping

from mesh_storage.models.aggregates import AGGREGATES

GO_TABLES = (
    *("mesh", "nodes", "routes", "mesh_messages", "mesh_state", "mesh_node_state"),
    *("mesh_consensus_log", "mesh_routing_table", "mesh_runtime_config"),
)
"""The tables that the legacy Go service also has."""
SINCE: Mapping[str, str] = {
    **dict.fromkeys(GO_TABLES, "0001"),
    **{aggregate.table_name: aggregate.since for aggregate in AGGREGATES},
    # These tables have no model.
    "mesh_consensus_log_stale": "0006",
    "mesh_deliveries": "0013",
    "mesh_delivery_lanes": "0013",
    "mesh_consensus_groups": "0019",
    "mesh_consensus_state": "0019",
    "mesh_consensus_entries": "0019",
    "mesh_outcomes": "0027",
}
"""Maps each library data table to the revision that creates it. Application tables on `Base` are not included."""
LOG = "mesh_changes"
EPOCH = "mesh_changes_epoch"
REVISION_TABLE = "mesh_revision"
"""The library's Alembic version table.

The table does not use Alembic's default name, because the application's own migrations may use that name.
"""
VERSION_TABLE = "mesh_alembic_version"
"""The table that identifies the oldest library release that is compatible with the current schema.

The release is identified by its head revision. Up to revision 0014, this table was the Alembic version table.
"""
FORMER_VERSION_TABLE = "alembic_version"
"""The name of the Alembic version table up to revision 0009."""
LOG_TABLES = (LOG, EPOCH)
"""The change log tables, added in revision 0010. Backups exclude them, and a restore starts a new change log."""
COMMITS = "mesh_commits"
"""The tokens of recent commits, added in revision 0040. Backups exclude them too."""
TABLES = (*SINCE, VERSION_TABLE, REVISION_TABLE, *LOG_TABLES, COMMITS)
