"""Define the privileges that service, reader and maintainer roles need on each table, and find missing ones."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

import sqlalchemy

from mesh_storage.models.table_names import (
    EPOCH,
    FORMER_VERSION_TABLE,
    LOG,
    REVISION_TABLE,
    SINCE,
    TABLES,
    VERSION_TABLE,
)
from mesh_storage.schema.sql_helpers import Connection, column, literals, rows

type Grants = Mapping[str, tuple[str, ...]]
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


@dataclass(frozen=True, slots=True)
class AppRelations:
    """The application's relations. Each field maps schema-qualified names (quoted where needed) to OIDs."""

    tables: Mapping[str, int] = field(default_factory=dict[str, int])
    """The tables and views that have a model or were specified by name."""
    partitions: Mapping[str, int] = field(default_factory=dict[str, int])
    """The partitions of the application tables. A query through the parent table needs no privileges on the partitions,
    but `pg_dump` reads each partition directly."""
    sequences: Mapping[str, int] = field(default_factory=dict[str, int])
    """The sequences that the tables' columns use, and sequences that were specified by name."""
    versions: Mapping[str, int] = field(default_factory=dict[str, int])
    """The application's Alembic version table, if it exists and there is at least one application table."""

    @classmethod
    def find(cls, connection: Connection, names: Iterable[str]) -> AppRelations:
        """Look up the named relations. Skip those that are missing or that the current role cannot grant access to."""
        relations = find_app_relations(connection, names)
        sequences = {name: oid for _, name, oid, kind in relations if kind == "S"}
        tables = {name: oid for _, name, oid, kind in relations if kind != "S"}
        if not tables:
            return cls(sequences=sequences)
        partitions = dict(rows(connection, _PARTITIONS, [*tables.values()]))
        used_sequences = rows(connection, _USED_SEQUENCES, [*tables.values(), *partitions.values()])
        versions = {name: oid for _, name, oid, _ in find_app_relations(connection, [FORMER_VERSION_TABLE])}
        return cls(tables, partitions, sequences | dict(used_sequences), versions)

    def since(self, before: AppRelations) -> AppRelations:
        """Return the relations that are not in `before`.

        The Alembic version table is included only if `before` has no application tables.
        """
        return AppRelations(
            dict(self.tables.items() - before.tables.items()),
            dict(self.partitions.items() - before.partitions.items()),
            dict(self.sequences.items() - before.sequences.items()),
            {} if before.tables else self.versions,
        )

    def needed(self, *, writes: bool) -> Grants:
        """Return the privileges that a read-write role needs or, if `writes` is False, that a reader needs."""
        return {
            **dict.fromkeys(self.versions, ("SELECT",)),
            **dict.fromkeys(sorted(self.tables), ALL if writes else ("SELECT",)),
            **({} if writes else dict.fromkeys(sorted(self.partitions), ("SELECT",))),
            **dict.fromkeys(sorted(self.sequences), ("USAGE",) if writes else ("SELECT",)),
        }


def list_relation_names(*metadata: sqlalchemy.MetaData) -> Iterator[str]:
    """Yield the names of the non-library tables in the metadata, and of the sequences that their columns declare."""
    for name, table in (item for collection in metadata for item in collection.tables.items()):
        if name not in TABLES:
            yield name
            for default in (declared.default for declared in table.columns):
                if isinstance(default, sqlalchemy.Sequence):
                    yield ".".join(filter(None, (default.schema, default.name)))


def find_app_relations(connection: Connection, names: Iterable[str]) -> list[tuple[str, str, int, str]]:
    """Return `(name, qualified name, OID, relkind)` for each named relation that the current role can grant on."""
    return rows(connection, _NAMED, [*names])


def list_app_schemas(connection: Connection, relations: Iterable[str], *, closed_to: str | None = None) -> list[str]:
    """Return the schemas that contain the given relations.

    If `closed_to` names a role, return only the schemas on which that role has no USAGE privilege.
    """
    return column(connection, _SCHEMAS, [*relations], closed_to)


# OIDs below 16384 belong to PostgreSQL's built-in relations.
_NAMED = """
    SELECT given, name, pg_class.oid::bigint, relkind::text FROM unnest(%s::text[]) AS given, pg_class
    JOIN pg_namespace ON pg_namespace.oid = relnamespace, format('%%I.%%I', nspname, relname) AS name
    WHERE relkind IN ('r', 'p', 'v', 'm', 'S') AND pg_class.oid >= 16384 AND pg_has_role(relowner, 'USAGE')
    AND given IN (concat(nspname, '.', relname), CASE WHEN pg_table_is_visible(pg_class.oid) THEN relname END)
"""
_PARTITIONS = """
    SELECT format('%%I.%%I', nspname, relname), pg_class.oid::bigint
    FROM unnest(%s::bigint[]) AS own, pg_partition_tree(own::oid) AS part
    JOIN pg_class ON pg_class.oid = relid JOIN pg_namespace ON pg_namespace.oid = relnamespace
    WHERE relid <> own::oid AND pg_has_role(relowner, 'USAGE')
"""
# Select the sequences of serial and identity columns, and any other sequence that a column default uses.
_USED_SEQUENCES = """
    SELECT DISTINCT format('%%I.%%I', nspname, relname), pg_class.oid::bigint
    FROM pg_depend LEFT JOIN pg_attrdef ON classid = 'pg_attrdef'::regclass AND pg_attrdef.oid = objid
    JOIN pg_class ON relkind = 'S' AND pg_class.oid IN (objid, refobjid)
    JOIN pg_namespace ON pg_namespace.oid = relnamespace
    WHERE refclassid = 'pg_class'::regclass AND classid IN ('pg_class'::regclass, 'pg_attrdef'::regclass)
    AND coalesce(adrelid, refobjid) = ANY(%s::bigint[]::oid[]) AND pg_has_role(relowner, 'USAGE')
"""
_SCHEMAS = """
    SELECT DISTINCT quote_ident(nspname) FROM unnest(%s::text[]) AS name
    JOIN pg_class ON pg_class.oid = name::regclass JOIN pg_namespace ON pg_namespace.oid = relnamespace
    WHERE has_schema_privilege(%s::name, pg_namespace.oid, 'USAGE') IS NOT TRUE ORDER BY 1
"""
