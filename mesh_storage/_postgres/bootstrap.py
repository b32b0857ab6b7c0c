"""Determine the database server from the settings, and start the local server if the settings select it."""

from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import psycopg

from mesh_storage._postgres.blocking import engine
from mesh_storage._postgres.connect import session_settings
from mesh_storage._postgres.connect.conninfo import (
    check_precedence,
    connect_arguments,
    local_parameters,
    read_secret,
    replica_arguments,
    session_arguments,
)
from mesh_storage._postgres.connect.target import Server
from mesh_storage._postgres.connect.url import BUNDLED_SCHEMES
from mesh_storage.errors import ConfigurationError
from mesh_storage.settings import Settings, settings_of
from mesh_storage.settings.env_vars import Variables
lazy from mesh_storage._postgres.embedded.server import EmbeddedServer

_PROBE_TIMEOUT_S = 2.0


def open_server(settings: Settings, *, create: bool = True, space: int = 0, major: int | None = None) -> Server:
    """Return the server for the settings, starting the local server if they select it.

    If `create` is False, the local server does not create a database. `space` is the number of bytes that a temporary
    server will need. A temporary server is an installed PostgreSQL of the version `major`, if there is one.

    Raises:
        ConfigurationError: A setting is invalid, or no PostgreSQL is found for the local server.
        UnavailableError: The local server does not start, or it has no data and `create` is False.
    """
    try:
        return _open(settings, create=create, space=space, major=major)
    except ConfigurationError as error:
        config_error = error.with_traceback(None)
    # Raise outside the `except` block, because the original frames contain parts of the URL.
    raise config_error


def opened(url: object, *, create: bool = True) -> closing[Server]:
    """Return a context manager for the server of a URL or of settings. If `url` is None, the environment is read."""
    return closing(open_server(url if isinstance(url, Settings) else settings_of(url), create=create))


def require_session(server: Server) -> None:
    """Raise unless each connection has a dedicated session, as session-level locks and parameters require."""
    if server.local_parameters is not None:
        raise ConfigurationError(
            "invalid setting 'transaction_pooling': migrations, grants, distribution, backup and restore need a "
            "dedicated session; point the URL directly at the server, and set transaction_pooling to false"
        )
    with engine.connect(server.connect) as connection:
        check_session(connection, server)


def check_session(connection: psycopg.Connection[Any], server: Server) -> bool:
    """Return whether the connection options have arrived. Raise if an undeclared pooler is in transaction mode.

    A pooler that is not declared in the settings accepts the connection only if the pooler ignores the startup options.
    A pooler in session mode is allowed, unless it has dropped an option of the user, which may select a tenant.
    """
    if not server.connect.get("options") or connection.execute(session_settings.OPTIONS_ARRIVED).fetchone() == (True,):
        return True
    if requested := session_settings.of_user(server.connect["options"]):
        session_settings.check_applied(requested, connection.execute(session_settings.CURRENT, [[*requested]]))
    connection.rollback()  # A transaction would keep its session.
    with suppress(psycopg.OperationalError), engine.connect(server.connect) as other:
        # In session mode, the pooler may have no server connection left for this second client.
        other.response_timeout = _PROBE_TIMEOUT_S
        clients = (connection, other, connection)
        first, of_other, again = (client.execute("SELECT pg_backend_pid()").fetchone() for client in clients)
        if first == of_other or first != again:
            raise ConfigurationError(
                "a pooler assigns a session per transaction and ignores connection options, so session timeouts and "
                "locks have no effect: set transaction_pooling to true, or point the URL directly at the server"
            )
    return False


def _open(settings: Settings, *, create: bool, space: int, major: int | None) -> Server:
    check_precedence(settings)
    embedded = _open_embedded(settings, create=create, space=space, major=major)
    if embedded is None:
        local = local_parameters(settings) if settings.transaction_pooling else None
        replicas, in_order = replica_arguments(settings)
        return Server(
            connect_arguments(settings),
            local_parameters=local,
            replicas=tuple(Server(replica, is_replica=True) for replica in replicas),
            replicas_in_order=in_order,
        )
    if settings.replica_url is not None:
        embedded.close()
        raise ConfigurationError("invalid setting 'replica_url': the local PostgreSQL has no replicas")
    unpooled = settings.model_copy(update={"transaction_pooling": False})
    try:
        connect = {**embedded.connect_arguments, **session_arguments(unpooled, {}, {})}
        _create_database(connect)
    except BaseException:
        embedded.close()
        raise
    return Server(connect, embedded)


def _open_embedded(settings: Settings, *, create: bool, space: int, major: int | None) -> EmbeddedServer | None:
    if settings.url is None:
        if settings.host:
            return None
        if type(settings) is not Settings:
            Variables(type(settings), {}).check_unread(["url", "host"])
        prefix = settings.model_config.get("env_prefix", "").upper()
        raise ConfigurationError(
            f"no database is configured: pass a URL or a host, or set {prefix}URL "
            "in the environment or .env, for example to postgresql://user@host/mesh, or to embedded: for the local "
            "PostgreSQL"
        )
    url = read_secret(settings.url, "url")
    if not url.startswith(BUNDLED_SCHEMES):
        return None
    scheme, _, rest = url.partition(":")
    if scheme == "memory":
        if rest not in ("", "//"):
            raise ConfigurationError("invalid setting 'url': nothing may follow memory:; use embedded: with a path")
        return EmbeddedServer.temporary(space=space, major=major)
    path = rest.removeprefix("//")
    return EmbeddedServer.open(Path(path) if path else None, create=create)


def _create_database(connect: dict[str, Any]) -> None:
    name = connect["dbname"]
    with engine.connect({**connect, "dbname": "postgres"}) as connection:
        if connection.execute("SELECT FROM pg_database WHERE datname = %s", [name]).fetchone() is None:
            # Another process that shares the server may create the database first.
            connection.execute("SET statement_timeout = 0")  # The configured timeout is meant for units of work.
            with suppress(psycopg.errors.DuplicateDatabase, psycopg.errors.UniqueViolation):
                connection.execute(f'CREATE DATABASE "{name}"'.encode())
