"""What the roles of a service, of a reader and of maintenance need on our tables, and which of it one lacks."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TypeAlias

from psycopg import sql

from mesh_storage.schema.tables import EPOCH, LOG, REVISION_TABLE, SINCE, TABLES, VERSION_TABLE, Fetch

Needed: TypeAlias = Mapping[str, tuple[str, ...]]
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
SERVICE: Needed = {
    **_NEEDED,
    # A column that may be updated is what FOR UPDATE needs.
    "mesh_messages": ("SELECT", "INSERT", "UPDATE (queued)", "DELETE"),
    LOG: ("SELECT",),
    EPOCH: ("SELECT",),
    VERSION_TABLE: ("SELECT",),
    REVISION_TABLE: ("SELECT",),
}
"""What a service needs that also watches, and queues or removes messages of others."""
MAINTAINER: Needed = {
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
READER: Needed = dict.fromkeys((*TABLES, *SEQUENCES), ("SELECT",))
"""What reads and backups need, `pg_dump` included."""


def together(*kinds: Needed) -> Needed:
    """Return what a role needs that is all of these."""
    found: dict[str, tuple[str, ...]] = {}
    for kind in kinds:
        for name, wanted in kind.items():
            there = found.get(name, ())
            found[name] = (*there, *(each for each in wanted if not {each, each.partition(" ")[0]} & {*there}))
    return found


def grouped(privileges: Mapping[str, Sequence[str]]) -> list[tuple[str, str]]:
    """Return lists of privileges, each with the list of tables that it is for."""
    found: dict[str, list[str]] = {}
    for table, each in privileges.items():
        found.setdefault(", ".join(each), []).append(table)
    return [(each, ", ".join(tables)) for each, tables in found.items()]


def missing(
    fetch: Fetch,
    tables: Mapping[str, int],
    needed: Needed = _NEEDED,
    role: str = "current_user",
) -> tuple[str, ...]:
    """Return what a role lacks, as in `INSERT, UPDATE ON nodes`, given the OIDs of the tables.

    A privilege on a single column counts as granted: which columns a service needs depends on what it does.

    Args:
        fetch: Executes a query.
        tables: The tables that exist, with their OIDs.
        needed: What is needed on each.
        role: An SQL expression for the name of the role.
    """
    each = [
        f"({sql.Literal(table).as_string()}, {tables[table]}, '{privilege.partition(' ')[0]}', '{privilege}')"
        for table, privileges in needed.items()
        if table in tables
        for privilege in privileges
    ]
    if not each:
        return ()
    query = f"""
        SELECT name, words FROM (VALUES {", ".join(each)}) AS needed (name, id, privilege, words)
        WHERE NOT CASE privilege WHEN 'DELETE' THEN has_table_privilege({role}, id::oid, privilege)
            WHEN 'USAGE' THEN has_sequence_privilege({role}, id::oid, privilege)
            ELSE has_any_column_privilege({role}, id::oid, privilege) END
    """  # noqa: S608 - our own names
    lacking = {(name, privilege) for name, privilege in fetch(query)}
    found = {
        table: [privilege for privilege in privileges if (table, privilege) in lacking]
        for table, privileges in needed.items()
    }
    return tuple(f"{', '.join(privileges)} ON {table}" for table, privileges in found.items() if privileges)
