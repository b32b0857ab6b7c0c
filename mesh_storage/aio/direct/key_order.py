"""Run the direct calls that write the same key one at a time, in arrival order."""

from __future__ import annotations

from collections.abc import Hashable

from mesh_storage.aio.concurrency import AsyncTurn
from mesh_storage.aio.direct.call import AsyncCall
from mesh_storage.errors import MeshStorageError


class AsyncKeyOrder:
    """A first-in first-out queue for each key. The caller of a method must hold the batcher's lock.

    Because only the first call of each queue runs, a batch never contains a key twice, and all calls for a locked row
    together use only one connection.
    """

    def __init__(self) -> None:
        self._queues: dict[Hashable, list[AsyncCall]] = {}

    def enter(self, call: AsyncCall) -> bool:
        """Add a call to its key's queue, and return whether the call is first. Any other call waits for its `turn`."""
        queue = self._queues.get(call.key)
        if queue is None:
            self._queues[call.key] = [call]
            call.has_key = True
            return True
        call.turn = AsyncTurn()
        queue.append(call)
        self.advance(call.key)
        return call.has_key

    def advance(self, key: Hashable, failure: MeshStorageError | None = None) -> None:
        """Remove the finished calls from the front of a key's queue, and start the next call.

        A call whose caller is done keeps the key until its batch has finished, because its write may still commit.
        """
        queue = self._queues.get(key)
        if queue is None:
            return
        while queue and queue[0].is_done and not queue[0].is_sent:
            del queue[0]
        if not queue:
            del self._queues[key]
        elif not (first := queue[0]).has_key:
            first.previous_failure, first.has_key = failure, True
            first.turn.give()
