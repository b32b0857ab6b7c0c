"""A fleet that goes through rollouts, quiet periods, an offline backlog and retention on one database."""

from __future__ import annotations

import asyncio
import math
import sys
from collections import Counter
from dataclasses import dataclass, field
from time import monotonic
from typing import Any

import psycopg

from benchmarks.fleet.client import COMMAND_PREFIX, Client
from benchmarks.fleet.features import FeatureService, enable_features
from benchmarks.fleet.library import build_settings
from benchmarks.fleet.plan import COMMAND_EVERY_S, HEARTBEAT_EVERY_S, LEASE_S, MARK_LOST_EVERY_S, Plan
from benchmarks.harness.samples import CONTENT
from mesh_storage import Delivery
from mesh_storage.aio import AsyncMeshStorage

ROUNDS = 8

_PATIENCE_S = 2.5 * LEASE_S  # A claim whose reply was lost comes back only after its lease.
_SERVER = "SELECT current_setting('server_version_num')::int / 10000, current_setting('autovacuum_naptime')"
_STATISTICS = "SELECT reltuples::int, relpages FROM pg_class WHERE oid = 'mesh_deliveries'::regclass"
_RESULTS = "SELECT message_id, count(*) FROM mesh_outcomes WHERE state = 'done' AND result = 'ok' GROUP BY 1"


class HistoryPlan(Plan):
    """A run that starts with an empty queue, and takes nodes offline later."""

    @property
    def online(self) -> int:
        """The number of nodes that connect at the start."""
        return self.nodes


@dataclass(frozen=True)
class Minute:
    """The calls that finished in one minute. Latencies are in seconds, and 0 if no call finished."""

    heartbeats: int
    heartbeat_p50: float
    heartbeat_p99: float
    commands: int
    command_p99: float
    slowest_maintain: float
    errors: dict[str, int]


@dataclass(frozen=True)
class Rollout:
    """A broadcast's duration, and the planner's statistics of the queue before it."""

    started_at: float
    seconds: float
    offline: int
    estimated_rows: int
    pages: int


@dataclass(frozen=True)
class Reconnection:
    """The time in which returning nodes acknowledged their backlog."""

    nodes: int
    deliveries: int
    seconds: float


@dataclass
class HistoryResult:
    """The measurements of one run."""

    nodes: int
    postgresql: int = 0
    autovacuum_naptime: str = ""
    seconds: int = 0
    deliveries: int = 0
    lost: int = 0
    duplicated: int = 0
    deleted_messages: int = 0
    deleted_broadcasts: int = 0
    deleted_results: int = 0
    rollouts: list[Rollout] = field(default_factory=list)
    reconnections: list[Reconnection] = field(default_factory=list)
    minutes: list[Minute] = field(default_factory=list)

    @property
    def errors(self) -> Counter[str]:
        """The failed calls of the whole run."""
        return sum((Counter(minute.errors) for minute in self.minutes), Counter[str]())


class HistoryClient(Client):
    """The nodes and the traffic of a run. The phases of a round are fixed shares of its duration."""

    def __init__(self, storage: AsyncMeshStorage, url: str, plan: HistoryPlan) -> None:
        self._library = FeatureService(storage, plan)
        super().__init__(self._library, plan, 0)
        self._storage = storage
        self._url = url
        self._result = HistoryResult(plan.nodes)
        self._round_seconds = plan.seconds / ROUNDS
        self._round_begun = monotonic()
        self._polls: dict[str, asyncio.Task[Any]] = {}
        self._offline: set[str] = set()
        # These two identify a delivery by its message id and receiver. `_awaited` maps it to its due time, if timed.
        self._held: set[tuple[str, str]] = set()
        self._awaited: dict[tuple[str, str], float | None] = {}
        self._expected_results = Counter[str]()
        self._seen_results = Counter[str]()
        self._retention_lock = asyncio.Lock()
        self._slowest_maintain = 0.0

    async def run(self) -> HistoryResult:
        """Connect the nodes, play all rounds, and audit the deliveries."""
        await self.warm_up()
        await self.connect()
        straggler, *others = self._nodes
        self._disconnect([straggler])
        offline_after = {4: others[: self._plan.nodes // 20], 7: []}
        await asyncio.sleep(1)  # A cancelled poll whose statement is still running could lease the first broadcast.
        self._begun = monotonic()
        self._spawn_loop(self._generate(self._send_heartbeat, self._begun, HEARTBEAT_EVERY_S, sys.maxsize))
        self._spawn_loop(self._repeat("mark_lost", self._mark_lost, MARK_LOST_EVERY_S))
        self._spawn_loop(self._repeat("maintain", self._maintain, self._round_seconds / 5))
        self._spawn_loop(self._record_minutes())
        for number in range(1, ROUNDS + 1):
            self._round_begun = monotonic()
            await self._roll_out(number)
            await self._send_commands(number)
            self._seen_results |= await self._count_results()
            if number in offline_after:
                await self._reconnect()
                self._disconnect(offline_after[number])
            remaining = self._begun + number * self._round_seconds - monotonic()
            await asyncio.sleep(max(remaining, self._round_seconds / 2))
        self._result.seconds = round(monotonic() - self._begun)
        async with self._retention_lock:
            await self.retire()
        await self._record_minute()
        await self._audit()
        return self._result

    async def _roll_out(self, number: int) -> None:
        ((rows, pages),) = await self._query(_STATISTICS)
        message_id = f"rollout-{number}"
        begun = monotonic()
        await self._send(message_id, self._nodes)
        await self._drain()
        seconds = round(monotonic() - begun, 2)
        rollout = Rollout(round(begun - self._begun, 1), seconds, len(self._offline), rows, pages)
        self._result.rollouts.append(rollout)
        print(rollout, flush=True)

    async def _send_commands(self, round_number: int) -> None:
        """Send single commands at the fleet's usual rate, to online and offline nodes alike."""
        begun = monotonic()
        async with asyncio.TaskGroup() as sends:
            for number in range(math.ceil(self._plan.commands / ROUNDS / 5)):
                due = begun + self._plan.schedule(number, COMMAND_EVERY_S)
                if due > monotonic():
                    await asyncio.sleep(due - monotonic())
                message_id = f"{COMMAND_PREFIX}{round_number}-{number:010}"
                sends.create_task(self._send(message_id, [self._random.choice(self._nodes)], due))
        await self._drain()

    async def _send(self, message_id: str, nodes: list[str], due: float | None = None) -> None:
        self._expected_results[message_id] = len(nodes)
        for node in nodes:
            if node in self._offline:
                self._held.add((message_id, node))
            else:
                self._awaited[message_id, node] = due
        if len(nodes) == 1:
            await self._attempt("send", self._library.send(message_id, nodes[0], CONTENT))
        else:
            await self._attempt("broadcast", self._library.broadcast(message_id, nodes, CONTENT))

    async def _drain(self) -> None:
        deadline = monotonic() + _PATIENCE_S
        while self._awaited and monotonic() < deadline:  # noqa: ASYNC110 (20 ms is precise enough)
            await asyncio.sleep(0.02)

    def _disconnect(self, nodes: list[str]) -> None:
        self._offline.update(nodes)
        for node in nodes:
            self._polls.pop(node).cancel()

    async def _reconnect(self) -> None:
        # The backlog is past its retention period, so `maintain` could delete its results before they are counted.
        async with self._retention_lock:
            nodes, deliveries = len(self._offline), len(self._held)
            self._awaited.update(dict.fromkeys(self._held))
            self._held.clear()
            begun = monotonic()
            while self._offline:
                self._spawn_loop(self._poll(self._offline.pop()))
            await self._drain()
            reconnection = Reconnection(nodes, deliveries, round(monotonic() - begun, 2))
            self._seen_results |= await self._count_results()
        self._result.reconnections.append(reconnection)
        print(reconnection, flush=True)

    async def _poll(self, node: str) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._polls[node] = task
        await super()._poll(node)

    async def _acknowledge(self, node: str, claim: Delivery) -> None:
        if await self._store_result(node, claim) is None:
            return
        delivery = claim.message.id, node
        if delivery not in self._awaited:
            self._result.duplicated += 1
        elif (due := self._awaited.pop(delivery)) is not None:
            self._sample.commands.record(monotonic() - due)

    async def _send_heartbeat(self, number: int, due: float) -> None:
        if self._nodes[number % len(self._nodes)] not in self._offline:
            await super()._send_heartbeat(number, due)

    async def _maintain(self) -> None:
        async with self._retention_lock:
            begun = monotonic()
            # A round that overruns keeps its results until they are counted. Timestamps are whole seconds.
            age = max(self._round_seconds, begun - self._round_begun + 2)
            try:
                removed = await self._storage.maintain(messages_older_than=age)
            finally:
                self._slowest_maintain = max(self._slowest_maintain, monotonic() - begun)
            self._result.deleted_messages += removed.messages

    async def _record_minutes(self) -> None:
        while True:
            # The extra second keeps a run of whole minutes from ending with an almost empty one.
            await asyncio.sleep(self._begun + 60 * (len(self._result.minutes) + 1) + 1 - monotonic())
            await self._record_minute()

    async def _record_minute(self) -> None:
        sample = await self.take_sample()
        minute = Minute(
            heartbeats=sample.heartbeats.total(),
            heartbeat_p50=sample.heartbeats.quantile(0.5),
            heartbeat_p99=sample.heartbeats.quantile(0.99),
            commands=sample.commands.total(),
            command_p99=sample.commands.quantile(0.99),
            slowest_maintain=round(self._slowest_maintain, 3),
            errors=dict(sample.errors),
        )
        self._slowest_maintain = 0.0
        self._result.minutes.append(minute)
        print(f"{monotonic() - self._begun:5.0f} s: {minute}", flush=True)

    async def _audit(self) -> None:
        result = self._result
        ((result.postgresql, result.autovacuum_naptime),) = await self._query(_SERVER)
        remaining = await self._count_results()
        seen = self._seen_results | remaining
        result.deliveries = self._expected_results.total()
        result.lost = max(len(self._awaited), (self._expected_results - seen).total())
        result.deleted_results = (seen - remaining).total()
        result.deleted_broadcasts = sum(seen[message_id] > 1 for message_id in seen.keys() - remaining.keys())

    async def _count_results(self) -> Counter[str]:
        return Counter(dict(await self._query(_RESULTS)))

    async def _query(self, statement: str) -> list[Any]:
        async with await psycopg.AsyncConnection.connect(self._url) as connection:
            cursor = await connection.execute(statement)
            return await cursor.fetchall()


def play(url: str, plan: HistoryPlan) -> HistoryResult:
    """Run the fleet. Call this in a new process, because the features stay on."""

    async def run_client() -> HistoryResult:
        settings = build_settings(url, plan)
        async with AsyncMeshStorage.open(settings=settings, telemetry=enable_features(plan)) as storage:
            return await HistoryClient(storage, url, plan).run()

    return asyncio.run(run_client())
