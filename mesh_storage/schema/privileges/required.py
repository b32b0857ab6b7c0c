"""Define the privileges that service, reader and maintainer roles need on library tables, and find missing ones."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TypeAlias

from mesh_storage.models.table_names import EPOCH, LOG, REVISION_TABLE, SINCE, TABLES, VERSION_TABLE
from mesh_storage.schema.sql_helpers import Connection, literals, rows

Grants: TypeAlias = Mapping[str, tuple[str, ...]]
"""Maps each table or sequence to its privileges in GRANT syntax. A column privilege looks like `UPDATE (queued)`."""

BECOME = "CASE WHEN current_setting('server_version_num')::int < 160000 THEN 'MEMBER' ELSE 'SET' END"
"""SQL for the `pg_has_role` privilege that allows SET ROLE. From PostgreSQL 16 on, membership alone is not enough."""
SEQUENCES = ("mesh_version_seq", "mesh_deliveries_seq_seq")
"""The library's sequences. Writers need no privileges on these sequences, because only triggers and an identity column
use them."""
_STALE = "mesh_consensus_log_stale"
"""The table of stale consensus log entries. Only migrations write to it, and only backups read it."""
ALL = ("SELECT", "INSERT", "UPDATE", "DELETE")
"""The privileges that a service needs on an application table."""
_NEVER_UPDATED = ("mesh_messages", "mesh_consensus_log", "mesh_consensus_entries")
_NEEDED = {
    table: ("SELECT", "INSERT", "DELETE") if table in _NEVER_UPDATED else ALL for table in SINCE if table != _STALE
}
"""The privileges that a service needs to run units of work."""
SERVICE: Grants = {
    **_NEEDED,
    # SELECT ... FOR UPDATE requires the UPDATE privilege on at least one column.
    "mesh_messages": ("SELECT", "INSERT", "UPDATE (queued)", "UPDATE (mesh_receivers_digest)", "DELETE"),
    LOG: ("SELECT",),
    EPOCH: ("SELECT",),
    VERSION_TABLE: ("SELECT",),
    REVISION_TABLE: ("SELECT",),
}
"""The privileges of a service role, which also cover watching for changes and enqueuing or deleting stored messages."""
MAINTAINER: Grants = {
    "mesh_state": ("SELECT", "UPDATE (expires_at)", "DELETE"),
    "mesh_runtime_config": ("SELECT", "UPDATE (expires_at)", "DELETE"),
    "mesh_messages": ("SELECT", "UPDATE (queued)", "DELETE"),
    "mesh_deliveries": ("SELECT", "UPDATE (state)", "UPDATE (available_at)", "DELETE"),
    "mesh_delivery_lanes": ("SELECT", "UPDATE (key)", "DELETE"),
    "mesh_outcomes": ALL,
    "mesh_consensus_log": ("SELECT", "DELETE"),
    "mesh_consensus_entries": ("SELECT", "DELETE"),
    "mesh_consensus_state": ("SELECT",),
    LOG: ("SELECT", "DELETE"),
    EPOCH: ("SELECT", "UPDATE (compacted)"),
    VERSION_TABLE: ("SELECT",),
    REVISION_TABLE: ("SELECT",),
}
"""The privileges that `maintain` needs. A role with these privileges can also limit how far back in the change log a
watcher can resume."""
READER: Grants = dict.fromkeys((*TABLES, *SEQUENCES), ("SELECT",))
"""The privileges needed for reads and backups, including `pg_dump`."""


def merge_grants(*kinds: Grants) -> Grants:
    """Merge several sets of privileges, for a role that has more than one purpose."""
    needed: dict[str, tuple[str, ...]] = {}
    for kind in kinds:
        for name, wanted in kind.items():
            so_far = needed.get(name, ())
            needed[name] = (*so_far, *(privilege for privilege in wanted if not is_among(privilege, so_far)))
    return needed


def is_among(privilege: str, others: Sequence[str]) -> bool:
    """Return whether the privileges in `others` include `privilege`.

    A table privilege such as `UPDATE` includes the corresponding column privileges, such as `UPDATE (queued)`.
    """
    return privilege in others or privilege.partition(" ")[0] in others


def by_table(pairs: Iterable[Sequence[str]]) -> Grants:
    """Group `(table, privilege)` pairs by table."""
    grants: dict[str, tuple[str, ...]] = {}
    for table, privilege in pairs:
        grants[table] = (*grants.get(table, ()), privilege)
    return grants


def clauses(grants: Grants) -> list[str]:
    """Return `privileges ON tables` clauses for GRANT or REVOKE, grouping tables that have the same privileges."""
    tables = by_table((", ".join(privileges), table) for table, privileges in grants.items())
    return [f"{privileges} ON {', '.join(names)}" for privileges, names in tables.items()]


def missing(
    connection: Connection, oids: Mapping[str, int], needed: Grants = _NEEDED, role: str = ""
) -> tuple[str, ...]:
    """Return the privileges that a role is missing on existing tables, in the form `INSERT ON nodes`.

    `role` defaults to the connection's current role. A privilege on any one column counts as granted, because the
    columns that a service needs depend on the features it uses.
    """
    pairs = [(table, privilege) for table in needed if table in oids for privilege in needed[table]]
    if not pairs:
        return ()
    listed = ", ".join(
        f"({oids[name]}, {literals(name, privilege, privilege.partition(' ')[0])})" for name, privilege in pairs
    )
    role_sql = literals(role) if role else "current_user"
    query = f"""
        SELECT name, words FROM (VALUES {listed}) AS needed (id, name, words, privilege)
        WHERE NOT CASE privilege WHEN 'DELETE' THEN has_table_privilege({role_sql}, id::oid, privilege)
            WHEN 'USAGE' THEN has_sequence_privilege({role_sql}, id::oid, privilege)
            ELSE has_any_column_privilege({role_sql}, id::oid, privilege) END
    """
    denied = rows(connection, query)
    missing_grants = by_table(pair for pair in pairs if pair in denied)
    return tuple(f"{', '.join(privileges)} ON {table}" for table, privileges in missing_grants.items())
