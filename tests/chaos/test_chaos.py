"""Run threads and tasks while sessions and servers are killed, frozen, restarted and replaced.

The test suite includes a one-minute run with and without `notify`. `make chaos` runs longer and prints the results.
"""

import asyncio
import gc
import os
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import nullcontext
from itertools import product
from typing import Any

import pytest
from pydantic import SecretStr

from mesh_storage import MeshStorage, Settings
from mesh_storage.aio import AsyncMeshStorage
from tests.chaos import failures
from tests.chaos.device import DEVICE_KINDS, Device
from tests.chaos.direct_worker import KINDS, WRITES, DirectWorker, Poller
from tests.chaos.disturber import APPLICATION, Disturber
from tests.chaos.failures import SEED
from tests.chaos.history import TOLERANCE_S, Record, Starvation
from tests.chaos.listener_killer import kill_listeners
from tests.chaos.sync_adapter import InThread, finish, sleep_in_thread
from tests.chaos.worker import CONNECT_TIMEOUT_S, LOCK_TIMEOUT_S, POOL_TIMEOUT_S, STATEMENT_TIMEOUT_S, Worker
from tests.support.postgres_servers import Cluster
from tests.support.processes import eventually, sockets

pytestmark = pytest.mark.heavy

SECONDS = float(os.environ.get("CHAOS_SECONDS") or 60)
EXTRA_SECONDS = 180
"""How much longer a slow machine may take until every kind of call has occurred."""
WORKERS = {
    "thread": [Worker] * 6 + [DirectWorker] * 12 + [Poller] * 4 + [Device] * 12,
    "task": [Worker] * 15 + [DirectWorker] * 24 + [Poller] * 8 + [Device] * 16,
}
THREADS_POOL, TASKS_POOL = 4, 6
SESSIONS = THREADS_POOL + TASKS_POOL

_OURS = f"FROM pg_stat_activity WHERE application_name = '{APPLICATION}'"


@pytest.fixture(autouse=True)
def collected_garbage() -> Iterator[None]:
    """Run the finalizers of a test's objects, so that their warnings are not attributed to a later test."""
    yield
    gc.collect()


def settings(cluster: Cluster, pool_size: int) -> Settings:
    return Settings(
        url=SecretStr(cluster.url),
        application_name=APPLICATION,
        pool_size=pool_size,
        pool_timeout=POOL_TIMEOUT_S,
        connect_timeout=CONNECT_TIMEOUT_S,
        statement_timeout=STATEMENT_TIMEOUT_S,
        lock_timeout=LOCK_TIMEOUT_S,
        slow_unit_of_work=0,
    )


class Load:
    """The threads and tasks that generate load until they are stopped."""

    def __init__(self, cluster: Cluster, record: Record) -> None:
        self._cluster = cluster
        self._record = record
        self._stopped = threading.Event()
        self._threads_ended = threading.Event()
        self._tasks_ended = threading.Event()
        self._checked = threading.Event()
        self.complaints: list[str] = []
        """Unexpected errors reported by an event loop or a thread."""
        self.in_use: dict[str, int] = {}
        """The number of connections that each pool reports as in use after all workers have stopped."""

    def run(self, disturb: Callable[[], None], check: Callable[[], None]) -> None:
        """Run the workers while faults are injected, then call `check` before their storages are closed."""
        tasks = threading.Thread(target=self._guarded, args=[lambda: asyncio.run(self._tasks())])
        with MeshStorage.open(settings=settings(self._cluster, THREADS_POOL)) as storage:
            workers = self._workers(InThread(storage), "thread", sleep_in_thread)
            threads = [threading.Thread(target=self._guarded, args=[self._thread, each]) for each in workers]
            watching = threading.Thread(target=self._guarded, args=[self._watch_threads])
            for thread in (watching, tasks, *threads):
                thread.start()
            try:
                disturb()
            finally:
                self._stopped.set()
                try:
                    with failures.logged("final check"):
                        for thread in threads:
                            thread.join()
                        self._threads_ended.set()
                        while tasks.is_alive() and not self._tasks_ended.wait(1):
                            pass
                        check()
                finally:
                    self.in_use["threads"] = storage.health().pool_in_use
                    self._threads_ended.set()
                    self._checked.set()
                    tasks.join()
                    watching.join()

    def _workers(self, storage: Any, side: str, sleep: Callable[[float], Awaitable[None]]) -> list[Worker]:
        return [
            kind(storage, self._record, side, number, seed=SEED, sleep=sleep)
            for number, kind in enumerate(WORKERS[side])
        ]

    def _guarded(self, work: Callable[..., None], *args: Any) -> None:
        try:
            work(*args)
        except BaseException as error:  # noqa: BLE001 - record any error
            self.complaints.append(repr(error))
            failures.write("worker", error)

    def _on_loop_error(self, _loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        self.complaints.append(str(context))
        failures.write(f"event loop: {context['message']}", context.get("exception") or str(context))

    def _thread(self, worker: Worker) -> None:
        while not self._stopped.is_set():
            finish(worker.step())
            self._stopped.wait(worker.pause())

    def _watch_threads(self) -> None:
        while not self._checked.is_set():
            self._record.starvation["thread"].asleep()
            time.sleep(Starvation.NAP_S)
            self._record.starvation["thread"].woken()

    async def _watch_loop(self) -> None:
        """Measure task scheduling delay. If threads are not delayed too, the library has blocked the event loop."""
        threads, tasks = self._record.starvation["thread"], self._record.starvation["task"]
        while True:
            begun = time.monotonic()
            tasks.asleep()
            await asyncio.sleep(Starvation.NAP_S)
            tasks.woken()
            blocked = time.monotonic() - begun - threads.since(begun)
            if blocked > TOLERANCE_S:
                self._record.fault(f"the event loop was blocked for {blocked:.2f} s")

    async def _tasks(self) -> None:
        asyncio.get_running_loop().set_exception_handler(self._on_loop_error)
        async with AsyncMeshStorage.open(settings=settings(self._cluster, TASKS_POOL)) as storage:
            workers = self._workers(storage, "task", asyncio.sleep)
            watching = asyncio.create_task(self._watch_loop())
            await asyncio.gather(*map(self._task, workers))
            await asyncio.to_thread(self._threads_ended.wait)
            await self._finish_deliveries(storage, [worker for worker in workers if isinstance(worker, Poller)])
            await next(worker for worker in workers if isinstance(worker, Device)).drain()
            watching.cancel()
            self._tasks_ended.set()
            await asyncio.to_thread(self._checked.wait)
            self.in_use["tasks"] = (await storage.health()).pool_in_use

    async def _finish_deliveries(self, storage: AsyncMeshStorage, pollers: list[Poller]) -> None:
        """Empty the queues, and then check the cancellation of long polls without faults."""
        await storage.run(lambda uow: uow.state.put("recovered", b""), within=60, timeout=2)
        await pollers[0].drain()
        for _ in range(10):
            await asyncio.gather(*(poller.cancel_during_delivery() for poller in pollers))

    async def _task(self, worker: Worker) -> None:
        while not self._stopped.is_set():
            step = asyncio.create_task(worker.step())
            done, _ = await asyncio.wait([step], timeout=worker.patience())
            if not done:
                step.cancel()
                self._record.disturbances["task cancelled"] += 1
                with self._record.limit("task", f"cancelled {worker.doing}", 0):
                    await asyncio.wait([step])
            if not step.cancelled():
                with failures.logged("task"):
                    step.result()
            await asyncio.sleep(worker.pause())


def remaining(cluster: Cluster, what: str, number: int, seconds: float = 10) -> list[Any]:
    """Wait until at most `number` test sessions match the condition or the timeout expires, and return the matches."""
    deadline = time.monotonic() + seconds
    while True:
        with cluster.session() as session:
            found = session.execute(f"SELECT pid, state, query {_OURS} {what}".encode()).fetchall()
        if len(found) <= number or time.monotonic() > deadline:
            return found
        time.sleep(0.05)


def list_missing_calls(record: Record) -> list[object]:
    """Return the kinds of calls that the run must cover, but that have not yet succeeded or been batched."""
    calls = product(WORKERS, KINDS + DEVICE_KINDS, (False, True))
    return [
        *(call for call in calls if not record.succeeded[call]),
        *((side, "within") for side in WORKERS if not record.succeeded_within[side]),
        *((*call, "batched") for call in product(WORKERS, WRITES) if not record.batched[call]),
        *([] if any(record.batched[side, "ack"] for side in WORKERS) else [("ack", "batched")]),
        *(kind for kind in ("long poll cancelled", "deadline during a commit") if not record.disturbances[kind]),
    ]


def disturb_until_covered(cluster: Cluster, record: Record) -> None:
    disturber = Disturber(cluster, record, SEED)
    disturber.disturb(SECONDS)
    deadline = time.monotonic() + EXTRA_SECONDS
    while time.monotonic() < deadline:
        with cluster.session() as session:
            record.count_batched(session)
        if not list_missing_calls(record):
            return
        disturber.disturb(5)


@pytest.mark.timeout(SECONDS + EXTRA_SECONDS + 180)
@pytest.mark.parametrize("notify", [False, True], ids=["polling", "notify"])
def test_acknowledged_commits_survive_server_crashes_and_failovers(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, notify: bool
) -> None:
    monkeypatch.setenv("MESH_STORAGE_NOTIFY", str(notify))
    sessions = SESSIONS + (len(WORKERS) if notify else 0)  # Each storage listens outside its pool.
    print(f"\nCHAOS_SEED={SEED}")
    record = Record()
    load = Load(cluster, record)
    before = sockets()

    def check() -> None:
        record.expect_none("in a transaction", remaining(cluster, "AND xact_start IS NOT NULL", 0))
        record.expect_none("beyond the pools", remaining(cluster, "", sessions)[sessions:])

    with kill_listeners(cluster.url) if notify else nullcontext(list[int]()) as ports:
        started = time.monotonic()
        load.run(lambda: disturb_until_covered(cluster, record), check)
        seconds = time.monotonic() - started
    record.disturbances["listener killed"] = len(ports)
    record.expect_none("after close", remaining(cluster, "", 0))
    if not eventually(lambda: sockets() <= before, seconds=10):  # Wait for abandoned connection attempts to end.
        record.fault(f"{sockets() - before} sockets are still open")
    with cluster.session() as session:
        record.judge(session)
    figures = record.figures(seconds)
    print(figures)
    outcomes = {outcome for outcome, _ in record.told.values()}
    assert {"acknowledged", "no"} <= outcomes, figures
    assert (load.complaints, load.in_use, record.faults) == ([], {"threads": 0, "tasks": 0}, []), figures
    assert not any(record.wrong.values()), record.wrong
    assert not notify or len(set(ports)) == 2, "the storages must listen both before and after the failover"
    assert list_missing_calls(record) == [], figures
    assert record.disturbances["long poll cancelled during delivery"], figures
