"""Coordinate the client processes through one run, and search for the largest fleet that holds."""

import math
import threading
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from itertools import pairwise
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from pathlib import Path

import psycopg

from benchmarks.fleet.client import COMMAND_PREFIX, SERVICES, Client, serve
from benchmarks.fleet.features import prepare_database
from benchmarks.fleet.http_group import HttpGroup
from benchmarks.fleet.ordering import audit_order
from benchmarks.fleet.outage import count_lost
from benchmarks.fleet.plan import ALERT_PREFIX, LEASE_S, LOST_AFTER_S, RETRY_WITHIN_S, Plan, parse_node_id
from benchmarks.fleet.report import Broadcast, EventCpu, HttpFindings, OutageDamage, Result
from benchmarks.fleet.rollout import roll_out
from benchmarks.fleet.sample import Sample
from benchmarks.fleet.server import (
    BundledServer,
    CitusServers,
    LocalServers,
    add_latency,
    count_workers,
    create_database,
    start_citus,
    start_server,
)
from benchmarks.harness import processes
from benchmarks.harness.releases import extract_release, start_process
from mesh_storage import schema
from tools.archives import ROOT

Step = Callable[[], object]

LATE_ROLL = "the traffic ended before the last step: raise --seconds"

_DRAIN_S = 5
_BROADCAST_S = 60
_EXIT_S = 60
_FIRST_SIZE = 5_000
_SIZE_STEP = 1_000


class ClientGroup:
    """The client processes of a run. Each run starts new ones, so that it inherits no memory from an earlier run."""

    def __init__(self, stack: ExitStack, url: str, plan: Plan, release: Path) -> None:
        self._stack = stack
        self._url = url
        self._plan = plan
        self._lock = threading.Lock()  # Another thread replaces the processes.
        self._retired_cpu = 0.0
        self.http = HttpGroup(stack, url, plan, release) if plan.http else None
        self._members = [self._start(index, release) for index in range(plan.processes)]
        if self.http:
            self.http.wait_until_ready()

    @property
    def _pids(self) -> list[int]:
        return [process.pid or 0 for process, _ in self._members]

    def _start(self, index: int, release: Path) -> tuple[BaseProcess, Connection]:
        ports = self.http.ports if self.http else []
        process, pipe = start_process(release, serve, self._url, ports, self._plan, index)
        self._stack.enter_context(pipe)
        self._stack.callback(process.join)
        self._stack.callback(process.kill)  # The database is dropped next, so nothing needs a clean shutdown.
        return process, pipe

    def call[T](self, method: Callable[..., Awaitable[T]], *arguments: object) -> list[T]:
        """Run a method of `Client` in all processes concurrently."""
        with self._lock:
            return _call([pipe for _, pipe in self._members], method, *arguments)

    def replace(self, index: int, release: Path) -> None:
        """Replace a process. Until the new one is ready, both compete for the commands of the same nodes."""
        old_process, old_pipe = self._members[index]
        process, pipe = self._start(index, release)
        _call([pipe], Client.connect)
        with self._lock:
            self._retired_cpu += processes.cpu(old_process.pid or 0)
            (handover,) = _call([old_pipe], Client.retire)
            _call([pipe], Client.take_over, handover)
            self._members[index] = process, pipe
        old_process.join(_EXIT_S)
        if old_process.exitcode != 0:
            raise RuntimeError(f"a client process did not stop cleanly: exit code {old_process.exitcode}")

    def take_sample(self, *, after: float) -> Sample:
        """Wait for `after` seconds, and return the measurements since the previous sample."""
        time.sleep(max(0.0, after))
        sample = Sample.combine(self.call(Client.take_sample))
        sample.rss = self.read_memory()
        return sample

    def read_memory(self) -> int:
        """Return the resident bytes of the processes that run the service."""
        return sum(map(processes.resident, self.http.pids if self.http else self._pids))

    def read_cpu(self) -> float:
        """Return the CPU seconds of the processes that run the service."""
        return self.http.read_cpu() if self.http else self.read_generator_cpu()

    def read_generator_cpu(self) -> float:
        """Return the CPU seconds of the processes that play the nodes."""
        return self._retired_cpu + sum(map(processes.cpu, self._pids))


def _call[T](pipes: Sequence[Connection], method: Callable[..., Awaitable[T]], *arguments: object) -> list[T]:
    try:
        for pipe in pipes:
            pipe.send((method, arguments))
        return [pipe.recv() for pipe in pipes]
    except EOFError, ConnectionError:
        raise RuntimeError("a client process has exited: see its traceback above") from None


def run_fleet(plan: Plan, url: str | None, *, reconnect: bool = False, library: Path = ROOT) -> Result:
    """Run a plan in a scratch database, on the server at `url` or else on new local servers.

    `library` is the directory of the release that serves the nodes, unless the plan rolls from one to another.
    """
    with ExitStack() as stack:
        release = stack.enter_context(extract_release(plan.roll)) if plan.roll else library
        server: LocalServers | None = None
        if url is None:
            if plan.workers is None:
                server = stack.enter_context(start_server())
            elif plan.rebalance:  # Each move takes seconds, so there are only three shards for each worker.
                server = stack.enter_context(start_citus(plan.workers + 1, shards=3 * (plan.workers + 1)))
            else:
                server = stack.enter_context(start_citus(plan.workers))
            url = server.url
        elif plan.service == "library":
            plan = replace(plan, workers=count_workers(url) or None)
        if plan.rebalance and isinstance(server, CitusServers):
            # This run uses the cluster's own database, because an unfinished move would block DROP DATABASE.
            server.reserve_first_worker()
        else:
            url = stack.enter_context(create_database(url, distributed=bool(plan.workers)))
        service_url, revision = set_up_database(url, plan, release, is_local=server is not None)
        if plan.latency_ms:
            service_url = stack.enter_context(add_latency(service_url, plan.latency_ms))
        clients = ClientGroup(stack, service_url, plan, release)
        steps = (
            _list_roll(plan, clients, url, release, revision)
            if plan.roll
            else _list_restarts(plan, clients, url, server)
        )
        result = _measure(plan, clients, url, server, steps)
        if reconnect and plan.http == 1 and result.holds:
            return replace(result, reconnect_seconds=_time_reconnection(clients))
        return result


def set_up_database(url: str, plan: Plan, release: Path, *, is_local: bool) -> tuple[str, str]:
    """Fill, distribute and analyze the database, and return the service's URL and the schema revision."""
    service_url, revision = _populate_with(release, url, plan) if plan.roll else _populate(url, plan)
    if plan.workers:
        schema.distribute(url)
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute("VACUUM ANALYZE")
        if is_local:
            connection.execute("CHECKPOINT")
            if plan.workers:
                connection.execute("SELECT run_command_on_workers('CHECKPOINT')")
    return service_url, revision


def _time_reconnection(clients: ClientGroup) -> float:
    """Restart the only HTTP process, and return the seconds from SIGTERM until every node is back."""
    assert clients.http is not None
    begun = time.monotonic()
    clients.call(Client.wait_for_reconnection, clients.http.restart(clients.http.ports[0]))
    return round(time.monotonic() - begun, 1)


def _populate(url: str, plan: Plan) -> tuple[str, str]:
    """Fill the database, and return the service's URL and the schema revision."""
    SERVICES[plan.service].populate(url, plan)
    return prepare_database(url, plan), schema.head()


def _populate_with(release: Path, url: str, plan: Plan) -> tuple[str, str]:
    process, pipe = start_process(release, _populate_and_reply, url, plan)
    with pipe:
        process.join()
        if process.exitcode:
            raise RuntimeError(f"{plan.roll} could not set up the fleet: see its traceback above")
        service_url, revision = pipe.recv()
    return service_url, revision


def _populate_and_reply(pipe: Connection, url: str, plan: Plan) -> None:
    pipe.send(_populate(url, plan))


def _list_roll(plan: Plan, clients: ClientGroup, url: str, release: Path, revision: str) -> list[Step]:
    steps: dict[str, Step] = {f"upgraded the schema from {revision} to {schema.head()}": partial(schema.upgrade, url)}
    for name, directory in (("this tree", ROOT), (plan.roll, release)):
        for index in range(plan.processes):
            steps[f"replaced process {index + 1} with {name}"] = partial(clients.replace, index, directory)
    steps[f"downgraded the schema to {revision}"] = partial(schema.downgrade, revision, url)
    return [partial(_run_step, description, step) for description, step in steps.items()]


def _list_restarts(plan: Plan, clients: ClientGroup, url: str, server: LocalServers | None) -> list[Step]:
    if not plan.soak:
        return []
    assert isinstance(server, BundledServer)
    restarts: list[Step] = [partial(clients.http.restart, port) for port in clients.http.ports] if clients.http else []
    restarts.append(partial(_run_step, "restarted the server", server.restart))
    if plan.websockets:
        rollout = partial(roll_out, url, plan)
        first, *others, database = restarts
        return [rollout, partial(rollout, first), *others, partial(rollout, database), rollout]
    return restarts


def _measure(plan: Plan, clients: ClientGroup, url: str, server: LocalServers | None, steps: Sequence[Step]) -> Result:
    clients.call(Client.warm_up)
    memory_before = clients.read_memory()
    clients.call(Client.connect)
    memory = clients.read_memory() - memory_before
    generator_before = clients.read_generator_cpu()
    pids = [] if server is None or plan.soak or plan.kill_worker else server.pids  # A restart resets the CPU time.
    servers_before = {pid: processes.cpu(pid) for pid in pids}
    client_before = clients.read_cpu()
    begun = time.monotonic()
    samples = _run_traffic(plan, clients, server, steps)
    total = Sample.combine(samples)
    elapsed = time.monotonic() - begun
    client_seconds = clients.read_cpu() - client_before
    generator_cpu = round((clients.read_generator_cpu() - generator_before) / elapsed, 3)
    server_seconds = [processes.cpu(pid) - before for pid, before in servers_before.items()]
    event_cpu = divide_cpu(client_seconds, server_seconds, total)

    # A claim whose reply was lost comes back only after its lease.
    patience = LEASE_S + RETRY_WITHIN_S if plan.is_disturbed else _DRAIN_S
    deadline = time.monotonic() + patience
    while total.commands.total() + total.failed_sends < plan.commands and time.monotonic() < deadline:
        total = Sample.combine([total, clients.take_sample(after=0.2)])
    if (pending := plan.commands - total.commands.total() - total.failed_sends) > 0:
        total.commands.record(patience, pending)  # Leaving them out would flatter an overloaded service.
    unfinished, duplicated = _verify(plan, clients, url)
    while unfinished and time.monotonic() < deadline:  # A failed send that committed was counted twice above.
        time.sleep(2)
        unfinished, duplicated = _verify(plan, clients, url)
    unfinished = max(unfinished, pending)
    if plan.roll:
        sent = sum(ledger.count(1) for ledger, _ in clients.call(Client.read_ledger))
        print(f"{sent:,} of {plan.commands:,} commands sent, {total.commands.total() - max(pending, 0):,} acknowledged")
    damage = None
    if plan.kill_worker:
        damage = _assess_outage(clients, url, deadline)
        _, duplicated = _verify(plan, clients, url)  # A command can come back while the assessment waits.
    http = None
    if plan.http and plan.service == "library":
        alerts = _read_alerts(url)
        total.marked_lost = len(alerts)
        http = HttpFindings(*audit_alerts(plan, alerts), total.degraded_seconds, generator_cpu)
    return Result(
        plan=plan,
        holds=total.is_normal and not unfinished and not duplicated,
        command_p50=total.commands.quantile(0.5),
        command_p99=total.commands.quantile(0.99),
        heartbeat_p99=total.heartbeats.quantile(0.99),
        unfinished=unfinished,
        duplicated=duplicated,
        errors=dict(total.errors),
        log_records=total.log_records,
        marked_lost=total.marked_lost,
        client_cpu=round(client_seconds / elapsed, 3),
        server_cpu=round(sum(server_seconds) / elapsed, 3) if pids else None,
        rss=total.rss,
        bytes_per_node=memory // plan.online,
        broadcast=None if unfinished or plan.features or plan.http or plan.rebalance else _run_broadcast(plan, clients),
        event_cpu=event_cpu,
        damage=damage,
        http=http,
        order=audit_order(clients.call(Client.read_outage_log)) if plan.audits_order else None,
        recoveries=find_recoveries(samples[: plan.seconds], len(steps)) if plan.soak else (),
    )


def _read_alerts(url: str) -> list[int]:
    with psycopg.connect(url) as connection:
        rows = connection.execute("SELECT key FROM mesh_state WHERE starts_with(key, %s)", [ALERT_PREFIX])
        return [parse_node_id(key.removeprefix(ALERT_PREFIX)) for (key,) in rows]


def audit_alerts(plan: Plan, alerts: Sequence[int]) -> tuple[int, int]:
    """Count the online nodes that were reported as lost, and the offline nodes that a long run failed to report."""
    expected = set(range(plan.online, plan.nodes)) if plan.seconds >= 2 * LOST_AFTER_S else set()
    return sum(number < plan.online for number in alerts), len(expected.difference(alerts))


def divide_cpu(client_seconds: float, server_seconds: Sequence[float], sample: Sample) -> EventCpu | None:
    """Return the CPU per event of the sample, or None if the run was too short to measure it."""
    events = sample.commands.total() + sample.heartbeats.total()
    if not events or min(server_seconds, default=0) <= 0:
        return None
    client, server, *workers = (round(seconds * 1e6 / events, 1) for seconds in (client_seconds, *server_seconds))
    return EventCpu(client, server, workers)


def _assess_outage(clients: ClientGroup, url: str, deadline: float) -> OutageDamage:
    """Print the calls by worker, and compare the successful ones with the database."""
    logs = clients.call(Client.read_outage_log)
    killed = Sample.combine(log.killed for log in logs)
    others = Sample.combine(log.others for log in logs)
    for name, sample in (("killed worker", killed), ("other workers", others)):
        print(f"{name}: {sample.describe_latencies()}; errors {dict(sample.errors)}", flush=True)
    # Citus completes an interrupted two-phase commit only once a minute.
    while any(lost := count_lost(url, logs)) and time.monotonic() < deadline:
        time.sleep(2)
    return OutageDamage(others.errors.total(), *lost)


def _run_traffic(plan: Plan, clients: ClientGroup, server: LocalServers | None, steps: Sequence[Step]) -> list[Sample]:
    """Return a sample of each second. The steps are evenly spaced, and run in a thread so that sampling continues."""
    if not steps:
        return _sample_traffic(plan, clients, server, lambda _: None)
    started: list[Future[object]] = []

    def start_due_steps(second: int) -> None:
        due = second * (len(steps) + 1) // plan.seconds
        started.extend(executor.submit(step) for step in steps[len(started) : due])

    with ThreadPoolExecutor(1) as executor:
        samples = _sample_traffic(plan, clients, server, start_due_steps)
        is_late = not started[-1].done()
    for future in started:
        future.result()
    rest = clients.take_sample(after=0)
    if (plan.roll or plan.websockets) and is_late:
        rest.errors[LATE_ROLL] += 1
    return [*samples, rest]


def _run_step(description: str, step: Step) -> None:
    begun = time.monotonic()
    step()
    print(f"{description} in {time.monotonic() - begun:.1f} s", flush=True)


def _sample_traffic(
    plan: Plan, clients: ClientGroup, server: LocalServers | None, on_second: Callable[[int], None]
) -> list[Sample]:
    """Take a sample every second, and print the progress of a disturbed run."""
    begun = time.monotonic()
    clients.call(Client.start, begun)
    samples: list[Sample] = []
    printed = 0
    period = 5 if plan.overload_seconds or plan.kill_worker or plan.roll else 60
    for second in range(1, plan.seconds + 1):
        samples.append(clients.take_sample(after=begun + second - time.monotonic()))
        if plan.is_disturbed and second in (printed + period, plan.seconds):
            print(f"{time.monotonic() - begun:5.0f} s: {Sample.combine(samples[printed:]).describe()}", flush=True)
            printed = second
        samples[-1].degraded_seconds = int(not samples[-1].is_normal)
        on_second(second)
        if plan.kill_worker and isinstance(server, CitusServers):
            for step in _disturb_cluster(plan, server, second):
                print(f"{time.monotonic() - begun:5.0f} s: {step}", flush=True)
    if plan.overload_seconds:
        during = Sample.combine(samples[plan.overload_start : plan.overload_end])
        print(f"{plan.overload:g} times the rate, {plan.overload_start} to {plan.overload_end} s: {during.describe()}")
        recovery = find_recovery(samples[plan.overload_end :])
        print("not recovered by the end" if recovery is None else f"recovered {recovery} s after the load dropped")
    if plan.soak:
        print("degraded seconds:", *(second for second, sample in enumerate(samples, 1) if sample.degraded_seconds))
    return samples


def _disturb_cluster(plan: Plan, servers: CitusServers, second: int) -> Iterator[str]:
    """Run the steps that are due in this second, and yield a description of each."""
    kill_at, restart_at = plan.outage
    if plan.rebalance and second == plan.seconds // 10:
        servers.start_rebalance()
        yield "added a worker"
    elif second == kill_at:
        if plan.rebalance:
            yield servers.verify_rebalance()
        servers.kill_last_worker()
        yield "killed a worker"
    elif second == restart_at:
        servers.start_last_worker()
        yield "restarted the worker"


def find_recovery(samples: Sequence[Sample]) -> int | None:
    """Return the number of samples after which all are normal, or None if the last one is not."""
    last = max((number for number, sample in enumerate(samples, 1) if not sample.is_normal), default=0)
    return last if last < len(samples) else None


def find_recoveries(samples: Sequence[Sample], steps: int) -> tuple[int | None, ...]:
    """Return the recovery from each of the evenly spaced steps. It must last until the next step is due."""
    starts = [math.ceil(len(samples) * number / (steps + 1)) for number in range(1, steps + 2)]
    return tuple(find_recovery(samples[start:end]) for start, end in pairwise(starts))


def _run_broadcast(plan: Plan, clients: ClientGroup) -> Broadcast:
    clients.take_sample(after=0)
    clients.call(Client.broadcast)
    total = Sample()
    deadline = time.monotonic() + _BROADCAST_S
    while total.broadcast.total() < plan.broadcast_receivers and time.monotonic() < deadline:
        total = Sample.combine([total, clients.take_sample(after=0.2)])
    total = Sample.combine([total, clients.take_sample(after=1)])  # Starved heartbeats finish after the broadcast.
    return Broadcast(
        acknowledged=total.broadcast.total(),
        seconds=total.broadcast.quantile(1),
        slowest_heartbeat=total.heartbeats.quantile(1),
        errors=dict(total.errors),
    )


def _verify(plan: Plan, clients: ClientGroup, url: str) -> tuple[int, int]:
    ledgers = clients.call(Client.read_ledger)
    with psycopg.connect(url) as connection, connection.cursor("acknowledged") as cursor:
        cursor.itersize = 10_000
        ids = (row[0] for row in cursor.execute(SERVICES[plan.service].ACKNOWLEDGED))
        return audit(ledgers, (int(id_.removeprefix(COMMAND_PREFIX)) for id_ in ids))


def audit(ledgers: Sequence[tuple[bytearray, bytearray]], stored: Iterable[int]) -> tuple[int, int]:
    """Count the commands that were sent but have no stored result, and those acknowledged under several claims."""
    missing = bytearray(map(any, zip(*(sent for sent, _ in ledgers), strict=True)))
    for number in stored:
        missing[number] = 0
    counts = zip(*(acknowledged for _, acknowledged in ledgers), strict=True)
    return missing.count(1), sum(sum(by_process) > 1 for by_process in counts)


def walk_to_limit(passes: Callable[[int], bool], nodes: int) -> int:
    """Grow a fleet that passes until it fails, or shrink one that fails. Return the largest that passed, or 0."""
    largest = 0
    has_failed = False
    while nodes > 0 and not (largest and has_failed):
        step = max(_SIZE_STEP, nodes // (4 * _SIZE_STEP) * _SIZE_STEP)
        if passes(nodes):
            largest = nodes
            nodes += step
        else:
            has_failed = True
            nodes -= step
    return largest


def find_largest(holds: Callable[[int], bool]) -> int:
    """Double the fleet until it fails, and then bisect to within 10% or 1,000 nodes. Return 0 if no size holds."""
    low, high = 0, _FIRST_SIZE
    while holds(high):
        low, high = high, 2 * high
    while high - low > max(_SIZE_STEP, low / 10):
        middle = (low + high) // (2 * _SIZE_STEP) * _SIZE_STEP
        low, high = (middle, high) if holds(middle) else (low, middle)
    return low
