"""The parameters of a run, and the schedule of its events."""

import math
import struct
from dataclasses import dataclass

HEARTBEAT_EVERY_S = 30
COMMAND_EVERY_S = 60
MARK_LOST_EVERY_S = 10
MAINTAIN_EVERY_S = 30
LOST_AFTER_S = 90
WAIT_S = 30
LEASE_S = 60
RETRY_WITHIN_S = 30
MAX_LATENCY_S = 1.0
"""The limit for the 99th percentile of commands and heartbeats in a fleet that holds."""
MAX_RECOVERY_S = 60
"""The time within which a fleet that the manual recommends must be back to normal after each step of a soak."""
FEATURES = ("tokens", "metrics", "sentry", "timer", "tenants", "listener")
PROBES = 20
"""The number of extra nodes without traffic, whose claims warm up the service and pace the connections."""
HOST = "127.0.0.1"
ALERT_PREFIX = "alerts/"
OPERATOR_KEY = "benchmark"
BROADCAST = -1
"""The number of a command that goes to many nodes."""

COMMAND_CONTENT = struct.Struct("!qd113x")
"""A command's 129 bytes carry its number and due time, so that any process can time it without a lookup table."""
NODE_ID_SQL = "'node_' || lpad(number::text, 26, '0')"


def encode_command(content: bytes) -> bytes:
    """Return a command as text of the same length, because the manual's service accepts only UTF-8."""
    return content.rstrip(b"\0").hex().encode().ljust(COMMAND_CONTENT.size)


def decode_command(text: str) -> bytes:
    """Reverse `encode_command`."""
    return bytes.fromhex(text).ljust(COMMAND_CONTENT.size, b"\0")


def format_node_id(number: int) -> str:
    """Return the same id as `NODE_ID_SQL`."""
    return f"node_{number:026}"


def parse_node_id(node: str) -> int:
    """Return a node's number."""
    return int(node.removeprefix("node_"))


@dataclass(frozen=True)
class Plan:
    """One run. Nodes are numbered from 0, and the online nodes come first."""

    service: str
    nodes: int
    seconds: int
    processes: int = 1
    key: bool = False
    soak: bool = False
    overload: float = 1.0
    """The factor for the event rate during the overload."""
    overload_seconds: int = 0
    workers: int | None = None
    """The number of Citus workers. 0 is a single server of the cluster's PostgreSQL build."""
    kill_worker: bool = False
    features: tuple[str, ...] = ()
    http: int = 0
    """The number of HTTP processes. With 0, the client processes call the service directly."""
    direct: bool = False
    """Whether the service connects to the Citus workers."""
    rebalance: bool = False
    """Whether shards move to a new worker before the outage. It requires `kill_worker`."""
    roll: str | None = None
    """The commit from which the fleet rolls to this tree, and to which it returns."""
    websockets: bool = False
    """Whether the nodes use WebSockets to reach the HTTP processes, instead of long polls."""
    latency_ms: float = 0
    """The time that a proxy adds to each round trip between the service and the database."""
    partitioned: bool = False
    """Whether each process serves, and sends commands to, only the nodes of its partition."""
    notify: bool = True
    """Whether the service keeps the default of the setting `notify`, instead of turning it off."""
    cache_tokens: bool = False
    """Whether tokens are cached, as in docs/citus.md."""
    statistics: bool = True
    """Whether the metrics include the server's statistics, which only the first process of a cluster collects."""
    tick: float = 0
    """The seconds between bursts of events, which give a small fleet the batches of a busy one, or 0 for none."""
    tenants: int = 20
    """The number of tenants, if the plan has that feature."""

    @property
    def transport(self) -> str:
        """The name of the nodes' protocol, in a run with HTTP processes."""
        return "WebSocket" if self.websockets else "HTTP"

    @property
    def keep_alive(self) -> int:
        """The seconds for which an idle HTTP connection stays open. Closing it would race with its next request."""
        return self.seconds + 600

    @property
    def is_disturbed(self) -> bool:
        """Whether the run tests the recovery from a fault, instead of measuring the capacity."""
        return self.soak or self.kill_worker or self.overload_seconds > 0 or self.roll is not None

    @property
    def online(self) -> int:
        """The number of nodes that send heartbeats and wait for commands."""
        return self.nodes - self.nodes // 20

    @property
    def audits_order(self) -> bool:
        """Whether the run checks the order of each node's commands."""
        return self.rebalance and self.key

    @property
    def command_receivers(self) -> int:
        """The number of nodes that get commands. For the order audit, each gets about one per second."""
        return math.ceil(self.nodes / COMMAND_EVERY_S) if self.audits_order else self.online

    @property
    def outage(self) -> tuple[int, int]:
        """The seconds at which the worker is killed and restarted."""
        if self.rebalance:
            return 2 * self.seconds // 3, 5 * self.seconds // 6
        return self.seconds // 3, 2 * self.seconds // 3

    @property
    def broadcast_receivers(self) -> int:
        """The number of nodes that get the final broadcast."""
        return min(self.online, 10_000)

    @property
    def ordering_key(self) -> str | None:
        """The ordering key of all commands."""
        return "commands" if self.key else None

    @property
    def overload_start(self) -> int:
        """The second at which the overload starts."""
        return self.seconds // 4

    @property
    def overload_end(self) -> int:
        """The second at which the event rate returns to normal."""
        return self.overload_start + self.overload_seconds

    @property
    def commands(self) -> int:
        """The number of commands in the run, without the broadcast."""
        return math.ceil((self.seconds + (self.overload - 1) * self.overload_seconds) * self.nodes / COMMAND_EVERY_S)

    def schedule(self, number: int, every: float) -> float:
        """Return the second at which an event is due, if each node causes one such event in `every` seconds."""
        normal = number * every / self.nodes
        if self.tick:
            return normal // self.tick * self.tick
        if not self.overload_seconds:
            return normal
        compressed = min(max(0.0, normal - self.overload_start), self.overload_seconds * self.overload)
        return normal - compressed + compressed / self.overload
