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
from mesh_storage.sanitizing import hidden
from mesh_storage.schema import deploy, keeping, migrator, service_tables
from mesh_storage.schema.partly import PartlyCommitted
from mesh_storage.schema.queries import rows
from mesh_storage.sync.server import opened, require_session

IncludeObject: TypeAlias = Callable[[Any, str | None, str, bool, Any], bool]
"""Says whether Alembic compares an object: given that, its name and kind, whether it was reflected, its counterpart."""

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
        environment = _Environment(context, metadata, include_object)
        if context.is_offline_mode():
            environment.run(**OFFLINE)
        elif (callers := config.attributes.get("connection")) is not None:
            environment.run_for_caller(callers)
        else:
            environment.run_on_server()
    except MeshStorageError as error:
        if not on_command_line:
            raise
        from alembic.util import CommandError

        raise CommandError(str(error)) from error  # an operator needs no traceback


def connection_of(bind: sqlalchemy.Engine | sqlalchemy.Connection) -> AbstractContextManager[sqlalchemy.Connection]:
    """Return for a block the connection of a caller, which stays open, or a new one of a caller's engine."""
    return nullcontext(bind) if isinstance(bind, sqlalchemy.Connection) else bind.connect()


class _Environment:
    """Runs the migrations of a service in each of the ways that Alembic may be called."""

    def __init__(self, context: ModuleType, metadata: Any, include_object: IncludeObject | None) -> None:
        listed: list[Any] = [*metadata] if isinstance(metadata, (list, tuple)) else [metadata]
        if not listed or not all(isinstance(each, sqlalchemy.MetaData) for each in listed):
            raise InvalidInputError(
                "metadata must be that of the service's models, as in Base.metadata", field="metadata"
            )
        self._context = context
        self._names = [*service_tables.names_in(*listed)]
        self._modelled = {(table.schema, table.name) for each in listed for table in each.tables.values()}
        self._schemas = {None, *(schema for schema, _ in self._modelled)}
        self._options: dict[str, Any] = {
            "target_metadata": metadata,
            "include_object": include_object,
            "include_name": self._includes_name,
            "include_schemas": len(self._schemas) > 1,
            "transaction_per_migration": True,
        }

    def run(self, **options: Any) -> None:
        self._context.configure(**options, **self._options)
        with self._context.begin_transaction():
            self._context.run_migrations()

    def run_for_caller(self, bind: sqlalchemy.Engine | sqlalchemy.Connection) -> None:
        """Run on the connection of a caller; in its transaction, if it has one, after those of others that migrate."""
        with connection_of(bind) as connection:
            if connection.in_transaction():
                migrator.lock_for_transaction(connection)
            self._run_on(connection)

    def run_on_server(self) -> None:
        """Run with the care of our own migrations, on the database of Alembic's configuration or of the settings."""
        url = hidden(self._context.config.attributes.get("url")) or _written_url(self._context.config)
        with opened(None if not url or url.startswith(_PLACEHOLDER) else url) as server:
            require_session(server)
            if server.embedded is not None:
                with _set_aside(self._context):
                    deploy.ensure(server)
            engine = migrator.create_engine(server.connect)
            partly = PartlyCommitted(engine)
            with migrator.migration_lock(server.connect) as check_lock:
                try:
                    migrator.run(engine, lambda connection: self._run_on(connection, check_lock, partly.note_applied))
                except sqlalchemy.exc.DBAPIError as error:
                    if isinstance(translated := translate(error), StorageTimeoutError):
                        raise translated from error
                    raise  # whoever wrote the migration needs to see its statement

    def _run_on(self, connection: sqlalchemy.Connection, *after_each: Callable[..., object]) -> None:
        """Run on a connection, and after each revision let roles keep what they need."""
        in_transaction = connection.in_transaction()
        keep = keeping.on_service_tables(connection, self._names)
        if not in_transaction:
            connection.rollback()

        def applied(**_: Any) -> None:
            for call in (*after_each, keep):
                call()

        self.run(connection=connection, on_version_apply=applied)

    def _includes_name(self, name: str | None, kind: str, parents: Mapping[str, str | None]) -> bool:
        """Leave out the schemas of others, and partitions, which belong to their table."""
        if kind == "schema":
            return name in self._schemas
        return kind != "table" or (parents["schema_name"], name) not in self._partitions

    @functools.cached_property
    def _partitions(self) -> set[tuple[str | None, str]]:
        return {*rows(self._context.get_bind(), _PARTITIONS)} - self._modelled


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
