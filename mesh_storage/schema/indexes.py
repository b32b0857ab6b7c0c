"""Detect and rebuild the library's indexes that are missing or invalid. Forced query plans depend on them."""

from __future__ import annotations

from sqlalchemy import Index
from sqlalchemy.dialects import postgresql
from sqlalchemy.schema import CreateIndex

from mesh_storage.models.inspection import LIBRARY_OBJECTS
from mesh_storage.schema.sql_helpers import Driver, execute, literals, quoted

_INDEXES = {str(item.name): item for item in LIBRARY_OBJECTS if isinstance(item, Index)}
MISSING_INDEXES = f"""
    ARRAY(
        SELECT name FROM unnest(ARRAY[{literals(*_INDEXES)}]) AS name
        WHERE NOT EXISTS (SELECT FROM pg_index WHERE indexrelid = to_regclass(name) AND indisvalid)
        ORDER BY name COLLATE "C"
    )
"""
"""An SQL expression that lists the names of those indexes."""


def rebuild_indexes(connection: Driver, name: str) -> None:
    """Create an index without blocking writes, in place of the remains of an interrupted attempt."""
    create = str(CreateIndex(_INDEXES[name]).compile(dialect=postgresql.dialect()))  # type: ignore[no-untyped-call]
    execute(connection, f"DROP INDEX CONCURRENTLY IF EXISTS {quoted(name)}")
    execute(connection, create.replace(" INDEX ", " INDEX CONCURRENTLY ", 1))
