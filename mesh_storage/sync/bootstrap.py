"""Opens the server that the settings choose: one at an address, or the bundled one, which is started."""

from __future__ import annotations

import logging
from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import psycopg

from mesh_storage.errors import ConfigurationError
from mesh_storage.postgres.connect import session_settings
from mesh_storage.postgres.connect.conninfo import (
    connect_arguments,
    local_parameters,
    replica_arguments,
    session_arguments,
)
from mesh_storage.postgres.connect.target import Server
from mesh_storage.postgres.connect.url import split_scheme
from mesh_storage.settings import Settings, env_vars, settings_of
from mesh_storage.sync.postgres import engine

if TYPE_CHECKING:  # imported on demand
    from mesh_storage.embedded.server import EmbeddedServer

logger = logging.getLogger("mesh_storage")

_PATIENCE_S = 2.0


def open_server(settings: Settings, *, create: bool = True, space: int = 0) -> Server:
    """Return the server for the settings; start the bundled one if they select it.

    Without `create`, the bundled server creates no database; a temporary one will need `space` bytes.

    Raises:
        ConfigurationError: A setting is invalid, or the extra `embedded` is not installed.
        UnavailableError: The bundled server does not start, or has no data and `create` is off.
    """
    try:
        return _open(settings, create=create, space=space)
    except ConfigurationError as error:
        wrong = error.with_traceback(None)
    # Raise outside the handler: the frames in which a URL was read hold its parts.
    raise wrong


def opened(url: str | None, *, create: bool = True) -> closing[Server]:
    """Return the server of a URL, or else of the settings, for a block."""
    return closing(open_server(settings_of(url), create=create))


def require_session(server: Server) -> None:
    """Raise unless each connection has a dedicated session, as session-level locks and parameters require."""
    if server.local_parameters is not None:
        raise ConfigurationError(
            "invalid setting 'transaction_pooling': migrations, grants, distribution, backup and restore need a "
            "dedicated session; set the URL to the server itself, and transaction_pooling to false"
        )
    with engine.connect(server.connect) as connection:
        check_session(connection, server)


def check_session(connection: psycopg.Connection[Any], server: Server) -> None:
    """Raise if a pooler that we were not told of assigns a session per transaction.

    Only one that ignores our options lets us connect. In session mode, this is all that it does.
    """
    if not server.connect.get("options") or connection.execute(session_settings.OPTIONS_ARRIVED).fetchone() == (True,):
        return
    with suppress(psycopg.OperationalError), engine.connect(server.connect) as other:
        other.response_timeout = _PATIENCE_S  # if each has a session, there may be none left for this one
        backends = [each.execute("SELECT pg_backend_pid()").fetchone() for each in (connection, other, connection)]
        if backends[0] == backends[1] or backends[0] != backends[2]:
            raise ConfigurationError(
                "a pooler assigns a session per transaction, and ignores the options of a connection, so that no "
                "timeout or lock of a session holds: set transaction_pooling to true, or the URL to the server itself"
            )


def _open(settings: Settings, *, create: bool, space: int) -> Server:
    embedded = _open_embedded(settings, create=create, space=space)
    if embedded is None:
        local = local_parameters(settings) if settings.transaction_pooling else None
        replicas, in_order = replica_arguments(settings)
        return Server(
            connect_arguments(settings),
            local_parameters=local,
            replicas=tuple(map(Server, replicas)),
            replicas_in_order=in_order,
        )
    if settings.replica_url is not None:
        embedded.close()
        raise ConfigurationError("invalid setting 'replica_url': the bundled PostgreSQL has no replicas")
    unpooled = settings.model_copy(update={"transaction_pooling": False})
    try:
        connect = {**embedded.connect_arguments, **session_arguments(unpooled, {}, {})}
        _create_database(connect)
    except BaseException:
        embedded.close()
        raise
    return Server(connect, embedded)


def _open_embedded(settings: Settings, *, create: bool, space: int) -> EmbeddedServer | None:
    if settings.url is None and settings.host:
        return None
    scheme, rest = ("embedded", "") if settings.url is None else split_scheme(settings.url.get_secret_value())
    if scheme not in ("memory", "embedded"):
        return None
    from mesh_storage.embedded.server import EmbeddedServer, default_home

    if scheme == "memory":
        if rest not in ("", "//"):
            raise ConfigurationError("invalid setting 'url': nothing may follow memory:; use embedded: with a path")
        return EmbeddedServer.temporary(space=space)
    if settings.url is None and (misnamed := env_vars.misnamed_url(Settings.model_fields, "MESH_STORAGE_")):
        raise ConfigurationError(f"'{misnamed}' has the URL of a server, but is no setting: name it MESH_STORAGE_URL")
    if settings.url is None and create and not (home := default_home()).exists():
        logger.warning(
            "no URL is set: creating a database in %s; set MESH_STORAGE_URL to the URL of a server, or to embedded:",
            home,
            extra={"event": "create", "path": str(home)},
        )
    path = rest.removeprefix("//")
    return EmbeddedServer.open(Path(path) if path else None, create=create)


def _create_database(connect: dict[str, Any]) -> None:
    name = connect["dbname"]
    with engine.connect({**connect, "dbname": "postgres"}) as connection:
        if connection.execute("SELECT FROM pg_database WHERE datname = %s", [name]).fetchone() is None:
            # Another process that shares the server may have created it first.
            connection.execute("SET statement_timeout = 0")  # that of the settings is for units of work
            with suppress(psycopg.errors.DuplicateDatabase, psycopg.errors.UniqueViolation):
                connection.execute(f'CREATE DATABASE "{name}"'.encode())
