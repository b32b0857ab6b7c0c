"""Limit the connections in use.

The limit falls while the server refuses more connections or the password provider fails. It rises briefly if web
requests would otherwise wait for each other.
"""

import asyncio
import threading
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import NamedTuple

from mesh_storage._postgres.error_translation import TOO_MANY_CONNECTIONS
from mesh_storage._util.clock import now
from mesh_storage.aio._concurrency.primitives import AsyncWakeup, start, wait_for_event
from mesh_storage.errors import MeshStorageError

_INTERVAL_S = 0.25
"""Seconds between attempts to grow again, and between closing spare connections."""
_INTERVALS = 240
"""The number of intervals after a refusal during which the pool keeps no spare connections."""
_RESERVED_UNITS = 2
_STUCK_S = 0.5
_STALL_S = 0.05
"""Seconds without a released slot after which a waiting caller asks whether it has an alternative."""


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
        self._last_turn: AsyncWakeup | None = None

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

    async def acquire(
        self, timeout: float, *, is_first: bool = False, take_alternative: Callable[[], bool] | None = None
    ) -> bool:
        """Wait up to `timeout` seconds for a slot, and return whether a slot was acquired.

        `is_first` is for a caller that had its turn, but could not use it. While the queue does not move,
        `take_alternative` is called repeatedly, and ends the wait by returning True.
        """
        if self.try_acquire():
            return True
        turn = AsyncWakeup()
        queued = False
        try:
            if is_first:
                self._waiting.appendleft(turn)
            else:
                self._waiting.append(turn)
            queued = True
            self._hand_over()  # A slot may have been released since `try_acquire` failed.
            if take_alternative is not None:
                await self._wait_while_moving(turn, now() + timeout, take_alternative)
            elif await turn.wait(timeout):
                return True
        except BaseException:  # This handles KeyboardInterrupt and task cancellation.
            if not self._withdraw(turn) and queued:
                self.release()
            raise
        return not self._withdraw(turn)

    async def _wait_while_moving(self, turn: AsyncWakeup, end: float, take_alternative: Callable[[], bool]) -> None:
        while (remaining := end - now()) > 0:
            last_turn = self._last_turn
            if await turn.wait(min(remaining, _STALL_S)) or (self._last_turn is last_turn and take_alternative()):
                return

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
                self._last_turn = turn
                turn.give()

    def _withdraw(self, turn: AsyncWakeup) -> bool:
        """Leave the wait queue. Return False if a slot was already assigned to this waiter."""
        try:
            self._waiting.remove(turn)
        except ValueError:
            return False
        return True


class _Loan(NamedTuple):
    request: object
    """The request that needs the connection, or None for a batch, which may contain the calls of any request."""
    is_unit: bool
    began_at: float


class AsyncReserve:
    """The connections that may be opened outside the pool, so that the web requests which hold the others can finish.

    Requests leave one connection of the pool free, but a background task or a request's second unit of work may take
    it. The requests would then wait for each other until `pool_timeout`. The reserve serves the further units of work
    of one request at a time, and one direct call at a time.
    """

    def __init__(self) -> None:
        self._requests = set[object]()
        self._loans: dict[object, _Loan] = {}
        """The loan of each ticket or open connection."""
        self._lock = threading.RLock()

    def add_request(self, request: object) -> None:
        """Record that a request holds a connection."""
        self._requests.add(request)

    def remove_request(self, request: object) -> None:
        self._requests.discard(request)

    def take(self, ticket: object, request: object, *, is_unit: bool) -> bool:
        """Return whether a request, or a batch if that is None, may open a connection now."""
        if not self._requests or (request is not None and request not in self._requests):
            return False
        with self._lock:
            loans = [loan for loan in self._loans.copy().values() if loan.is_unit == is_unit]
            own = [loan for loan in loans if loan.request is request]
            if is_unit:
                is_free = len(own) == len(loans) and len(own) < _RESERVED_UNITS
            else:  # A call that does not end may be waiting for a row that another waiting request has locked.
                is_free = not own and all(now() - loan.began_at > _STUCK_S for loan in loans)
            if is_free:
                self._loans[ticket] = _Loan(request, is_unit, now())
            return is_free

    def is_held_by(self, ticket: object) -> bool:
        return ticket in self._loans

    def pass_on(self, ticket: object, connection: object) -> None:
        """Let the loan last until its connection is released."""
        with self._lock:
            if ticket in self._loans:
                self._loans[connection] = self._loans.pop(ticket)

    def give_back(self, holder: object) -> None:
        self._loans.pop(holder, None)


class AsyncConnectionLimit:
    """Makes callers wait for a pool's existing connections, and leaves the unused ones to other clients.

    It withholds the slots for which the server has no connection. They return one at a time, because a full server
    spends as much work on a refusal as on a login.
    """

    def __init__(self, semaphore: AsyncFairSemaphore, discard_spare: Callable[[], Awaitable[None]]) -> None:
        self._semaphore = semaphore
        self._discard_spare = discard_spare
        self._withheld = deque[None]()
        self._grown_at = 0.0
        self._closed = asyncio.Event()
        self.refusal: MeshStorageError | None = None
        """The server's latest refusal, if it is recent."""

    def withhold(self, refusal: MeshStorageError, slots: int) -> None:
        """Keep slots that the caller has acquired, until `_recover` returns them one at a time."""
        self._withheld.extend([None] * slots)
        self.refusal = refusal
        start(self._semaphore, self._recover, refusal)

    def grow(self) -> None:
        """Let the pool try one more connection."""
        with suppress(IndexError):
            self._withheld.pop()
            self._semaphore.release()

    def close(self) -> None:
        self._closed.set()

    async def _recover(self, refusal: MeshStorageError) -> None:
        for _ in range(_INTERVALS):
            if await wait_for_event(self._closed, _INTERVAL_S):
                return
            if now() - self._grown_at > _INTERVAL_S / 2:  # Simultaneous refusals count as one.
                self._grown_at = now()
                self.grow()
                if refusal.sqlstate == TOO_MANY_CONNECTIONS:
                    await self._discard_spare()
            if self.refusal is not refusal:  # A later refusal has started its own recovery.
                return
        self.refusal = None
        for _ in range(len(self._withheld)):
            self.grow()
