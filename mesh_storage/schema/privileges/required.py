"""What the roles of a service, of a reader and of maintenance need on our tables, and which of it one lacks."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TypeAlias

from mesh_storage.models.table_names import EPOCH, LOG, REVISION_TABLE, SINCE, TABLES, VERSION_TABLE
from mesh_storage.schema.sql_helpers import Connection, literals, rows

Grants: TypeAlias = Mapping[str, tuple[str, ...]]
"""The privileges on each table or sequence, in the words of GRANT; one on a single column is like `UPDATE (queued)`."""

BECOME = "CASE WHEN current_setting('server_version_num')::int < 160000 THEN 'MEMBER' ELSE 'SET' END"
"""SQL for the membership by which a role may become another one. Who made a role is its member, and may not."""
SEQUENCES = ("mesh_version_seq", "mesh_deliveries_seq_seq")
"""What draws numbers for our tables. Nobody needs it for that: the first by triggers, the second as an identity."""
_STALE = "mesh_consensus_log_stale"
"""Written by migrations and read by backups only."""
ALL = ("SELECT", "INSERT", "UPDATE", "DELETE")
"""What a service needs on a table of its own."""
_NEVER_UPDATED = ("mesh_messages", "mesh_consensus_log", "mesh_consensus_entries")
_NEEDED = {
    table: ("SELECT", "INSERT", "DELETE") if table in _NEVER_UPDATED else ALL for table in SINCE if table != _STALE
}
"""What the units of work of a service need."""
SERVICE: Grants = {
    **_NEEDED,
    # A column that may be updated is what FOR UPDATE needs.
    "mesh_messages": ("SELECT", "INSERT", "UPDATE (queued)", "DELETE"),
    LOG: ("SELECT",),
    EPOCH: ("SELECT",),
    VERSION_TABLE: ("SELECT",),
    REVISION_TABLE: ("SELECT",),
}
"""What a service needs that also watches, and queues or removes messages of others."""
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
"""What `maintain` needs, which decides what watchers can no longer go back to."""
READER: Grants = dict.fromkeys((*TABLES, *SEQUENCES), ("SELECT",))
"""What reads and backups need, `pg_dump` included."""


def together(*kinds: Grants) -> Grants:
    """Return what a role needs that is all of these."""
    needed: dict[str, tuple[str, ...]] = {}
    for kind in kinds:
        for name, wanted in kind.items():
            so_far = needed.get(name, ())
            needed[name] = (*so_far, *(privilege for privilege in wanted if not is_among(privilege, so_far)))
    return needed


def is_among(privilege: str, others: Sequence[str]) -> bool:
    """Return whether a privilege is one of some, or is on a column of one that is."""
    return privilege in others or privilege.partition(" ")[0] in others


def by_table(pairs: Iterable[Sequence[str]]) -> Grants:
    """Return the privileges on each table, given pairs of a table and a privilege."""
    grants: dict[str, tuple[str, ...]] = {}
    for table, privilege in pairs:
        grants[table] = (*grants.get(table, ()), privilege)
    return grants


def clauses(grants: Grants) -> list[str]:
    """Return what stands between GRANT and TO, with the tables together that have the same privileges."""
    tables = by_table((", ".join(privileges), table) for table, privileges in grants.items())
    return [f"{privileges} ON {', '.join(names)}" for privileges, names in tables.items()]


def missing(
    connection: Connection, oids: Mapping[str, int], needed: Grants = _NEEDED, role: str = ""
) -> tuple[str, ...]:
    """Return what a role, by default that of the connection, lacks on existing tables, as in `INSERT ON nodes`.

    A privilege on a single column counts as granted: which columns a service needs depends on what it does.
    """
    pairs = [(table, privilege) for table in needed if table in oids for privilege in needed[table]]
    if not pairs:
        return ()
    listed = ", ".join(f"({oids[pair[0]]}, {literals(*pair, pair[1].partition(' ')[0])})" for pair in pairs)
    who = literals(role) if role else "current_user"
    query = f"""
        SELECT name, words FROM (VALUES {listed}) AS needed (id, name, words, privilege)
        WHERE NOT CASE privilege WHEN 'DELETE' THEN has_table_privilege({who}, id::oid, privilege)
            WHEN 'USAGE' THEN has_sequence_privilege({who}, id::oid, privilege)
            ELSE has_any_column_privilege({who}, id::oid, privilege) END
    """
    refused = rows(connection, query)
    lacking = by_table(pair for pair in pairs if pair in refused)
    return tuple(f"{', '.join(privileges)} ON {table}" for table, privileges in lacking.items())
