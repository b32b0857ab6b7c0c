"""Tests of concurrent consumers: many slow handlers, worker crashes, and the query load of idle workers."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import psycopg
import pytest
from sqlalchemy import event

from mesh_storage import Delivery, MeshStorage, Message, Settings
from mesh_storage.aio import AsyncMeshStorage, AsyncUnitOfWork
from tests.support.helpers import executed, send
from tests.support.processes import ROOT, eventually

DYING = """
import os, sys, threading, time
from mesh_storage import MeshStorage

def handle(uow, delivery):
    if delivery.message.id == "m-0":
        time.sleep(0.05)
        os._exit(9)
    time.sleep(0.1)
    uow.state.put(delivery.message.id, b"", if_version=0)

def stop_at_the_end():
    while storage.run(lambda uow: len(uow.messages.deliveries().items) > uow.messages.backlog().dead):
        time.sleep(0.05)
    stop.set()

storage, stop = MeshStorage.open(sys.argv[1]), threading.Event()
threading.Thread(target=stop_at_the_end, daemon=True).start()
storage.consume("b", handle, concurrency=20, max_attempts=3, poll=0.02, stop=stop)
"""


@pytest.mark.heavy
def test_message_that_crashes_workers_does_not_dead_letter_other_messages(
    storage: MeshStorage, mesh_storage_url: str
) -> None:
    send(storage, *range(10))
    with psycopg.connect(mesh_storage_url, autocommit=True) as raw:
        for deaths in range(1, 5):
            status = subprocess.run([sys.executable, "-c", DYING, mesh_storage_url], cwd=ROOT, check=False).returncode
            assert status == (9 if deaths < 4 else 0)
            assert raw.execute("SELECT FROM mesh_deliveries WHERE attempts > %s", [deaths]).fetchall() == []
            raw.execute("UPDATE mesh_deliveries SET available_at = now()")
    with storage.begin() as uow:
        assert (uow.state.count(), [each.message.id for each in uow.messages.dead().items]) == (9, ["m-0"])


@pytest.mark.heavy
def test_consume_runs_1000_concurrent_handlers_on_ten_connections(storage: MeshStorage, mesh_storage_url: str) -> None:
    fleet = [f"device-{number}" for number in range(1000)]
    with storage.begin() as uow:
        for name in ("first", "second"):
            uow.messages.send(Message(id=name, from_node="a", to_node="all", content=b""), receivers=fleet, key="k")
    opened: list[object] = []

    async def main() -> None:
        together, stop, done = asyncio.Barrier(len(fleet)), asyncio.Event(), Counter[str]()

        async def handle(uow: AsyncUnitOfWork, delivery: Delivery) -> None:
            assert done[delivery.receiver] == (delivery.message.id == "second")
            await together.wait()
            await uow.messages.ack(delivery, result=b"ok")
            done[delivery.receiver] += 1
            if done.total() == 2 * len(fleet):
                stop.set()

        # A handler that timed out waiting for a connection would be retried, and wait at the barrier alone.
        settings = Settings(url=mesh_storage_url, pool_timeout=120)
        async with AsyncMeshStorage.open(settings=settings) as crowded, asyncio.timeout(120):
            event.listen(crowded._pool._engine, "connect", lambda connection, _: opened.append(connection))
            await crowded.consume(fleet, handle, concurrency=len(fleet), lease=600, stop=stop)

    asyncio.run(main())
    assert len(opened) <= 10
    assert {each.state for each in storage.run(lambda uow: uow.messages.results("second", limit=1000)).items} == {
        "done"
    }


@pytest.mark.timing
def test_idle_consumers_share_one_poll_query_and_wake_on_commit() -> None:
    """This test uses a dedicated server, because a commit in any database wakes the waiting consumers."""
    stop, handled = threading.Event(), threading.Semaphore(0)

    def is_quiet() -> bool:
        return len(sent) > 8 and all("pg_postmaster_start_time()), clock_timestamp()" in each for each in sent[-8:])

    def lead() -> None:
        with storage.lease("leader", b"next", ttl=600, wait=60):
            handled.release()

    with MeshStorage.open("memory:") as storage, ThreadPoolExecutor(4) as threads, ExitStack() as stack:
        stack.callback(stop.set)
        storage.run(lambda uow: uow.state.put("leader", b"first"))
        mirror = stack.enter_context(storage.mirror("runtime_config", "nodes"))
        waiting = [threads.submit(storage.consume, name, lambda *_: handled.release(), stop=stop) for name in "bcd"]
        waiting.append(threads.submit(lead))
        sent = stack.enter_context(executed())
        assert eventually(is_quiet)
        begun, asked = time.monotonic(), len(sent)
        assert eventually(lambda: len(sent) > asked + 4)
        # Without a shared poll, the five waiters would send five queries at the same time.
        assert time.monotonic() - begun > 0.5
        assert eventually(lambda: is_quiet() and mirror.age < 1.5)
        storage.run(lambda uow: uow.runtime_config.put("k", 1))
        assert mirror.wait(10)
        send(storage, 1, delay=1.5)  # No transaction commits when the message becomes due or when the lease expires.
        assert handled.acquire(timeout=10)
        storage.run(lambda uow: uow.state.put("leader", b"first", ttl=1.5))
        assert handled.acquire(timeout=10)
        stop.set()
        assert [each.result(30) for each in waiting] == [None] * 4
