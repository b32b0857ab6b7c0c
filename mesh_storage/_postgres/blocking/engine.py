"""Blocking connections, and the SQLAlchemy engines that open them."""

from collections.abc import Mapping
from functools import partial
from typing import Any

import psycopg
import sqlalchemy
from sqlalchemy import event

from mesh_storage._postgres.blocking.deadline_connection import DeadlineConnection
from mesh_storage._postgres.connect.engine_options import engine_arguments
from mesh_storage._postgres.connect.target import Server
from mesh_storage._postgres.error_translation import connection_refused

_NOTIFY_TIMEOUT_S = 2.0


def connect(arguments: Mapping[str, Any]) -> DeadlineConnection:
    """Open a connection outside the pool, in autocommit mode.

    Raises:
        UnavailableError: The server cannot be reached, or rejects the connection.
    """
    try:
        connection = DeadlineConnection.open(arguments)
    except psycopg.Error as error:
        failure, cause = connection_refused(error)
    else:
        connection.autocommit = True
        connection.deadline = None  # The connect deadline no longer applies.
        return connection
    raise failure from cause


def connect_for_notifications(server: Server) -> DeadlineConnection:
    """Open the connection of the `notify` setting, which gives up soon on a server that has stopped responding."""
    connection = connect(server.connect)
    connection.response_timeout = _NOTIFY_TIMEOUT_S
    return connection


def create_engine(connect: dict[str, Any], kind: type[DeadlineConnection] = DeadlineConnection) -> sqlalchemy.Engine:
    """Create an engine that opens connections of class `kind`, with one connect timeout shared by all hosts."""
    engine = sqlalchemy.create_engine(**engine_arguments(connect), creator=partial(kind.open, connect))

    # This listener clears the connect deadline after SQLAlchemy's initial queries.
    @event.listens_for(engine, "connect")
    def lift(connection: Any, _entry: Any) -> None:
        connection.deadline = None

    return engine
