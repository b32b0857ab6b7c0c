"""The Alembic environment of a service that has tables of its own in the same database."""

from __future__ import annotations

import functools
import logging.config
from collections.abc import Callable, Generator, Mapping, Sequence
from configparser import InterpolationError
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from types import ModuleType
from typing import Any, TypeAlias

import sqlalchemy
import sqlalchemy.exc

from mesh_storage import environments
from mesh_storage.errors import InvalidInputError, MeshStorageError, StorageTimeoutError, translate
from mesh_storage.postgres.server import Server
from mesh_storage.sanitizing import hidden
from mesh_storage.schema import deploy, keeping, migrator, service_tables
from mesh_storage.schema.partly import PartlyCommitted
from mesh_storage.sync.server import opened, require_session

IncludeObject: TypeAlias = Callable[[Any, str | None, str, bool, Any], bool]
"""Says whether Alembic compares an object: given that, its name and kind, whether it was reflected, its counterpart."""
_Run: TypeAlias = Callable[[sqlalchemy.Connection, Callable[[], object]], None]
"""Runs on a connection, and calls the function after each revision, which raises if another process migrates by now."""

OFFLINE: dict[str, Any] = {"dialect_name": "postgresql", "literal_binds": True, "dialect_opts": {"paramstyle": "named"}}
_PLACEHOLDER = "driver://"
"""How the URL begins that `alembic init` writes into alembic.ini."""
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
    """Do what Alembic was called for with a service's own tables: this call is the whole of its `env.py`.

    The database is that of `sqlalchemy.url` in Alembic's configuration, if there is one, or else that of the settings
    of mesh_storage. From Python, `Config("alembic.ini", attributes={"url": url})` names another one, and a
    `"connection"` there is used as it is, with its transaction and limits. On the bundled server, the tables of
    mesh_storage are deployed first.

    One process migrates at a time, and the others wait. Each revision is a transaction of its own. One that has to wait
    for a lock for 0.5 s is rolled back and tried again, for up to 5 minutes. Roles get on new tables what they have on
    those before.

    Args:
        context: The module `alembic.context`.
        metadata: That of the service's models, such as `Base.metadata`. Tables of mesh_storage in it are left out.
        include_object: Returns whether to compare an object, to leave out the tables of others in the same database.

    Raises:
        InvalidInputError: `metadata` is something else.
        ConfigurationError: The URL or another setting is invalid, including `transaction_pooling`.
        UnavailableError: The database cannot be reached.
        StorageTimeoutError: A lock could not be acquired, or another process takes too long to migrate.
        alembic.util.CommandError: One of these, on the command line.
    """
    environments.register()
    config = context.config
    on_command_line = config.cmd_opts is not None
    if on_command_line and config.config_file_name and config.file_config.has_section("loggers"):
        logging.config.fileConfig(config.config_file_name, disable_existing_loggers=False)
    try:
        listed = _listed(metadata)
        options = {"target_metadata": metadata, **_options(context, listed, include_object)}
        run = functools.partial(_run, context, options, [*service_tables.names_in(*listed)])
        if context.is_offline_mode():
            context.configure(**OFFLINE, **options)
            with context.begin_transaction():
                context.run_migrations()
        elif (callers := config.attributes.get("connection")) is not None:
            _run_in(callers, run)
        else:
            _run_on_server(context, run)
    except MeshStorageError as error:
        if not on_command_line:
            raise
        from alembic.util import CommandError

        raise CommandError(str(error)) from error  # an operator needs no traceback


def connection_of(bind: sqlalchemy.Engine | sqlalchemy.Connection) -> AbstractContextManager[sqlalchemy.Connection]:
    """Return for a block the connection of a caller, which stays open, or a new one of a caller's engine."""
    return nullcontext(bind) if isinstance(bind, sqlalchemy.Connection) else bind.connect()


def _listed(metadata: object) -> list[sqlalchemy.MetaData]:
    listed: list[Any] = [*metadata] if isinstance(metadata, (list, tuple)) else [metadata]
    if not listed or not all(isinstance(each, sqlalchemy.MetaData) for each in listed):
        raise InvalidInputError("metadata must be that of the service's models, as in Base.metadata", field="metadata")
    return listed


def _options(
    context: ModuleType, metadata: list[sqlalchemy.MetaData], include_object: IncludeObject | None
) -> dict[str, Any]:
    """Return the options of `context.configure` for all kinds of connections."""
    modelled = {(table.schema, table.name) for each in metadata for table in each.tables.values()}
    schemas = {None, *(schema for schema, _ in modelled)}

    @functools.cache
    def partitions() -> set[tuple[str | None, str]]:
        return {(schema, name) for schema, name in context.get_bind().exec_driver_sql(_PARTITIONS)} - modelled

    def includes_name(name: str | None, kind: str, parents: Mapping[str, str | None]) -> bool:
        """Leave out the schemas of others, and partitions, which belong to their table."""
        if kind == "schema":
            return name in schemas
        return kind != "table" or (parents["schema_name"], name) not in partitions()

    return {
        "include_object": include_object,
        "include_name": includes_name,
        "include_schemas": len(schemas) > 1,
        "transaction_per_migration": True,
    }


def _run_on_server(context: ModuleType, run: _Run) -> None:
    """Run on the database that Alembic's configuration names, or the settings."""
    url = hidden(context.config.attributes.get("url")) or _written_url(context.config)
    with opened(None if not url or url.startswith(_PLACEHOLDER) else url) as server:
        require_session(server)
        if server.embedded is not None:
            with _set_aside(context):
                deploy.ensure(server)
        _migrate(server, run)


def _written_url(config: Any) -> str | None:
    """Return the URL of alembic.ini, in which a % need not be doubled."""
    with suppress(InterpolationError):  # whose message has the URL
        return hidden(config.get_main_option("sqlalchemy.url"))
    return hidden(config.file_config.get(config.config_ini_section, "sqlalchemy.url", raw=True))


@contextmanager
def _set_aside(context: ModuleType) -> Generator[None]:
    """Leave the service's environment for a block in which ours runs, since Alembic has only one in each process."""
    context.configure(dialect_name="postgresql")
    environment = context.get_context().environment_context
    environment.__exit__()
    try:
        yield
    finally:
        environment.__enter__()


def _migrate(server: Server, run: _Run) -> None:
    """Run with the care of our own migrations."""
    engine = migrator.create_engine(server.connect)
    partly = PartlyCommitted(engine)
    with migrator.migration_lock(server.connect) as check_lock:

        def applied() -> None:
            check_lock()
            partly.applied = True

        try:
            migrator.run(engine, lambda connection: run(connection, applied))
        except sqlalchemy.exc.DBAPIError as error:
            translated = translate(error)
            if isinstance(translated, StorageTimeoutError):
                raise translated from error
            raise  # whoever wrote the migration needs to see its statement


def _run(
    context: ModuleType,
    options: dict[str, Any],
    names: list[str],
    connection: sqlalchemy.Connection,
    check_lock: Callable[[], object],
) -> None:
    """Run on a connection, and after each revision let roles keep what they need."""
    in_transaction = connection.in_transaction()
    keep = keeping.on_service_tables(connection, names)
    if not in_transaction:
        connection.rollback()

    def applied(**_: Any) -> None:
        check_lock()
        keep()

    context.configure(connection=connection, on_version_apply=applied, **options)
    with context.begin_transaction():
        context.run_migrations()


def _run_in(callers: sqlalchemy.Engine | sqlalchemy.Connection, run: _Run) -> None:
    """Run on the connection of a caller; in its transaction, if there is one, after those of others that migrate."""
    with connection_of(callers) as connection:
        if connection.in_transaction():
            migrator.lock_for_transaction(connection)
        run(connection, lambda: None)
