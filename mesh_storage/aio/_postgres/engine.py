"""The SQLAlchemy engine that opens connections for the async API."""

from functools import partial
from typing import Any

import sqlalchemy.ext.asyncio

from mesh_storage._postgres.connect.engine_options import engine_arguments
from mesh_storage.aio._postgres.deadline_connection import AsyncDeadlineConnection


def create_engine(connect: dict[str, Any], kind: type[AsyncDeadlineConnection]) -> sqlalchemy.Engine:
    """Create an engine that opens connections of class `kind`. Use the engine through `call_sqlalchemy`."""
    # The function is looked up at call time, because tracing libraries patch it.
    create = sqlalchemy.ext.asyncio.create_async_engine
    return create(**engine_arguments(connect), async_creator=partial(kind.open, connect)).sync_engine
