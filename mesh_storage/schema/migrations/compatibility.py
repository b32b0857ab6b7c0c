"""Which releases can work on a schema: each revision declares it, and the database says it to each release.

A release is known by its head. That of revision 0014 opens a database if `mesh_alembic_version` has exactly this
revision. So this table has the head of the oldest release that can work on the schema, and the revision itself is in
`mesh_revision`, which is Alembic's.
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Iterator, Mapping
from types import ModuleType
from typing import TYPE_CHECKING

import sqlalchemy

from mesh_storage.models.table_names import FORMER_VERSION_TABLE, REVISION_TABLE, VERSION_TABLE
from mesh_storage.schema.deploy import script_location
from mesh_storage.schema.sql_helpers import execute, oid_of, quoted, rows
from mesh_storage.schema.table_lookup import FORMER_REVISIONS, Location, locate

if TYPE_CHECKING:
    from alembic.script import ScriptDirectory

logger = logging.getLogger("mesh_storage")

_CREATE = """
    CREATE TABLE IF NOT EXISTS {table} (
        version_num varchar(32) NOT NULL, CONSTRAINT {table}_pkc PRIMARY KEY (version_num)
    )
"""
# Who may read the one may read the other, however the schema is upgraded.
_GRANT = f"""
    DO $do$ DECLARE reader text; BEGIN
        FOR reader IN
            SELECT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE quote_ident(pg_get_userbyid(grantee)) END
            FROM pg_class, aclexplode(relacl)
            WHERE pg_class.oid = to_regclass('{VERSION_TABLE}') AND privilege_type = 'SELECT' AND grantee <> relowner
        LOOP
            EXECUTE 'GRANT SELECT ON {REVISION_TABLE} TO ' || reader;
        END LOOP;
    END $do$
"""
_GRANTEES = """
    SELECT privilege_type, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE quote_ident(pg_get_userbyid(grantee)) END,
        CASE WHEN is_grantable THEN ' WITH GRANT OPTION' ELSE '' END
    FROM pg_class, aclexplode(relacl) WHERE pg_class.oid = %s
"""
REVERTING = f"COMMENT ON TABLE {REVISION_TABLE} IS 'a downgrade has begun'"
"""Marks a database until the downgrade is complete: its revision may lack some of what it adds."""
REVERTED = f"COMMENT ON TABLE {REVISION_TABLE} IS NULL"
HALF_REVERTED = f"SELECT obj_description(to_regclass('{REVISION_TABLE}'), 'pg_class') IS NOT NULL"
"""Selects whether there is this mark."""


@functools.cache
def _scripts() -> ScriptDirectory:
    from alembic.script import ScriptDirectory

    return ScriptDirectory(str(script_location()))


def module(revision: str) -> ModuleType:
    """Return the file of a revision, which declares all that follows."""
    return _scripts().get_revision(revision).module


def oldest_release(revision: str) -> str:
    """Return the head of the oldest release that can work on the schema of a revision."""
    return str(module(revision).oldest_release)


def lost_by_downgrade(revision: str) -> Mapping[str, str]:
    """Return what is lost by reverting a revision: its name, and a query for the number."""
    return getattr(module(revision), "LOST_BY_DOWNGRADE", {})


def write_revision(revision: str | None) -> Iterator[str]:
    """Yield the statements that give Alembic its version table, with the revision of the database."""
    yield _CREATE.format(table=REVISION_TABLE)
    yield _GRANT
    yield f"DELETE FROM {REVISION_TABLE}"
    if revision is not None:
        yield f"INSERT INTO {REVISION_TABLE} VALUES ('{revision}')"


def write_oldest_release(revision: str | None) -> Iterator[str]:
    """Yield the statements that say which releases can work on a schema that is now at a revision."""
    yield _CREATE.format(table=VERSION_TABLE)
    yield f"DELETE FROM {VERSION_TABLE}"
    if revision is not None:
        yield f"INSERT INTO {VERSION_TABLE} VALUES ('{oldest_release(revision)}')"


def rename_version_table(connection: sqlalchemy.Connection, location: Location) -> None:
    """Rename a version table of the former name; if it also has rows of others, move our row to a new table.

    Services keep their access: privileges and the owner are preserved.
    """
    if location.version_table != FORMER_VERSION_TABLE:
        return
    former, ours = quoted(location.namespace, FORMER_VERSION_TABLE), quoted(location.namespace, VERSION_TABLE)
    execute(connection, f"LOCK TABLE {former} IN ACCESS EXCLUSIVE MODE")
    if location.shared:
        execute(
            connection,
            f"CREATE TABLE {ours} (LIKE {former})",
            f"ALTER TABLE {ours} ADD CONSTRAINT {VERSION_TABLE}_pkc PRIMARY KEY (version_num)",
            f"DELETE FROM {former} WHERE version_num = '{location.revision}'",
            f"INSERT INTO {ours} VALUES ('{location.revision}')",
        )
        for privilege, role, grantable in rows(connection, _GRANTEES, location.tables[FORMER_VERSION_TABLE]):
            execute(connection, f"GRANT {privilege} ON {ours} TO {role}{grantable}")
    else:
        _rename(connection, location.namespace, FORMER_VERSION_TABLE, VERSION_TABLE)
    logger.info(
        "the version table is now %s",
        ours,
        extra={"event": "deploy", "version_table": VERSION_TABLE, "revision": location.revision},
    )


def restore_former_name(connection: sqlalchemy.Connection) -> None:
    """Give the version table its former name again after a downgrade to where releases look for that.

    If the service has a table of this name, it stays the service's. At the first revision, that of no release, the
    earlier Go service's tables could not be told from those that were never migrated.
    """
    location = locate(connection)
    is_former = location.version_table == VERSION_TABLE and location.revision in FORMER_REVISIONS[1:]
    if is_former and not oid_of(connection, quoted(location.namespace, FORMER_VERSION_TABLE)):
        execute(connection, f"DROP TABLE {quoted(location.namespace, REVISION_TABLE)}")
        _rename(connection, location.namespace, VERSION_TABLE, FORMER_VERSION_TABLE)
    connection.commit()


def _rename(connection: sqlalchemy.Connection, namespace: str, old: str, new: str) -> None:
    execute(connection, f"ALTER TABLE {quoted(namespace, old)} RENAME CONSTRAINT {old}_pkc TO {new}_pkc")
    execute(connection, f"ALTER TABLE {quoted(namespace, old)} RENAME TO {new}")
