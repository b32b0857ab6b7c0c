"""Measure the latency between processes, and the cost of the setting `notify`."""

from __future__ import annotations

import argparse
import asyncio
import importlib
import json
import math
import multiprocessing
import random
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import psycopg
from pydantic import SecretStr
from ulid import ULID

from benchmarks.fleet.plan import Plan
from benchmarks.fleet.run import run_fleet
from benchmarks.harness import markdown
from benchmarks.harness.database import durable_database
from mesh_storage import Delivery, MeshStorage, Message, Settings, __version__
from mesh_storage.aio import AsyncMeshStorage

RESULTS = Path(__file__).with_suffix(".json")
PAGE = Path(__file__).parents[1] / "docs/performance.md"
PEER = "Procrastinate"
_RECEIVERS = ("consume", "consume, notify", "subscribe", "subscribe, notify", PEER)
_MESSAGES_PER_SECOND = 5
_WARM_UP = 30
"""Procrastinate rotates four connections, each of which prepares a statement at its sixth use."""
_ROUNDS = 5
_SENDERS = 16

Work = Callable[[], Awaitable[object]]


def _create_message(receiver: str) -> Message:
    return Message(id=str(ULID()), from_node="a", to_node=receiver, content=repr(time.monotonic()).encode())


@asynccontextmanager
async def _open_queue(
    url: str, name: str, latencies: Any, *, receives: bool = False
) -> AsyncGenerator[tuple[Work, Work]]:
    """Yield a function that sends the time, and one that receives forever."""

    async def record(sent: float) -> None:
        latencies.put(time.monotonic() - sent)

    if name == PEER:
        procrastinate = importlib.import_module("procrastinate")
        # Like `consume`, its worker claims a job without waiting for the disk.
        options = {"options": "-c synchronous_commit=off"} if receives else {}
        app = procrastinate.App(connector=procrastinate.PsycopgConnector(conninfo=url, kwargs=options))
        task = app.task(name="record")(record)
        async with app.open_async():
            if not await app.check_connection_async():
                await app.schema_manager.apply_schema_async()
            yield lambda: task.defer_async(sent=time.monotonic()), app.run_worker_async
        return

    async def handle(_uow: object, delivery: Delivery) -> None:
        await record(float(delivery.message.content))

    async def subscribe() -> None:
        async for delivery in storage.messages.subscribe(name):
            await handle(None, delivery)
            await storage.messages.ack(delivery)

    async with AsyncMeshStorage.open(settings=Settings(url=SecretStr(url), notify="notify" in name)) as storage:
        receive: Work = subscribe if "subscribe" in name else partial(storage.consume, name, handle)
        yield lambda: storage.messages.send(_create_message(name)), receive


def _receive(url: str, name: str, latencies: Any) -> None:
    async def receive_forever() -> None:
        async with _open_queue(url, name, latencies, receives=True) as (_, receive):
            await receive()

    asyncio.run(receive_forever())


def _measure_latencies(url: str, count: int) -> dict[str, float]:
    """Return the median milliseconds of each receiver. They alternate, so that a slow period affects all alike."""
    samples: dict[str, list[float]] = {name: [] for name in _RECEIVERS}
    for turn in range(_ROUNDS):
        for name in (*_RECEIVERS[turn:], *_RECEIVERS[:turn]):
            samples[name] += asyncio.run(_time_messages(url, name, math.ceil(count / _ROUNDS), seed=turn))
    return {name: 1000 * median(seconds) for name, seconds in samples.items()}


async def _time_messages(url: str, name: str, count: int, *, seed: int) -> list[float]:
    """Return the seconds from the call of `send` to the handler in another process."""
    context = multiprocessing.get_context("spawn")
    latencies = context.Queue()
    receiver = context.Process(target=_receive, args=(url, name, latencies))
    arrivals = random.Random(seed)
    with psycopg.connect(url) as connection:  # The receiver of the last turn may have been killed before its `ack`.
        connection.execute("DELETE FROM mesh_deliveries")
    async with _open_queue(url, name, latencies) as (send, _):
        receiver.start()
        try:
            for _ in range(_WARM_UP):
                await send()
                latencies.get(timeout=60)
            for _ in range(count):
                await asyncio.sleep(arrivals.expovariate(_MESSAGES_PER_SECOND))
                await send()
            return [latencies.get(timeout=60) for _ in range(count)]
        finally:
            receiver.kill()
            receiver.join()


def _measure_senders(url: str, *, notify: bool) -> float:
    """Return the sends per second of concurrent threads, each of which has its own receiver."""
    with MeshStorage.open(settings=Settings(url=SecretStr(url), notify=notify)) as storage:

        def send(sender: int) -> int:
            return len([storage.messages.send(_create_message(f"node-{sender}")) for _ in range(200)])

        started = time.monotonic()
        with ThreadPoolExecutor(_SENDERS) as threads:
            return sum(threads.map(send, range(_SENDERS))) / (time.monotonic() - started)


def _measure_fleet(*, notify: bool) -> float:
    """Return the microseconds of client and server CPU per event."""
    cpu = run_fleet(Plan("library", 10_000, 15, notify=notify), None).event_cpu
    assert cpu is not None, "the server is local"
    return cpu.client + cpu.server


def _compare(measure: Callable[..., float], rounds: int) -> float:
    """Return the median ratio of a figure with `notify` to the same figure without it, in alternating order."""
    ratios = []
    for number in range(rounds):
        figures = {notify: measure(notify=notify) for notify in (number % 2 == 0, number % 2 == 1)}
        print(f"{figures[True]:,.0f} with notify, {figures[False]:,.0f} without", flush=True)
        ratios.append(figures[True] / figures[False])
    return median(ratios)


def _format_ratio(ratio: float) -> str:
    """Format a ratio of throughput or CPU, which varies by 20% between runs."""
    return "no measurable difference" if 0.8 < ratio < 1.2 else f"{ratio:.2f}"


def format_table(results: dict[str, Any]) -> str:
    """Return the manual's table of the recorded results."""
    latency = results["latency"]
    rows = [
        *(
            [f"Median latency of `{name}`", f"{latency[f'{name}, notify'] / latency[name]:.2f}"]
            for name in ("consume", "subscribe")
        ),
        [f"Throughput of {_SENDERS} sending threads", _format_ratio(results["senders"])],
        ["Client and server CPU per event of a fleet of 10,000 nodes", _format_ratio(results["fleet"])],
    ]
    return markdown.table(["Measurement", "With `notify`, relative to the default"], rows)


def main() -> None:
    """Run the measurements, and print or record them."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.notify", description=__doc__)
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument("--only", choices=("latency", "senders", "fleet"))
    choice.add_argument("--record", action="store_true", help=f"update {RESULTS.name} and {PAGE.name}")
    parser.add_argument("--messages", type=int, default=100, help="the messages for each latency (%(default)s)")
    given = parser.parse_args()
    results: dict[str, Any] = {"version": __version__}
    with durable_database() as database:
        url = database.storage.url
        if given.only in (None, "latency"):
            results["latency"] = _measure_latencies(url, given.messages)
        if given.only in (None, "senders"):
            results["senders"] = _compare(partial(_measure_senders, url), rounds=31)
    if given.only in (None, "fleet"):
        results["fleet"] = _compare(_measure_fleet, rounds=5)
    print(text := json.dumps(results, indent=2))
    if given.record:
        RESULTS.write_text(text + "\n")
        PAGE.write_text(
            markdown.replace_table(PAGE.read_text(encoding="utf-8"), "notify", format_table(results)), encoding="utf-8"
        )


if __name__ == "__main__":
    main()
