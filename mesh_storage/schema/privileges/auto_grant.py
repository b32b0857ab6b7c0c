"""Roles keep what they need in later versions: a migration grants it on the tables and columns that it adds.

That belongs into the transaction of each revision, so that nobody is without it for a moment.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from mesh_storage.models.table_names import FORMER_VERSION_TABLE, GO_TABLES, TABLES, VERSION_TABLE
from mesh_storage.schema.privileges.app_tables import ServiceTables, schemas
from mesh_storage.schema.privileges.required import READER, SEQUENCES, SERVICE, Grants, clauses
from mesh_storage.schema.sql_helpers import Connection, column, execute, literals, quoted, rows

_OUR_TABLES_AND_COLUMNS = f"""
    SELECT unnest(ARRAY[relname::text, concat(relname, '.', attname)])
    FROM pg_class LEFT JOIN pg_attribute ON attrelid = pg_class.oid AND NOT attisdropped
    WHERE relnamespace = quote_ident(current_schema())::regnamespace AND relname IN ({literals(*TABLES, *SEQUENCES)})
"""
# Who has been granted to read all tables of the first revision, and to write all of them, or none.
_ROLES_ON_OURS = f"""
    SELECT rolname, count(*) FILTER (WHERE privilege_type = 'INSERT') > 0
    FROM pg_class, aclexplode(relacl) JOIN pg_roles ON pg_roles.oid = grantee
    WHERE relnamespace = quote_ident(current_schema())::regnamespace AND relname IN ({literals(*GO_TABLES)})
    AND grantee <> relowner AND has_table_privilege(grantee, '{VERSION_TABLE}', 'SELECT') GROUP BY rolname
    HAVING count(*) FILTER (WHERE privilege_type = 'SELECT') = {len(GO_TABLES)}
    AND count(*) FILTER (WHERE privilege_type = 'INSERT') IN (0, {len(GO_TABLES)})
"""
# Those for this role to grant, without Alembic's own and what belongs to an extension.
_SERVICE_TABLES = f"""
    SELECT concat(nspname, '.', relname), pg_class.oid::bigint
    FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
    WHERE relkind IN ('r', 'p') AND NOT relispartition AND relpersistence <> 't' AND pg_class.oid >= 16384
    AND relname <> '{FORMER_VERSION_TABLE}' AND pg_has_role(relowner, 'USAGE') AND NOT EXISTS (
        SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = pg_class.oid AND deptype = 'e'
    )
"""
# Who has been granted to read all of these tables, and whether to write any.
_ROLES_ON = """
    WITH known AS (SELECT to_regclass(name) AS id FROM unnest(%s::text[]) AS name)
    SELECT rolname, bool_or(privilege_type = 'INSERT')
    FROM known JOIN pg_class ON pg_class.oid = id, aclexplode(relacl) JOIN pg_roles ON pg_roles.oid = grantee
    WHERE grantee <> relowner GROUP BY rolname
    HAVING count(*) FILTER (WHERE privilege_type = 'SELECT') = (SELECT count(*) FROM known)
"""


def granter_for_library_tables(connection: Connection) -> Callable[[], None]:
    """Return what grants the roles of services and readers what they need on all that is new, after each revision."""
    known = {*column(connection, _OUR_TABLES_AND_COLUMNS)}

    def keep() -> None:
        nonlocal known
        before, known = known, {*column(connection, _OUR_TABLES_AND_COLUMNS)}
        if known <= before:
            return
        for role, needed in _roles(connection):
            for table, privileges in needed.items():
                if wanted := [each for each in privileges if {table, _column_of(table, each)} & (known - before)]:
                    execute(connection, f"GRANT {', '.join(wanted)} ON {table} TO {quoted(role)}")

    return keep


def granter_for_app_tables(connection: Connection, names: Sequence[str]) -> Callable[[], None]:
    """Return what grants on new tables, after each revision, what roles have on those of these names before.

    On the first ones, it is what roles have on ours: SELECT if they read, and all if a service writes. If several
    services write ours, it cannot be known whose these are, so none gets anything.
    """

    def look() -> tuple[ServiceTables, dict[str, bool]]:
        existing = ServiceTables.find(connection, names)
        roles: dict[str, bool] = dict(rows(connection, _ROLES_ON, [*(existing.tables or GO_TABLES)]))
        if not existing.tables and sum(roles.values()) > 1:
            roles = {role: writes for role, writes in roles.items() if not writes}
        return existing, roles

    before, roles = look()
    known = {*rows(connection, _SERVICE_TABLES)}

    def keep() -> None:
        nonlocal before, roles, known
        now = {*rows(connection, _SERVICE_TABLES)}
        created = [name for name, _ in now - known]  # with a model or without one
        new = ServiceTables.find(connection, [*names, *created]).since(before)
        for role, writes in roles.items():
            needed = new.needed(writes=writes)
            usage = [f"USAGE ON SCHEMA {name}" for name in schemas(connection, needed, closed_to=role)]
            execute(connection, *(f"GRANT {clause} TO {quoted(role)}" for clause in (*usage, *clauses(needed))))
        (before, roles), known = look(), now

    return keep


def granted_by_upgrade(connection: Connection) -> Iterator[str]:
    """Yield what an upgrade grants on new tables by itself, as in `SELECT ON nodes TO mesh_reader`."""
    for role, needed in _roles(connection):
        yield from (f"{each} ON {table} TO {role}" for table, privileges in needed.items() for each in privileges)


def _roles(connection: Connection) -> list[tuple[str, Grants]]:
    return [(role, SERVICE if writes else READER) for role, writes in rows(connection, _ROLES_ON_OURS)]


def _column_of(table: str, privilege: str) -> str:
    return f"{table}.{privilege.partition('(')[2].rstrip(')')}"
