"""The connections that may be in use at once."""

from __future__ import annotations

from collections import deque

from mesh_storage.aio.concurrency import AsyncTurn


class AsyncFairSemaphore:
    """A fair semaphore for the connections in use: slots are acquired in the order of the requests.

    A semaphore of the standard library lets the releasing thread acquire again ahead of waiting ones: with more threads
    than slots, some would wait until they time out. It also holds a lock, on which a signal handler or finalizer would
    deadlock with the thread it interrupted; here every step is an atomic deque operation.
    """

    def __init__(self, number: int) -> None:
        self._free = deque[None]([None] * number)
        self._waiting = deque[AsyncTurn]()

    def try_acquire(self) -> bool:
        """Acquire a slot, if one is free and nobody waits for it; return whether that was so."""
        if self._waiting:
            return False
        try:
            self._free.pop()
        except IndexError:
            return False
        return True

    async def acquire(self, timeout: float) -> bool:
        """Acquire a slot; return whether one became free within so many seconds."""
        turn, queued = AsyncTurn(), False
        try:
            self._waiting.append(turn)
            queued = True
            self._hand_over()  # a slot may have been released in between
            if await turn.wait(timeout):
                return True
        except BaseException:  # KeyboardInterrupt or a cancelled task
            if not self._withdraw(turn) and queued:
                self.release()
            raise
        return not self._withdraw(turn)

    def release(self) -> None:
        """Release a slot to whoever has waited longest."""
        self._free.append(None)
        if self._waiting:
            self._hand_over()

    def _hand_over(self) -> None:
        while self._free and self._waiting:
            try:
                self._free.pop()
            except IndexError:  # another thread was faster
                continue
            try:
                turn = self._waiting.popleft()
            except IndexError:  # the waiter timed out
                self._free.append(None)
            else:
                turn.give()

    def _withdraw(self, turn: AsyncTurn) -> bool:
        """Stop waiting, unless a slot was assigned at the last moment."""
        try:
            self._waiting.remove(turn)
        except ValueError:
            return False
        return True
