"""The event of `stop_on_signals` stops both APIs, whatever a signal interrupts."""

import asyncio
import os
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from mesh_storage import MeshStorageError, Message, stop_on_signals
from mesh_storage.aio import AsyncMeshStorage
from tests.support.platforms import IS_POSIX

SIGNALS = (signal.SIGINT, signal.SIGTERM)


@pytest.mark.parametrize("number", SIGNALS)
def test_repeated_signal_stops_a_consumer_and_handlers_are_restored(mesh_storage, number):
    before = [*map(signal.getsignal, SIGNALS)]
    mesh_storage.messages.send(Message(id="m-1", from_node="api", to_node="jobs", content=b""))
    with stop_on_signals() as stop:
        mesh_storage.consume("jobs", lambda *_: [signal.raise_signal(number) for _ in range(3)], stop=stop)
    assert mesh_storage.messages.backlog("jobs").leased == 0
    assert [*map(signal.getsignal, SIGNALS)] == before


def test_signal_stops_an_async_watch(mesh_storage_url):
    async def main():
        with stop_on_signals() as stop:
            async with AsyncMeshStorage.open(mesh_storage_url) as storage:
                async for _ in storage.watch("nodes", stop=stop):
                    signal.raise_signal(signal.SIGTERM)

    asyncio.run(main())


@pytest.mark.skipif(not IS_POSIX, reason="os.kill ends a process on Windows")
def test_signal_wakes_all_waiting_threads():
    with stop_on_signals() as stop, ThreadPoolExecutor(3) as threads:
        assert not stop.wait(0.01)
        waits = [threads.submit(stop.wait, 10) for _ in range(2)]
        threads.submit(os.kill, os.getpid(), signal.SIGTERM)
        assert stop.wait()
        assert [wait.result() for wait in waits] == [True, True]
        stop.clear()
        assert not stop.is_set()


@pytest.mark.parametrize("method", ["set", "wait"])
def test_signal_may_interrupt_any_line_of_the_event(method):
    def interrupt(_frame, _event, _argument):
        nonlocal countdown
        countdown -= 1
        if countdown <= 0:
            signal.raise_signal(signal.SIGTERM)
        return interrupt

    for first in range(8):
        countdown = first
        previous = sys.gettrace()
        with stop_on_signals() as stop:
            sys.settrace(interrupt)
            try:
                getattr(stop, method)()
            finally:
                sys.settrace(previous)
            assert isinstance(stop, threading.Event)
            assert stop.is_set()


def test_other_thread_gets_an_error():
    with ThreadPoolExecutor(1) as thread, pytest.raises(MeshStorageError, match="main thread"):
        thread.submit(stop_on_signals().__enter__).result()


def test_event_shows_whether_it_is_set():
    with stop_on_signals() as stop:
        assert repr(stop).endswith(": unset>")
        stop.set()
        assert repr(stop).endswith(": set>")
