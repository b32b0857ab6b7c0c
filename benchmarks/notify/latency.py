"""Measure the time from a writer's call until readers in another process have its payload."""

import asyncio
import http.client
import os
import random
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Generator, Iterator
from contextlib import AsyncExitStack, closing, contextmanager, suppress
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import median

from benchmarks.harness.database import durable_database
from benchmarks.notify.channels import (
    APIS,
    HOST,
    KINDS,
    Channel,
    Etcd,
    Library,
    Procrastinate,
    RawNotify,
    Write,
    import_peer,
    start_readers,
)
from benchmarks.notify.findings import PEER, Finding, NotMeasuredError

_WARM_UP = 30
"""Procrastinate rotates four connections, each of which prepares a statement at its sixth use."""
_PAUSE_S = 0.012, 0.038
_PATIENCE_S = 60
_RAW = "raw NOTIFY"
_WITHOUT_DISK = ["fsync=off"]
"""A raw NOTIFY does not wait for the disk, so the commits that are compared with it must not either."""


def measure_readers(samples: int) -> Iterator[Finding]:
    with durable_database(_WITHOUT_DISK) as database:
        url = database.storage.url
        for kind in KINDS:
            for api in APIS:
                ours, raw = _compare(samples, Library(url, kind, api), RawNotify(url))
                yield Finding(f"Latency of a {kind}, {api}", "latency", ours, "ms", _RAW, raw)


def measure_procrastinate(samples: int) -> Iterator[Finding]:
    import_peer("procrastinate")
    with durable_database() as database:
        url = database.storage.url
        ours, peer = _compare(2 * samples, Library(url, "consumer", "async"), Procrastinate(url))
    yield Finding("From a durable `send` to the handler", "latency", ours, "ms", PEER, peer, goal=0.5)


def measure_etcd(samples: int) -> Iterator[Finding]:
    import_peer("aetcd")
    with _start_etcd() as port, durable_database() as database:
        ours, peer = _compare(2 * samples, Library(database.storage.url, "watch", "async"), Etcd(port))
    yield Finding("From a durable `put` to a watch", "latency", ours, "ms", "etcd", peer, goal=1.5)


def measure_many_watches(samples: int) -> Iterator[Finding]:
    yield from _measure_loaded("Latency of 200 watches of one table", samples, readers=200)


def measure_busy_writer(samples: int) -> Iterator[Finding]:
    yield from _measure_loaded("Latency of a watch at 400 commits per second", samples, load=400)


def _measure_loaded(name: str, samples: int, *, readers: int = 1, load: int = 0) -> Iterator[Finding]:
    with durable_database(_WITHOUT_DISK) as database:
        url = database.storage.url
        for api in APIS:
            ours, raw = _compare(samples, Library(url, "watch", api, readers=readers, load=load), RawNotify(url))
            yield Finding(f"{name}, {api}", "latency", ours, "ms", _RAW, raw)


def _compare(samples: int, *channels: Channel) -> list[float]:
    """Return the median milliseconds of each channel. They alternate, so that a slow period affects all alike."""

    async def measure() -> list[float]:
        async with AsyncExitStack() as stack:
            writers = [await stack.enter_async_context(channel.open_writer()) for channel in channels]
            pipes = [stack.enter_context(start_readers(channel)) for channel in channels]
            for write, pipe in zip(writers, pipes, strict=True):
                await _warm_up(write, pipe)
            pauses = random.Random(0)
            latencies: list[list[float]] = [[] for _ in channels]
            for _ in range(samples):
                for write, pipe, seconds in zip(writers, pipes, latencies, strict=True):
                    await asyncio.sleep(pauses.uniform(*_PAUSE_S))
                    if not (arrived := await _time_payload(write, pipe, _PATIENCE_S)):
                        raise NotMeasuredError(f"a payload did not arrive within {_PATIENCE_S} s")
                    seconds.extend(arrived)
        return [1000 * median(seconds) for seconds in latencies]

    return asyncio.run(measure())


async def _warm_up(write: Write, pipe: Connection) -> None:
    """Write until enough payloads have arrived. A reader may miss those that were written before it was ready."""
    deadline = time.monotonic() + _PATIENCE_S
    for _ in range(_WARM_UP):
        while not await _time_payload(write, pipe, 0.5):
            if time.monotonic() > deadline:
                raise NotMeasuredError(f"the readers were not ready within {_PATIENCE_S} s")


async def _time_payload(write: Write, pipe: Connection, patience: float) -> list[float]:
    """Write a payload, and return each reader's latency in seconds, or an empty list after `patience` seconds."""
    written_at = time.monotonic()
    payload = repr(written_at).encode()
    await write(payload)
    while await asyncio.to_thread(pipe.poll, patience):
        try:
            arrived, arrivals = pipe.recv()
        except EOFError:
            raise NotMeasuredError("the readers' process has exited: see its traceback above") from None
        if arrived == payload:
            return [arrival - written_at for arrival in arrivals]
    return []


@contextmanager
def _start_etcd() -> Generator[int]:
    """Run a single etcd with default settings on the same file system as PostgreSQL, and yield its client port."""
    program = shutil.which("etcd")
    if program is None:
        raise NotMeasuredError("etcd is not installed; run apt-get install etcd-server, and disable its service")
    with socket.create_server((HOST, 0)) as first, socket.create_server((HOST, 0)) as second:
        port = first.getsockname()[1]
        peers = f"http://{HOST}:{second.getsockname()[1]}"
    clients = f"http://{HOST}:{port}"
    with tempfile.TemporaryDirectory(prefix="mesh_storage-etcd-") as directory:
        log = Path(directory, "log")
        options = {
            "data-dir": f"{directory}/data",
            "listen-client-urls": clients,
            "advertise-client-urls": clients,
            "listen-peer-urls": peers,
            "initial-advertise-peer-urls": peers,
            "initial-cluster": f"default={peers}",
        }
        command = [program, *(f"--{name}={value}" for name, value in options.items())]
        environment = {name: value for name, value in os.environ.items() if not name.startswith("ETCD_")}
        with log.open("wb") as output, subprocess.Popen(command, stderr=output, env=environment) as process:
            try:
                deadline = time.monotonic() + _PATIENCE_S
                while not _is_healthy(port):
                    if process.poll() is not None or time.monotonic() > deadline:
                        raise NotMeasuredError(f"etcd did not start:\n{log.read_text()[-2000:]}")
                    time.sleep(0.1)
                yield port
            finally:
                process.kill()


def _is_healthy(port: int) -> bool:
    with suppress(OSError), closing(http.client.HTTPConnection(HOST, port, timeout=5)) as connection:
        connection.request("GET", "/health")
        return connection.getresponse().status == http.HTTPStatus.OK
    return False
