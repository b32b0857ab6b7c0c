"""The `savepoint()` blocks that are open in a transaction. `aio/_session/savepoint.py` sends their SQL."""

from collections.abc import Callable
from typing import Any

from mesh_storage.errors import MeshStorageError


class OpenSavepoints:
    """The savepoints that the server has created for one transaction."""

    # These defaults are class attributes, because every call creates an instance.
    depth = 0
    on_bind: Callable[[Any], None] | None = None
    """A function that receives each session that asks for the connection, and may move the innermost savepoint."""

    def enter(self, on_bind: Callable[[Any], None] | None) -> None:
        self.depth += 1
        self.on_bind = on_bind

    def pin(self) -> None:
        """Keep `on_bind` from moving the innermost savepoint."""
        self.on_bind = None

    def leave(self, depth: int) -> None:
        """Keep only this number of savepoints."""
        self.depth = min(self.depth, depth)
        self.on_bind = None

    def check_none_open(self) -> None:
        """Raise `MeshStorageError` if a savepoint is open, because the transaction cannot end inside a savepoint."""
        if self.depth:
            raise MeshStorageError(
                "a unit of work cannot be committed or rolled back inside a savepoint() block; leave the block first"
            )
