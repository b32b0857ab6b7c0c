"""The semaphore that limits how many connections are in use concurrently."""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager

from mesh_storage.aio._concurrency.primitives import AsyncWakeup


class AsyncFairSemaphore:
    """A fair semaphore that grants slots in first-come first-served order.

    The standard library's semaphore lets the releasing thread reacquire a slot ahead of waiting threads. With more
    threads than slots, some threads would starve until they time out. The standard semaphore also uses a lock, so a
    signal handler or finalizer could deadlock with the thread that it interrupted. In this class, every step is an
    atomic deque operation.
    """

    def __init__(self, number: int) -> None:
        self._free = deque[None]([None] * number)
        self._waiting = deque[AsyncWakeup]()

    def has_free_slot(self) -> bool:
        return bool(self._free) and not self._waiting

    def try_acquire(self) -> bool:
        """Acquire a slot if one is free and no other caller is waiting. Return whether a slot was acquired."""
        if self._waiting:
            return False
        try:
            self._free.pop()
        except IndexError:
            return False
        return True

    def acquire_free(self, *, keep: int) -> int:
        """Acquire all but `keep` of the free slots, and return how many were acquired."""
        return sum(self.try_acquire() for _ in range(len(self._free) - keep))

    async def acquire(self, timeout: float, *, is_first: bool = False) -> bool:
        """Wait up to `timeout` seconds for a slot, and return whether a slot was acquired.

        `is_first` is for a caller that had its turn, but could not use it.
        """
        if self.try_acquire():
            return True
        turn = AsyncWakeup()
        queued = False
        try:
            (self._waiting.appendleft if is_first else self._waiting.append)(turn)
            queued = True
            self._hand_over()  # A slot may have been released since `try_acquire` failed.
            if await turn.wait(timeout):
                return True
        except BaseException:  # This handles KeyboardInterrupt and task cancellation.
            if not self._withdraw(turn) and queued:
                self.release()
            raise
        return not self._withdraw(turn)

    @asynccontextmanager
    async def hold(self, timeout: float, create_error: Callable[[], Exception]) -> AsyncGenerator[None]:
        """Hold a slot during the block, or raise an error if none becomes free within `timeout` seconds."""
        if not await self.acquire(timeout):
            raise create_error()
        try:
            yield
        finally:
            self.release()

    def release(self) -> None:
        """Release a slot, and pass it to the first waiter if there is any."""
        self._free.append(None)
        if self._waiting:
            self._hand_over()

    def _hand_over(self) -> None:
        while self._free and self._waiting:
            try:
                self._free.pop()
            except IndexError:  # Another thread took the free slot first.
                continue
            try:
                turn = self._waiting.popleft()
            except IndexError:  # The waiter has timed out.
                self._free.append(None)
            else:
                turn.give()

    def _withdraw(self, turn: AsyncWakeup) -> bool:
        """Leave the wait queue. Return False if a slot was already assigned to this waiter."""
        try:
            self._waiting.remove(turn)
        except ValueError:
            return False
        return True
