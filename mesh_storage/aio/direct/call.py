"""The state of one batchable direct call, which the caller shares with the background task that sends its batch."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Any, Literal

from mesh_storage.aio.concurrency import AsyncTurn
from mesh_storage.batching.operation import Operation
from mesh_storage.errors import MeshStorageError
from mesh_storage.postgres.statement import Row

Outcome = Row | MeshStorageError | Literal["separate", "locked"]
"""What a batch did with a call: the call's row, its error, or the reason why the caller must run the call itself."""


class AsyncCall:
    """One call of a batchable method. The batcher's lock protects `is_sent` and `is_abandoned`."""

    turn: AsyncTurn
    """The signal that the caller is waiting for."""
    outcome: Outcome | None = None
    deadline: float | None = None
    """The time at which the current attempt times out, from `clock.now()`."""
    is_sent = False
    """Whether the call is part of a batch that has left the queue and has not finished."""
    is_abandoned = False
    """Whether the caller stopped waiting while `is_sent` was true."""
    has_key = False
    """Whether all earlier calls with the same ordering key have finished."""
    follows_failure = False
    """Whether the previous call with the same ordering key failed with a timeout or an outage."""

    def __init__(self, method: tuple[str, str], operation: Operation, key: Hashable, item: Any) -> None:
        self.method = method
        """The names of the repository and of the method, for telemetry."""
        self.operation, self.key, self.item = operation, key, item
