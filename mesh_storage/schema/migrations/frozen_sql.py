"""Read the files in alembic/sql, which hold the functions and triggers as of one revision."""

from __future__ import annotations

from mesh_storage.schema.deploy import script_location

WORKER_FUNCTIONS = "0032"
"""The revision that has the current definitions of the functions that run batches on Citus workers."""
SHARD_GUARD = "0036"
"""The revision that has the current definition of the guard for direct writes to shards."""
DELIVERY_HINT = "0035"
"""The revision that has the current definition of the function that wakes the long polls of all tenants."""


def read(revision: str, part: str) -> list[str]:
    """Return the statements of one named part of a revision's file."""
    _, *sections = (script_location() / "sql" / f"{revision}.sql").read_text(encoding="utf-8").split("\n-- part: ")
    return [statement for name, _, statement in (section.partition("\n") for section in sections) if name == part]


def read_current(revision: str) -> list[str]:
    """Return the statements that define a revision's functions as the head revision has them."""
    return read(revision, "upgrade") + (read("0038", "upgrade") if revision == WORKER_FUNCTIONS else [])
