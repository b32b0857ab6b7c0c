"""Find the library tables and the PostgreSQL schema that contains them."""

import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Any
from urllib.parse import quote

import psycopg
import sqlalchemy
import sqlalchemy.exc

from mesh_storage.errors import ConfigurationError, SchemaMismatchError
from mesh_storage.models import name_collisions
from mesh_storage.models.table_names import (
    FORMER_VERSION_TABLE,
    GO_TABLES,
    REVISION_TABLE,
    SINCE,
    TABLES,
    VERSION_TABLE,
)
from mesh_storage.schema.sql_helpers import Connection, column, literals, quoted, rows, value

FORMER_REVISIONS = tuple(f"{number:04}" for number in range(1, 10))
"""The revisions whose releases store the schema revision in `FORMER_VERSION_TABLE`."""
_LAST_SINGLE_TABLE_REVISION = "0014"
"""The last revision that is recorded only in `VERSION_TABLE`. The release whose head revision is 0014 does not read
`REVISION_TABLE`."""
AS_IT_IS = {"no_parameters": True}
"""Execution options that stop psycopg from parsing placeholders, for migration statements that contain identifiers."""
PREFIX = "mesh_"
"""The name prefix of all tables added after the first revision. A release uses the prefix to recognize tables that
later releases created."""
COLLISION_HINT = (
    "If a listed table belongs to your application, this is a name collision: move that table to a separate schema "
    "that is not on the search_path (see docs/schema.md#table-name-collisions)"
)
FOREIGN_REVISION = (
    "the database records {} as its mesh_storage revision, but that is a revision of your application, so the schema "
    "cannot be checked or upgraded. To correct the record and upgrade, keeping all tables and rows, run as their "
    "owner: mesh-storage repair (see docs/upgrading.md#a-revision-in-the-wrong-place)"
)
HIDDEN_TABLES = (
    "row-level security hides all rows of {} from this role, because no policy admits it. For each table, run as its "
    "owner: CREATE POLICY service ON ... TO your_role USING (true), or ALTER TABLE ... DISABLE ROW LEVEL SECURITY"
)
# A search_path with "$user" is PostgreSQL's default, or a provider's extension of it, and not a choice of schema.
_OVERLOOKED_SCHEMAS = """
    WITH deployed AS (SELECT oid, relnamespace FROM pg_class WHERE relname = 'mesh_consensus_log' AND relkind = 'r')
    SELECT nspname::text FROM deployed JOIN pg_namespace ON pg_namespace.oid = relnamespace
    WHERE strpos(current_setting('search_path'), '$user') > 0 AND current_schema() IS NOT NULL
    AND NOT EXISTS (SELECT FROM deployed WHERE pg_table_is_visible(oid)) ORDER BY 1
"""

type _Path = Mapping[str, Mapping[str, int]]
"""Maps each schema on the `search_path` to the names and OIDs of its relations. Only relations that have the name of a
library table are included."""


@dataclass(frozen=True, slots=True)
class Location:
    """The location of the library tables in a database, and which of them exist."""

    namespace: str
    """The name of the PostgreSQL schema that contains the library tables."""
    tables: Mapping[str, int]
    """The existing tables with their OIDs, including `VERSION_TABLE` or `FORMER_VERSION_TABLE`."""
    version_table: str | None
    """`VERSION_TABLE`, or `FORMER_VERSION_TABLE` up to revision 0009. None if no version table exists."""
    revision: str | None
    """The schema revision, or None if the schema has not been deployed yet."""
    oldest_release: str | None
    """The head revision of the oldest release that is compatible with the schema."""
    shared: bool = False
    """Whether `FORMER_VERSION_TABLE` also contains revisions from other Alembic environments."""

    @property
    def missing(self) -> list[str]:
        """The tables that should exist at this revision but do not."""
        return missing(self.revision, self.tables)


def missing(revision: str | None, existing: Collection[str]) -> list[str]:
    """Return the tables that should exist at `revision` but are not in `existing`."""
    return [
        name for name, since in SINCE.items() if revision is not None and since <= revision and name not in existing
    ]


def is_foreign(revision: str | None) -> bool:
    """Return whether a revision cannot belong to any release, whose revisions all have four digits."""
    return revision is not None and not re.fullmatch("[0-9]{4}", revision)


def locate(connection: Connection) -> Location:
    """Locate the library tables on the `search_path`, the same way PostgreSQL resolves unqualified names.

    The tables are in the schema that contains the version table. If there is no version table, the function looks for
    the tables of the first revision. Those tables must be in the current schema, or must all be in one other schema. If
    no library table exists, the result is the current schema (the first existing schema on the `search_path`), where
    the tables will be created.

    Raises:
        ConfigurationError: The `search_path` contains no existing schema, or resolves library tables to more than one
            schema.
        SchemaMismatchError: The version table contains more than one revision.
    """
    try:
        return _locate(connection)
    except (psycopg.Error, sqlalchemy.exc.DBAPIError) as error:
        if not isinstance(getattr(error, "orig", error), psycopg.errors.UndefinedTable):
            raise
    return _locate(connection)  # Retry, because a concurrent upgrade renamed the version table during the lookup.


def _locate(connection: Connection) -> Location:
    path = _search_path(connection)
    if not path:
        raise ConfigurationError(
            "the search_path of the connection contains no existing schema that may be used; create it, or grant "
            "USAGE on it. If you have renamed the schema, add its new name to the search_path instead, and run: "
            "mesh-storage repair"
        )
    marked = next((namespace for namespace, relations in path.items() if VERSION_TABLE in relations), None)
    namespace = marked or _find_unversioned_schema(path)
    library_entries = {name: oid for name, oid in path[namespace].items() if name in SINCE or name == VERSION_TABLE}
    if marked:
        location = Location(
            namespace, library_entries, VERSION_TABLE, *_revision(connection, namespace, path[namespace])
        )
        _check_marked(path, location)
        return location
    if not {*GO_TABLES} <= library_entries.keys():
        return Location(namespace, library_entries, None, None, None)
    return _former(connection, path, namespace, library_entries)


def reject_second_deployment(connection: Connection) -> None:
    """Raise if an upgrade would create empty tables, only because the default `search_path` misses the existing ones.

    Backups and maintenance with the same settings would then work on the empty tables.
    """
    if overlooked := column(connection, _OVERLOOKED_SCHEMAS):
        current = value(connection, "SELECT current_schema()")
        raise ConfigurationError(
            f"mesh_storage is deployed in schema {overlooked[0]}, which is not on the search_path, so this upgrade "
            f"would create empty tables in {current}; add the URL parameter {parameter(overlooked[0])}, or "
            f"{parameter(current)} to deploy a separate set of tables"
        )


def describe_collisions(connection: Connection, location: Location, *, ignored: Collection[str] = ()) -> str | None:
    """Return an error message if application tables in the library's schema have the names of library tables."""
    query = f"""
        SELECT relname, concat(quote_ident(nspname), '.', relname),
            ARRAY(SELECT attname::text FROM pg_attribute WHERE attrelid = pg_class.oid AND NOT attisdropped)
        FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
        WHERE nspname = {literals(location.namespace)} AND relname IN ({literals(*TABLES)})
        AND relkind IN ('r', 'p', 'v', 'm', 'f') ORDER BY relname
    """
    differences: dict[str, str] = {}
    for name, qualified_name, columns in rows(connection, query):
        if name not in ignored and not name_collisions.resembles_library_table(name, columns, location.revision):
            differences[qualified_name] = "its columns differ"
    if not differences:
        return None
    moves = "; ".join(f"ALTER TABLE {name} SET SCHEMA app" for name in differences)
    return (
        f"{name_collisions.describe(differences)}. Nothing was changed. Before you run mesh-storage upgrade, move "
        f"the table: CREATE SCHEMA IF NOT EXISTS app; {moves}"
    )


def selecting(namespace: str) -> str:
    """Return the libpq option that sets `search_path` to a schema, with whitespace and backslashes escaped."""
    plain = re.fullmatch("[a-z_][a-z0-9_]*", namespace)
    name = namespace if plain else quoted(namespace)
    return "-csearch_path=" + re.sub(r"([\\\s])", r"\\\1", name)


def parameter(namespace: str) -> str:
    """Return the URL query parameter that sets `search_path` to a schema."""
    return f"options={quote(selecting(namespace), '')}"


def include_object(item: Any, name: str | None, kind: str, reflected: bool, compare_to: Any) -> bool:  # noqa: FBT001 - Alembic's signature
    """Exclude the library's tables from autogenerate, as the `include_object` hook of `context.configure`.

    An environment that imports the library does not need it. Combine its result with that of your own hook with `and`.

    An application table with a library table's name is included if its metadata specifies a schema.
    """
    del compare_to
    if kind != "table":
        return True
    # Also match by prefix, because a later release may have created tables that this release has no model for.
    if reflected:
        return name not in TABLES and not (name or "").startswith(PREFIX)
    return name not in TABLES or item.schema is not None


def describe_distributed_schema(namespace: str) -> str:
    """Return the problem and the remedy for a schema that `is_schema_distributed` has found."""
    return (
        f"Citus distributes the schema {namespace}, which mesh_storage does not support, because the workers lack its "
        f"sequences. Run SELECT citus_schema_undistribute({literals(quoted(namespace))}), and use mesh-storage "
        "distribute instead (see docs/citus.md)"
    )


def is_schema_distributed(connection: Connection, namespace: str) -> bool:
    """Return whether Citus' schema-based sharding places all tables of a schema on one worker."""
    if not value(connection, "SELECT has_table_privilege(to_regclass('pg_catalog.pg_dist_schema'), 'SELECT')"):
        return False
    schemas = "SELECT nspname FROM pg_catalog.pg_dist_schema JOIN pg_catalog.pg_namespace ON oid = schemaid"
    return namespace in column(connection, schemas)


def _search_path(connection: Connection) -> _Path:
    query = f"""
        SELECT path.name, relname, pg_class.oid
        FROM unnest(current_schemas(false)) WITH ORDINALITY AS path (name, position)
        JOIN pg_namespace ON nspname = path.name
        LEFT JOIN pg_class ON relnamespace = pg_namespace.oid AND relkind NOT IN ('i', 'I', 't', 'c', 'S')
            AND relname IN ({literals(*TABLES, FORMER_VERSION_TABLE)})
            AND (relname <> '{FORMER_VERSION_TABLE}' OR has_table_privilege(pg_class.oid, 'SELECT'))
            AND (relname NOT IN ({literals(VERSION_TABLE, REVISION_TABLE)})
                 OR EXISTS (SELECT FROM pg_attribute WHERE attrelid = pg_class.oid AND attname = 'version_num'))
        ORDER BY position, relname
    """
    path: dict[str, dict[str, int]] = {}
    for namespace, name, oid in rows(connection, query):
        path.setdefault(namespace, {}).update({} if name is None else {name: oid})
    return path


def _revision(connection: Connection, namespace: str, existing: Collection[str]) -> tuple[str | None, str | None]:
    """Return the schema revision and the head revision of the oldest compatible release."""
    listed = [table for table in (VERSION_TABLE, REVISION_TABLE) if table in existing]
    query = " UNION ALL ".join(f"SELECT '{table}', version_num FROM {quoted(namespace, table)}" for table in listed)
    stored = rows(connection, query)
    for table in listed:
        if len(revisions := [revision for name, revision in stored if name == table]) > 1:
            raise _ambiguous(f"{namespace}.{table}", revisions)
    empty = [quoted(namespace, table) for table in listed if table not in dict(stored)]
    if hidden := [name for name in empty if value(connection, f"SELECT row_security_active({literals(name)})")]:
        raise ConfigurationError(HIDDEN_TABLES.format(", ".join(hidden).replace('"', "")))
    oldest, revision = map(dict(stored).get, (VERSION_TABLE, REVISION_TABLE))
    # `REVISION_TABLE` is stale if the database was last migrated by a release that only updates `VERSION_TABLE`.
    known = oldest is not None and revision is not None and _LAST_SINGLE_TABLE_REVISION <= oldest < revision
    return (revision if known or is_foreign(revision) else oldest), oldest


def _resolve_schemas(path: _Path) -> dict[str, str]:
    """Return the schema that each unqualified name resolves to."""
    candidates = {name: [namespace for namespace in path if name in path[namespace]] for name in TABLES}
    return {name: namespaces[0] for name, namespaces in candidates.items() if namespaces}


def _check_marked(path: _Path, location: Location) -> None:
    """Raise an error if a library table name resolves to a schema other than the version table's schema."""
    order = list(path)
    misplaced = {
        name: namespace
        for name, namespace in _resolve_schemas(path).items()
        if order.index(namespace) < order.index(location.namespace)
        or (namespace != location.namespace and name in location.missing)
    }
    if misplaced:
        listed = ", ".join(f"{namespace}.{name}" for name, namespace in misplaced.items())
        raise ConfigurationError(
            f"mesh_storage is deployed in schema {location.namespace}, with its {VERSION_TABLE}, but the "
            f"search_path ({', '.join(path)}) finds {listed}; {_schema_hint(location.namespace)}. {COLLISION_HINT}"
        )


def _find_unversioned_schema(path: _Path) -> str:
    """Return the schema that contains the library tables when there is no version table."""
    current, *_ = path
    resolved = _resolve_schemas(path)
    namespaces = {*resolved.values()}
    if not namespaces or namespaces == {current}:
        return current
    (first, *others) = sorted(namespaces, key=list(path).index)
    if not others and resolved.keys() >= {*GO_TABLES}:
        return first
    listed = ", ".join(f"{namespace}.{name}" for name, namespace in resolved.items())
    raise ConfigurationError(
        f"the tables of mesh_storage must be in one schema, but the search_path ({', '.join(path)}) finds {listed}, "
        f"and missing ones would be created in {current}; {_schema_hint(current)}, or move the tables together with "
        f"ALTER TABLE ... SET SCHEMA. {COLLISION_HINT}"
    )


def _schema_hint(namespace: str) -> str:
    return f"select that schema with the URL parameter {parameter(namespace)}, or select another schema the same way"


def _former(connection: Connection, path: _Path, namespace: str, oids: Mapping[str, int]) -> Location:
    """Look for the revision in `FORMER_VERSION_TABLE`, which other Alembic environments may also use."""
    revisions = _possible_revisions(connection, oids)
    for other, relations in path.items():
        if FORMER_VERSION_TABLE not in relations:
            continue
        stored = column(connection, f"SELECT version_num FROM {quoted(other, FORMER_VERSION_TABLE)}")
        library_entries = [revision for revision in stored if revision in revisions]
        if len(library_entries) > 1:
            raise _ambiguous(f"{other}.{FORMER_VERSION_TABLE}", stored)
        if library_entries and other != namespace:
            raise ConfigurationError(
                f"the tables of mesh_storage are in schema {namespace}, but their {FORMER_VERSION_TABLE} is in "
                f"{other}; move it to the same schema: ALTER TABLE {quoted(other, FORMER_VERSION_TABLE)} SET SCHEMA "
                f"{quoted(namespace)}"
            )
        if library_entries:
            tables = {**oids, FORMER_VERSION_TABLE: relations[FORMER_VERSION_TABLE]}
            return Location(
                namespace, tables, FORMER_VERSION_TABLE, library_entries[0], library_entries[0], shared=len(stored) > 1
            )
    # No revision is recorded. Either `Base.metadata.create_all` created the tables, or another Alembic environment
    # dropped the version table. Assume the earliest revision that matches the tables, because the later revisions are
    # safe to run again.
    return Location(namespace, oids, None, next(iter(revisions), None), None)


def _possible_revisions(connection: Connection, oids: Mapping[str, int]) -> list[str]:
    """Return the revisions up to 0009 that match the current structure of the tables.

    The structure must be checked because an application revision may have the same ID as a library revision. Revision
    0001 does not change the legacy Go service's tables. Those tables are therefore treated as not yet migrated, even if
    revision 0001 has run.
    """
    query = f"""
        SELECT EXISTS (SELECT FROM pg_constraint WHERE conrelid = {oids["mesh"]} AND conname = 'mesh_mesh_id_check'),
            EXISTS (SELECT FROM pg_attribute
                    WHERE attrelid = {oids["mesh"]} AND attname = 'mesh_public_key' AND NOT attisdropped),
            EXISTS (SELECT FROM pg_attribute
                    WHERE attrelid = {oids["mesh"]} AND attname = 'created' AND atttypid = 'timestamptz'::regtype),
            EXISTS (SELECT FROM pg_constraint
                    WHERE conrelid = {oids["mesh_state"]} AND conname = 'mesh_state_key_check')
    """
    ((created_by_library, keys, zones, checks),) = rows(connection, query)
    marks = {"0002": keys, "0003": zones, "0004": checks, "0006": "mesh_consensus_log_stale" in oids}
    return [
        revision
        for revision in FORMER_REVISIONS
        if all(holds == (mark <= revision) for mark, holds in marks.items())
        and (created_by_library or revision != "0001")
    ]


def _ambiguous(table: str, revisions: Iterable[str]) -> SchemaMismatchError:
    listed = ", ".join(sorted(revisions))
    return SchemaMismatchError(
        f"{table} has several rows that may be the revision of mesh_storage: {listed}; delete all but the correct "
        "row, and retry"
    )
