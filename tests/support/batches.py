"""Start direct calls in a known order, and make them form one batch, with either API."""

import time
from collections.abc import Callable, Generator, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from typing import Any

import pytest

from mesh_storage import MeshStorage
from tests.support.both_apis import unwrapped
from tests.support.helpers import occupied

Call = Callable[[], Any]


@pytest.fixture
def always_batched(monkeypatch: pytest.MonkeyPatch) -> None:
    """Send even the first calls in batches. Normally, they would run separately because the queue is idle."""
    for api in ("aio", "sync"):
        monkeypatch.setattr(f"mesh_storage.{api}._direct.batcher.max_bypassing", lambda _: 0)


def waiting_calls(storage: MeshStorage) -> int:
    """Count the direct calls that are in a batch queue, behind a call for the same key, or in a long poll."""
    shared = unwrapped(storage)._executor.shared
    with shared.batcher._lock, shared.poller._lock:
        queued = sum(not call.is_long_poll for queue in [*shared.batcher._queues.values()] for call in queue._waiting)
        behind = sum(len(calls) - 1 for calls in shared.batcher._keys._queues.values())
        return queued + behind + len(shared.poller._all)


@contextmanager
def started(storage: MeshStorage, calls: Iterable[Call]) -> Generator[list[Future[Any]]]:
    """Start each call in a thread once the previous call is waiting or has ended. The calls end with the block."""
    futures: list[Future[Any]] = []
    with ThreadPoolExecutor(1000) as threads:
        for call in calls:
            before, end = waiting_calls(storage), time.monotonic() + 30
            futures.append(threads.submit(call))
            while waiting_calls(storage) == before and not futures[-1].done():
                assert time.monotonic() < end, "the call is not waiting in the library"
                time.sleep(0.0005)
        yield futures


@contextmanager
def batched(storage: MeshStorage, calls: Iterable[Call]) -> Generator[list[Future[Any]]]:
    """Queue the calls while all connections are in use, and release the connections when the block starts."""
    with ExitStack() as outer:
        with ExitStack() as connections:
            for _ in range(unwrapped(storage)._pool.size):
                connections.enter_context(occupied(storage))
            if (workers := unwrapped(storage)._executor.shared.workers) is not None:
                workers._expires_at = 0  # With `citus_direct`, a batch needs the pool only to read the layout again.
            futures = outer.enter_context(started(storage, calls))
        yield futures


def outcomes(storage: MeshStorage, calls: Iterable[Call]) -> list[Any]:
    """Run the calls in batches, and return the result or the error of each call."""
    with batched(storage, calls) as futures:
        return [future.exception(30) or future.result() for future in futures]
