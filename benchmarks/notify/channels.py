"""The ways in which a payload can travel from a writer to readers in another process."""

import asyncio
import importlib
import multiprocessing
import threading
import time
from collections import defaultdict
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from itertools import count
from multiprocessing.connection import Connection
from typing import Any, Protocol

import psycopg
from ulid import ULID

from benchmarks.notify.findings import NotMeasuredError
from mesh_storage import Delivery, MeshStorage, Message
from mesh_storage.aio import AsyncMeshStorage

APIS = ("sync", "async")
KINDS = ("consumer", "watch", "mirror")
HOST = "127.0.0.1"

Write = Callable[[bytes], Awaitable[object]]
Report = Callable[[bytes], None]


class Channel(Protocol):
    """A writer and its readers."""

    @property
    def readers(self) -> int:
        """The number of readers that get each payload."""

    def open_writer(self) -> AbstractAsyncContextManager[Write]:
        """Yield a function that sends a payload."""

    async def read(self, report: Report) -> None:
        """Report each payload that a reader gets, until the process is killed."""


@contextmanager
def start_readers(channel: Channel) -> Generator[Connection]:
    """Run the readers in a new process. Its pipe gets each payload with the times at which the readers got it."""
    context = multiprocessing.get_context("spawn")
    pipe, child_pipe = context.Pipe(duplex=False)
    process = context.Process(target=_read, args=(channel, child_pipe))
    with child_pipe:
        process.start()
    try:
        yield pipe
    finally:
        process.kill()
        process.join()
        pipe.close()


def _read(channel: Channel, pipe: Connection) -> None:
    arrivals = defaultdict[bytes, list[float]](list)
    lock = threading.Lock()

    def report(payload: bytes) -> None:
        arrival = time.monotonic()
        with lock:
            arrivals[payload].append(arrival)
            if payload and len(arrivals[payload]) == channel.readers:  # Sending earlier would delay the other readers.
                pipe.send((payload, arrivals[payload]))

    asyncio.run(channel.read(report))


def create_message(receiver: str, content: bytes) -> Message:
    return Message(id=str(ULID()), from_node="a", to_node=receiver, content=content)


@dataclass(frozen=True)
class Library:
    """Consumers of messages, or watches or mirrors of `state`, with default settings."""

    url: str
    kind: str
    api: str
    readers: int = 1
    is_idle: bool = False
    """Whether each reader has a separate receiver or prefix, which gets no writes."""
    load: int = 0
    """The further commits per second of the writer's storage, which alternate between a put and a send."""
    name: str = field(default_factory=lambda: str(ULID()))

    @asynccontextmanager
    async def open_writer(self) -> AsyncGenerator[Write]:
        async with AsyncExitStack() as stack:
            storage: Any
            if self.api == "sync":
                storage = stack.enter_context(MeshStorage.open(self.url))
            else:
                storage = await stack.enter_async_context(AsyncMeshStorage.open(self.url))
            if self.load:
                await stack.enter_async_context(self._keep_busy(storage))

            async def write(payload: bytes) -> None:
                if self.kind == "consumer":
                    await self._finish(storage.messages.send(create_message(self.name, payload)))
                else:
                    await self._finish(storage.state.put(self.name, payload))

            yield write

    async def _finish(self, call: Any) -> None:
        if self.api == "async":
            await call

    @asynccontextmanager
    async def _keep_busy(self, storage: Any) -> AsyncGenerator[None]:
        stop = threading.Event()

        async def commit_steadily() -> float:
            begun = time.monotonic()
            commits = count(1)
            while not stop.is_set():
                if (number := next(commits)) % 2:
                    await self._finish(storage.state.put(f"{self.name}/{number % 100}", b""))
                else:
                    await self._finish(storage.messages.send(create_message("nobody", b"")))
                await asyncio.sleep(begun + number / self.load - time.monotonic())
            return next(commits) / (time.monotonic() - begun)

        is_sync = self.api == "sync"
        task = asyncio.create_task(asyncio.to_thread(asyncio.run, commit_steadily()) if is_sync else commit_steadily())
        try:
            yield
        finally:
            stop.set()
            rate = await task
        if rate < 0.9 * self.load:
            raise NotMeasuredError(f"the writer reached {rate:.0f} of {self.load} commits per second")

    async def read(self, report: Report) -> None:
        names = [f"{self.name}/{number}/" if self.is_idle else self.name for number in range(self.readers)]
        if self.api == "async":
            async with AsyncMeshStorage.open(self.url) as async_storage:
                await asyncio.gather(*(self._read_async(async_storage, name, report) for name in names))
            return
        with MeshStorage.open(self.url) as storage:
            threads = [threading.Thread(target=self._read_sync, args=(storage, name, report)) for name in names]
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()

    def _read_sync(self, storage: MeshStorage, name: str, report: Report) -> None:
        if self.kind == "consumer":
            storage.consume(name, lambda _uow, delivery: report(delivery.message.content))
        elif self.kind == "watch":
            for batch in storage.watch("state", prefix=name):
                _report_changes(batch.changes, report)
        else:
            with storage.mirror("state", prefix=name) as mirror:
                while mirror.wait():
                    report(mirror[name].value)

    async def _read_async(self, storage: AsyncMeshStorage, name: str, report: Report) -> None:
        async def handle(_uow: object, delivery: Delivery) -> None:
            report(delivery.message.content)

        if self.kind == "consumer":
            await storage.consume(name, handle)
        elif self.kind == "watch":
            async for batch in storage.watch("state", prefix=name):
                _report_changes(batch.changes, report)
        else:
            async with storage.mirror("state", prefix=name) as mirror:
                while await mirror.wait():
                    report(mirror[name].value)


def _report_changes(changes: Any, report: Report) -> None:
    for change in changes:
        report(change.entry.value)


@dataclass(frozen=True)
class RawNotify:
    """LISTEN and NOTIFY on blocking psycopg connections."""

    url: str
    readers = 1

    @asynccontextmanager
    async def open_writer(self) -> AsyncGenerator[Write]:
        async def write(payload: bytes) -> None:
            connection.execute("SELECT pg_notify('raw', %s)", [payload.decode()])

        with psycopg.connect(self.url, autocommit=True) as connection:
            yield write

    async def read(self, report: Report) -> None:
        with psycopg.connect(self.url, autocommit=True) as connection:
            connection.execute("LISTEN raw")
            for notification in connection.notifies():
                report(notification.payload.encode())


def import_peer(name: str) -> Any:
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError:
        raise NotMeasuredError(f"{name} is not installed; run .venv/bin/pip install {name}") from None


@dataclass(frozen=True)
class Procrastinate:
    """A task of Procrastinate, and its worker."""

    url: str
    readers = 1

    def _create_app(self, report: Report, **options: str) -> tuple[Any, Any]:
        async def handle(payload: str) -> None:
            report(payload.encode())

        procrastinate = import_peer("procrastinate")
        app = procrastinate.App(connector=procrastinate.PsycopgConnector(conninfo=self.url, kwargs=options))
        return app, app.task(name="handle")(handle)

    @asynccontextmanager
    async def open_writer(self) -> AsyncGenerator[Write]:
        app, task = self._create_app(print)
        async with app.open_async():
            await app.schema_manager.apply_schema_async()
            yield lambda payload: task.defer_async(payload=payload.decode())

    async def read(self, report: Report) -> None:
        # Like `consume`, this worker claims a job without waiting for the disk.
        app, _ = self._create_app(report, options="-c synchronous_commit=off")
        async with app.open_async():
            await app.run_worker_async()


@dataclass(frozen=True)
class Etcd:
    """A put and a watch of etcd, through its gRPC API."""

    port: int
    readers = 1

    @asynccontextmanager
    async def open_writer(self) -> AsyncGenerator[Write]:
        async with self._create_client() as client:
            yield lambda payload: client.put(b"key", payload)

    async def read(self, report: Report) -> None:
        async with self._create_client() as client:
            async for event in await client.watch(b"key"):
                report(event.kv.value)

    def _create_client(self) -> Any:
        return import_peer("aetcd").Client(HOST, self.port, options={"grpc.enable_http_proxy": 0})
