"""Measure the latency between processes, and the cost of the setting `notify`."""

from __future__ import annotations

import argparse
import asyncio
import importlib
import json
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
_WARM_UP = 5
_SENDERS = 16

Work = Callable[[], Awaitable[object]]


def _create_message(receiver: str) -> Message:
    return Message(id=str(ULID()), from_node="a", to_node=receiver, content=repr(time.monotonic()).encode())


@asynccontextmanager
async def _open_queue(url: str, name: str, latencies: Any) -> AsyncGenerator[tuple[Work, Work]]:
    """Yield a function that sends the time, and one that receives forever."""

    async def record(sent: float) -> None:
        latencies.put(time.monotonic() - sent)

    if name == PEER:
        procrastinate = importlib.import_module("procrastinate")
        app = procrastinate.App(connector=procrastinate.PsycopgConnector(conninfo=url))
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
        async with _open_queue(url, name, latencies) as (_, receive):
            await receive()

    asyncio.run(receive_forever())


async def _measure_latency(url: str, name: str, count: int) -> float:
    """Return the median milliseconds from the call of `send` to the handler in another process."""
    context = multiprocessing.get_context("spawn")
    latencies = context.Queue()
    receiver = context.Process(target=_receive, args=(url, name, latencies))
    arrivals = random.Random(1)
    async with _open_queue(url, name, latencies) as (send, _):
        receiver.start()
        try:
            for _ in range(_WARM_UP):
                await send()
                latencies.get(timeout=60)
            for _ in range(count):
                await asyncio.sleep(arrivals.expovariate(_MESSAGES_PER_SECOND))
                await send()
            return 1000 * float(median(latencies.get(timeout=60) for _ in range(count)))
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
        ["Median latency of `subscribe`", f"{latency['subscribe, notify'] / latency['subscribe']:.2f}"],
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
            results["latency"] = {name: asyncio.run(_measure_latency(url, name, given.messages)) for name in _RECEIVERS}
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
