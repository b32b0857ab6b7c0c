"""Let commands queue up behind their ordering keys, and check the order in which they arrive."""

import asyncio
import math
from collections.abc import Sequence
from itertools import pairwise
from time import monotonic

from benchmarks.fleet.outage import OutageLog, OutageService, count_errors
from benchmarks.fleet.plan import LEASE_S, parse_node_id
from benchmarks.fleet.report import OrderFindings
from mesh_storage import Delivery

_CYCLE_S = 6
_PAUSE_S = 4


class OrderingService(OutageService):
    """The service for nodes that pause regularly, with a log of the times of their sends and claims."""

    async def send(self, command_id: str, node: str, content: bytes) -> None:
        """Queue a command for one node."""
        started = monotonic()
        self.log.sends[command_id] = (started, math.inf)  # A send that fails may still commit at any time.
        await super().send(command_id, node, content)
        self.log.sends[command_id] = (started, monotonic())

    async def claim(self, node: str, wait: float) -> list[Delivery]:
        """Lease the node's next command. Ask for two, to notice if the key fails to block the second."""
        call = self._messages.claim(node, limit=2, wait=wait, lease=LEASE_S)
        deliveries = await count_errors(self._choose_sample(node), "claim", call)
        if deliveries:
            self.log.claims.setdefault(node, []).append((monotonic(), [delivery.message.id for delivery in deliveries]))
            await asyncio.sleep(_PAUSE_S - (monotonic() + parse_node_id(node)) % _CYCLE_S)
        return deliveries


def audit_order(logs: Sequence[OutageLog]) -> OrderFindings:
    """Compare each node's claims with the order of the sends. Sends that overlapped may arrive in either order."""
    sends = {command_id: period for log in logs for command_id, period in log.sends.items()}
    queued = 0
    reordered = 0
    for claims in (claims for log in logs for claims in log.claims.values()):
        latest_start = -math.inf
        first_claims: dict[str, float] = {}
        for claimed, (command_id, *unblocked) in claims:
            started, finished = sends[command_id]
            reordered += (finished < latest_start) + len(unblocked)
            latest_start = max(latest_start, started)
            first_claims.setdefault(command_id, claimed)
        queued += sum(sends[later][1] < first_claims[earlier] for earlier, later in pairwise(first_claims))
    return OrderFindings(queued, reordered)
