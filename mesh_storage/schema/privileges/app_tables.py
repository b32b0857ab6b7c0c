"""Find the application tables, and the privileges that roles need on them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field

import sqlalchemy

from mesh_storage.models.table_names import FORMER_VERSION_TABLE, TABLES
from mesh_storage.schema.privileges.required import ALL, Grants
from mesh_storage.schema.sql_helpers import Connection, column, rows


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
