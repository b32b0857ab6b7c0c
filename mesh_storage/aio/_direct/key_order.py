"""Keep the direct calls that write the same key in arrival order."""

from __future__ import annotations

from collections.abc import Hashable
from itertools import islice

from mesh_storage.aio._direct.call import AsyncCall, SharedFailure


class AsyncKeyOrder:
    """A first-in first-out list of calls for each key. The caller of a method must hold the batcher's lock.

    Only the first call of a list is queued or runs separately, so all calls for a locked row use one connection. The
    calls behind it may follow it into its batch.
    """

    def __init__(self) -> None:
        self._queues: dict[Hashable, list[AsyncCall]] = {}

    def calls(self, key: Hashable) -> list[AsyncCall]:
        """Return the unfinished calls for a key."""
        return self._queues.get(key, [])

    def enter(self, call: AsyncCall) -> None:
        """Add a call to its key's list, unless an earlier attempt has done so. Block it if it is not first."""
        queue = self._queues.get(call.key)
        if queue is None:
            self._queues[call.key] = [call]
            call.has_key = call.is_listed = True
        elif not call.has_key:
            if not call.is_listed:
                call.is_listed = True
                queue.append(call)
            call.wait_as("blocked")
            self.advance(call.key)

    def followers(self, first: AsyncCall, limit: int) -> list[AsyncCall]:
        """Return the blocked calls directly behind a call that may share its batch."""
        followers: list[AsyncCall] = []
        for call in islice(self.calls(first.key), 1, 1 + limit):
            if call.state != "blocked" or call.is_done or call.kind is None or call.kind != first.kind:
                break
            followers.append(call)
        return followers

    def leave(self, call: AsyncCall, failure: SharedFailure | None = None) -> None:
        """Remove a call that is done. A sent call keeps its place until its batch ends, because it may still commit."""
        queue = self._queues.get(call.key)
        if queue is not None and call.state != "sent" and call in queue:
            queue.remove(call)
            self.advance(call.key, failure)

    def advance(self, key: Hashable, failure: SharedFailure | None = None) -> None:
        """Pass a key on to its first unfinished call, together with the previous call's failure if that applies."""
        queue = self.calls(key)
        while queue and queue[0].is_done and queue[0].state != "sent":
            del queue[0]
        if not queue:
            self._queues.pop(key, None)
        elif not (first := queue[0]).has_key:
            first.has_key = True
            if first.state == "blocked":
                first.shared_failure = failure if failure and first.waiting_since <= failure.arrived_before else None
                first.finish("unblocked")
