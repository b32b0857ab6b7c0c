"""Record which releases are compatible with the schema, so that older releases keep running after an upgrade.

A release is identified by its head revision. Each revision declares the oldest release that is compatible with it. The
release whose head revision is 0014 opens a database only if `mesh_alembic_version` contains exactly 0014.
`mesh_alembic_version` therefore stores the head revision of the oldest compatible release. The actual schema revision
is stored in `mesh_revision`, which Alembic uses as its version table.
"""

import functools
import logging
from collections.abc import Iterator, Mapping
from types import ModuleType

import sqlalchemy
lazy from alembic.script import ScriptDirectory

from mesh_storage.models.table_names import FORMER_VERSION_TABLE, REVISION_TABLE, VERSION_TABLE
from mesh_storage.schema.deploy import script_location
from mesh_storage.schema.sql_helpers import execute, oid_of, quoted, rows
from mesh_storage.schema.table_lookup import FORMER_REVISIONS, Location, locate

logger = logging.getLogger("mesh_storage")

_CREATE = """
    CREATE TABLE IF NOT EXISTS {table} (
        version_num varchar(32) NOT NULL, CONSTRAINT {table}_pkc PRIMARY KEY (version_num)
    )
"""
# Grant SELECT on `mesh_revision` to every role that can read `mesh_alembic_version`, however the upgrade is run.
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
MOVED_RESULTS_SINCE = "0036"
"""The head revision of the first release that works after `distribute` has moved the results to the workers."""
HAS_MOVED_RESULTS = (
    "EXISTS (SELECT FROM pg_catalog.pg_dist_partition "
    "WHERE logicalrelid = to_regclass('mesh_outcomes') AND partmethod = 'h')"
)
REQUIRE_MOVED_RESULTS = f"UPDATE {{}} SET version_num = greatest(version_num, '{MOVED_RESULTS_SINCE}')"
REVERTING = f"COMMENT ON TABLE {REVISION_TABLE} IS 'a downgrade has begun'"
"""Marks the database while a downgrade is in progress, because its current revision may be partly reverted."""
REVERTED = f"COMMENT ON TABLE {REVISION_TABLE} IS NULL"
HALF_REVERTED = f"SELECT obj_description(to_regclass('{REVISION_TABLE}'), 'pg_class') IS NOT NULL"
"""A query that returns whether the database is marked as having an incomplete downgrade."""


@functools.cache
def _scripts() -> ScriptDirectory:
    return ScriptDirectory(str(script_location()))


def module(revision: str) -> ModuleType:
    """Return a revision's Python module, which declares `oldest_release` and optionally `LOST_BY_DOWNGRADE`."""
    return _scripts().get_revision(revision).module


def oldest_release(revision: str) -> str:
    """Return the head revision of the oldest release that is compatible with the schema at `revision`."""
    return str(module(revision).oldest_release)


def lost_by_downgrade(revision: str) -> Mapping[str, str]:
    """Map each kind of data that is lost by reverting `revision` to a query that counts the affected rows."""
    return getattr(module(revision), "LOST_BY_DOWNGRADE", {})


def downgrade_advice(revision: str) -> str:
    """Return a sentence that tells the operator what to do with the data that reverting `revision` would lose."""
    default = "Delete the unsupported data first; otherwise the downgrade deletes it"
    return str(getattr(module(revision), "DOWNGRADE_ADVICE", default))


def write_revision(revision: str | None) -> Iterator[str]:
    """Yield the statements that create Alembic's version table if needed and store `revision` in it."""
    yield _CREATE.format(table=REVISION_TABLE)
    yield _GRANT
    yield f"DELETE FROM {REVISION_TABLE}"
    if revision is not None:
        yield f"INSERT INTO {REVISION_TABLE} VALUES ('{revision}')"


def write_oldest_release(revision: str | None) -> Iterator[str]:
    """Yield the statements that record the oldest release that is compatible with the schema at `revision`."""
    yield _CREATE.format(table=VERSION_TABLE)
    yield f"DELETE FROM {VERSION_TABLE}"
    if revision is not None:
        yield f"INSERT INTO {VERSION_TABLE} VALUES ('{oldest_release(revision)}')"
    if revision is not None and revision >= MOVED_RESULTS_SINCE:
        yield (
            "DO $do$ BEGIN IF to_regclass('pg_catalog.pg_dist_partition') IS NOT NULL THEN "
            f"IF {HAS_MOVED_RESULTS} THEN {REQUIRE_MOVED_RESULTS.format(VERSION_TABLE)}; END IF; END IF; END $do$"
        )


def rename_version_table(connection: sqlalchemy.Connection, location: Location) -> None:
    """Rename `FORMER_VERSION_TABLE` to `VERSION_TABLE`, preserving its privileges so that services keep their access.

    If other Alembic environments also have rows in the table, only the library's row is moved, to a new table.
    """
    if location.version_table != FORMER_VERSION_TABLE:
        return
    former = quoted(location.namespace, FORMER_VERSION_TABLE)
    version_table = quoted(location.namespace, VERSION_TABLE)
    execute(connection, f"LOCK TABLE {former} IN ACCESS EXCLUSIVE MODE")
    if location.shared:
        execute(
            connection,
            f"CREATE TABLE {version_table} (LIKE {former})",
            f"ALTER TABLE {version_table} ADD CONSTRAINT {VERSION_TABLE}_pkc PRIMARY KEY (version_num)",
            f"DELETE FROM {former} WHERE version_num = '{location.revision}'",
            f"INSERT INTO {version_table} VALUES ('{location.revision}')",
        )
        for privilege, role, grantable in rows(connection, _GRANTEES, location.tables[FORMER_VERSION_TABLE]):
            execute(connection, f"GRANT {privilege} ON {version_table} TO {role}{grantable}")
    else:
        _rename(connection, location.namespace, FORMER_VERSION_TABLE, VERSION_TABLE)
    logger.info(
        "the version table is now %s",
        version_table,
        extra={"event": "deploy", "version_table": VERSION_TABLE, "revision": location.revision},
    )


def restore_former_name(connection: sqlalchemy.Connection) -> None:
    """Rename the version table back to `FORMER_VERSION_TABLE` after a downgrade to a release that expects that name.

    The table is not renamed if the application already has a table with that name. The table is also not renamed at
    revision 0001, which no release uses. After a rename at 0001, the legacy Go service's tables would look as if they
    had never been migrated.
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
