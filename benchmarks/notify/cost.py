"""Measure what notifications cost writers and a fleet, and what idle readers cost the server."""

import asyncio
import re
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from statistics import median
from typing import Any, LiteralString

import psycopg
from pydantic import SecretStr

from benchmarks.fleet.plan import Plan
from benchmarks.fleet.run import find_largest, run_fleet
from benchmarks.harness.database import durable_database
from benchmarks.notify.channels import APIS, KINDS, Library, create_message, start_readers
from benchmarks.notify.findings import Finding, NotMeasuredError
from mesh_storage import MeshStorage, Settings
from mesh_storage.aio import AsyncMeshStorage

_WRITERS = 16
_NODES = 256
_ROUNDS = 11
_ROUND_S = 0.3
_FLEET_NODES = 20_000
_IDLE_READERS = 200
_STARTUP_S = 15
_STARTUP_RATE = 50
"""Readers count as starting while they exceed this many statements per second, but for at most `_STARTUP_S`."""
_COUNT_S = 2.0
_LOGGED_AND_IDLE = ["logging_collector=on", "log_statement=all", "lc_messages='C'", "autovacuum=off"]
"""An automatic analysis commits, which makes readers query again."""
_STATEMENT = re.compile(r"LOG:  (?:statement:|execute )")
_GOAL = 1.11
"""The cost with which a throughput is 0.9 of that without notifications."""


def _build_settings(url: str, *, notify: bool) -> Settings:
    return Settings(url=SecretStr(url)) if notify else Settings(url=SecretStr(url), notify=False)


def _compare(name: str, unit: str, measure: Callable[..., float], rounds: int) -> Finding:
    """Compare a capacity with default settings to that with `notify=False`, in alternating order.

    The result is the median baseline times the median ratio of a round, because the machine's speed drifts.
    """
    baselines: list[float] = []
    ratios: list[float] = []
    for number in range(rounds):
        figures = {notify: measure(notify=notify) for notify in (number % 2 == 0, number % 2 == 1)}
        if not all(figures.values()):
            raise NotMeasuredError("a result is 0")
        baselines.append(figures[False])
        ratios.append(figures[True] / figures[False])
    baseline = median(baselines)
    return Finding(name, "throughput", baseline * median(ratios), unit, "`notify=False`", baseline, _GOAL)


def measure_writers() -> Iterator[Finding]:
    def send(storage: MeshStorage, name: str) -> None:
        storage.messages.send(create_message(name, b""))

    def put(storage: MeshStorage, name: str) -> None:
        with storage.begin() as uow:
            uow.state.put(name, b"")

    def count_writes(write: Callable[[MeshStorage, str], None], *, notify: bool) -> float:
        def repeat(writer: int) -> int:
            writes = 0
            while time.monotonic() < begun + _ROUND_S:
                write(storages[notify], f"node-{writer}")
                writes += 1
            return writes

        begun = time.monotonic()
        return sum(threads.map(repeat, range(_WRITERS))) / (time.monotonic() - begun)

    with durable_database() as database, ExitStack() as stack, ThreadPoolExecutor(_WRITERS) as threads:
        storages = {
            notify: stack.enter_context(MeshStorage.open(settings=_build_settings(database.storage.url, notify=notify)))
            for notify in (True, False)
        }
        for name, write in (("direct sends", send), ("units of work", put)):
            yield _compare(f"{_WRITERS} threads with {name}", "per second", partial(count_writes, write), _ROUNDS)


def measure_heartbeats() -> Iterator[Finding]:
    async def open_storage(url: str, *, notify: bool) -> AsyncMeshStorage:
        return await AsyncMeshStorage.open(settings=_build_settings(url, notify=notify))

    async def send_heartbeats(storage: AsyncMeshStorage) -> float:
        async def repeat(node: int) -> int:
            heartbeats = 0
            while time.monotonic() < begun + _ROUND_S:
                await storage.node_states.merge(f"node-{node}", {"load": heartbeats})
                heartbeats += 1
            return heartbeats

        begun = time.monotonic()
        return sum(await asyncio.gather(*map(repeat, range(_NODES)))) / (time.monotonic() - begun)

    def count_heartbeats(*, notify: bool) -> float:
        return runner.run(send_heartbeats(storages[notify]))

    with durable_database() as database, asyncio.Runner() as runner:
        storages = {notify: runner.run(open_storage(database.storage.url, notify=notify)) for notify in (True, False)}
        try:
            yield _compare(f"Batched heartbeats of {_NODES} tasks", "per second", count_heartbeats, _ROUNDS)
        finally:
            for storage in storages.values():
                runner.run(storage.close())


def measure_fleet() -> Iterator[Finding]:
    """Estimate the capacity from the CPU time of a large fleet, because the search for the limit takes minutes."""

    def count_events(*, notify: bool) -> float:
        cpu = run_fleet(Plan("library", _FLEET_NODES, 6, notify=notify), None).event_cpu
        if cpu is None:
            raise NotMeasuredError("the fleet completed no events")
        return 1e6 / (cpu.client + cpu.server)

    yield _compare(f"Events of a fleet of {_FLEET_NODES:,} nodes", "per CPU second", count_events, rounds=3)


def measure_capacity() -> Iterator[Finding]:
    def find_capacity(*, notify: bool) -> float:
        return find_largest(lambda nodes: run_fleet(Plan("library", nodes, 15, notify=notify), None).holds)

    yield _compare("Capacity of a fleet", "nodes", find_capacity, rounds=1)


def measure_idle_readers() -> Iterator[Finding]:
    with (
        durable_database(_LOGGED_AND_IDLE) as database,
        database.connection(autocommit=True) as admin,
    ):
        # This overrides the bundled server's command line, but only for later sessions, which leaves out this one.
        admin.execute("ALTER ROLE CURRENT_USER SET log_min_messages = 'warning'")
        for kind in KINDS:
            for api in APIS:
                readers = Library(database.storage.url, kind, api, readers=_IDLE_READERS, is_idle=True)
                statements, connections = _observe(admin, readers)
                name = f"{_IDLE_READERS} idle readers ({kind}, {api})"
                yield Finding(f"Statements of {name}", "idle", statements, "per second")
                yield Finding(f"Connections of {name}", "idle", connections, "")


def _observe(admin: psycopg.Connection[Any], readers: Library) -> tuple[float, int]:
    """Return the readers' statements per second once they have settled, and their most connections at any time."""

    def fetch(query: LiteralString, *parameters: object) -> Any:
        return admin.execute(query, parameters).fetchall()[0][0]

    def count_connections() -> int:
        query = "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'client backend' AND backend_start > %s"
        return int(fetch(query, started_at))

    def count_statements(seconds: float) -> float:
        """Return the statements per second, and sample the connections meanwhile."""
        offset = fetch("SELECT size FROM pg_stat_file(pg_current_logfile())")
        begun = time.monotonic()
        while time.monotonic() < begun + seconds:
            connections.append(count_connections())
            time.sleep(0.02)
        log = fetch("SELECT pg_read_file(pg_current_logfile(), %s, 100000000)", offset)
        if pipe.poll():
            raise NotMeasuredError("the readers' process has exited: see its traceback above")
        return len(_STATEMENT.findall(log)) / (time.monotonic() - begun)

    connections = [0]
    started_at = fetch("SELECT clock_timestamp()")
    with start_readers(readers) as pipe:
        while not max(connections):
            count_statements(0.1)
        deadline = time.monotonic() + _STARTUP_S
        count_statements(0.5)
        while count_statements(0.5) > _STARTUP_RATE and time.monotonic() < deadline:
            pass
        if not (statements := count_statements(_COUNT_S)):
            raise NotMeasuredError("the server logged no statement, although readers must poll")
    return statements, max(connections)
