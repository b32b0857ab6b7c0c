"""Count a small fleet's statements in the server's log, so that a feature cannot silently end batching or sharing.

The shared poll runs on a timer, so each limit grows with the elapsed time. A busy machine only loosens the limits.
"""

from __future__ import annotations

import asyncio
import multiprocessing
import re
import time
from collections.abc import Awaitable, Iterator
from pathlib import Path

import psycopg
import pytest

from benchmarks.fleet.features import FeatureService, prepare_database
from benchmarks.fleet.plan import FEATURES, Plan, format_node_id
from benchmarks.fleet.server import BundledServer, create_database, start_server

pytestmark = pytest.mark.slow

POLL_STATEMENTS_PER_SECOND = 50
"""Ten shared polls, each of which may need a transaction."""
BATCHED = 0.25
UNBATCHED = {("timer",): 4, ("tenants",): 6}
"""Statements per call. The three calls of a command take 8 under the timer, and 13 with tenants."""


@pytest.fixture(scope="module")
def server() -> Iterator[BundledServer]:
    with start_server() as started:
        yield started


async def play_fleet(url: str, plan: Plan, log: Path) -> dict[str, float]:
    """Return each phase's statements per node, beyond the allowance for the shared poll."""
    nodes = [format_node_id(number) for number in range(plan.online)]

    async def count(phase: Awaitable[object]) -> float:
        begun = time.monotonic()
        with log.open() as lines:
            lines.seek(0, 2)
            await phase
            statements = len(re.findall(r"LOG:  (?:statement:|execute )", lines.read()))
        assert statements, "the server must log the statements"
        return (statements - POLL_STATEMENTS_PER_SECOND * (time.monotonic() - begun)) / len(nodes)

    async def wait_on_active_server() -> None:
        for _ in range(3):  # Polls may skip their query while nothing commits.
            await service.record_heartbeat(nodes[0], 0)
            await service.claim(format_node_id(plan.nodes), 0.3)

    async def receive(node: str) -> None:
        (delivery,) = await service.claim(node, 150)
        await service.acknowledge(node, delivery)

    async with FeatureService.open(url, plan) as service:
        receivers = asyncio.gather(*map(receive, nodes))
        # These calls queue behind the first claims, and open the pool's connections.
        await asyncio.gather(*(service.record_heartbeat(node, 0) for node in nodes))
        await service.claim(format_node_id(plan.nodes), 0.1)
        return {
            "waiting": await count(wait_on_active_server()),
            "heartbeat": await count(asyncio.gather(*(service.record_heartbeat(node, 1) for node in nodes))),
            "command": await count(asyncio.gather(receivers, *(service.send(node, node, b"") for node in nodes))),
        }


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
