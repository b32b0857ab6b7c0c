"""The tables of this library, and the PostgreSQL schema they are in."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, TypeAlias
from urllib.parse import quote

import psycopg
import sqlalchemy
import sqlalchemy.exc

from mesh_storage.errors import ConfigurationError, SchemaMismatchError
from mesh_storage.models.table_names import (
    FORMER_VERSION_TABLE,
    GO_TABLES,
    REVISION_TABLE,
    SINCE,
    TABLES,
    VERSION_TABLE,
)
from mesh_storage.schema.sql_helpers import Connection, column, literals, quoted, rows

FORMER_REVISIONS = tuple(f"{number:04}" for number in range(1, 10))
"""Those whose releases look for `FORMER_VERSION_TABLE`."""
_ALONE = "0014"
"""The last revision that `VERSION_TABLE` has by itself: the head of a release that knows no other table."""
AS_IT_IS = {"no_parameters": True}
"""For revisions, the execution options of a statement with names in it: psycopg would look for parameters."""
PREFIX = "mesh_"
"""How the names of all tables since the first revision begin, so that each version knows those of later ones."""

_Path: TypeAlias = Mapping[str, Mapping[str, int]]
"""The schemas of the `search_path`, each with its relations that have the names of our tables, and their OIDs."""


@dataclass(frozen=True, slots=True)
class Location:
    """The location of the tables in a database, and which of them exist."""

    namespace: str
    """The PostgreSQL schema."""
    tables: Mapping[str, int]
    """The existing tables with their OIDs, including `VERSION_TABLE` or `FORMER_VERSION_TABLE`."""
    version_table: str | None
    """`VERSION_TABLE` or, up to revision 0009, `FORMER_VERSION_TABLE`; None if there is none."""
    revision: str | None
    """None before the first deployment."""
    oldest_release: str | None
    """The head of the oldest release that can work on the schema."""
    shared: bool = False
    """Whether the version table, under its former name, also contains revisions of others."""

    @property
    def missing(self) -> list[str]:
        """The tables that belong to the revision but do not exist."""
        return missing(self.revision, self.tables)


def missing(revision: str | None, existing: Collection[str]) -> list[str]:
    """Return the tables that belong to a revision but are not among those that exist."""
    return [
        name for name, since in SINCE.items() if revision is not None and since <= revision and name not in existing
    ]


def locate(connection: Connection) -> Location:
    """Locate the tables in the schemas of the `search_path`, as unqualified names resolve.

    They are in the schema of the version table. Without one, they are where the tables of the first revision are: in
    the current schema, or all of them in another one. Otherwise they are to be created in the current schema, that is,
    the first existing one of the `search_path`.

    Raises:
        ConfigurationError: The `search_path` contains no existing schema, or finds tables in several.
        SchemaMismatchError: The version table contains several revisions.
    """
    try:
        return _locate(connection)
    except (psycopg.Error, sqlalchemy.exc.DBAPIError) as error:
        if not isinstance(getattr(error, "orig", error), psycopg.errors.UndefinedTable):
            raise
    return _locate(connection)  # an upgrade by others has renamed the version table meanwhile


def _locate(connection: Connection) -> Location:
    path = _search_path(connection)
    if not path:
        raise ConfigurationError(
            "the search_path of the connection contains no existing schema that may be used; create it, or grant "
            "USAGE on it"
        )
    marked = next((namespace for namespace, relations in path.items() if VERSION_TABLE in relations), None)
    namespace = marked or _unmarked(path)
    ours = {name: oid for name, oid in path[namespace].items() if name in SINCE or name == VERSION_TABLE}
    if marked:
        location = Location(namespace, ours, VERSION_TABLE, *_revision(connection, namespace, path[namespace]))
        _check_marked(path, location)
        return location
    if not {*GO_TABLES} <= ours.keys():
        return Location(namespace, ours, None, None, None)
    return _former(connection, path, namespace, ours)


def selecting(namespace: str) -> str:
    """Return libpq's option that selects a schema; a backslash escapes white space and backslashes."""
    plain = re.fullmatch("[a-z_][a-z0-9_]*", namespace)
    name = namespace if plain else quoted(namespace)
    return "-csearch_path=" + re.sub(r"([\\\s])", r"\\\1", name)


def parameter(namespace: str) -> str:
    """Return the parameter of a URL that selects a schema."""
    return f"options={quote(selecting(namespace), '')}"


def include_object(item: Any, name: str | None, kind: str, reflected: bool, compare_to: Any) -> bool:  # noqa: FBT001 - Alembic's signature
    """Return whether an object is not one of mesh_storage's tables, for a service's own Alembic environment.

    An environment that imports `mesh_storage.models` leaves them alone by itself. For others, pass it to
    `context.configure(include_object=...)`, combined with the service's own function, if any, by `and`. Alembic ignores
    the columns, indexes and constraints of excluded tables, in the metadata and in the database. A table of the service
    with the same name as one of ours is included if its metadata has a schema.
    """
    del compare_to
    if kind != "table":
        return True
    if reflected:  # without a model: a later version, which this one does not know, may have created it
        return name not in TABLES and not (name or "").startswith(PREFIX)
    return name not in TABLES or item.schema is not None


def _search_path(connection: Connection) -> _Path:
    query = f"""
        SELECT path.name, relname, pg_class.oid
        FROM unnest(current_schemas(false)) WITH ORDINALITY AS path (name, position)
        JOIN pg_namespace ON nspname = path.name
        LEFT JOIN pg_class ON relnamespace = pg_namespace.oid AND relkind NOT IN ('i', 'I', 't', 'c', 'S')
            AND relname IN ({literals(*TABLES, FORMER_VERSION_TABLE)})
            AND (relname <> '{FORMER_VERSION_TABLE}' OR has_table_privilege(pg_class.oid, 'SELECT'))
        ORDER BY position, relname
    """
    path: dict[str, dict[str, int]] = {}
    for namespace, name, oid in rows(connection, query):
        path.setdefault(namespace, {}).update({} if name is None else {name: oid})
    return path


def _revision(connection: Connection, namespace: str, existing: Collection[str]) -> tuple[str | None, str | None]:
    """Return the revision, and the head of the oldest release that can work on it."""
    listed = [table for table in (VERSION_TABLE, REVISION_TABLE) if table in existing]
    query = " UNION ALL ".join(f"SELECT '{table}', version_num FROM {quoted(namespace, table)}" for table in listed)
    stored = rows(connection, query)
    for table in listed:
        if len(revisions := [revision for name, revision in stored if name == table]) > 1:
            raise _ambiguous(f"{namespace}.{table}", revisions)
    oldest, revision = map(dict(stored).get, (VERSION_TABLE, REVISION_TABLE))
    # The second table is out of date if a release that knows the first one alone has migrated the database since.
    known = oldest is not None and revision is not None and _ALONE <= oldest < revision
    return (revision if known else oldest), oldest


def _resolved(path: _Path) -> dict[str, str]:
    """Return the schema that each unqualified name resolves to."""
    places = {name: [namespace for namespace in path if name in path[namespace]] for name in TABLES}
    return {name: namespaces[0] for name, namespaces in places.items() if namespaces}


def _check_marked(path: _Path, location: Location) -> None:
    """Raise if a name resolves to another schema than that of the version table."""
    order = list(path)
    astray = {
        name: namespace
        for name, namespace in _resolved(path).items()
        if order.index(namespace) < order.index(location.namespace)
        or (namespace != location.namespace and name in location.missing)
    }
    if astray:
        listed = ", ".join(f"{namespace}.{name}" for name, namespace in astray.items())
        raise ConfigurationError(
            f"mesh_storage is deployed in schema {location.namespace}, with its {VERSION_TABLE}, but the "
            f"search_path ({', '.join(path)}) finds {listed}; {_schema_hint(location.namespace)}"
        )


def _unmarked(path: _Path) -> str:
    """Return the schema of the tables if there is no version table."""
    current, *_ = path
    resolved = _resolved(path)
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
        "ALTER TABLE ... SET SCHEMA"
    )


def _schema_hint(namespace: str) -> str:
    return f"select the schema with the URL parameter {parameter(namespace)}, or another one"


def _former(connection: Connection, path: _Path, namespace: str, oids: Mapping[str, int]) -> Location:
    """Locate a version table under the former name, which others may use for their revisions too."""
    revisions = _possible_revisions(connection, oids)
    for other, relations in path.items():
        if FORMER_VERSION_TABLE not in relations:
            continue
        stored = column(connection, f"SELECT version_num FROM {quoted(other, FORMER_VERSION_TABLE)}")
        ours = [revision for revision in stored if revision in revisions]
        if len(ours) > 1:
            raise _ambiguous(f"{other}.{FORMER_VERSION_TABLE}", stored)
        if ours and other != namespace:
            raise ConfigurationError(
                f"the tables of mesh_storage are in schema {namespace}, but their {FORMER_VERSION_TABLE} is in "
                f"{other}; move it to the same schema: ALTER TABLE {quoted(other, FORMER_VERSION_TABLE)} SET SCHEMA "
                f"{quoted(namespace)}"
            )
        if ours:
            tables = {**oids, FORMER_VERSION_TABLE: relations[FORMER_VERSION_TABLE]}
            return Location(namespace, tables, FORMER_VERSION_TABLE, ours[0], ours[0], shared=len(stored) > 1)
    # Made by `Base.metadata.create_all`, or another environment has dropped what it did not know. All that follows the
    # first revision that they may be of can be run again.
    return Location(namespace, oids, None, next(iter(revisions), None), None)


def _possible_revisions(connection: Connection, oids: Mapping[str, int]) -> list[str]:
    """Return the revisions up to 0009 that are consistent with the shape of the tables.

    A service's own revision may have the same name as one of ours. The Go service's tables look the same at revision
    0001 and before; they count as before, since the first revision does not change them.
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
    ((created_by_us, keys, zones, checks),) = rows(connection, query)
    marks = {"0002": keys, "0003": zones, "0004": checks, "0006": "mesh_consensus_log_stale" in oids}
    return [
        revision
        for revision in FORMER_REVISIONS
        if all(holds == (mark <= revision) for mark, holds in marks.items()) and (created_by_us or revision != "0001")
    ]


def _ambiguous(table: str, revisions: Iterable[str]) -> SchemaMismatchError:
    listed = ", ".join(sorted(revisions))
    return SchemaMismatchError(
        f"{table} has several rows that may be the revision of mesh_storage: {listed}; delete the others, and try again"
    )
