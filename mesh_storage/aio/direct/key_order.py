"""Run the direct calls that write the same key one at a time, in arrival order."""

from __future__ import annotations

from collections.abc import Hashable

from mesh_storage.aio.concurrency import AsyncTurn
from mesh_storage.aio.direct.call import AsyncCall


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
        else:
            call.turn = AsyncTurn()
            queue.append(call)
        return call.has_key

    def leave(self, call: AsyncCall, *, has_failed: bool = False) -> None:
        """Remove a call from its key's queue, if it is there, and start the next call."""
        queue = self._queues.get(call.key)
        if queue is None:
            return
        if queue == [call]:
            del self._queues[call.key]
            return
        if call in queue:
            queue.remove(call)
        first = queue[0]
        if not first.has_key:
            first.has_key, first.follows_failure = True, has_failed
            first.turn.give()
