"""Time the client CPU of repository calls, of the same calls in the previous release, and of a plain Session."""

import asyncio
import gc
import inspect
import itertools
import os
import sys
import time
from collections.abc import AsyncGenerator, Callable, Collection, Generator
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any
from unittest.mock import patch

import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

from benchmarks.cost.targets import CPU_LIMITS, SESSION, UNPROTECTED
from benchmarks.harness.releases import start_process
from mesh_storage import MeshStorage, Message, Node
from mesh_storage.aio import AsyncMeshStorage
from tools.archives import PREVIOUS_VERSION, ROOT

ROUNDS = 15
_numbers = itertools.count(1)

Work = Callable[[Any], Any]


async def _finish(value: Any) -> Any:
    return await value if inspect.isawaitable(value) else value


@asynccontextmanager
async def _enter(context: Any) -> AsyncGenerator[Any]:
    if hasattr(context, "__aenter__"):
        async with context as value:
            yield value
    else:
        with context as value:
            yield value


async def _run_in_block(begin: Callable[[], Any], work: Work) -> None:
    async with _enter(begin()) as block:
        await _finish(work(block))


def _run_at_once(work: Work, uow: Any) -> None:
    """Run a coroutine that never waits, because it uses the sync API."""
    with suppress(StopIteration):
        work(uow).send(None)


def _build(count: int) -> list[Node]:
    return [Node(name=f"n{next(_numbers)}", ip_address="10.0.0.1") for _ in range(count)]


def _define(ids: list[str]) -> dict[str, tuple[int, Work, Work | None]]:
    """Return each workload's repetitions per round, its call on a storage or unit of work, and that on a Session."""
    next_id = itertools.cycle(ids).__next__

    async def update(source: Any) -> None:
        node = await _finish(source.nodes.get(next_id()))
        node.description = str(next(_numbers))
        await _finish(source.nodes.update(node))

    def put(source: Any) -> Any:
        node = Node(name="n1", ip_address="10.0.0.1", description=str(next(_numbers)))
        return source.nodes.put_many([node], by=["mesh_id", "name"])

    async def deliver(source: Any) -> None:
        message = Message(id=f"m{next(_numbers)}", from_node="api", to_node="gw", content=b"hi")
        await _finish(source.messages.send(message))
        (delivery,) = await _finish(source.messages.claim("gw"))
        await _finish(source.messages.ack(delivery))

    async def plain_add(count: int, session: Any) -> None:
        session.add_all(_build(count))
        await _finish(session.flush())

    async def plain_page(session: Any) -> None:
        (await _finish(session.scalars(sa.select(Node).order_by(Node.id).limit(101)))).all()

    return {
        "get": (200, lambda source: source.nodes.get(next_id()), None),
        "page of 100": (30, lambda source: source.nodes.page(limit=100), plain_page),
        "add": (100, lambda source: source.nodes.add(*_build(1)), partial(plain_add, 1)),
        "get and update": (100, update, None),
        "put": (50, put, None),
        "add_many of 1,000": (1, lambda source: source.nodes.add_many(_build(1000)), partial(plain_add, 1000)),
        "heartbeat": (300, lambda source: source.node_states.merge(next_id(), {"load": 0.7}), None),
        "state.put": (300, lambda source: source.state.put("leader", b"gw-1"), None),
        "send, claim and ack": (100, deliver, None),
    }


async def _time_requests(pipe: Connection, api: str) -> None:
    with MeshStorage.open("memory:") as server:
        workloads = _define([node.id for node in server.nodes.add_many(_build(1000))])
        url = sa.make_url(server.url).set(drivername="postgresql+psycopg")
        is_async = api == "async"
        engine: Any = (create_async_engine if is_async else sa.create_engine)(url)
        sessions: Any = (async_sessionmaker if is_async else orm.sessionmaker)(engine, expire_on_commit=False)
        storage: Any = await AsyncMeshStorage.open(server.url) if is_async else server
        for name, form in iter(pipe.recv, None):
            repetitions, work, plain = workloads[name]
            call = partial(work, storage) if form == "direct" else partial(_run_in_block, storage.begin, work)
            if form == SESSION and plain:
                call = partial(_run_in_block, sessions.begin, plain)
            clock = time.process_time
            with ExitStack() as stack:
                if form in ("run", UNPROTECTED):
                    call = partial(storage.run, work if is_async else partial(_run_at_once, work))
                    clock = time.perf_counter
                if form == UNPROTECTED:
                    api = "aio" if is_async else "sync"
                    stack.enter_context(patch(f"mesh_storage.{api}._postgres.commit._create_token", lambda *_: None))
                gc.collect()
                started = clock()
                for _ in range(repetitions):
                    await _finish(call())
                pipe.send((clock() - started) / repetitions * 1e6)
        await _finish(engine.dispose())
        await _finish(storage.close())


def _serve(pipe: Connection, api: str) -> None:
    os.environ["MESH_STORAGE_NOTIFY"] = "false"  # benchmarks.notify has the limits for notifications.
    asyncio.run(_time_requests(pipe, api))


@contextmanager
def use_one_core() -> Generator[None]:
    """Keep the processes that start in this block on one core, if the system is Linux.

    The scheduler places two releases' processes differently. Calls with equal instructions then took 0.73 to 1.53 times
    the CPU.
    """
    with ExitStack() as stack:
        if sys.platform == "linux":
            cores = os.sched_getaffinity(0)
            stack.callback(os.sched_setaffinity, 0, cores)
            os.sched_setaffinity(0, [max(cores)])
        yield


def _time_round(pipe: Connection, name: str, form: str) -> float:
    pipe.send((name, form))
    return float(pipe.recv())


def measure(api: str, calls: Collection[tuple[str, str]], release: Path) -> dict[tuple[str, str], tuple[float, float]]:
    """Return the microseconds of each call and of the baseline of its limit.

    They alternate, and the fastest round counts.
    """
    with ExitStack() as stack:
        pipes = []
        for tree in (ROOT, release):
            process, pipe = start_process(tree, _serve, api)
            stack.callback(process.join)
            stack.callback(pipe.send, None)
            pipes.append(pipe)
        ours, theirs = pipes
        times = {}
        for name, form in calls:
            other = CPU_LIMITS[name, form].baseline
            peer = (theirs, name, form) if other == PREVIOUS_VERSION else (ours, name, other)
            _warm_up, *rounds = ((_time_round(ours, name, form), _time_round(*peer)) for _ in range(ROUNDS + 1))
            times[name, form] = min(own for own, _ in rounds), min(other for _, other in rounds)
    return times
