"""The limits for the counts of each call."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

RELEASE_LIMIT = 1.03
ANCHOR_LIMIT = 1.05
"""The limit relative to 0.6.0. It includes 2% for the method calls through which the transaction owns its state."""
MODEL_LIMIT = 2.3
"""The limit for adding 1,000 application objects, relative to 1,000 nodes."""


class Cost(NamedTuple):
    """The counts of one call."""

    statements: int
    round_trips: int
    instructions: int


class Target(NamedTuple):
    """The limits of one call."""

    statements: int
    round_trips: int
    relative_to_pool: float | None


Costs = dict[str, Cost]
TARGETS = {
    "get message": Target(1, 1, 0.6),
    "store message": Target(3, 2, 1.05),
    "get state": Target(1, 1, 0.6),
    "put state": Target(3, 2, 1.05),
    "heartbeat (direct)": Target(1, 1, 1.05),
    "append log entry": Target(3, 2, 1.05),
    "read 100 log entries": Target(2, 1, 1.05),
    "look up route": Target(1, 1, 0.6),
    "get node": Target(1, 1, 0.609),
    "get and update node": Target(4, 3, 1.85),
    "claim and ack (direct)": Target(3, 2, 1.55),
    "page of 50 devices": Target(1, 1, 2.45),
    "add 100 nodes": Target(5, 2, 1.65),
    "add 1,000 nodes": Target(5, 2, None),
    "add 1,000 devices": Target(3, 2, None),
}


def find_regressions(ours: Costs, release: Costs, instruction_limit: float = RELEASE_LIMIT) -> Iterator[str]:
    """Describe each count that has grown too much since a release."""
    limits = {"statements": 1, "round trips": 1, "instructions": instruction_limit}
    for name, cost in ours.items():
        for (unit, limit), now, before in zip(limits.items(), cost, release[name], strict=True):
            if now > before * limit:
                yield f"{name} takes {now:,} {unit} instead of {before:,}"


def find_misses(ours: Costs, pool: Costs) -> Iterator[str]:
    """Describe each call of the sync API that executes too many instructions relative to its baseline."""
    for name, cost in ours.items():
        limit, label, baseline = TARGETS[name].relative_to_pool, "the psycopg pool", pool.get(name)
        if name == "add 1,000 devices":
            limit, label, baseline = MODEL_LIMIT, "1,000 nodes", ours.get("add 1,000 nodes")
        if limit and baseline and (ratio := cost.instructions / baseline.instructions) > limit:
            yield f"{name} takes {ratio:.3f} times the instructions of {label}, but the limit is {limit}"
