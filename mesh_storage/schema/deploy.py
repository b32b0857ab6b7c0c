"""The schema of a database: its revision, the one this code requires, and its deployment."""

from __future__ import annotations

import functools
import logging
from pathlib import Path
from typing import TYPE_CHECKING, Literal

import psycopg
import sqlalchemy
import sqlalchemy.exc

from mesh_storage.errors import ConfigurationError, MeshStorageError, SchemaMismatchError, UnavailableError, translate
from mesh_storage.models import alembic_hooks
from mesh_storage.postgres.connect import session_settings
from mesh_storage.postgres.connect.target import Server
from mesh_storage.postgres.transaction.options import BEGIN
from mesh_storage.schema import table_lookup
from mesh_storage.schema.privileges import required as required_privileges
from mesh_storage.schema.sql_helpers import Connection, is_permission_denied
from mesh_storage.sync.bootstrap import check_session, opened, require_session
from mesh_storage.sync.postgres import engine
from mesh_storage.util.redaction import as_secret

if TYPE_CHECKING:
    from alembic.config import Config

logger = logging.getLogger("mesh_storage")

_UPGRADE = (
    "run: mesh-storage upgrade (or alembic upgrade head). The alembic command needs an env.py that calls "
    "mesh_storage.schema.run_migrations, or script_location = mesh_storage:alembic"
)


@functools.cache
def script_location() -> Path:
    """Return the directory of the migrations: in the installed package, or next to it in a checkout."""
    package = Path(__file__).parent.parent
    return next(path for path in (package / "alembic", package.parent / "alembic") if (path / "env.py").exists())


@functools.cache
def revisions() -> tuple[str, ...]:
    """Return the revisions of the migrations in order, which is that of their file names."""
    files = (script_location() / "versions").glob("[0-9]*_*.py")
    return tuple(sorted(file.name.split("_", 1)[0] for file in files))


def head() -> str:
    """Return the revision that this code requires."""
    return revisions()[-1]


def current(connection: sqlalchemy.Connection) -> str | None:
    """Return the revision of a database, or None if the schema was never deployed."""
    return table_lookup.locate(connection).revision


def examine(connection: sqlalchemy.Connection) -> tuple[str | None, tuple[str, ...]]:
    """Return the revision of a database, and the privileges on its tables that a service needs and this role lacks."""
    location, missing = locate(connection)
    return location.revision, missing


def locate(connection: sqlalchemy.Connection) -> tuple[table_lookup.Location, tuple[str, ...]]:
    """Return where the tables are, and the privileges on them that a service needs and this role lacks."""
    location = table_lookup.locate(connection)
    return location, required_privileges.missing(connection, location.tables)


def fits(revision: str | None, oldest_release: str | None = None) -> bool:
    """Return whether this code can work on the schema of a database.

    Args:
        revision: The revision of the database.
        oldest_release: The head of the oldest release that can work on it, as the database says. Without it, only the
            revision that this code requires will do, as for whoever changes the schema.
    """
    return revision == head() or (revision not in revisions() and oldest_release in revisions())


def check(revision: str | None, oldest_release: str | None = None) -> None:
    """Raise unless this code can work on the schema of a database; the arguments are those of `fits`.

    Raises:
        SchemaMismatchError: It is too old, too new or missing; the message says what to upgrade.
    """
    if fits(revision, oldest_release):
        return
    if revision is None:
        raise SchemaMismatchError(f"the database has no mesh_storage schema; to deploy revision {head()}, {_UPGRADE}")
    if revision in revisions():
        raise SchemaMismatchError(
            f"the schema is out of date: the database is at revision {revision}, this mesh_storage requires {head()}; "
            + _UPGRADE
        )
    enough = f", at {oldest_release} or later" if oldest_release else ""
    raise SchemaMismatchError(
        f"the schema is too new: the database is at revision {revision}, which this mesh_storage (at {head()}) "
        f"does not know; use a newer mesh_storage{enough}"
    )


def locate_complete(connection: Connection) -> table_lookup.Location:
    """Return where the tables are; raise `SchemaMismatchError` unless all of them are there, at the head revision."""
    location = table_lookup.locate(connection)
    check(location.revision)
    if location.missing:
        raise SchemaMismatchError(f"tables of the schema are missing: {', '.join(location.missing)}")
    return location


def ensure(server: Server) -> Server:
    """Deploy the schema on a bundled server; on any other, check that it exists.

    Returns the server, with commits that wait for the disk whatever is preset.

    Raises:
        ConfigurationError: The server does not check foreign keys for this role, or a pooler gives no session.
        SchemaMismatchError: It is older or newer than this code requires, or missing.
        UnavailableError: The database cannot be reached.
    """
    try:
        with engine.connect(server.connect) as connection:
            if server.local_parameters is not None:
                begin = (*BEGIN[None, True], server.local_parameters.encode())
                connection.execute(b"; ".join(begin))
            else:
                check_session(connection, server)
            wrong = {name for (name,) in connection.execute(session_settings.UNSAFE)}
            location = table_lookup.locate(connection)
    except psycopg.Error as error:
        translated = translate(error)
        if isinstance(error, psycopg.errors.QueryCanceled):  # by a server that stood still, or by its operator
            translated = UnavailableError(*translated.args, sqlstate=translated.sqlstate)
        raise translated from error
    if "session_replication_role" in wrong:
        raise ConfigurationError(
            "session_replication_role is preset to 'replica' for this role, database or server, so that no foreign "
            "key is checked; take that back, as by ALTER ROLE ... RESET session_replication_role"
        )
    if server.embedded is not None and location.revision in (None, *revisions()[:-1]):
        upgrade_server(server)
    else:
        check(location.revision, location.oldest_release)
    return server.with_synchronous_commit() if "synchronous_commit" in wrong else server


def alembic_config(connect: dict[str, object] | None = None) -> Config:
    """Return Alembic's configuration for the packaged migrations and the database of these connect arguments."""
    from alembic.config import Config

    alembic_hooks.register()
    config = Config()
    config.set_main_option("script_location", str(script_location()).replace("%", "%%"))
    config.set_main_option("path_separator", "os")
    config.attributes["connect"] = connect
    return config


def upgrade(url: str | None = None, revision: str = "head") -> None:
    """Upgrade the library's schema, like `mesh-storage upgrade`, from Python.

    Without a URL, the settings come from the environment. Safe to call from many processes and threads at once: one
    migrates, and the others wait for it.

    Raises:
        ConflictError: The database contains rows that cannot be adopted; nothing was changed, and the message lists
            them.
        ConfigurationError: The URL or another setting is invalid, including `transaction_pooling`.
        UnavailableError: The database cannot be reached.
        StorageTimeoutError: A lock could not be acquired, or another process takes too long to migrate.
        SchemaMismatchError: The schema is of a newer release, and this one cannot work on it.
    """
    url = as_secret(url)
    with opened(url) as server:
        upgrade_server(server, revision)


def upgrade_server(server: Server, revision: str = "head") -> None:
    """Upgrade the schema on a server that is already open."""
    run("upgrade", server, revision)


def run(name: Literal["upgrade", "downgrade"], server: Server, revision: str) -> None:
    """Run a command of Alembic that brings the schema on a server to a revision."""
    from alembic import command
    from alembic.util import CommandError

    require_session(server)
    logger.info("deploying the schema", extra={"event": "deploy", "server": server.kind, "revision": revision})
    try:
        getattr(command, name)(alembic_config(server.connect), revision)
    except CommandError as error:
        raise MeshStorageError(f"the {name} to revision {revision} is impossible: {error}") from error
    except MeshStorageError:
        raise
    except Exception as error:
        raise migration_error(error) from error


def migration_error(error: Exception) -> MeshStorageError:
    """Translate an error of the library's migrations. They need the table owner, not the grants of an application."""
    translated = translate(error)
    if not isinstance(error, sqlalchemy.exc.DBAPIError) or not is_permission_denied(error):
        return translated
    return ConfigurationError(
        f"this role lacks a privilege to migrate the mesh_storage schema ({str(error.orig).splitlines()[0]}); run "
        "mesh-storage upgrade or downgrade as the role that owns the tables of mesh_storage",
        sqlstate=translated.sqlstate,
    )


def migrate(connection: sqlalchemy.Connection, revision: str) -> None:
    """Upgrade or downgrade the schema to a revision, in the transaction of a connection."""
    from alembic import command

    config = alembic_config()
    config.attributes["connection"] = connection
    at = current(connection) or ""
    (command.upgrade if at < revision else command.downgrade)(config, revision)
