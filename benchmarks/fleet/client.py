"""A client process, which plays its share of the nodes and answers the coordinator's requests."""

import asyncio
import gc
import logging
import os
import random
import sys
import traceback
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from dataclasses import dataclass, replace
from multiprocessing.connection import Connection
from time import monotonic
from typing import Any

import psycopg
import uvloop

from benchmarks.fleet.baseline import BaselineService
from benchmarks.fleet.features import FeatureService
from benchmarks.fleet.http_client import HttpService
from benchmarks.fleet.library import LibraryService
from benchmarks.fleet.ordering import OrderingService
from benchmarks.fleet.outage import OutageLog, OutageService
from benchmarks.fleet.plan import (
    BROADCAST,
    COMMAND_CONTENT,
    COMMAND_EVERY_S,
    HEARTBEAT_EVERY_S,
    MAINTAIN_EVERY_S,
    MARK_LOST_EVERY_S,
    PROBES,
    WAIT_S,
    Plan,
    format_node_id,
)
from benchmarks.fleet.sample import REPEATED_BROADCAST, Sample
from benchmarks.fleet.socket_client import SocketService
from mesh_storage import MeshStorageError

SERVICES: dict[str, type[LibraryService | BaselineService]] = {"library": LibraryService, "baseline": BaselineService}
COMMAND_PREFIX = "command-"

_ERRORS = (MeshStorageError, psycopg.Error)
_CONNECT_AT_ONCE = 500
_SOCKETS_AT_ONCE = 120
"""This many fit in the backlog of the manual's service."""
_RECONNECT_S = 300


@dataclass(frozen=True)
class Handover:
    """The state that a process leaves to its replacement."""

    begun: float
    next_events: dict[float, int]
    sent: bytearray
    acknowledged: bytearray
    sample: Sample


class Client:
    """The nodes and the traffic of one process. The coordinator calls the public methods."""

    def __init__(self, service: LibraryService | BaselineService | HttpService, plan: Plan, index: int) -> None:
        self._service = service
        self._plan = plan
        self._index = index
        self._random = random.Random(index)
        self._nodes = [format_node_id(number) for number in range(plan.online)]
        random.Random(0).shuffle(self._nodes)  # Nodes do not report in the order of their rows.
        self._own_nodes = self._nodes[index :: plan.processes]
        self._receivers = self._nodes[: plan.command_receivers]
        if plan.partitioned:
            from mesh_storage import partition  # Earlier releases run this file too, and lack this function.

            self._own_nodes = [node for node in self._nodes if partition(node, plan.processes) == index]
            self._receivers = self._own_nodes
        self._probes = [format_node_id(plan.nodes + number) for number in range(PROBES)]
        self._sent = bytearray(plan.commands)
        self._acknowledged = bytearray(plan.commands)
        self._sample = Sample()
        self._broadcasts: dict[float, set[str]] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._loops: list[asyncio.Task[None]] = []
        self._acknowledging: set[asyncio.Task[None] | None] = set()
        self._begun = 0.0
        self._next_events: dict[float, int] = {HEARTBEAT_EVERY_S: index, COMMAND_EVERY_S: index}
        self.is_retired = False
        handler = logging.StreamHandler()
        handler.addFilter(self._count_log_record)
        logging.getLogger().addHandler(handler)

    async def warm_up(self) -> None:
        """Let the service open its connections, so that they do not count as the nodes' memory."""
        await asyncio.gather(*(self._service.claim(probe, 0.01) for probe in self._probes))

    async def connect(self) -> None:
        """Start a long poll for each node."""
        nodes = self._own_nodes
        step = _SOCKETS_AT_ONCE if self._plan.websockets else _CONNECT_AT_ONCE
        for start in range(0, len(nodes), step):
            for node in nodes[start : start + step]:
                self._spawn_loop(self._poll(node))
            await asyncio.sleep(0)
            # This call queues behind the new polls, so nodes connect only as fast as the service accepts them.
            for probe in self._probes[: self._plan.http or 1]:
                await self._attempt("claim", self._service.claim(probe, 0.001))
        await asyncio.sleep(0.3)
        gc.collect()
        gc.freeze()  # The simulated nodes would otherwise lengthen the service's full collections.
        if not self._plan.http:
            gc.set_threshold(50_000)  # This process is the service, and the manual's service has this line.

    async def start(self, begun: float) -> None:
        """Start the traffic. Heartbeats continue after the last command, so that they overlap with the broadcast."""
        self._begun = begun
        begun += self._plan.tick * self._random.random()  # The bursts of the processes do not coincide.
        self._spawn_loop(self._generate(self._send_heartbeat, begun, HEARTBEAT_EVERY_S, sys.maxsize))
        self._spawn_loop(self._generate(self._send_command, begun, COMMAND_EVERY_S, self._plan.commands))
        if self._index == 0 and not isinstance(self._service, HttpService):  # HTTP processes run their own tasks.
            self._spawn_loop(self._repeat("mark_lost", self._mark_lost, MARK_LOST_EVERY_S))
            self._spawn_loop(self._repeat("maintain", self._service.maintain, MAINTAIN_EVERY_S))

    async def wait_for_reconnection(self, since: float) -> None:
        """Wait until every node has reached a process after the given time, and a later request has been answered."""
        assert isinstance(self._service, HttpService)
        async with asyncio.timeout(_RECONNECT_S):
            for node in self._own_nodes:
                while self._service.connected_at[node] < since:  # noqa: ASYNC110 - cheaper than an event per node
                    await asyncio.sleep(0.1)
            await self._service.claim(self._probes[0], 0.001)

    async def retire(self) -> Handover:
        """Cancel the long polls, and finish the heartbeats, sends and acknowledgements that have started."""
        self.is_retired = True
        for task in self._loops:
            if task not in self._acknowledging:
                task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        return Handover(self._begun, self._next_events, self._sent, self._acknowledged, self._sample)

    async def take_over(self, handover: Handover) -> None:
        """Continue the traffic and the ledger of a retired process."""
        self._next_events = handover.next_events
        self._sent = handover.sent
        for number, count in enumerate(handover.acknowledged):
            self._acknowledged[number] += count
        self._sample = Sample.combine([self._sample, handover.sample])
        await self.start(handover.begun)

    async def broadcast(self) -> None:
        """Start the broadcast, if this is the first process."""
        if self._index == 0:
            self._spawn(self._send_broadcast())

    async def take_sample(self) -> Sample:
        """Return the measurements since the previous sample."""
        sample = self._sample
        self._sample = Sample()
        if isinstance(self._service, HttpService):
            sample.errors.update(self._service.errors)
            self._service.errors.clear()
        return sample

    async def read_ledger(self) -> tuple[bytearray, bytearray]:
        """Return how often this process has sent and acknowledged each command successfully."""
        return self._sent, self._acknowledged

    async def read_outage_log(self) -> OutageLog:
        """Return the calls by worker. The log is empty unless the run kills a worker."""
        return self._service.log if isinstance(self._service, OutageService) else OutageLog()

    def _spawn(self, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._forget)
        return task

    def _spawn_loop(self, work: Coroutine[None, None, None]) -> None:
        self._loops.append(self._spawn(work))

    def _forget(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()):
            traceback.print_exception(error)
            os._exit(1)  # The rest of the run would measure less traffic than it reports.

    def _count_log_record(self, _record: logging.LogRecord) -> bool:
        self._sample.log_records += 1
        return False

    def _count_error(self, name: str, error: Exception) -> None:
        self._sample.errors[f"{name}: {type(error).__name__}"] += 1

    async def _attempt(self, name: str, call: Awaitable[object]) -> bool:
        try:
            await call
        except _ERRORS as error:
            self._count_error(name, error)
            return False
        return True

    async def _poll(self, node: str) -> None:
        wait = self._random.uniform(2, WAIT_S)  # Spread the ends of the long polls.
        while not self.is_retired:
            try:
                claims = await self._service.claim(node, wait)
            except _ERRORS as error:
                self._count_error("claim", error)
            else:
                self._acknowledging.add(asyncio.current_task())
                while claims:  # A loop variable would keep the last delivery of every node in memory.
                    await self._acknowledge(node, claims.pop())
                self._acknowledging.remove(asyncio.current_task())
                wait = WAIT_S
                continue
            await self._back_off()

    async def _store_result(self, node: str, claim: Any) -> bytes | None:
        """Acknowledge a command with retries. Return its content, or None after a permanent error."""
        while True:
            try:
                return await self._service.acknowledge(node, claim)
            except _ERRORS as error:
                self._count_error("ack", error)
                if not _is_transient(error):
                    return None
            await self._back_off()

    async def _acknowledge(self, node: str, claim: Any) -> None:
        content = await self._store_result(node, claim)
        if content is None:
            return
        number, due = COMMAND_CONTENT.unpack(content)
        if number == BROADCAST:
            receivers = self._broadcasts.setdefault(due, set())
            if node in receivers:
                self._sample.errors[REPEATED_BROADCAST] += 1
            receivers.add(node)
            self._sample.broadcast.record(monotonic() - due)
        else:
            self._acknowledged[number] += 1
            self._sample.commands.record(monotonic() - due)

    async def _back_off(self) -> None:
        await asyncio.sleep(self._random.uniform(0.5, 1.5))

    async def _generate(
        self, event: Callable[[int, float], Coroutine[None, None, None]], begun: float, every: float, count: int
    ) -> None:
        """Start each event when it is due, whether or not the earlier events have finished."""
        now = monotonic()
        for number in range(self._next_events[every], count, self._plan.processes):
            due = begun + self._plan.schedule(number, every)
            if due > now:
                await asyncio.sleep(due - monotonic())
                now = monotonic()
            self._spawn(event(number, due))
            self._next_events[every] = number + self._plan.processes

    async def _send_heartbeat(self, number: int, due: float) -> None:
        node = self._own_nodes[number // self._plan.processes % len(self._own_nodes)]
        if await self._attempt("heartbeat", self._service.record_heartbeat(node, self._random.random())):
            self._sample.heartbeats.record(monotonic() - due)

    async def _send_command(self, number: int, due: float) -> None:
        node = self._random.choice(self._receivers)
        call = self._service.send(f"{COMMAND_PREFIX}{number:010}", node, COMMAND_CONTENT.pack(number, due))
        if await self._attempt("send", call):
            self._sent[number] = 1
        else:
            self._sample.failed_sends += 1

    async def _send_broadcast(self) -> None:
        assert not isinstance(self._service, HttpService)
        nodes = self._nodes[: self._plan.broadcast_receivers]
        content = COMMAND_CONTENT.pack(BROADCAST, monotonic())
        await self._attempt("broadcast", self._service.broadcast("broadcast", nodes, content))

    async def _mark_lost(self) -> None:
        assert not isinstance(self._service, HttpService)
        count = await self._service.mark_lost()
        self._sample.marked_lost += count

    async def _repeat(self, name: str, chore: Callable[[], Awaitable[object]], every: float) -> None:
        await asyncio.sleep(min(every, self._plan.seconds) / 2)
        while True:
            await self._attempt(name, chore())
            await asyncio.sleep(every)


def _is_transient(error: Exception) -> bool:
    if isinstance(error, MeshStorageError):
        return error.retryable or error.committed == "unknown"
    return isinstance(error, psycopg.OperationalError)


def _choose_service(plan: Plan) -> type[LibraryService | BaselineService]:
    if plan.kill_worker:
        return OrderingService if plan.audits_order else OutageService
    return FeatureService if plan.features else SERVICES[plan.service]


def serve(pipe: Connection, url: str, ports: Sequence[int], plan: Plan, index: int) -> None:
    """Run the `Client` methods that arrive on the pipe, until the coordinator retires or ends the process."""
    plan = replace(plan, statistics=not (plan.workers and index))

    async def answer(service: LibraryService | BaselineService | HttpService) -> None:
        client = Client(service, plan, index)
        while not client.is_retired:
            method, arguments = await asyncio.to_thread(pipe.recv)
            pipe.send(await method(client, *arguments))

    async def run_service() -> None:
        async with _choose_service(plan).open(url, plan) as service:
            await answer(service)

    if ports:
        gc.set_threshold(100_000)  # The load generator's pauses would count as the service's latency.
        uvloop.run(answer(SocketService(ports) if plan.websockets else HttpService(ports)))
    else:
        asyncio.run(run_service())
