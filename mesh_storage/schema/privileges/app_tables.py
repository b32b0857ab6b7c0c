"""A service's own tables: which they are, and what roles need on them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field

import sqlalchemy

from mesh_storage.models.table_names import FORMER_VERSION_TABLE, TABLES
from mesh_storage.schema.privileges.required import ALL, Grants
from mesh_storage.schema.sql_helpers import Connection, column, rows


@dataclass(frozen=True, slots=True)
class ServiceTables:
    """The relations of a service's own, by their qualified names, quoted where needed, with their OIDs."""

    tables: Mapping[str, int] = field(default_factory=dict[str, int])
    """Those that have a model, or are named; views too."""
    partitions: Mapping[str, int] = field(default_factory=dict[str, int])
    """Those of the tables: who may use a table needs nothing on them, but `pg_dump` reads them one by one."""
    sequences: Mapping[str, int] = field(default_factory=dict[str, int])
    """What the columns of the tables draw from, and those that are named."""
    versions: Mapping[str, int] = field(default_factory=dict[str, int])
    """The version table of the service's Alembic environment, if there is one and there are tables."""

    @classmethod
    def find(cls, connection: Connection, names: Iterable[str]) -> ServiceTables:
        """Return those that are in the database, and for the role of the connection to grant."""
        relations = named(connection, names)
        sequences = {name: oid for _, name, oid, kind in relations if kind == "S"}
        tables = {name: oid for _, name, oid, kind in relations if kind != "S"}
        if not tables:
            return cls(sequences=sequences)
        partitions = dict(rows(connection, _PARTITIONS, [*tables.values()]))
        drawn = rows(connection, _DRAWN, [*tables.values(), *partitions.values()])
        versions = {name: oid for _, name, oid, _ in named(connection, [FORMER_VERSION_TABLE])}
        return cls(tables, partitions, sequences | dict(drawn), versions)

    def since(self, before: ServiceTables) -> ServiceTables:
        """Return what was not there before; the version table is as old as the first table."""
        return ServiceTables(
            dict(self.tables.items() - before.tables.items()),
            dict(self.partitions.items() - before.partitions.items()),
            dict(self.sequences.items() - before.sequences.items()),
            {} if before.tables else self.versions,
        )

    def needed(self, *, writes: bool) -> Grants:
        """Return what a role needs that reads and writes all rows, or that reads and takes backups."""
        return {
            **dict.fromkeys(self.versions, ("SELECT",)),
            **dict.fromkeys(sorted(self.tables), ALL if writes else ("SELECT",)),
            **({} if writes else dict.fromkeys(sorted(self.partitions), ("SELECT",))),
            **dict.fromkeys(sorted(self.sequences), ("USAGE",) if writes else ("SELECT",)),
        }


def names_in(*metadata: sqlalchemy.MetaData) -> Iterator[str]:
    """Yield the names of the tables in some metadata that are not ours, and of the sequences that they name."""
    for name, table in (item for each in metadata for item in each.tables.items()):
        if name not in TABLES:
            yield name
            for default in (each.default for each in table.columns):
                if isinstance(default, sqlalchemy.Sequence):
                    yield ".".join(filter(None, (default.schema, default.name)))


def named(connection: Connection, names: Iterable[str]) -> list[tuple[str, str, int, str]]:
    """Return each name with the qualified name, OID and kind of what has it and is for this role to grant."""
    return rows(connection, _NAMED, [*names])


def schemas(connection: Connection, relations: Iterable[str], *, closed_to: str | None = None) -> list[str]:
    """Return the schemas of some relations; or only those that a role may not use."""
    return column(connection, _SCHEMAS, [*relations], closed_to)


# Those of PostgreSQL itself have OIDs below 16384.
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
# The sequences of serial and identity columns, and others that a default draws from.
_DRAWN = """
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
