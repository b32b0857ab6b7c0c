"""The results of runs, their JSON file, and the chart of docs/scaling.md."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from pydantic import TypeAdapter

from benchmarks.fleet.plan import MAX_LATENCY_S, MAX_RECOVERY_S, Plan
from benchmarks.fleet.sample import REPEATED_BROADCAST
from mesh_storage import __version__

_FORBIDDEN_ERRORS = {REPEATED_BROADCAST, "HTTP 500", *(f"close code {code}" for code in (1007, 1008, 1009, 1011))}
_NAMES = {"library": "mesh_storage", "baseline": "psycopg pool"}
_COLORS = ["#0b62c4", "#d97706", "#15803d", "#9333ea", "#be123c", "#475569", "#0891b2", "#a3a30a", "#ec4899", "#000"]
_COLORS += ["#92400e", "#22c55e"]
_WIDTH = 640
_LEFT = 64
_RIGHT = 604
_TOP = 40
_BOTTOM = 280


@dataclass(frozen=True)
class Broadcast:
    """The measurements of the final broadcast."""

    acknowledged: int
    seconds: float
    slowest_heartbeat: float
    errors: dict[str, int]


@dataclass(frozen=True)
class EventCpu:
    """The CPU per heartbeat or command in µs, including the long polls and the maintenance."""

    client: float
    server: float
    """The CPU of the coordinator, or of the only server."""
    workers: list[float]

    def describe(self) -> str:
        """Return the figures as text."""
        servers = f"server {self.server:,.0f} µs"
        if self.workers:
            servers = f"coordinator {self.server:,.0f} µs, busiest worker {max(self.workers):,.0f} µs"
        return f"CPU per event: client {self.client:,.0f} µs, {servers}"


@dataclass(frozen=True)
class OutageDamage:
    """The effects that a worker's outage must not have."""

    errors_on_other_workers: int
    lost_heartbeats: int
    lost_acknowledgements: int

    def describe(self) -> str:
        """Return the figures as text."""
        return (
            f"{self.errors_on_other_workers:,} errors on other workers; "
            f"{self.lost_heartbeats:,} heartbeats and {self.lost_acknowledgements:,} acknowledgements lost"
        )


@dataclass(frozen=True)
class OrderFindings:
    """The result of the order audit."""

    queued: int
    """The commands that were stored before their predecessor was claimed, and so could have overtaken it."""
    reordered: int

    def describe(self) -> str:
        """Return the figures as text."""
        return f"{self.queued:,} commands queued behind an unclaimed command, {self.reordered:,} reordered"


@dataclass(frozen=True)
class HttpFindings:
    """The additional measurements of a run over HTTP."""

    false_alerts: int
    missed_alerts: int
    degraded_seconds: int
    """The seconds in which a request failed or the latency was above the limit."""
    generator_cpu: float

    def describe(self) -> str:
        """Return the figures as text."""
        return (
            f"{self.false_alerts:,} nodes falsely reported lost, {self.missed_alerts:,} lost nodes not reported; "
            f"degraded for {self.degraded_seconds:,} s; load generator CPU {self.generator_cpu:.0%}"
        )


@dataclass(frozen=True)
class Result:
    """The measurements of one run. Latencies are in seconds, CPU is a share of one core, and memory is in bytes."""

    plan: Plan
    holds: bool
    command_p50: float
    command_p99: float
    heartbeat_p99: float
    unfinished: int
    duplicated: int
    errors: dict[str, int]
    log_records: int
    marked_lost: int
    client_cpu: float
    """The CPU of the database's clients, which are the HTTP processes if there are any."""
    server_cpu: float | None
    rss: int
    bytes_per_node: int
    broadcast: Broadcast | None
    event_cpu: EventCpu | None = None
    damage: OutageDamage | None = None
    http: HttpFindings | None = None
    order: OrderFindings | None = None
    reconnect_seconds: float | None = None
    """The time from the SIGTERM of the only HTTP process until every node has reached its replacement."""
    recoveries: tuple[int | None, ...] = ()
    """For each step of a soak, the seconds until the fleet was back to normal, or None if the next step came first."""
    repeats: int = 1
    """The number of consecutive runs of this plan. The figures describe the last one, and all earlier ones held."""
    version: str = __version__

    def find_violations(self) -> list[str]:
        """Return the broken guarantees. A fleet that is merely too large breaks none."""
        violations = []
        if self.plan.is_disturbed and (self.unfinished or self.duplicated):
            violations.append("commands were lost, unfinished or acknowledged twice")
        if self.plan.roll and self.errors:
            violations.append(f"the rolling upgrade had errors: {self.errors}")
        if damage := self.damage:
            has_spread = damage.errors_on_other_workers and not self.plan.rebalance  # A rebalance involves all workers.
            if has_spread or damage.lost_heartbeats or damage.lost_acknowledgements:
                violations.append(damage.describe())
        if self.order and self.order.reordered:
            violations.append(self.order.describe())
        if self.order and not self.order.queued:
            violations.append("no commands queued up, so their order was not tested: raise --nodes")
        if self.plan.is_disturbed and self.http and (self.http.false_alerts or self.http.missed_alerts):
            violations.append(self.http.describe())
        return violations + sorted(_FORBIDDEN_ERRORS.intersection(self.errors))

    @property
    def recovers(self) -> bool:
        """Whether this soak broke no guarantee, and was back to normal soon enough after each step."""
        in_time = [seconds is not None and seconds <= MAX_RECOVERY_S for seconds in self.recoveries]
        return bool(in_time) and all(in_time) and not self.find_violations()

    @property
    def passes(self) -> bool:
        """Whether the fleet is small enough. A soak never holds, because its restarts make calls fail."""
        return self.recovers if self.plan.soak else self.holds

    def format_recoveries(self) -> str:
        """Return the recovery time of each step as text."""
        return ", ".join("not recovered" if seconds is None else f"{seconds} s" for seconds in self.recoveries)

    @property
    def series(self) -> str:
        """The name shared by runs that differ only in their size and duration."""
        key = ", ordering key" if self.plan.key else ""
        processes = f", {self.plan.processes} processes" if self.plan.processes > 1 else ""
        soak = ", with a restart" if self.plan.soak else ""
        names = {None: "", 0: ", single server", 1: ", 1 worker"}
        workers = names.get(self.plan.workers, f", {self.plan.workers} workers")
        direct = ", direct" if self.plan.direct else ""
        transport = self.plan.transport
        http = {0: "", 1: f", {transport}"}.get(self.plan.http, f", {self.plan.http} {transport} processes")
        latency = f", database {self.plan.latency_ms:g} ms away" if self.plan.latency_ms else ""
        labels = {"tenants": f"{self.plan.tenants:,} tenants"}
        features = "".join(f" + {labels.get(feature, feature)}" for feature in self.plan.features)
        return f"{_NAMES[self.plan.service]}{http}{features}{key}{processes}{workers}{direct}{latency}{soak}"

    def format_cells(self) -> dict[str, str]:
        """Return the figures by column heading."""
        broadcast = self.broadcast
        return {
            "Service": self.series,
            "Nodes": f"{self.plan.nodes:,}",
            "Duration": f"{self.plan.seconds:,} s",
            "Holds": "yes" if self.holds else "no",
            "Command p50": f"{self.command_p50:.3f} s",
            "Command p99": f"{self.command_p99:.3f} s",
            "Heartbeat p99": f"{self.heartbeat_p99:.3f} s",
            "Failed calls": f"{sum(self.errors.values()):,}",
            "Client CPU": f"{self.client_cpu:.0%}",
            "Server CPU": "not measured" if self.server_cpu is None else f"{self.server_cpu:.0%}",
            "Memory per waiting node": f"{self.bytes_per_node / 1024:.1f} KiB",
            "Broadcast": self._format_broadcast(broadcast) if broadcast else "not run",
            "Slowest heartbeat during it": f"{broadcast.slowest_heartbeat:.2f} s" if broadcast else "not run",
        }

    def _format_broadcast(self, broadcast: Broadcast) -> str:
        receivers = self.plan.broadcast_receivers
        share = "" if broadcast.acknowledged == receivers else f"{broadcast.acknowledged:,} of "
        failures = f", {sum(broadcast.errors.values()):,} failed calls" if broadcast.errors else ""
        return f"{share}{receivers:,} nodes in {broadcast.seconds:.1f} s{failures}"

    def describe(self) -> str:
        """Return all figures as text."""
        cells = "; ".join(f"{heading}: {cell}" for heading, cell in self.format_cells().items())
        findings = (self.event_cpu, self.damage, self.order, self.http)
        details = "".join(f"\n  {detail.describe()}" for detail in findings if detail)
        if self.reconnect_seconds is not None:
            details += f"\n  all nodes reconnected {self.reconnect_seconds} s after SIGTERM"
        if self.recoveries:
            details += f"\n  recovery after each step: {self.format_recoveries()}"
        return (
            f"{cells}\n  {self.unfinished:,} commands lost or unfinished, {self.duplicated:,} acknowledged twice; "
            f"{self.marked_lost:,} nodes marked as lost; RSS {self.rss >> 20} MiB; errors {self.errors}; "
            f"{self.log_records:,} log records{details}"
        )


_FILE = TypeAdapter(list[Result])


def load(path: Path) -> list[Result]:
    """Read saved results."""
    return _FILE.validate_json(path.read_bytes())


def save(path: Path, result: Result) -> None:
    """Add a result to a file. It replaces an earlier result of the same series and size."""
    earlier = load(path) if path.exists() else []
    runs = {(run.series, run.plan.nodes): run for run in (*earlier, result)}
    path.write_bytes(_FILE.dump_json([runs[key] for key in sorted(runs)], indent=2) + b"\n")


def group_by_series(results: Sequence[Result]) -> dict[str, list[Result]]:
    """Return the runs of each series."""
    series: dict[str, list[Result]] = {}
    for result in results:
        series.setdefault(result.series, []).append(result)
    return series


def draw(results: Sequence[Result]) -> str:
    """Return an SVG chart of the command latency by fleet size, with a logarithmic latency axis."""
    largest = max(result.plan.nodes for result in results)
    step: int = next(size * 10**power for power in range(9) for size in (1, 2, 5) if size * 10**power * 8 >= largest)
    end = math.ceil(largest / step) * step

    def to_x(nodes: int) -> int:
        return round(_LEFT + (_RIGHT - _LEFT) * nodes / end)

    def to_y(seconds: float) -> int:
        return round(_BOTTOM - (_BOTTOM - _TOP) * (math.log10(min(max(seconds, 0.001), 100)) + 3) / 5)

    parts = [
        '<text x="12" y="20" font-size="14">Time until a command is acknowledged (p99), by number of nodes</text>',
        f'<text x="{_RIGHT}" y="{_BOTTOM + 44}" text-anchor="end">● holds, ○ fails</text>',
    ]
    for seconds in (0.001, 0.01, 0.1, 1, 10, 100):
        stroke = 'stroke="#444" stroke-dasharray="4 3"' if seconds == MAX_LATENCY_S else 'stroke="#ddd"'
        parts.append(f'<path d="M{_LEFT} {to_y(seconds)} H{_RIGHT}" {stroke}/>')
        parts.append(f'<text x="{_LEFT - 8}" y="{to_y(seconds) + 4}" text-anchor="end">{seconds} s</text>')
    parts += (
        f'<text x="{to_x(nodes)}" y="{_BOTTOM + 18}" text-anchor="middle">{nodes:,}</text>'
        for nodes in range(0, end + 1, step)
    )
    height = _BOTTOM + 44
    for number, (name, runs) in enumerate(group_by_series(results).items()):
        color = _COLORS[number % len(_COLORS)]
        points = [(to_x(run.plan.nodes), to_y(run.command_p99), color if run.holds else "white") for run in runs]
        line = " ".join(f"{x},{y}" for x, y, _ in points)
        parts.append(f'<polyline points="{line}" fill="none" stroke="{color}" stroke-width="2"/>')
        parts += (f'<circle cx="{x}" cy="{y}" r="4" fill="{fill}" stroke="{color}"/>' for x, y, fill in points)
        parts.append(f'<text x="{_LEFT}" y="{height}" fill="{color}">■ {name}</text>')
        height += 18
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {_WIDTH} {height}" width="{_WIDTH}" height="{height}"'
        ' font-family="sans-serif" font-size="12"><rect width="100%" height="100%" fill="white"/>'
        f"{''.join(parts)}</svg>\n"
    )
