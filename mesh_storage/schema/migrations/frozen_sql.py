"""Read the files in alembic/sql, which hold the functions and triggers as of one revision."""

import re

from mesh_storage.schema.deploy import head, script_location

WORKER_FUNCTIONS = "0032"
"""The revision that creates the functions for batches and polls on Citus."""
SHARD_GUARD = "0036"
"""The revision that creates the guard for direct writes to shards."""
DELIVERY_HINT = "0035"
"""The revision that has the current definition of the function that wakes the long polls of all tenants."""
ATOMIC_COMMIT = ("0038", "commit")
"""The revision and the part that define the function which requests a two-phase commit."""
FORGET_COMMITS = ("0040", "forget")
"""The revision and the part that delete all commit tokens, and make the outcome of earlier commits uncertain."""
_CHANGED_BY = {WORKER_FUNCTIONS: [("0038", "functions"), ATOMIC_COMMIT], SHARD_GUARD: [("0038", "guard")]}
_FUNCTION = re.compile(r"CREATE OR REPLACE FUNCTION (\w+)")
_FIRST_WATCHED = ("mesh", "nodes", "routes", "mesh_state", "mesh_runtime_config", "mesh_routing_table")
_TRIGGER_PARTS = {
    "0010": ("log", *_FIRST_WATCHED),
    "0015": ("functions",),
    "0016": ("functions", *_FIRST_WATCHED, "mesh_changes_epoch", "mesh_changes", "mesh_deliveries"),
    **dict.fromkeys(("0012", "0018", "0021", "0030", "0031"), ("upgrade",)),
    "0035": ("trigger",),
}
"""The parts that define the change log and the triggers. In all later revisions, that part is named `triggers`."""


def read(revision: str, part: str) -> list[str]:
    """Return the statements of one named part of a revision's file."""
    _, *sections = (script_location() / "sql" / f"{revision}.sql").read_text(encoding="utf-8").split("\n-- part: ")
    return [statement for name, _, statement in (section.partition("\n") for section in sections) if name == part]


def read_current(revision: str) -> list[str]:
    """Return the statements that define a revision's functions as the head revision has them."""
    changes = [sql for part in _CHANGED_BY.get(revision, ()) for sql in read(*part)]
    return read(revision, "upgrade") + changes


def read_triggers(revision: str) -> list[str]:
    """Return the statements that create the change log and the triggers, as the migrations up to a revision do."""
    applied = sorted(path.stem for path in (script_location() / "sql").glob("*.sql") if path.stem <= revision)
    return [sql for name in applied for part in _TRIGGER_PARTS.get(name, ("triggers",)) for sql in read(name, part)]


def read_trigger_functions() -> dict[str, str]:
    """Return the newest statement that defines each trigger function, by the function's name."""
    return {found[1]: sql for sql in read_triggers(head()) if (found := _FUNCTION.search(sql))}
