"""Tell an application table from the library table that has the same name, and explain how to separate them."""

from collections.abc import Collection
from typing import Any, cast

from sqlalchemy import Integer, String, Table, Uuid

from mesh_storage.errors import ConfigurationError
from mesh_storage.models.aggregates import AGGREGATES
from mesh_storage.models.base import Base
from mesh_storage.models.inspection import LIBRARY_OBJECTS, table_of
from mesh_storage.models.table_names import GO_TABLES, SINCE

ORIGINAL_COLUMNS = {
    # A column that is added to an existing table has the prefix `mesh_`. The tables below are older than that rule.
    aggregate.table_name: [
        column.name
        for column in table_of(aggregate.model).columns
        if column in LIBRARY_OBJECTS and (column.primary_key or not column.name.startswith("mesh_"))
    ]
    for aggregate in AGGREGATES
} | {
    table: columns.split()
    for table, columns in {
        "mesh": "mesh_id mesh_name mesh_description allow_join status created updated",
        "nodes": "node_id node_name node_description node_platform node_version region_id node_public_key ip_address "
        "port status created updated",
        "routes": "route_id source_node_id target_node_id route_bidirectional route_latency route_bandwidth "
        "route_cost status created updated",
        "mesh_messages": "id from_node to_node content timestamp created_at",
        "mesh_state": "key value created_at updated_at",
        "mesh_node_state": "node_id state created_at updated_at",
        "mesh_consensus_log": "term index entry created_at",
        "mesh_routing_table": "destination route created_at updated_at",
        "mesh_runtime_config": "key value created_at updated_at",
        "mesh_consensus_log_stale": "term index entry created_at set_aside_at",
        "mesh_deliveries": "message_id receiver seq state available_at attempts token key dead_at reason",
        "mesh_delivery_lanes": "receiver key",
        "mesh_consensus_groups": "group_name snapshot_index snapshot_term snapshot installed_at",
        "mesh_consensus_state": "group_name version term vote commit_index snapshot_index snapshot_term last_index "
        "last_term",
        "mesh_consensus_entries": "group_name index term entry created_at data",
        "mesh_outcomes": "message_id receiver state token settled_at result",
        "mesh_commits": "expires_at id stored complete_since",
        "mesh_changes": "xid number aggregate key changed_at",
        "mesh_changes_epoch": "id epoch compacted",
        "mesh_revision": "version_num",
        "mesh_alembic_version": "version_num",
    }.items()
}
"""The columns that each library table has at every revision. The first column belongs to the primary key."""


def resembles_library_table(name: str, columns: Collection[str], revision: str | None) -> bool:
    """Return whether a table with these columns can be the library table `name`.

    A table that the legacy Go service or the schema at `revision` has needs only its key and most of its columns, so
    that an error never advises moving a damaged library table away.
    """
    expected = ORIGINAL_COLUMNS[name]
    present = sum(column in columns for column in expected)
    if name in GO_TABLES or (name in SINCE and SINCE[name] <= (revision or "")):
        return expected[0] in columns and present > len(expected) / 2
    return present == len(expected)


def check_declared(table: Any, namespace: str | None = None) -> None:
    """Check that a SQLAlchemy table that resolves to a library table describes that table, at least in part.

    Foreign key stubs, reflections, and additional columns are accepted, even if a migration has yet to add them.

    Args:
        table: The table. Other selectables are ignored.
        namespace: The library's PostgreSQL schema. If it is unknown, a table that names a schema is accepted.

    Raises:
        ConfigurationError: The table is a different table with the same name.
    """
    if not isinstance(table, Table) or table.name not in ORIGINAL_COLUMNS or table.schema not in (None, namespace):
        return
    table = cast("Any", table)
    original = ORIGINAL_COLUMNS[table.name]
    declared = [column.name for column in table.columns]
    if not declared:
        return
    if _has_other_key(table) or set(original).isdisjoint(declared):
        raise ConfigurationError(describe({table.fullname: "its primary key differs"}))


def describe(differences: dict[str, str]) -> str:
    """Return the error message for colliding tables, given how each one differs from the library's table."""
    listed = ", ".join(f"{name} ({difference})" for name, difference in differences.items())
    return (
        f"table name collision: mesh_storage has a table with the same name as the application's table {listed}. "
        'Put the application\'s table in a separate schema: set __table_args__ = {"schema": "app"} on its model and '
        'schema="app" in its revisions (see docs/schema.md#table-name-collisions)'
    )


def _has_other_key(table: Table) -> bool:
    library_table = Base.metadata.tables.get(table.name)
    columns = [] if library_table is None else list(library_table.columns)
    modelled = {column.name for column in columns if column in LIBRARY_OBJECTS}
    text_columns = {column.name for column in columns if isinstance(column.type, String)}
    return any(
        (column.name not in ORIGINAL_COLUMNS[table.name] and column.name not in modelled)
        or (column.name in text_columns and _is_integer_or_native_uuid(column.type))
        for column in table.primary_key
    )


def _is_integer_or_native_uuid(column_type: object) -> bool:
    return column_type.native_uuid if isinstance(column_type, Uuid) else isinstance(column_type, Integer)
