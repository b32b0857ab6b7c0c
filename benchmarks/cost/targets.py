"""The limits for the counts and the CPU time of each call."""

from collections.abc import Iterator
from typing import NamedTuple

from tools.archives import PREVIOUS_VERSION

RELEASE_LIMIT = 1.05
"""The limit for a call's instructions or CPU time, relative to the previous release."""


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
    """None for the reads and writes of models, which are timed against a Session instead."""


class CpuLimit(NamedTuple):
    """The limit for a call's client CPU time, relative to a plain Session or to the same call in a release."""

    ratio: float
    baseline: str


Costs = dict[str, Cost]
TARGETS = {
    "get message": Target(1, 1, 0.63),
    "store message": Target(3, 2, 1.1),
    "get state": Target(1, 1, 0.63),
    "put state": Target(3, 2, 1.05),
    "heartbeat (direct)": Target(1, 1, 1.13),
    "append log entry": Target(3, 2, 1.13),
    "read 100 log entries": Target(2, 1, 1.05),
    "look up route": Target(1, 1, 0.63),
    "get node": Target(1, 1, None),
    "get and update node": Target(6, 4, None),
    "claim and ack (direct)": Target(3, 2, 1.55),
    "page of 50 devices": Target(1, 1, None),
    "add 100 nodes": Target(5, 2, None),
    "add 1,000 nodes": Target(5, 2, None),
    "add 1,000 devices": Target(3, 2, None),
}
SESSION = "Session"
UNPROTECTED = "run without a token"
"""The server does most of the work for a commit token, so this comparison is of the elapsed time."""
CPU_LIMITS = {
    ("page of 100", "unit of work"): CpuLimit(0.55, SESSION),
    ("add", "unit of work"): CpuLimit(0.6, SESSION),
    ("get and update", "run"): CpuLimit(1.1, UNPROTECTED),
    ("add_many of 1,000", "unit of work"): CpuLimit(0.26, SESSION),
    **{(name, "direct"): CpuLimit(RELEASE_LIMIT, PREVIOUS_VERSION) for name in ("put", "get", "page of 100")},
    **{
        (name, form): CpuLimit(RELEASE_LIMIT, PREVIOUS_VERSION)
        for name in ("heartbeat", "state.put", "send, claim and ack")
        for form in ("direct", "unit of work")
    },
}
"""The limits for the calls that no job of `benchmarks.jobs` compares with the same baseline."""


def find_regressions(ours: Costs, release: Costs) -> Iterator[str]:
    """Describe each count that has grown too much since a release."""
    for name, cost in ours.items():
        limits = {"statements": 1, "round trips": 1, "instructions": RELEASE_LIMIT}
        for (unit, limit), now, before in zip(limits.items(), cost, release[name], strict=True):
            if now > before * limit:
                yield f"{name} takes {now:,} {unit} instead of {before:,}"


def find_misses(ours: Costs, pool: Costs) -> Iterator[str]:
    """Describe each call of the sync API that executes too many instructions relative to its baseline."""
    for name, cost in ours.items():
        limit = TARGETS[name].relative_to_pool
        baseline = pool.get(name)
        if limit and baseline and (ratio := cost.instructions / baseline.instructions) > limit:
            yield f"{name} takes {ratio:.3f} times the instructions of the psycopg pool, but the limit is {limit}"
