"""The names of the library's tables, and the schema revision that creates each table."""

from collections.abc import Mapping

SINCE: Mapping[str, str] = {
    "mesh": "0001",
    "nodes": "0001",
    "routes": "0001",
    "mesh_messages": "0001",
    "mesh_state": "0001",
    "mesh_node_state": "0001",
    "mesh_consensus_log": "0001",
    "mesh_routing_table": "0001",
    "mesh_runtime_config": "0001",
    "mesh_consensus_log_stale": "0006",
    "mesh_deliveries": "0013",
    "mesh_delivery_lanes": "0013",
    "mesh_consensus_groups": "0019",
    "mesh_consensus_state": "0019",
    "mesh_consensus_entries": "0019",
    "mesh_outcomes": "0027",
}
"""The tables and the revision that creates each; a service's own models on our `Base` are not included."""
LOG = "mesh_changes"
EPOCH = "mesh_changes_epoch"
REVISION_TABLE = "mesh_revision"
"""Alembic's version table; not its default name, which a service's own environment may use."""
VERSION_TABLE = "mesh_alembic_version"
"""The head of the oldest release that can work on the schema; up to revision 0014, it was Alembic's version table."""
FORMER_VERSION_TABLE = "alembic_version"
"""The version table up to revision 0009."""
LOG_TABLES = (LOG, EPOCH)
"""The log of changes, from revision 0010 on. It is in no backup: a restore begins it anew."""
TABLES = (*SINCE, VERSION_TABLE, REVISION_TABLE, *LOG_TABLES)

GO_TABLES = tuple(name for name, revision in SINCE.items() if revision == "0001")
"""Those of the Go service."""
