"""The dependency that gives a request a unit of work."""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import AsyncExitStack, ExitStack
from dataclasses import dataclass
from functools import partial
from typing import Any, TypedDict, Unpack
from weakref import WeakKeyDictionary

import anyio
from anyio import to_thread
from anyio.lowlevel import RunVar
from fastapi import params
from fastapi.requests import HTTPConnection

from mesh_storage._postgres.transaction.options import Durability, Isolation
from mesh_storage._util.arguments import Duration
from mesh_storage.fastapi._storages import Storage, get_pool, get_storage
from mesh_storage.sync.storage import MeshStorage


class Options(TypedDict, total=False):
    """The arguments of `begin` that can be the same for all requests."""

    read_only: bool
    isolation: Isolation | None
    durability: Durability
    timeout: Duration | None
    replica: bool
    max_lag: Duration | None
    position: bool


def unit_of_work(storage: Storage | None = None, **options: Unpack[Options]) -> Any:
    """Return a dependency for `Annotated[UnitOfWork, ...]` or `Annotated[AsyncUnitOfWork, ...]`.

    The unit of work is committed before the response is sent, or rolled back if the handler raises. In one request, all
    dependencies with the same storage and options share it. With a sync storage, surplus requests wait in the event
    loop instead of in threads.

    Args:
        storage: A sync or async storage, which may be lazy. By default, the one that `get_storage` returns.
        options: `read_only`, `isolation`, `durability`, `timeout`, `replica`, `max_lag` and `position`, as for `begin`.

    Raises:
        InvalidInputError: `storage` is not a storage, or an option is invalid.
    """
    if storage is not None:
        get_pool(storage)
        storage.begin(**options)  # This validates the options, and does not connect.
    opener = _Opener(storage, tuple(sorted(options.items())))
    plain = params.Depends(opener, scope="function")  # With the default scope, the response would precede the commit.

    class Dependency(params.Depends):
        async def __call__(self, uow: Any = plain) -> Any:
            """Keep the scope if the application wraps this object in `Depends`, as it would wrap a function."""
            return uow

    return Dependency(opener, scope="function")


@dataclass(frozen=True)
class _Opener:
    """Opens a unit of work. FastAPI calls only one of several equal dependencies in a request."""

    storage: Storage | None
    options: tuple[tuple[str, Any], ...]

    async def __call__(self, connection: HTTPConnection) -> AsyncGenerator[object]:
        storage = self.storage or await get_storage(connection)
        if not isinstance(storage, MeshStorage):
            async with storage.begin(**dict(self.options)) as uow:
                yield uow
            return
        block = ExitStack()
        leave: Callable[..., bool | None] = block.__exit__
        async with AsyncExitStack() as stack:
            admitted = connection.scope.setdefault("mesh_storage.admitted", [])
            if storage not in admitted:  # A request that held one slot could wait forever for a second.
                await stack.enter_async_context(_Admission.get(storage))
                admitted.append(storage)
            stack.push_async_exit(partial(_finish, leave))
            yield await _finish(block.enter_context, storage.begin(**dict(self.options)))


async def _finish[*Ts, T](function: Callable[[*Ts], T], *args: *Ts) -> T:
    """Call a function in a thread, without waiting for a free one, and delay a cancellation until it has returned."""
    call = asyncio.ensure_future(to_thread.run_sync(function, *args, limiter=anyio.CapacityLimiter(1)))
    with anyio.CancelScope(shield=True):
        try:
            await asyncio.wait([call])
        except asyncio.CancelledError:  # The shield does not hold against `Task.cancel`.
            await asyncio.wait([call])
            raise
    return call.result()


class _Admission:
    """Limits the requests that have a unit of work of one sync storage.

    If all threads waited for connections, the requests that hold those connections would find no thread in which to
    finish. One thread and one connection stay free, so that a direct call or a second unit of work can always proceed.
    """

    _by_storage = RunVar[WeakKeyDictionary[MeshStorage, "_Admission"]]("mesh_storage admissions")

    def __init__(self, pool: Any) -> None:
        self._pool = pool
        threads = to_thread.current_default_thread_limiter().total_tokens
        self._slots = anyio.Semaphore(max(1, int(min(pool.size, threads)) - 1), fast_acquire=True)
        self._finished = 0

    @classmethod
    def get(cls, storage: MeshStorage) -> _Admission:
        """Return the storage's limit in the running event loop."""
        admissions = cls._by_storage.get(WeakKeyDictionary[MeshStorage, _Admission]())
        cls._by_storage.set(admissions)
        if storage not in admissions:
            admissions[storage] = cls(get_pool(storage))
        return admissions[storage]

    async def __aenter__(self) -> None:
        finished = None
        while finished != self._finished:  # A long queue is no reason to fail while it moves.
            finished = self._finished
            with anyio.move_on_after(self._pool.timeout):
                return await self._slots.acquire()
        raise self._pool.timeout_error(None)

    async def __aexit__(self, *_: object) -> None:
        self._finished += 1
        self._slots.release()
