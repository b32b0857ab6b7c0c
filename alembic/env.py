"""The library's Alembic environment. It connects using the mesh_storage settings and runs one migration at a time."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from logging.config import fileConfig
from typing import Any

import sqlalchemy
import sqlalchemy.exc
from alembic import context as shared_context
from alembic.runtime.migration import MigrationContext
from alembic.util import CommandError
from sqlalchemy.dialects.postgresql import DOMAIN

from mesh_storage import schema
from mesh_storage._adapters.alembic import get_command, get_options
from mesh_storage._adapters.alembic_lock import claim_environment
from mesh_storage.errors import ConfigurationError, ConflictError, MeshStorageError
from mesh_storage.models import Base, alembic_hooks, table_names
from mesh_storage.schema import deploy, table_lookup
from mesh_storage.schema.migrations import compatibility, database_choice, legacy_preflight, runner
from mesh_storage.schema.migrations.app_env import OFFLINE, short_errors
from mesh_storage.schema.migrations.caller_connection import atomic, connection_of, query_value
from mesh_storage.schema.privileges import api_roles, auto_grant
from mesh_storage.schema.sql_helpers import is_autocommit, is_permission_denied
from mesh_storage.sync._lifecycle.bootstrap import require_session

context = claim_environment(shared_context)
config = context.config
# An application's alembic.ini may have no logging section, if the application configures logging itself.
if config.config_file_name is not None and config.file_config.has_section("loggers"):
    fileConfig(config.config_file_name, disable_existing_loggers=False)


NOT_REFLECTED = {
    index.name for table in Base.metadata.tables.values() for index in table.indexes if index.info.get("not_reflected")
}
MODELLED = table_names.SINCE.keys() & Base.metadata.tables.keys()
"""The library tables that have a model. `Base.metadata` may also contain application models."""
TIMES = "0003"
CHECKS = "0004"
VALIDATED = "0005"
STALE = "0006"
INDEXES = "0007"
"""The IDs of five revisions. In order, these revisions change the timestamp types, add the check constraints, validate
the constraints, add the table for stale log entries, and add indexes."""


def include_object(item: Any, name: str | None, kind: str, reflected: bool, compare_to: Any) -> bool:  # noqa: FBT001 - Alembic's signature
    """Limit autogenerate to the library tables, and exclude user-defined objects on those tables."""
    if kind == "table":
        return name in MODELLED and item.schema is None
    if kind == "index" and name in NOT_REFLECTED:
        return False
    # Alembic fails to compare identity columns when `compare_server_default` is set.
    if kind == "column" and item.identity is not None:
        return False
    return not reflected or compare_to is not None


def compare_type(_context: Any, _column: Any, _metadata_column: Any, inspected: Any, _metadata: Any) -> bool | None:
    """Treat the legacy Go service's `ulid` domain as equal to text."""
    return False if isinstance(inspected, DOMAIN) and inspected.name == "ulid" else None


def compare_server_default(
    _context: Any, _column: Any, _metadata_column: Any, inspected: str | None, *_: Any
) -> bool | None:
    """Ignore the legacy Go service's `generate_ulid()` default on ID columns."""
    return False if inspected is not None and "generate_ulid(" in inspected else None


def keep_releases(*, ctx: MigrationContext, heads: set[str], **_: Any) -> None:
    """Record the oldest compatible release, and close new objects, in the revision's transaction."""
    for statement in compatibility.write_oldest_release(max(heads, default=None)):
        ctx.execute(statement)
    ctx.execute(api_roles.close_new_objects_sql())


OPTIONS: dict[str, Any] = {
    alembic_hooks.LIBRARY_ENVIRONMENT: True,
    "target_metadata": Base.metadata,
    "version_table": table_names.REVISION_TABLE,
    "on_version_apply": keep_releases,
    "transaction_per_migration": True,
    "include_object": include_object,
    "compare_type": compare_type,
    "compare_server_default": compare_server_default,
}


def changes_revision() -> bool:
    """Return whether the command changes the revision: upgrade, downgrade or stamp."""
    return "destination_rev" in get_options(context.get_context())


def upgrades() -> bool:
    return changes_revision() and get_command(context.get_context()) not in {"downgrade", "stamp", "do_stamp"}


def is_of_newer_release(location: table_lookup.Location) -> bool:
    """Return whether the schema is at a revision newer than this release's head, so there is nothing to upgrade.

    A newer schema raises `SchemaMismatchError` if it is not compatible with this release, or if the Alembic command is
    not `upgrade`.
    """
    if location.revision in (None, *schema.revisions()):
        return False
    schema.check(location.revision, location.oldest_release if upgrades() else None)
    return True


def begin(revision: str | None) -> None:
    """Write the database's revision to Alembic's version table, which an older release may not have updated."""
    for statement in compatibility.write_revision(revision):
        context.execute(statement)
    context.execute(api_roles.close_new_objects_sql())


def commit(connection: sqlalchemy.Connection) -> None:
    """Commit, unless the transaction belongs to the caller."""
    if not get_options(context.get_context()).get("in_callers_transaction"):
        connection.commit()


def check_before_upgrade(connection: sqlalchemy.Connection) -> None:
    """Check for problems that would make an upgrade fail partway, before anything is changed."""
    if not upgrades():
        return
    location = table_lookup.locate(connection)
    if table_lookup.is_schema_distributed(connection, location.namespace):
        raise ConfigurationError(table_lookup.describe_distributed_schema(location.namespace))
    current = location.revision or ""
    new_tables = ["mesh_consensus_log_stale"] if current < STALE else []  # The preflight check reports these.
    if collisions := table_lookup.describe_collisions(connection, location, ignored=new_tables):
        raise ConflictError(collisions)
    if current < INDEXES:
        revision = context.script.get_revision
        indexes = revision(INDEXES).module
        legacy_preflight.check(
            connection,
            revision("0001").module.TABLES,
            revision(CHECKS).module.CHECKS if current < VALIDATED else {},
            {name: (*index, name == indexes.KEY) for name, index in indexes.INDEXES.items()},
            new_tables=new_tables,
            shape=not current,
            times=current < TIMES,
        )
    commit(connection)


def begin_online(connection: sqlalchemy.Connection, location: table_lookup.Location) -> None:
    """Set Alembic's starting revision.

    After an interrupted downgrade, an upgrade reapplies the partly reverted revision.
    """
    revision = location.revision
    if revision and upgrades() and connection.exec_driver_sql(compatibility.HALF_REVERTED).scalar():
        revision = compatibility.module(revision).down_revision
        begin(revision)
        for statement in (*compatibility.write_oldest_release(revision), compatibility.REVERTED):
            context.execute(statement)
        commit(connection)
    check_before_upgrade(connection)
    compatibility.rename_version_table(connection, location)
    begin(revision)
    if not upgrades():
        context.execute(compatibility.REVERTING)
    commit(connection)


def run_offline() -> None:
    context.configure(**OFFLINE, **OPTIONS)
    # In offline mode, the starting revision comes from the command line.
    for revision in context.get_context().get_current_heads():
        context.execute("BEGIN")
        begin(revision)
        context.execute("COMMIT")
    with context.begin_transaction():
        context.run_migrations()


def run_online(connect: dict[str, Any]) -> None:
    """Run the migrations. A revision that hits the lock timeout is rolled back and retried, so traffic can proceed."""
    is_silent = context.config.attributes.get("is_silent", False)
    with runner.migration_lock(connect) as check_lock:
        runner.run(
            runner.create_engine(connect), lambda connection: migrate(connection, check_lock), is_silent=is_silent
        )


def migrate(connection: sqlalchemy.Connection, check_lock: Callable[[], object]) -> None:
    callbacks = (keep_releases, lambda **_: check_lock(), lambda **_: grant_new())
    options = OPTIONS | {"connection": connection, "on_version_apply": callbacks}
    context.configure(**options)
    location = runner.enter_schema(connection)
    if changes_revision():
        runner.reject_prepared_transactions(connection, location.tables.values())
        if is_of_newer_release(location):
            return
        begin_online(connection, location)
    elif location.revision == location.oldest_release and location.version_table and not location.shared:
        context.configure(**options | {"version_table": location.version_table})
    grant_new = auto_grant.granter_for_library_tables(connection)
    connection.rollback()
    try:
        with context.begin_transaction():
            context.run_migrations()
    except sqlalchemy.exc.IntegrityError:
        # A service inserted an invalid row after the preflight check. Run the check again to report that row.
        connection.rollback()
        check_before_upgrade(connection)
        raise
    if changes_revision() and not upgrades():
        context.execute(compatibility.REVERTED)
        compatibility.restore_former_name(connection)


def upgrade_locked(connection: sqlalchemy.Connection, after_revision: Callable[[], object]) -> None:
    """Upgrade the library's schema on behalf of an application's Alembic environment.

    The application's environment holds the migration lock, and retries the upgrade after a lock timeout.
    """
    if not connection.in_transaction():
        migrate(connection, after_revision)
        return
    callbacks = (keep_releases, lambda **_: after_revision(), lambda **_: grant_new())
    context.configure(
        in_callers_transaction=True, **OPTIONS | {"connection": connection, "on_version_apply": callbacks}
    )
    begin_online(connection, runner.enter_schema(connection, is_local=True))
    grant_new = auto_grant.granter_for_library_tables(connection)
    context.run_migrations()


def hiding_new_tables(connection: sqlalchemy.Connection) -> AbstractContextManager[object]:
    """Return a transaction if autocommit mode would show a new table to API roles before it is closed to them."""
    is_needed = is_autocommit(connection) and query_value(connection, f"SELECT {api_roles.MAY_EXIST}")
    return atomic(connection) if is_needed else nullcontext()


def run_in(bind: sqlalchemy.Engine | sqlalchemy.Connection) -> None:
    """Run the migrations on a connection supplied by a test or a restore.

    The caller must ensure that no other process is migrating the database.
    """
    with connection_of(bind) as connection, hiding_new_tables(connection):
        in_transaction = connection.in_transaction()
        options = OPTIONS | {"connection": connection, "on_version_apply": (keep_releases, lambda **_: grant_new())}
        context.configure(in_callers_transaction=in_transaction, **options)
        if changes_revision():
            begin(schema.current(connection))
        grant_new = auto_grant.granter_for_library_tables(connection)
        if not in_transaction:
            connection.commit()
        with context.begin_transaction():
            context.run_migrations()


with short_errors(config):
    deploy.check_revision_files()
if context.is_offline_mode():
    run_offline()
elif (connect_arguments := config.attributes.get("connect")) is not None:
    run_online(connect_arguments)
elif (locked := config.attributes.get("locked_connection")) is not None:
    upgrade_locked(locked, config.attributes["after_revision"])
elif (callers := config.attributes.get("connection")) is not None:
    run_in(callers)
else:
    try:
        with database_choice.opened(config) as server:
            require_session(server)
            run_online(server.connect)
    except MeshStorageError as error:  # Report the error to the operator without a traceback.
        raise CommandError(str(error)) from error
    except sqlalchemy.exc.DBAPIError as error:
        if not is_permission_denied(error):
            raise
        raise CommandError(str(deploy.migration_error(error))) from error
