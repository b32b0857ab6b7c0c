"""Upgrade the library's schema from an application's Alembic environment, if this release cannot open the database."""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import nullcontext

import sqlalchemy
import sqlalchemy.exc

from mesh_storage._adapters.alembic import run_command
from mesh_storage._postgres.error_translation import LOCK_NOT_AVAILABLE
from mesh_storage.errors import ConfigurationError, StorageTimeoutError
from mesh_storage.models import table_names
from mesh_storage.schema import deploy, table_lookup
from mesh_storage.schema.migrations import caller_connection, lock_timeouts, runner
from mesh_storage.schema.sql_helpers import get_sqlstate, is_autocommit, is_permission_denied, literals

logger = logging.getLogger("mesh_storage")

_LIMITS = {"lock_timeout": f"{lock_timeouts.LOCK_TIMEOUT_MS}ms", "statement_timeout": "0"}
_MISSING_TABLES = f"""
    SELECT string_agg(name, ', ') FROM unnest(ARRAY[{literals(*table_names.SINCE)}]) AS name
    WHERE to_regclass(name) IS NULL
"""


def needs_library_upgrade(connection: sqlalchemy.Connection) -> bool:
    """Return whether the library's schema is missing or too old for this release.

    Raises:
        SchemaMismatchError: The schema is too new for this release.
        ConfigurationError: The role cannot read the schema's revision, and tables of this release are missing.
    """
    try:
        with caller_connection.atomic(connection):
            location = table_lookup.locate(connection)
    except sqlalchemy.exc.DBAPIError as error:
        if not is_permission_denied(error):
            raise
        _check_without_revision(connection)
        return False
    if location.revision in (None, *deploy.revisions()[:-1]):
        return True
    deploy.check(location.revision, location.oldest_release)
    return False


def upgrade_library(connection: sqlalchemy.Connection, check_lock: Callable[[], object] = lambda: None) -> None:
    """Upgrade the library's schema to its head revision. The caller must hold the migration lock.

    The upgrade runs online, unless the connection is in a transaction or in autocommit mode. The connection's settings
    are restored afterwards.
    """
    is_atomic = connection.in_transaction() or is_autocommit(connection)

    def apply_limits() -> None:
        check_lock()
        caller_connection.apply_settings(connection, _LIMITS, is_local=is_atomic)

    config = deploy.alembic_config()
    config.attributes.update(locked_connection=connection, after_revision=apply_limits)

    def attempt() -> None:
        with (
            caller_connection.restoring_settings(connection, "search_path", "timezone", *_LIMITS),
            caller_connection.atomic(connection) if is_atomic else nullcontext(),
        ):
            apply_limits()
            run_command("upgrade", config, "head")

    logger.info("upgrading the mesh_storage schema first", extra={"event": "deploy", "revision": "head"})
    try:
        runner.retry_while_locked(attempt)
    except sqlalchemy.exc.DBAPIError as error:
        if get_sqlstate(error) == LOCK_NOT_AVAILABLE and connection.dialect.driver != "psycopg":
            raise StorageTimeoutError(
                f"a table of mesh_storage is busy, and an upgrade on {connection.dialect.driver} is not retried; run "
                "it again, or give Alembic a URL instead of a connection",
                sqlstate=LOCK_NOT_AVAILABLE,
            ) from error
        raise deploy.migration_error(error) from error


def _check_without_revision(connection: sqlalchemy.Connection) -> None:
    """Check that the library tables exist, for a role that is not allowed to read the schema revision."""
    if missing := caller_connection.query_value(connection, _MISSING_TABLES):
        raise ConfigurationError(
            f"the mesh_storage schema is out of date (missing tables: {missing}), and this role lacks the privileges "
            "to upgrade it; run mesh-storage upgrade as the role that owns the tables of mesh_storage"
        )
    logger.warning(
        "the revision of the mesh_storage schema was not checked, because this role cannot read it; to allow the "
        "check, grant the role SELECT on mesh_alembic_version and mesh_revision",
        extra={"event": "deploy"},
    )
