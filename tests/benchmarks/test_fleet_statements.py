"""Count a small fleet's statements in the server's log, so that a feature cannot silently end batching or sharing.

The shared poll normally runs on a timer. Here, the test starts each poll, so the limits are the same on any machine.
"""

import asyncio
import multiprocessing
import re
from collections.abc import Awaitable, Iterator
from pathlib import Path

import psycopg
import pytest

from benchmarks.fleet.features import FeatureService, prepare_database
from benchmarks.fleet.plan import FEATURES, Plan, format_node_id
from benchmarks.fleet.server import BundledServer, create_database, start_server
from mesh_storage.aio._features.queue.poll_schedule import AsyncPollTimer

pytestmark = pytest.mark.heavy

POLLS = 4
BATCHED = 0.25
UNBATCHED = {("timer",): 4, ("tenants",): 6}
"""Statements per call. The three calls of a command take 8 under the timer, and 13 with tenants."""


@pytest.fixture(scope="module")
def server() -> Iterator[BundledServer]:
    with start_server() as started:
        yield started


async def play_fleet(url: str, plan: Plan, log: Path) -> dict[str, float]:
    """Return each phase's statements per node."""
    nodes = [format_node_id(number) for number in range(plan.online)]
    turns = asyncio.Semaphore(0)
    is_between_polls = asyncio.Event()
    is_fleet_waiting = asyncio.Event()
    wait_for_timer = AsyncPollTimer.wait

    async def wait_for_turn(timer: AsyncPollTimer, waiters: int) -> None:
        if waiters == len(nodes):
            is_fleet_waiting.set()
        is_between_polls.set()
        await turns.acquire()
        await wait_for_timer(timer, waiters)

    async def count(phase: Awaitable[object]) -> float:
        with log.open() as lines:
            lines.seek(0, 2)
            await phase
            statements = len(re.findall(r"LOG:  (?:statement:|execute )", lines.read()))
        assert statements, "the server must log the statements"
        return statements / len(nodes)

    async def poll_active_server() -> None:
        await is_between_polls.wait()
        for _ in range(POLLS):
            await service.record_heartbeat(nodes[0], 0)  # Polls may skip their query while nothing commits.
            is_between_polls.clear()
            turns.release()
            await is_between_polls.wait()

    async def receive(node: str) -> None:
        (delivery,) = await service.claim(node, 150)
        await service.acknowledge(node, delivery)

    async def deliver() -> None:
        await asyncio.gather(*(service.send(node, node, b"") for node in nodes))
        for _ in range(POLLS):
            turns.release()
        await receivers

    AsyncPollTimer.wait = wait_for_turn  # This process runs only one fleet.
    async with FeatureService.open(url, plan) as service:
        receivers = asyncio.gather(*map(receive, nodes))
        # These calls open the pool's connections.
        await asyncio.gather(*(service.record_heartbeat(node, 0) for node in nodes))
        await poll_active_server()
        # The heartbeats can overtake the first claims, which must not be counted.
        async with asyncio.timeout(60):
            while not is_fleet_waiting.is_set():
                await poll_active_server()
        counts = {
            "waiting": await count(poll_active_server()),
            "heartbeat": await count(asyncio.gather(*(service.record_heartbeat(node, 1) for node in nodes))),
            "command": await count(deliver()),
        }
        turns.release()  # Let the poller notice that no call is waiting.
    return counts


def count_statements(url: str, plan: Plan, log: Path) -> dict[str, float]:
    return asyncio.run(play_fleet(url, plan, log))


@pytest.mark.parametrize(
    "features",
    [(), *((feature,) for feature in FEATURES), ("tokens", "metrics", "sentry")],
    ids=lambda features: "+".join(features) or "plain",
)
def test_fleet_stays_within_its_statement_budget(server: BundledServer, features: tuple[str, ...]) -> None:
    plan = Plan("library", 200, 1, features=features)
    with create_database(server.url) as url:
        FeatureService.populate(url, plan)
        service_url = prepare_database(url, plan)
        with psycopg.connect(url) as connection:
            for setting in ("log_statement = 'all'", "log_min_messages = 'log'"):
                connection.execute(f"ALTER DATABASE {connection.info.dbname} SET {setting}")
        with multiprocessing.get_context("spawn").Pool(1) as pool:  # Features cannot be turned off again.
            per_node = pool.apply(count_statements, (service_url, plan, server.log))
    per_call = UNBATCHED.get(features, BATCHED)
    assert per_node["waiting"] <= 0.25
    assert per_node["heartbeat"] <= per_call
    assert per_node["command"] <= 3 * per_call  # send, claim and ack
