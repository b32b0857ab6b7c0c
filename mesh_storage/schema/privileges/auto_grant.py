"""Automatically grant existing roles the privileges they need on the tables and columns that a migration adds.

The grants run in the same transaction as each revision, so a role never sees a new table without its privileges.
An API role never receives any, whatever it has on the existing tables.
"""

from collections.abc import Callable, Iterator, Sequence

from mesh_storage.models.table_names import FORMER_VERSION_TABLE, GO_TABLES, TABLES, VERSION_TABLE
from mesh_storage.schema.privileges.api_roles import API_ROLES, SECRET_KEY_ROLE
from mesh_storage.schema.privileges.required import (
    READER,
    SEQUENCES,
    SERVICE,
    AppRelations,
    Grants,
    clauses,
    list_app_schemas,
)
from mesh_storage.schema.sql_helpers import Connection, column, execute, literals, quoted, rows

_LIBRARY_TABLES_AND_COLUMNS = f"""
    SELECT unnest(ARRAY[relname::text, concat(relname, '.', attname)])
    FROM pg_class LEFT JOIN pg_attribute ON attrelid = pg_class.oid AND NOT attisdropped
    WHERE relnamespace = quote_ident(current_schema())::regnamespace AND relname IN ({literals(*TABLES, *SEQUENCES)})
"""
# Select the existing service and reader roles. Both kinds have SELECT on every table of the first revision. A service
# role also has INSERT on all of those tables, and a reader role has INSERT on none of them.
_ROLES_ON_LIBRARY_TABLES = f"""
    SELECT rolname, count(*) FILTER (WHERE privilege_type = 'INSERT') > 0
    FROM pg_class, aclexplode(relacl) JOIN pg_roles ON pg_roles.oid = grantee
    WHERE relnamespace = quote_ident(current_schema())::regnamespace AND relname IN ({literals(*GO_TABLES)})
    AND grantee <> relowner AND has_table_privilege(grantee, '{VERSION_TABLE}', 'SELECT')
    AND grantee NOT IN ({API_ROLES}) GROUP BY rolname
    HAVING count(*) FILTER (WHERE privilege_type = 'SELECT') = {len(GO_TABLES)}
    AND count(*) FILTER (WHERE privilege_type = 'INSERT') IN (0, {len(GO_TABLES)})
"""
# Select the tables that the current role can grant on, except Alembic's version table and tables of extensions.
_APP_TABLES = f"""
    SELECT concat(nspname, '.', relname), pg_class.oid::bigint
    FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
    WHERE relkind IN ('r', 'p') AND NOT relispartition AND relpersistence <> 't' AND pg_class.oid >= 16384
    AND relname <> '{FORMER_VERSION_TABLE}' AND pg_has_role(relowner, 'USAGE') AND NOT EXISTS (
        SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = pg_class.oid AND deptype = 'e'
    )
"""
# Select the roles that have SELECT on all of the given tables, and whether each role has INSERT on any of them.
_ROLES_ON = f"""
    WITH known AS (SELECT to_regclass(name) AS id FROM unnest(%s::text[]) AS name)
    SELECT rolname, bool_or(privilege_type = 'INSERT')
    FROM known JOIN pg_class ON pg_class.oid = id, aclexplode(relacl) JOIN pg_roles ON pg_roles.oid = grantee
    WHERE grantee <> relowner AND grantee NOT IN ({API_ROLES}) GROUP BY rolname
    HAVING count(*) FILTER (WHERE privilege_type = 'SELECT') = (SELECT count(*) FROM known)
"""


def granter_for_library_tables(connection: Connection) -> Callable[[], None]:
    """Return a callback that grants service and reader roles their privileges on objects that a revision added."""
    known = {*column(connection, _LIBRARY_TABLES_AND_COLUMNS)}
    is_first_upgrade = known.isdisjoint(GO_TABLES)

    def keep() -> None:
        nonlocal known
        before = known
        known = {*column(connection, _LIBRARY_TABLES_AND_COLUMNS)}
        if known <= before:
            return
        added = known - before
        for role, needed in _roles(connection):
            if is_first_upgrade and needed is SERVICE:
                continue  # Only default privileges can have made it a writer, and they also apply to the later tables.
            for table, privileges in needed.items():
                if wanted := [privilege for privilege in privileges if _object_of(table, privilege) in added]:
                    execute(connection, f"GRANT {', '.join(wanted)} ON {table} TO {quoted(role)}")

    return keep


def granter_for_app_tables(connection: Connection, names: Sequence[str]) -> Callable[[], None]:
    """Return a callback that grants privileges on new application tables after each revision.

    Each role gets the same access to the new tables as it has to the existing tables in `names`.

    If no application table exists yet, access is copied from the library tables: readers get SELECT, and the service
    role gets read and write access. If several service roles write to the library tables, the library cannot tell which
    service uses the new tables. In that case, no service role is granted any privileges.
    """

    def look() -> tuple[AppRelations, dict[str, bool]]:
        existing = AppRelations.find(connection, names)
        roles: dict[str, bool] = dict(rows(connection, _ROLES_ON, [*(existing.tables or GO_TABLES)]))
        if not existing.tables and sum(writes for role, writes in roles.items() if role != SECRET_KEY_ROLE) > 1:
            roles = {role: writes for role, writes in roles.items() if not writes}
        return existing, roles

    before, roles = look()
    known = {*rows(connection, _APP_TABLES)}

    def keep() -> None:
        nonlocal before, roles, known
        now = {*rows(connection, _APP_TABLES)}
        created = [name for name, _ in now - known]  # Include new tables whether or not they have a model.
        new = AppRelations.find(connection, [*names, *created]).since(before)
        for role, writes in roles.items():
            needed = new.needed(writes=writes)
            usage = [f"USAGE ON SCHEMA {name}" for name in list_app_schemas(connection, needed, closed_to=role)]
            execute(connection, *(f"GRANT {clause} TO {quoted(role)}" for clause in (*usage, *clauses(needed))))
        (before, roles) = look()
        known = now

    return keep


def granted_by_upgrade(connection: Connection) -> Iterator[str]:
    """Yield the privileges that an upgrade grants automatically, in the form `SELECT ON nodes TO mesh_reader`."""
    for role, needed in _roles(connection):
        yield from (
            f"{privilege} ON {table} TO {role}" for table, privileges in needed.items() for privilege in privileges
        )


def _roles(connection: Connection) -> list[tuple[str, Grants]]:
    return [(role, SERVICE if writes else READER) for role, writes in rows(connection, _ROLES_ON_LIBRARY_TABLES)]


def _object_of(table: str, privilege: str) -> str:
    """Return `table.column` for a column privilege, and otherwise the table."""
    name = privilege.partition("(")[2].rstrip(")")
    return f"{table}.{name}" if name else table
