"""Opens either API behind the names of the sync one, so that one test body runs over both unchanged."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, AbstractContextManager, contextmanager
from typing import Any, Protocol

import pytest
import uvloop
from pydantic import SecretStr

from mesh_storage import Delivery, MeshStorage, Settings, Telemetry, UnitOfWork
from mesh_storage.aio import AsyncLease, AsyncMeshStorage, AsyncMirror
from mesh_storage.aio.unit_of_work_context import AsyncUnitOfWorkContext
from tests.support import roles
from tests.support.helpers import opened
from tests.support.pgbouncer import pgbouncer

LOOPS: dict[str, Callable[[], asyncio.AbstractEventLoop] | None] = {"asyncio": None, "uvloop": uvloop.new_event_loop}


class Open(Protocol):
    """Opens a storage for a block."""

    def __call__(self, url: str, **settings: Any) -> AbstractContextManager[MeshStorage]:
        """Take the settings beside the URL."""
        ...


class Blocking:
    """Something of the async side for blocking code: what is to be awaited is awaited on a loop in another thread."""

    def __init__(self, wrapped: Any, loop: asyncio.AbstractEventLoop) -> None:
        self._wrapped, self._loop = wrapped, loop

    def __getattr__(self, name: str) -> Any:
        return self._adapt(getattr(self._wrapped, name))

    def run(self, work: Callable[[UnitOfWork], Any], **given: Any) -> Any:
        """Call blocking work in a thread, from where it may wait for the loop in its turn."""
        in_thread = (lambda uow: asyncio.to_thread(work, self._adapt(uow))) if callable(work) else work
        return self._wait(self._wrapped.run(in_thread, **given))

    def consume(self, receiver: str, handle: Callable[[UnitOfWork, Delivery], Any], **given: Any) -> None:
        """Consume with a blocking handler, which runs in a thread."""

        async def handle_in_thread(uow: Any, delivery: Delivery) -> None:
            try:
                await asyncio.to_thread(handle, self._adapt(uow), delivery)
            except Exception as error:
                # The consumer treats the first frame as the handler when it logs `raised_at`. Remove the frames of
                # this adapter and of the thread pool; a bare `raise` does not add the current frame again.
                frames = error.__traceback__
                while frames and frames.tb_frame.f_globals["__name__"].startswith((__name__, "asyncio", "concurrent")):
                    frames = frames.tb_next
                error.__traceback__ = frames
                raise

        self._wait(self._wrapped.consume(receiver, handle_in_thread, **given))

    def _adapt(self, value: Any) -> Any:
        if isinstance(value, (AsyncUnitOfWorkContext, AsyncLease, AsyncMirror)):
            return self._enter(value)
        if type(value).__name__.startswith("Async"):
            return Blocking(value, self._loop)
        if inspect.iscoroutine(value):
            return self._adapt(self._wait(value))
        if inspect.isasyncgen(value):
            return self._iterate(value)
        if isinstance(value, AbstractAsyncContextManager):
            return self._enter(value)
        if callable(value):
            return lambda *args, **kwargs: self._adapt(value(*args, **kwargs))
        return value

    def _wait(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()

    def _iterate(self, items: AsyncGenerator[Any]) -> Generator[Any]:
        async def following() -> Any:
            return await anext(items, self)

        try:
            while (item := self._wait(following())) is not self:
                yield item
        finally:
            # One that a test has left is collected later: in any thread, also in the loop's own or after its end.
            if self._loop.is_running() and asyncio._get_running_loop() is None:
                self._wait(items.aclose())

    @contextmanager
    def _enter(self, manager: AbstractAsyncContextManager[Any]) -> Generator[Any]:
        async def leave(error: BaseException | None) -> bool | None:
            return await manager.__aexit__(type(error) if error else None, error, error and error.__traceback__)

        async def enter() -> Any:
            return await manager.__aenter__()

        made = self._wait(enter())
        if isinstance(made, AsyncMirror):
            entered: Any = BlockingMirror(made, self._loop)
        else:
            entered = Blocking(made, self._loop) if made is manager else self._adapt(made)
        try:
            yield entered
        except BaseException as error:
            if not self._wait(leave(error)):
                raise
        else:
            self._wait(leave(None))


class BlockingMirror(Blocking, Mapping[str, Any]):
    """A mirror, which any thread may read."""

    def __getitem__(self, key: str) -> Any:
        return self._wrapped[key]

    def __iter__(self) -> Iterator[str]:
        return iter(self._wrapped)

    def __len__(self) -> int:
        return len(self._wrapped)

    def items(self) -> Any:
        return self._wrapped.items()

    def values(self) -> Any:
        return self._wrapped.values()


def unwrapped(adapted: Any) -> Any:
    """Return the object of the library itself, of either side."""
    return adapted._wrapped if isinstance(adapted, Blocking) else adapted


@contextmanager
def loop_in_a_thread(factory: Callable[[], asyncio.AbstractEventLoop] | None) -> Generator[asyncio.AbstractEventLoop]:
    """Run an event loop for a block; nothing may be left for it to report."""
    complaints: list[dict[str, Any]] = []
    with asyncio.Runner(loop_factory=factory) as runner, ThreadPoolExecutor(1) as thread:
        loop, ended = runner.get_loop(), asyncio.Event()
        loop.set_exception_handler(lambda _, complaint: complaints.append(complaint))
        running = thread.submit(runner.run, ended.wait())
        try:
            yield loop
        finally:
            loop.call_soon_threadsafe(ended.set)
            running.result()
    assert complaints == []


SIDES = ["sync", "asyncio", pytest.param("uvloop behind PgBouncer", marks=pytest.mark.slow)]


@contextmanager
def opener_for(side: str, database: str, service: roles.Service) -> Generator[Open]:
    """Yield what opens a storage: of the sync API, or of the async one behind the same names; both also by a pooler.

    The sync API is used by the role of a service, which may do no more than it needs.
    """
    api, _, pooled = side.partition(" behind ")
    with opener(api) as opens:
        if not pooled:
            urls = {database: service.url(database)} if api == "sync" else {}
            yield lambda url, **settings: opens(urls.get(url, url), **settings)
            return
        with pgbouncer(database, sessions=20) as pooled_url:
            urls = {database: pooled_url}
            yield lambda url, **settings: opens(urls.get(url, url), transaction_pooling=True, **settings)


@pytest.fixture(params=SIDES)
def open_storage(request: pytest.FixtureRequest, mesh_storage_url: str, service: roles.Service) -> Iterator[Open]:
    with opener_for(request.param, mesh_storage_url, service) as opens:
        yield opens


without_pooler = pytest.mark.parametrize("open_storage", ["sync", "asyncio"], indirect=True)
"""Marks a test of what is not so behind a pooler, or does not pass through it."""


@contextmanager
def opener(api: str) -> Generator[Open]:
    """Yield what opens a storage of an API."""
    if api == "sync":
        yield opened
        return
    with loop_in_a_thread(LOOPS[api]) as loop:

        def open_async(url: str, telemetry: Telemetry | None = None, session_class: Any = None, **settings: Any) -> Any:
            opening = AsyncMeshStorage.open(
                settings=Settings(url=SecretStr(url), **settings), telemetry=telemetry, session_class=session_class
            )
            return Blocking(None, loop)._enter(opening)

        yield open_async


@pytest.fixture
def storage(open_storage: Open, mesh_storage_url: str) -> Iterator[MeshStorage]:
    """Yield a storage that is open on a fresh database."""
    with open_storage(mesh_storage_url) as storage:
        yield storage


@pytest.fixture(scope="module", params=SIDES)
def unchanged(request: pytest.FixtureRequest, unchanged_url: str, service: roles.Service) -> Iterator[MeshStorage]:
    """Yield a storage for all tests of a module that commit nothing."""
    with opener_for(request.param, unchanged_url, service) as opens, opens(unchanged_url) as storage:
        yield storage


@pytest.fixture
def uow(unchanged: MeshStorage) -> Iterator[UnitOfWork]:
    """Yield an open unit of work that nobody commits, on another database than that of `storage`."""
    with unchanged.unit_of_work() as unit:
        yield unit
