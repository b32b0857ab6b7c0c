"""The engine that makes the connections of an event loop."""

from __future__ import annotations

from functools import partial
from typing import Any

import sqlalchemy.ext.asyncio

from mesh_storage.aio.postgres.deadline_connection import AsyncDeadlineConnection
from mesh_storage.postgres.connect.engine_options import engine_arguments


def create_engine(connect: dict[str, Any], kind: type[AsyncDeadlineConnection]) -> sqlalchemy.Engine:
    """Create an engine that makes connections of a kind, to be used through `call_sqlalchemy`."""
    create = sqlalchemy.ext.asyncio.create_async_engine  # looked up now, since tracers replace it
    return create(**engine_arguments(connect), async_creator=partial(kind.open, connect)).sync_engine
