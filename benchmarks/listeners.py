"""Measure the client CPU of a direct `state.get` with one empty listener, relative to the same call without one.

Run `python -m benchmarks.listeners`.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from statistics import median

from sqlalchemy import Engine, event

from mesh_storage import MeshStorage
from mesh_storage.aio import AsyncMeshStorage

EVENTS = ("after_cursor_execute", "before_cursor_execute", "checkout", "begin")
_ROUNDS = 40
_CALLS = 200


def _ignore(*_: object) -> None:
    pass


def _cpu(work: Callable[[], None]) -> float:
    started = time.process_time()
    work()
    return time.process_time() - started


def _ratio(work: Callable[[], None], name: str) -> float:
    without = _cpu(work)
    event.listen(Engine, name, _ignore)
    try:
        return _cpu(work) / without
    finally:
        event.remove(Engine, name, _ignore)


def main() -> None:
    logging.getLogger("mesh_storage").setLevel(logging.ERROR)
    with MeshStorage.open("memory:") as storage, asyncio.Runner() as runner:
        storage.state.put("key", b"value")
        async_storage = AsyncMeshStorage.open(storage.url, lazy=True)

        def read() -> None:
            for _ in range(_CALLS):
                storage.state.get("key")

        async def read_async() -> None:
            for _ in range(_CALLS):
                await async_storage.state.get("key")

        print("| Listener | Sync API | Async API |\n| --- | --- | --- |")
        for name in EVENTS:
            sync = median(_ratio(read, name) for _ in range(_ROUNDS))
            aio = median(_ratio(lambda: runner.run(read_async()), name) for _ in range(_ROUNDS))
            print(f"| `{name}` | {sync:.1f} | {aio:.1f} |")
        runner.run(async_storage.close())


if __name__ == "__main__":
    main()
