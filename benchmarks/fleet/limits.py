"""Check a command's latency and the capacity against the psycopg service and the previous release, in one run."""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from benchmarks.fleet.plan import Plan
from benchmarks.fleet.run import run_fleet, walk_to_limit
from benchmarks.harness import markdown
from benchmarks.harness.releases import extract_release
from tools.archives import PREVIOUS_COMMIT, PREVIOUS_VERSION, ROOT

SECONDS = 15
_SMALL_FLEETS = (1_000, 5_000)
_LARGE_FLEET = 20_000
_FIRST_CAPACITY = {False: 80_000, True: 14_000}
"""The size at which the search begins, without and with WebSockets."""
_PSYCOPG = "psycopg"
_RELEASE_LIMIT = 1.1
"""The limit for a command's median, relative to the previous release."""


@dataclass(frozen=True)
class Comparison:
    """One measurement of this tree and of a peer."""

    name: str
    peer: str
    ours: float
    theirs: float
    limit: float
    is_minimum: bool = False

    @property
    def passes(self) -> bool:
        """Whether the ratio is within its limit."""
        ratio = self.ours / self.theirs
        return ratio >= self.limit if self.is_minimum else ratio <= self.limit

    def list_cells(self) -> list[str]:
        """Return the row of the table."""
        limit = f"{'at least ' if self.is_minimum else ''}{self.limit:.2f}{'' if self.passes else ', missed'}"
        return [
            self.name,
            self.peer,
            f"{self.ours:,.1f}",
            f"{self.theirs:,.1f}",
            f"{self.ours / self.theirs:.2f}",
            limit,
        ]


def check_limits(seconds: int, *, with_capacity: bool) -> bool:
    """Print the comparisons, and return whether all of them pass."""
    comparisons: list[Comparison] = []
    with extract_release(PREVIOUS_COMMIT) as release:
        for plan in (Plan("library", 0, seconds), Plan("library", 0, seconds, http=1, websockets=True)):
            comparisons += _compare_latency(plan, release)
            if with_capacity:
                comparisons += _compare_capacity(plan, release)
    header = ["Measurement", "Peer", "Ours", "Peer's", "Ratio", "Limit"]
    print(markdown.table(header, [comparison.list_cells() for comparison in comparisons]))
    return all(comparison.passes for comparison in comparisons)


def _compare_latency(plan: Plan, release: Path) -> Iterator[Comparison]:
    for nodes in _SMALL_FLEETS:
        sized = replace(plan, nodes=nodes)
        theirs = _measure_median(replace(sized, service="baseline"))
        yield Comparison(_name_median(sized), _PSYCOPG, _measure_median(sized), theirs, 2)
    large = replace(plan, nodes=_LARGE_FLEET, http=2 * plan.http)  # One process cannot hold that many sockets.
    yield _compare_with_release(large, release)


def _compare_capacity(plan: Plan, release: Path) -> Iterator[Comparison]:
    theirs = _find_capacity(plan, release, _FIRST_CAPACITY[plan.websockets])
    ours = _find_capacity(plan, ROOT, theirs)
    name = f"Capacity in nodes{', WebSockets' if plan.websockets else ''}"
    yield Comparison(name, PREVIOUS_VERSION, ours, theirs, 0.95, is_minimum=True)
    yield _compare_with_release(replace(plan, nodes=theirs * 4 // 5), release)


def _compare_with_release(plan: Plan, release: Path) -> Comparison:
    theirs = _measure_median(plan, release)
    return Comparison(_name_median(plan), PREVIOUS_VERSION, _measure_median(plan), theirs, _RELEASE_LIMIT)


def _name_median(plan: Plan) -> str:
    return f"Median in ms at {plan.nodes:,} nodes{', WebSockets' if plan.websockets else ''}"


def _measure_median(plan: Plan, library: Path = ROOT) -> float:
    return _run(plan, library)[0]


def _find_capacity(plan: Plan, library: Path, first: int) -> int:
    return walk_to_limit(lambda nodes: _run(replace(plan, nodes=nodes), library)[1], first)


def _run(plan: Plan, library: Path) -> tuple[float, bool]:
    """Return a command's median in milliseconds, and whether the fleet has held."""
    if plan.websockets and plan.service == "library":
        plan = replace(plan, features=("tokens",))
    result = run_fleet(plan, None, library=library)
    print("" if library == ROOT else f"{PREVIOUS_VERSION}: ", result.describe(), sep="", flush=True)
    return result.command_p50 * 1000, result.holds
