"""The Alembic environment of an application that has tables in the same database as the library."""

from __future__ import annotations

import functools
import logging.config
import re
from collections.abc import Callable, Generator, Mapping, Sequence
from configparser import InterpolationError
from contextlib import AbstractContextManager, contextmanager, suppress
from types import ModuleType
from typing import Any, TypeAlias

import sqlalchemy
import sqlalchemy.exc

from mesh_storage.errors import ConfigurationError, InvalidInputError, MeshStorageError, StorageTimeoutError, translate
from mesh_storage.models import alembic_hooks
from mesh_storage.schema import deploy
from mesh_storage.schema.migrations import caller_connection, library_upgrade, lock_timeouts, runner, statement_replay
from mesh_storage.schema.privileges import app_tables, auto_grant
from mesh_storage.schema.sql_helpers import is_permission_denied, rows
from mesh_storage.sync.bootstrap import opened, require_session
from mesh_storage.util.redaction import as_secret

IncludeObject: TypeAlias = Callable[[Any, str | None, str, bool, Any], bool]
"""Alembic's `include_object` hook: `(object, name, type, reflected, compare_to)` -> whether to compare the object."""

OFFLINE: dict[str, Any] = {"dialect_name": "postgresql", "literal_binds": True, "dialect_opts": {"paramstyle": "named"}}
_PLACEHOLDER = "driver://"
"""The prefix of the placeholder URL that `alembic init` writes into alembic.ini."""
_OFFLINE_NOTICE = (
    "-- This script contains only the application's revisions. Before you run it, upgrade the schema of mesh_storage\n"
    "-- to revision {} or a compatible later one: mesh-storage upgrade"
)
_RELATIVE_REVISION = re.compile(r"[+-]\d+$")
_PARTITIONS = """
    SELECT nullif(nspname, current_schema()), relname FROM pg_class
    JOIN pg_namespace ON pg_namespace.oid = relnamespace WHERE relispartition
"""


def run_migrations(
    context: ModuleType,
    metadata: sqlalchemy.MetaData | Sequence[sqlalchemy.MetaData],
    *,
    include_object: IncludeObject | None = None,
) -> None:
    """Run an Alembic command for an application's tables. This call is the application's whole `env.py`.

    `alembic upgrade` first upgrades the schema of mesh_storage if that schema is missing or too old for this release,
    and then applies the application's revisions. A compatible schema is not changed. Other commands do not deploy the
    schema of mesh_storage, except on the bundled server, where it is always deployed first. With `--sql`, the script
    contains only the application's revisions.

    The database URL is taken from `sqlalchemy.url` in Alembic's configuration or, if that option is not set, from the
    mesh_storage settings. From Python, `Config("alembic.ini", attributes={"url": url})` selects another database. The
    attribute `"connection"` supplies an engine or a connection instead. If that connection is in a transaction, all
    revisions run in that transaction.

    One process migrates at a time, and other processes wait for it. Each revision runs in a separate transaction. A
    revision that waits 0.5 s for a lock is rolled back and retried, for up to 5 minutes. If a supplied connection has
    its own `lock_timeout`, the application's revisions use that timeout and are not retried. Roles get the same
    privileges on new tables as on the application's existing tables.

    Args:
        context: The module `alembic.context`.
        metadata: The metadata of the application models, such as `Base.metadata`. Library tables in the metadata are
            ignored.
        include_object: An Alembic hook that returns whether autogenerate should compare an object. Use it to exclude
            other applications' tables in the same database.

    Raises:
        InvalidInputError: `metadata` is not a `MetaData` object or a non-empty list or tuple of `MetaData` objects.
        ConfigurationError: The URL or another setting is invalid, `transaction_pooling` is enabled, or the current role
            is not allowed to upgrade the schema of mesh_storage.
        ConflictError: The database contains rows or objects that the schema of mesh_storage does not allow.
        SchemaMismatchError: The schema of mesh_storage is too new for this release.
        UnavailableError: The database cannot be reached.
        StorageTimeoutError: A lock could not be acquired, or waiting for another process's migration timed out.
        alembic.util.CommandError: Raised instead of the errors above when Alembic is run from the command line.
    """
    alembic_hooks.register()
    config = context.config
    on_command_line = config.cmd_opts is not None
    if on_command_line and config.config_file_name and config.file_config.has_section("loggers"):
        logging.config.fileConfig(config.config_file_name, disable_existing_loggers=False)
    with short_errors(config):
        environment = _Environment(context, metadata, include_object)
        if context.is_offline_mode():
            environment.run_offline()
        elif (caller_bind := config.attributes.get("connection")) is not None:
            environment.run_for_caller(caller_bind)
        else:
            environment.run_on_server()


@contextmanager
def short_errors(config: Any) -> Generator[None]:
    """On Alembic's command line, report the errors that an operator can fix without a traceback."""
    from alembic.util import CommandError

    try:
        yield
    except MeshStorageError as error:
        if config.cmd_opts is None:
            raise
        raise CommandError(str(error)) from error
    except sqlalchemy.exc.DBAPIError as error:
        if config.cmd_opts is None or not is_permission_denied(error):
            raise
        raise CommandError(
            f"this role lacks a privilege that the migration needs ({str(error.orig).splitlines()[0]}); grant the "
            "privilege, or run the command as the role that owns the tables"
        ) from error


def configured_url(config: Any) -> str | None:
    """Return the database URL from Alembic's configuration, or None to use the mesh_storage settings instead."""
    url = as_secret(config.attributes.get("url")) or _written_url(config)
    return None if not url or url.startswith(_PLACEHOLDER) else url


class _Environment:
    """Runs an application's migrations offline, on the caller's connection, or on new connections."""

    def __init__(self, context: ModuleType, metadata: Any, include_object: IncludeObject | None) -> None:
        listed: list[Any] = [*metadata] if isinstance(metadata, (list, tuple)) else [metadata]
        if not listed or not all(isinstance(each, sqlalchemy.MetaData) for each in listed):
            raise InvalidInputError(
                "metadata must be the MetaData of the application models, such as Base.metadata", field="metadata"
            )
        self._context = context
        self._names = [*app_tables.names_in(*listed)]
        self._modelled = {(table.schema, table.name) for each in listed for table in each.tables.values()}
        self._schemas = {None, *(schema for schema, _ in self._modelled)}
        self._options: dict[str, Any] = {
            "target_metadata": metadata,
            "include_object": include_object,
            "include_name": self._includes_name,
            "include_schemas": len(self._schemas) > 1,
            "transaction_per_migration": True,
        }

    def run_offline(self) -> None:
        is_upgrade = self._is_upgrade()
        self._context.configure(**OFFLINE, **self._options)
        if is_upgrade:
            self._context.static_output(_OFFLINE_NOTICE.format(deploy.head()))
        with self._context.begin_transaction():
            self._context.run_migrations()

    def run_for_caller(self, bind: sqlalchemy.Engine | sqlalchemy.Connection) -> None:
        """Run the migrations on the caller's connection, inside its transaction if one is open."""
        with caller_connection.connection_of(bind) as connection:
            if not caller_connection.in_transaction_block(connection) and not caller_connection.has_session(connection):
                self._run_through_pooler(connection)
                return
            with caller_connection.migration_lock(connection):
                self._upgrade_library(connection)
                is_limited = caller_connection.query_value(connection, "SHOW lock_timeout") != "0"
                # Retrying requires psycopg's exception classes.
                if is_limited or connection.dialect.driver != "psycopg":
                    self._run_on(connection)
                else:
                    with _translated_timeouts():
                        runner.retry_while_locked(lambda: self._run_with_lock_timeout(connection))

    def run_on_server(self) -> None:
        """Run the migrations on new connections, using the URL from Alembic's configuration or the settings."""
        with opened(configured_url(self._context.config)) as server:
            require_session(server)
            if server.embedded is not None:
                with self._nested_command():
                    deploy.ensure(server)
            with runner.migration_lock(server.connect) as check_lock, _translated_timeouts():

                def run(connection: sqlalchemy.Connection) -> None:
                    with statement_replay.replaying(connection) as replay:
                        self._run_on(connection, check_lock, replay.note_applied)

                engine = runner.create_engine(server.connect)
                runner.run(engine, lambda connection: self._upgrade_library(connection, check_lock))
                runner.run(engine, run)

    def _run_through_pooler(self, connection: sqlalchemy.Connection) -> None:
        """Migrate without session-level locks or settings, which a pooler could leak to its other clients."""
        if self._needs_library_upgrade(connection):
            raise ConfigurationError(
                "the mesh_storage schema must be upgraded, but the supplied connection goes through a pooler and is "
                "not in a transaction; connect to the server directly, or run mesh-storage upgrade first"
            )
        self._run_on(connection)

    def _run_with_lock_timeout(self, connection: sqlalchemy.Connection) -> None:
        """Attempt the migrations once with a temporary lock timeout. A failed attempt releases its locks."""
        limit = {"lock_timeout": f"{lock_timeouts.LOCK_TIMEOUT_MS}ms"}
        with caller_connection.restoring_settings(connection, *limit):
            if caller_connection.in_transaction_block(connection):
                with caller_connection.atomic(connection):
                    caller_connection.apply_settings(connection, limit, is_local=True)
                    self._run_on(connection)
            else:
                caller_connection.apply_settings(connection, limit, is_local=False)
                with statement_replay.replaying(connection) as replay:
                    self._run_on(connection, replay.note_applied)

    def _upgrade_library(self, connection: sqlalchemy.Connection, *check_lock: Callable[[], object]) -> None:
        if self._needs_library_upgrade(connection):
            with self._nested_command():
                library_upgrade.run(connection, *check_lock)

    def _needs_library_upgrade(self, connection: sqlalchemy.Connection) -> bool:
        if not self._is_upgrade():
            return False
        target = self._environment.context_opts.get("destination_rev")
        if isinstance(target, str) and not _RELATIVE_REVISION.search(target):
            # Resolve the target revision now, so that an unknown revision fails before anything is deployed.
            self._context.script.get_revisions(target)
        return library_upgrade.is_needed(connection)

    def _is_upgrade(self) -> bool:
        """Return whether the command is `upgrade`. Alembic has no public API for this; see test_dependencies.py."""
        return getattr(self._environment.context_opts.get("fn"), "__name__", None) == "upgrade"

    def _nested_command(self) -> AbstractContextManager[None]:
        return alembic_hooks.nested_in(self._environment)

    @functools.cached_property
    def _environment(self) -> Any:
        """The `EnvironmentContext` for which the module `alembic.context` is a proxy."""
        self._context.configure(dialect_name="postgresql")
        return self._context.get_context().environment_context

    def _run_on(self, connection: sqlalchemy.Connection, *after_each: Callable[..., object]) -> None:
        """Run the migrations on a connection, and grant privileges on new tables after each revision."""
        in_transaction = connection.in_transaction()
        grant_new = auto_grant.granter_for_app_tables(connection, self._names)
        if not in_transaction:
            connection.rollback()

        def applied(**_: Any) -> None:
            for call in (*after_each, grant_new):
                call()

        self._context.configure(connection=connection, on_version_apply=applied, **self._options)
        with self._context.begin_transaction():
            self._context.run_migrations()

    def _includes_name(self, name: str | None, kind: str, parents: Mapping[str, str | None]) -> bool:
        """Return whether autogenerate should inspect a name.

        Schemas without application models are excluded, and so are partitions without a model.
        """
        if kind == "schema":
            return name in self._schemas
        return kind != "table" or (parents["schema_name"], name) not in self._partitions

    @functools.cached_property
    def _partitions(self) -> set[tuple[str | None, str]]:
        return {*rows(self._context.get_bind(), _PARTITIONS)} - self._modelled


def _written_url(config: Any) -> str | None:
    """Return the URL from alembic.ini, accepting a `%` that is not escaped as `%%`."""
    with suppress(InterpolationError):  # Do not propagate this error, because its message contains the URL.
        return as_secret(config.get_main_option("sqlalchemy.url"))
    return as_secret(config.file_config.get(config.config_ini_section, "sqlalchemy.url", raw=True))


@contextmanager
def _translated_timeouts() -> Generator[None]:
    """Translate database timeouts into `StorageTimeoutError`.

    Other database errors propagate unchanged, because the revision's author needs to see the failing statement.
    """
    try:
        yield
    except sqlalchemy.exc.DBAPIError as error:
        if isinstance(translated := translate(error), StorageTimeoutError):
            raise translated from error
        raise
