"""In a distributed database, delete the state under a shared node name as the role that gives up the name.

Citus opens one worker connection per role, and rejects a transaction that writes to one shard through two connections.
The trigger function of `nodes` runs as its owner, so it conflicted with the application's writes of node states.
"""

from mesh_storage.schema.migrations import ops

revision = "0031"
down_revision = "0030"
oldest_release = "0028"


def upgrade() -> None:
    """Replace the trigger function of `nodes`, and add a second trigger if the database is distributed."""
    _run("upgrade")


def downgrade() -> None:
    """Restore the previous trigger function, and drop the second trigger."""
    _run("downgrade")
    ops.run_frozen("0030", "upgrade")


def _run(part: str) -> None:
    if ops.is_distributed():
        ops.lock("nodes")
    ops.set_short_lock_timeout()
    ops.run_frozen(revision, part)
