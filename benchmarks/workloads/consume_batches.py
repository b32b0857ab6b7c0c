"""Compare the throughput of `consume_batches` with a hand-written loop that claims and acknowledges 100 deliveries.

Run `python -m benchmarks.workloads.consume_batches`.
The handlers do no work, so the ratio shows the consumer's whole overhead.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from statistics import median
from uuid import uuid4

from mesh_storage import Delivery, MeshStorage, Message
from mesh_storage.aio import AsyncMeshStorage

_ROUNDS = 21
_MESSAGES = 3_000
_BATCH = 100


class _Countdown:
    """A stop event that is set when all messages of a round have been handled."""

    def __init__(self) -> None:
        self._remaining = _MESSAGES

    def is_set(self) -> bool:
        return not self._remaining

    def handle(self, _uow: object, deliveries: list[Delivery]) -> None:
        self._remaining -= len(deliveries)

    async def handle_async(self, uow: object, deliveries: list[Delivery]) -> None:
        self.handle(uow, deliveries)


_Drain = Callable[[str, _Countdown], None]


def _measure_rate(storage: MeshStorage, drain: _Drain) -> float:
    receiver = uuid4().hex
    storage.messages.send_many(
        Message(id=f"{receiver}-{number}", from_node="a", to_node=receiver, content=bytes(100))
        for number in range(_MESSAGES)
    )
    started = time.perf_counter()
    drain(receiver, _Countdown())
    return _MESSAGES / (time.perf_counter() - started)


def _compare(api: str, storage: MeshStorage, loop: _Drain, consumer: _Drain) -> None:
    rates = [(_measure_rate(storage, loop), _measure_rate(storage, consumer)) for _ in range(_ROUNDS)]
    loop_rate, consumer_rate = map(median, zip(*rates, strict=True))
    ratio = median(consumed / looped for looped, consumed in rates)
    print(f"| {api} | {loop_rate:,.0f}/s | {consumer_rate:,.0f}/s | {ratio:.2f} |")


def main() -> None:
    with MeshStorage.open("memory:") as storage, asyncio.Runner() as runner:
        async_storage = AsyncMeshStorage.open(storage.url, lazy=True)

        def loop(receiver: str, countdown: _Countdown) -> None:
            while not countdown.is_set():
                deliveries = storage.messages.claim(receiver, limit=_BATCH)
                with storage.begin() as uow:
                    countdown.handle(uow, deliveries)
                    uow.messages.ack(deliveries)

        async def loop_async(receiver: str, countdown: _Countdown) -> None:
            while not countdown.is_set():
                deliveries = await async_storage.messages.claim(receiver, limit=_BATCH)
                async with async_storage.begin() as uow:
                    await countdown.handle_async(uow, deliveries)
                    await uow.messages.ack(deliveries)

        def consume(receiver: str, countdown: _Countdown) -> None:
            storage.consume_batches(receiver, countdown.handle, batch=_BATCH, stop=countdown)

        def consume_async(receiver: str, countdown: _Countdown) -> None:
            runner.run(async_storage.consume_batches(receiver, countdown.handle_async, batch=_BATCH, stop=countdown))

        print("| API | Hand-written loop | `consume_batches` | Ratio |\n| --- | --- | --- | --- |")
        _compare("Sync", storage, loop, consume)
        _compare(
            "Async", storage, lambda receiver, countdown: runner.run(loop_async(receiver, countdown)), consume_async
        )
        runner.run(async_storage.close())


if __name__ == "__main__":
    main()
