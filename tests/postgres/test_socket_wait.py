"""Tests for `AsyncSocketWaiter`, which keeps a socket registered with the event loop until it is closed."""

import asyncio
import os
import socket
from collections.abc import AsyncIterator, Generator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import psycopg
import pytest
from psycopg.waiting import READY_W, WAIT_R, WAIT_RW, Ready, Wait

from mesh_storage.aio import AsyncMeshStorage
from mesh_storage.aio._postgres.socket_wait import AsyncSocketWaiter
from tests.postgres.conftest import Admin, sessions
from tests.support.both_apis import new_uvloop
from tests.support.timing import assert_best_time

LOOPS = pytest.mark.parametrize("loop", [None, new_uvloop], ids=["asyncio", "uvloop"])


def read(fileno: int, number: int) -> Generator[Wait, Ready, bytes]:
    """Read `number` bytes, one at a time."""
    found = b""
    while len(found) < number:
        while not (yield WAIT_R):  # As in psycopg, a periodic wake-up sends no event.
            continue
        found += os.read(fileno, 1)
    return found


def write(fileno: int, number: int) -> Generator[Wait, Ready, int]:
    """Write `number` bytes, in parts, whenever the socket is writable."""
    written = 0
    while written < number:
        if (yield WAIT_RW) & READY_W:
            written += os.write(fileno, bytes(number - written))
    return written


@asynccontextmanager
async def pair() -> AsyncIterator[tuple[AsyncSocketWaiter, int, socket.socket]]:
    """Yield a waiter, the file descriptor that it waits on, and the peer socket."""
    readiness, (own, other) = AsyncSocketWaiter(), socket.socketpair()
    with own, other:
        own.setblocking(False)
        yield readiness, own.fileno(), other
        readiness.close()


@pytest.mark.timing
@LOOPS
def test_socket_waiter_waits_until_socket_is_readable_or_writable(loop: Any) -> None:
    async def run() -> None:
        async with pair() as (readiness, own, other):
            reading = asyncio.create_task(readiness.wait(read(own, 3), own))
            for byte in (b"a", b"b", b"c"):
                await asyncio.sleep(0.01)
                assert not reading.done()
                other.send(byte)
            assert await reading == b"abc"
            writing = asyncio.create_task(readiness.wait(write(own, 5_000_000), own))
            await asyncio.sleep(0.01)
            assert not writing.done()
            received = 0
            while received < 5_000_000:
                received += len(await asyncio.to_thread(other.recv, 2**20))
            assert await writing == received

    with asyncio.Runner(loop_factory=loop) as runner:
        runner.run(run())


@pytest.mark.timing
@LOOPS
def test_socket_waiter_applies_separate_timeout_to_each_wait(loop: Any) -> None:
    async def run() -> float:
        delays = []
        async with pair() as (readiness, own, other):
            other.send(b"x")
            await readiness.wait(read(own, 1), own, timeout=0.1)
            # The previous wait's timer is due earlier in some cases and later in others.
            for seconds in (0.3, 0.1, 0.2):
                begun = asyncio.get_running_loop().time()
                with pytest.raises(psycopg.OperationalError):
                    await readiness.wait(read(own, 1), own, timeout=seconds)
                delays.append(asyncio.get_running_loop().time() - begun - seconds)
        assert min(delays) >= -0.01
        return max(delays)

    with asyncio.Runner(loop_factory=loop) as runner:
        assert_best_time(1, lambda: runner.run(run()))


@pytest.mark.timing
@LOOPS
def test_closing_socket_waiter_aborts_pending_wait(loop: Any) -> None:
    async def run() -> None:
        async with pair() as (readiness, own, _):
            waiting = asyncio.create_task(readiness.wait(read(own, 1), own))
            await asyncio.sleep(0.05)
            readiness.close()
            with pytest.raises(psycopg.OperationalError):
                await waiting

    with asyncio.Runner(loop_factory=loop) as runner:
        runner.run(run())


def open_files() -> int:
    return len(list(Path("/dev/fd").iterdir()))


@pytest.mark.heavy
@LOOPS
def test_closed_async_storage_and_lost_connections_leak_no_file_descriptors(
    loop: Any, mesh_storage_url: str, admin: Admin
) -> None:
    async def use() -> None:
        async with AsyncMeshStorage.open(mesh_storage_url) as storage:
            for _ in range(2):
                async with storage.begin() as uow, storage.begin() as other:
                    await uow.state.put("a", b"x" * 10_000_000)
                    await other.state.count()
                admin.execute(
                    "SELECT pg_terminate_backend(pid, 10000) FROM unnest(%b::int[]) AS pid", [[*sessions(admin)]]
                )

    async def run() -> tuple[int, int]:
        await use()
        before = open_files()
        for _ in range(3):
            await use()
        return before, open_files()

    with asyncio.Runner(loop_factory=loop) as runner:
        before, after = runner.run(run())
    assert after <= before
