"""Blocking connections, and engines that make them."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

import psycopg
import sqlalchemy
from sqlalchemy import event

from mesh_storage.errors import connection_refused
from mesh_storage.postgres.connect.engine_options import engine_arguments
from mesh_storage.sync.postgres.deadline_connection import DeadlineConnection


def connect(arguments: Mapping[str, Any]) -> DeadlineConnection:
    """Open a connection outside the pool, in autocommit mode.

    Raises:
        UnavailableError: The server cannot be reached, or rejects the connection.
    """
    try:
        connection = DeadlineConnection.open(arguments)
    except psycopg.Error as error:
        refused, cause = connection_refused(error)
    else:
        connection.autocommit = True
        connection.deadline = None  # it is connected
        return connection
    raise refused from cause


def create_engine(connect: dict[str, Any], kind: type[DeadlineConnection] = DeadlineConnection) -> sqlalchemy.Engine:
    """Create an engine that makes connections of a kind, with one time limit for all hosts together."""
    engine = sqlalchemy.create_engine(**engine_arguments(connect), creator=partial(kind.open, connect))

    @event.listens_for(engine, "connect")  # after SQLAlchemy's first statements
    def lift(connection: Any, _entry: Any) -> None:
        connection.deadline = None

    return engine
