"""Decide which of a database's objects belong in a backup.

A backup has everything that pg_dump writes, except other deployments, the tables of a hosting provider that nothing
refers to, and the tables that the caller has not named. pg_dump has no option to leave out a function or an extension,
so the manifest lists the entries that a restore must skip.
"""

import logging
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from mesh_storage.backup import catalog
from mesh_storage.backup.catalog import Name
from mesh_storage.backup.dump_script import Entry
from mesh_storage.errors import ConfigurationError, InvalidInputError
from mesh_storage.models import table_names
from mesh_storage.schema import deploy
from mesh_storage.schema.privileges.required import SEQUENCES
from mesh_storage.schema.sql_helpers import Driver, column, quoted, rows, value
from mesh_storage.schema.table_lookup import PREFIX, Location

logger = logging.getLogger("mesh_storage")

_WITHOUT_ROWS = (*table_names.LOG_TABLES, table_names.COMMITS, table_names.REVISION_TABLE, *SEQUENCES)
"""The library's relations whose contents a restore resets."""
_PARTS_OF_RELATIONS = (1259, 2604, 2606, 2618, 2620, 3256)
"""The OIDs of `pg_class`, `pg_attrdef`, `pg_constraint`, `pg_rewrite`, `pg_trigger` and `pg_policy`."""
_NEVER_SHARED = (*table_names.TABLES, table_names.FORMER_VERSION_TABLE)
_MARKER = "mesh_consensus_log"
"""A table that every deployment has, whatever its revision."""
_PROVIDER_ROLES = "^(supabase_.+|cloud_admin|neon_auth|rdsadmin|cloudsqladmin|alloydbadmin|azuresu|azure_superuser)$"
"""The roles with which hosting providers own their schemas."""
_PROVIDER_OR_POOLER_ROLES = f"{_PROVIDER_ROLES}|^pgbouncer$"


class Relation(NamedTuple):
    """A table, a view or a sequence."""

    oid: int
    namespace: str
    name: str
    kind: str
    """The `relkind` in `pg_class`."""
    parents: list[int]
    """The partitioned tables above a partition, or the table that owns a sequence."""
    is_readable: bool
    is_of_extension: bool
    is_registered: bool
    """Whether an extension has told pg_dump to keep its rows."""
    is_version: bool
    """Whether it has the only column of Alembic's version table."""

    @property
    def is_table(self) -> bool:
        return self.kind in ("r", "p")


@dataclass(frozen=True, slots=True)
class Scope:
    """The contents of one backup. Tables have the keys of `Manifest.rows`."""

    namespace: str
    library_tables: Mapping[str, Relation]
    app_tables: Mapping[str, Relation]
    named: Sequence[str]
    """The application tables that the caller has named, and their partitions."""
    sequences: Sequence[Relation]
    """The application's sequences, whose positions the manifest records."""
    included: Sequence[Relation]
    omitted: Sequence[Relation]
    schemas: Sequence[str]
    """The application's schemas."""
    foreign_schemas: Sequence[str]
    """The schemas of providers and of other deployments, from which a restore takes only what it needs."""
    excluded_schemas: Sequence[str]
    provider_roles: str
    """A regular expression for the names of a hosting provider's roles."""
    is_whole: bool
    """Whether the backup is that of the database, and therefore has its large objects and its replication."""

    @property
    def tables(self) -> dict[str, Relation]:
        return {**self.library_tables, **self.app_tables}

    @property
    def names(self) -> dict[str, Name]:
        return {key: (table.namespace, table.name) for key, table in self.tables.items()}

    def list_dump_options(self) -> Iterator[str]:
        if not self.is_whole:
            yield "--no-blobs"
        yield from (f"--exclude-schema={quoted(name)}" for name in self.excluded_schemas)
        used = {relation.namespace for relation in self.included}
        patterns = {
            quoted(relation.namespace, relation.name)
            if relation.namespace in used
            else quoted(relation.namespace) + ".*"
            for relation in self.omitted
            if relation.namespace not in self.excluded_schemas
        }
        yield from (f"--exclude-table={pattern}" for pattern in sorted(patterns))
        with_rows = {table.oid for table in self.tables.values()}
        for relation in self.included:
            has_rows = relation.oid in with_rows or relation.is_registered
            if relation.kind == "S" or (relation.kind == "r" and not has_rows):
                yield f"--exclude-table-data={quoted(relation.namespace, relation.name)}"

    def list_skipped(self, connection: Driver, entries: Sequence[Entry]) -> list[int]:
        """Return the ids of the archive entries that are not the application's, and that it does not need."""
        incomplete = {*rows(connection, _INCOMPLETE, omitted=[relation.oid for relation in self.omitted])}
        objects = [entry for entry in entries if entry.catalog]
        unneeded = {
            entry.id: entry
            for entry in objects
            if (entry.catalog, entry.oid) in incomplete or self._is_foreign(connection, entry)
        }
        pending = [dependency for entry in objects if entry.id not in unneeded for dependency in entry.dependencies]
        while pending:
            if entry := unneeded.pop(pending.pop(), None):
                pending += entry.dependencies
        return sorted(unneeded)

    def _is_foreign(self, connection: Driver, entry: Entry) -> bool:
        if entry.catalog in _PARTS_OF_RELATIONS:
            return False  # pg_dump has already left out the omitted relations and their parts.
        if entry.kind == "SCHEMA":
            return entry.name not in self.schemas
        if entry.kind == "EXTENSION":
            return value(connection, _EXTENSION_SCHEMA, entry.name) in self.foreign_schemas
        if entry.namespace in self.foreign_schemas:
            return True
        is_of_provider = re.match(self.provider_roles, entry.owner) is not None
        if entry.kind.startswith(("EVENT TRIGGER", "PUBLICATION", "SUBSCRIPTION")):
            return is_of_provider or not self.is_whole
        return entry.kind == "DEFAULT ACL" and is_of_provider

    def list_omitted(self) -> list[Relation]:
        """Return the application's tables and views that the caller has not named."""
        return [
            relation
            for relation in self.omitted
            if relation.kind != "S" and relation.namespace in self.schemas and not relation.parents
        ]

    def warn_about_omitted_tables(self) -> None:
        if names := [_key(table, self.namespace) for table in self.list_omitted() if table.is_table]:
            logger.warning(
                "these tables are not in the backup, because they were not named: %s",
                ", ".join(names),
                extra={"event": "backup", "left_out": names},
            )


def find(connection: Driver, location: Location, named: Collection[str] | None) -> Scope:
    """Select the whole application, or only the named relations. Raise if a backup of them would be incomplete."""
    namespace = location.namespace
    everything = [Relation(*row) for row in rows(connection, _RELATIONS)]
    relations = [relation for relation in everything if not relation.is_of_extension]
    deployments = {table.namespace for table in relations if table.name == _MARKER} - {namespace}
    provider_roles = find_provider_roles(connection)
    of_providers = {*column(connection, _PROVIDER_SCHEMAS, provider_roles)} - {namespace}
    shared = [name for name in column(connection, _SCHEMAS) if name not in deployments | of_providers]
    schemas = [namespace] if deployments else shared
    library = [relation for relation in relations if _is_of_library(relation, location, named or ())]
    library_oids = {relation.oid for relation in library}
    others = [relation for relation in relations if relation.oid not in library_oids]
    if named is None:
        referenced = set[int]() if deployments else _list_referenced(connection, of_providers)
        chosen = [relation for relation in others if relation.namespace in schemas or relation.oid in referenced]
        # The tables of a deployment in `public` may be shared too.
        elsewhere = {*shared, "public"} - {*schemas}
        registered = [table for table in everything if table.is_registered]
        candidates = (table for table in (*others, *registered) if table.namespace in elsewhere)
        if deployments:
            _check_complete(connection, [table for table in candidates if table.name not in _NEVER_SHARED])
    else:
        chosen = _find_named(relations, named, namespace)
    oids = library_oids | {relation.oid for relation in chosen}
    if named is not None:
        oids |= _list_companions(connection, others, oids, schemas, namespace)
    included = [relation for relation in relations if relation.oid in oids]
    omitted = [relation for relation in relations if relation.oid not in oids]
    application = [relation for relation in included if relation.oid not in library_oids]
    # Without its position, a sequence of a library table continues after the largest restored value.
    required = [
        relation
        for relation in application
        if relation.is_readable or relation.kind != "S" or library_oids.isdisjoint(relation.parents)
    ]
    of_extensions: list[Relation] = []
    for relation in (relation for relation in everything if relation.is_of_extension):
        is_wanted = relation.namespace in schemas or (relation.namespace in of_providers and relation.is_readable)
        of_extensions.append(relation._replace(is_registered=relation.is_registered and named is None and is_wanted))
    required += [relation for relation in of_extensions if relation.is_registered]
    _check_privileges(connection, required)
    _check_dependencies(connection, application, omitted)
    # A policy or a column of this deployment may use a function or a type that all deployments share.
    used = {*column(connection, "SELECT unnest(current_schemas(false))"), "public", *(r.namespace for r in included)}
    return Scope(
        namespace=namespace,
        library_tables={table.name: table for table in library if table.name not in _WITHOUT_ROWS},
        app_tables={_key(table, namespace): table for table in application if table.is_table},
        named=[
            _key(table, namespace) for table in chosen if named and table.is_table and table.oid not in library_oids
        ],
        sequences=[relation for relation in required if relation.kind == "S"],
        included=[*included, *of_extensions],
        omitted=omitted,
        schemas=schemas,
        foreign_schemas=sorted(deployments | of_providers),
        excluded_schemas=sorted(deployments - used),
        provider_roles=provider_roles,
        is_whole=named is None and not deployments,
    )


def find_provider_roles(connection: Driver) -> str:
    """Return a regular expression for the provider's roles. `pgbouncer` is one only on Supabase, which manages it."""
    is_supabase = value(connection, "SELECT to_regrole('supabase_admin')") is not None
    return _PROVIDER_OR_POOLER_ROLES if is_supabase else _PROVIDER_ROLES


def is_empty(connection: Driver) -> bool:
    """Return whether a database has no relations, apart from those of extensions, hosting providers and a pooler."""
    of_providers = column(connection, _PROVIDER_SCHEMAS, _PROVIDER_OR_POOLER_ROLES)
    relations = (Relation(*row) for row in rows(connection, _RELATIONS))
    return all(relation.is_of_extension or relation.namespace in of_providers for relation in relations)


def _list_referenced(connection: Driver, schemas: set[str]) -> set[int]:
    """Return the OIDs of the relations in these schemas that the application needs, directly or through each other."""
    referenced = set[int]()
    arguments = {"schemas": [*schemas], "providers": find_provider_roles(connection)}
    while schemas and (found := {*column(connection, _REFERENCED, **arguments, known=[*referenced])} - referenced):
        referenced |= found
    return referenced


def warn_about_unreadable_objects(connection: Driver) -> None:
    """Name what pg_dump leaves out, because only a superuser may read the passwords in it."""
    if names := column(connection, _UNREADABLE):
        logger.warning(
            "only a superuser can back up these objects completely: %s",
            ", ".join(names),
            extra={"event": "backup", "left_out": names},
        )


def _key(table: Relation, namespace: str) -> str:
    is_plain = table.namespace == namespace and "." not in table.name
    return table.name if is_plain else f"{table.namespace}.{table.name}"


def _is_of_library(relation: Relation, location: Location, named: Collection[str]) -> bool:
    if relation.namespace != location.namespace:
        return False
    if relation.name in location.tables or relation.name in _WITHOUT_ROWS:
        return True
    # During a rolling upgrade, a later release has added tables that only their prefix identifies.
    is_newer = location.revision not in deploy.revisions() and relation.name.startswith(PREFIX)
    return is_newer and relation.kind == "r" and not relation.parents and relation.name not in named


def _find_named(relations: Sequence[Relation], named: Collection[str], namespace: str) -> list[Relation]:
    """Return the named relations with their partitions. A name may have SQL's quotes."""
    oids = set[int]()
    missing = {*named}
    for relation in relations:
        names = (relation.name, quoted(relation.name))
        spellings = {
            f"{schema}.{name}" for schema in (relation.namespace, quoted(relation.namespace)) for name in names
        }
        spellings.update(names if relation.namespace == namespace else ())
        if relation.kind != "S" and not spellings.isdisjoint(named):
            oids.add(relation.oid)
            missing -= spellings
    if missing:
        raise InvalidInputError(
            f"there is no table {', '.join(sorted(missing))} (write SCHEMA.TABLE for a table outside {namespace}); "
            "no backup was written",
            field="tables",
        )
    return [relation for relation in relations if not oids.isdisjoint((relation.oid, *relation.parents))]


def _list_companions(
    connection: Driver, others: Sequence[Relation], oids: set[int], schemas: Sequence[str], namespace: str
) -> set[int]:
    """Return the OIDs of the sequences and the Alembic version tables that go with the selected tables."""
    namespaces = {namespace, *(relation.namespace for relation in others if relation.oid in oids)}
    companions = {*column(connection, _USED_SEQUENCES, [*oids])}
    for relation in others:
        if relation.kind == "S":  # A function may use a sequence that no table owns.
            is_free = not relation.parents and relation.is_readable and relation.namespace in schemas
            is_needed = is_free or not oids.isdisjoint(relation.parents)
        else:
            is_of_application = relation.name != table_names.VERSION_TABLE and relation.namespace in namespaces
            is_needed = relation.is_version and is_of_application
        if is_needed:
            companions.add(relation.oid)
    return companions


def _check_complete(connection: Driver, shared: Sequence[Relation]) -> None:
    """Raise if a backup without `tables` would leave out some of the application's data."""
    full = [
        f"{table.namespace}.{table.name}"
        for table in shared
        if table.kind == "r" and (not table.is_readable or catalog.has_rows(connection, (table.namespace, table.name)))
    ]
    remedy = "name the tables to back up with --table NAME, or with tables= in Python"
    if full:
        raise InvalidInputError(
            "the database has several deployments of mesh_storage, and a backup of this one's schema would omit the "
            f"shared tables {', '.join(full)}; {remedy}",
            field="tables",
        )
    if value(connection, "SELECT EXISTS (SELECT FROM pg_largeobject_metadata)"):
        raise InvalidInputError(
            f"the database has large objects, which a backup would omit; use pg_dump, or {remedy}", field="tables"
        )


def _check_privileges(connection: Driver, relations: Sequence[Relation]) -> None:
    oids = [relation.oid for relation in relations if relation.is_table or relation.kind == "S"]
    if hidden := column(connection, _HIDDEN, oids):
        raise ConfigurationError(
            f"row-level security hides rows of {', '.join(hidden)} from this role; back up as the --reader of "
            "mesh-storage roles, a separate role that only reads and may therefore have BYPASSRLS (see docs/roles.md)"
        )
    if grants := column(connection, _MISSING_GRANTS, oids):
        raise ConfigurationError(
            "this role may not read all of the application tables; name fewer with --table or tables=, or run as an "
            "administrator or superuser: " + "; ".join(grants)
        )


def _check_dependencies(connection: Driver, application: Sequence[Relation], omitted: Sequence[Relation]) -> None:
    oids = [relation.oid for relation in application if relation.kind != "S"]
    if needs := column(connection, _UNMET_NEEDS, included=oids, omitted=[relation.oid for relation in omitted]):
        raise InvalidInputError(
            f"the tables depend on relations that are not in the backup: {', '.join(needs)}; add those tables to the "
            "backup with --table or tables=, or drop the dependent objects",
            field="tables",
        )


_RELATIONS = """
    SELECT c.oid::bigint, nspname::text, relname::text, relkind::text,
        ARRAY(
            SELECT relid::bigint FROM pg_partition_ancestors(c.oid) WHERE relispartition AND relid <> c.oid
            UNION ALL
            SELECT refobjid::bigint FROM pg_depend WHERE classid = c.tableoid AND objid = c.oid AND relkind = 'S'
            AND refclassid = c.tableoid AND deptype IN ('a', 'i')
        ),
        has_schema_privilege(relnamespace, 'USAGE') AND has_table_privilege(c.oid, 'SELECT')
        AND NOT row_security_active(c.oid),
        EXISTS (SELECT FROM pg_depend WHERE classid = c.tableoid AND objid = c.oid AND deptype = 'e'),
        EXISTS (SELECT FROM pg_extension WHERE c.oid = ANY(extconfig)),
        relkind = 'r' AND ARRAY(
            SELECT attname FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped
        ) = '{version_num}'
    FROM pg_class AS c JOIN pg_namespace ON pg_namespace.oid = relnamespace
    WHERE relkind IN ('r', 'p', 'v', 'm', 'f', 'S') AND relpersistence <> 't' AND c.oid >= 16384
    AND nspname NOT IN ('pg_catalog', 'information_schema') ORDER BY 2, 3
"""
_SCHEMAS = "SELECT nspname::text FROM pg_namespace WHERE nspname !~ '^(pg_|information_schema$)'"
_PROVIDER_SCHEMAS = """
    SELECT nspname::text FROM pg_namespace WHERE nspname !~ '^(pg_|information_schema$|public$)'
    AND (pg_get_userbyid(nspowner) ~ %s OR nspname = 'extensions' AND to_regrole('supabase_admin') IS NOT NULL)
"""
# Each link leads from a relation or a function to an object that it needs, and a trigger or a policy counts as its
# table. A provider's table is also needed if the application has attached one of those to it, or is its owner.
_REFERENCED = """
    WITH link AS (
        SELECT holder, (pg_identify_object_as_address(classid, objid, 0)).object_names[1] AS holder_schema,
            coalesce((SELECT typrelid FROM pg_type WHERE tableoid = refclassid AND oid = refobjid), refobjid) AS needed,
            (pg_identify_object(refclassid, refobjid, 0)).schema AS needed_schema, classid
        FROM pg_depend, coalesce((
            SELECT min(refobjid) FROM pg_depend AS own
            WHERE (own.classid, own.objid) = (pg_depend.classid, pg_depend.objid)
            AND own.deptype IN ('a', 'i') AND own.refclassid = 'pg_class'::regclass
        ), objid) AS holder
        WHERE deptype = 'n' AND objid >= 16384
        AND classid = ANY('{pg_constraint, pg_rewrite, pg_policy, pg_trigger, pg_proc, pg_attrdef}'::regclass[])
    )
    SELECT c.oid::bigint FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = relnamespace
    WHERE nspname = ANY(%(schemas)s) AND (c.oid IN (
        SELECT needed FROM link WHERE holder_schema <> ALL(%(schemas)s) OR holder = ANY(%(known)s::oid[])
        UNION ALL
        SELECT holder FROM link WHERE classid = ANY('{pg_policy, pg_trigger}'::regclass[])
        AND needed_schema <> ALL(%(schemas)s)
    ) OR relowner IN (SELECT oid FROM pg_roles WHERE NOT rolsuper AND rolname !~ %(providers)s))
"""
_EXTENSION_SCHEMA = """
    SELECT nspname::text FROM pg_extension JOIN pg_namespace AS n ON n.oid = extnamespace
    WHERE extname = %s AND extconfig IS NULL
"""
_UNREADABLE = """
    SELECT name FROM (
        SELECT 'subscription ' || subname FROM pg_subscription JOIN pg_database AS d ON d.oid = subdbid
        WHERE datname = current_database()
        UNION ALL
        SELECT concat('user mapping for ', usename, ' on ', srvname) FROM pg_user_mappings WHERE umoptions IS NULL
    ) AS objects (name) WHERE current_setting('is_superuser') = 'off'
"""
_USED_SEQUENCES = """
    SELECT refobjid::bigint FROM pg_attrdef AS d JOIN pg_depend ON classid = d.tableoid AND objid = d.oid
    JOIN pg_sequence ON refclassid = 'pg_class'::regclass AND seqrelid = refobjid WHERE adrelid = ANY(%s::oid[])
"""
_MISSING_GRANTS = """
    WITH needed AS (
        SELECT pg_class.oid, nspname, relname, relnamespace
        FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace WHERE pg_class.oid = ANY(%s::oid[])
    )
    SELECT DISTINCT format('GRANT USAGE ON SCHEMA %%I TO %%I', nspname, current_user)
    FROM needed WHERE NOT has_schema_privilege(relnamespace, 'USAGE')
    UNION ALL
    SELECT format('GRANT SELECT ON %%I.%%I TO %%I', nspname, relname, current_user)
    FROM needed WHERE NOT has_table_privilege(oid, 'SELECT')
"""
_HIDDEN = "SELECT id::regclass::text FROM unnest(%s::oid[]) AS id WHERE row_security_active(id) ORDER BY 1"
# The objects that cannot exist without an omitted relation. A view depends on its tables through its rule, and a
# composite type through its relation. A foreign key or a sequence is complete without the other table.
_DEPENDENTS = """
    WITH RECURSIVE dependent (catalog, id, omitted) AS (
        SELECT 'pg_class'::regclass::oid, oid, oid FROM unnest(%(omitted)s::oid[]) AS oid
        UNION
        SELECT next.*, omitted FROM dependent, LATERAL (
            SELECT classid, objid FROM pg_depend WHERE refclassid = catalog AND refobjid = id
            AND classid <> 'pg_constraint'::regclass AND NOT EXISTS (SELECT FROM pg_sequence WHERE seqrelid = objid)
            UNION ALL
            SELECT refclassid, refobjid FROM pg_depend WHERE classid = catalog AND objid = id AND deptype = 'i'
        ) AS next
    )
"""
_UNMET_NEEDS = f"""
    {_DEPENDENTS}
    SELECT DISTINCT ON (relation) concat(
        pg_describe_object(catalog, id, 0), ' needs ', pg_describe_object('pg_class'::regclass, omitted, 0)
    )
    FROM dependent, LATERAL (
        SELECT id WHERE catalog = 'pg_class'::regclass
        UNION ALL
        SELECT refobjid FROM pg_depend
        WHERE classid = catalog AND objid = id AND deptype = 'a' AND refclassid = 'pg_class'::regclass
        AND catalog = ANY('{{pg_policy, pg_trigger, pg_rewrite, pg_attrdef}}'::regclass[])
    ) AS attached (relation)
    WHERE relation = ANY(%(included)s::oid[]) ORDER BY relation, catalog <> 'pg_class'::regclass, 1
"""
_INCOMPLETE = f"""
    {_DEPENDENTS}
    SELECT catalog::bigint, id::bigint FROM dependent
    WHERE catalog = 'pg_class'::regclass AND id = omitted OR catalog <> ALL(
        '{{pg_class, pg_constraint, pg_trigger, pg_policy, pg_rewrite, pg_attrdef}}'::regclass[]
    )
"""
