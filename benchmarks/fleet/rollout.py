"""Send one command to every online WebSocket device, and check that each result is stored."""

import time
from collections.abc import Callable

from ulid import ULID

from benchmarks.fleet.plan import BROADCAST, COMMAND_CONTENT, LEASE_S, Plan, encode_command, format_node_id
from mesh_storage import MeshStorage, Message


def roll_out(url: str, plan: Plan, disturb: Callable[[], object] | None = None) -> None:
    """Run a rollout, and call `disturb` while its commands are in flight."""
    begun = time.monotonic()
    content = encode_command(COMMAND_CONTENT.pack(BROADCAST, begun))
    command = Message(id=f"rollout-{ULID()}", from_node="api", to_node="fleet", content=content)
    with MeshStorage.open(url) as storage:
        storage.messages.send(command, receivers=map(format_node_id, range(plan.online)))
        if disturb is not None:
            time.sleep(plan.online / 10_000)
            print(f"the rollout before the restart: {dict(storage.messages.count_results(command.id))}", flush=True)
            disturb()
        while (done := storage.messages.count_results(command.id)["done"]) < plan.online:
            if time.monotonic() > begun + 3 * LEASE_S:
                raise RuntimeError(f"a rollout reached only {done:,} of {plan.online:,} nodes")
            time.sleep(0.5)
    print(f"rolled out to {done:,} nodes in {time.monotonic() - begun:.1f} s", flush=True)
