"""Check a command's latency and an event's CPU against the psycopg service, and compare with the previous release."""

import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from benchmarks.fleet.plan import Plan
from benchmarks.fleet.report import Result
from benchmarks.fleet.run import run_fleet, walk_to_limit
from benchmarks.harness import markdown
from benchmarks.harness.limits import HEAD, PAGE, Figure, Limits, Margin
from benchmarks.harness.releases import extract_release
from tools.archives import PREVIOUS_COMMIT, PREVIOUS_VERSION, ROOT

SECONDS = 6
_CAPACITY_SECONDS = 15
_SMALL_FLEETS = (1_000, 5_000)
_LARGE_FLEET = 20_000
_FIRST_CAPACITY = {False: 80_000, True: 14_000}
"""The size at which the search begins, without and with WebSockets."""
_LATENCY_GOAL = 2
_RELEASE_LATENCY_GOAL = "at most 1.1"
_RELEASE_CAPACITY_GOAL = "at least 0.95"


@dataclass(frozen=True)
class Comparison:
    """One cost of this tree and of the psycopg service."""

    name: str
    ours: float
    theirs: float
    margin: float
    goal: float | None = None

    def list_figures(self) -> list[Figure]:
        return [Figure(self.name, self.ours / self.theirs, self.margin, self.goal)]


def check_limits(seconds: int, *, with_capacity: bool, is_recording: bool = False) -> bool:
    """Print the comparisons, and return whether all of them are within their limits."""
    limits = Limits("fleet", is_recording=is_recording)
    plans = [Plan("library", 0, seconds), Plan("library", 0, seconds, http=1, websockets=True)]
    comparisons: list[Comparison] = []
    for plan in plans:
        for nodes in _SMALL_FLEETS:
            comparisons += limits.settle(partial(_compare_with_psycopg, replace(plan, nodes=nodes)))
    table = _format_table(comparisons, limits)
    print(table, flush=True)
    if is_recording:
        PAGE.write_text(markdown.replace_table(PAGE.read_text("utf-8"), "fleet limits", table), "utf-8")
    if with_capacity:
        with extract_release(PREVIOUS_COMMIT) as release:
            longer = [replace(plan, seconds=max(seconds, _CAPACITY_SECONDS)) for plan in plans]
            rows = [row for plan in longer for row in _compare_with_release(plan, release)]
        print(markdown.table(["Measurement", "Ours", PREVIOUS_VERSION, "Ratio", "Goal"], rows))
    problems = limits.list_problems(comparisons)
    for problem in problems:
        print(problem, file=sys.stderr)
    return not problems


def _format_table(comparisons: Sequence[Comparison], limits: Limits) -> str:
    rows = []
    for comparison in comparisons:
        (figure,) = comparison.list_figures()
        cells = _format_ratio(comparison.ours, comparison.theirs)
        rows.append([comparison.name, *cells, *limits.format_cells(figure)])
    return markdown.table(["Measurement", "mesh_storage", "psycopg pool", "Ratio", *HEAD], rows)


def _format_ratio(ours: float, theirs: float) -> list[str]:
    return [f"{ours:,.1f}", f"{theirs:,.1f}", f"{ours / theirs:.2f}"]


def _compare_with_psycopg(plan: Plan) -> Iterator[Comparison]:
    theirs = _run(replace(plan, service="baseline"))
    if not theirs.holds:  # Its latency would hide any regression, or record a limit that no later run can meet.
        sys.exit(f"the psycopg service did not hold {_describe(plan)}; use an idle machine")
    ours = _run(plan)
    yield Comparison(_name_median(plan), _get_median(ours), _get_median(theirs), Margin.LATENCY, _LATENCY_GOAL)
    if ours.event_cpu is None or theirs.event_cpu is None:
        sys.exit(f"the fleet of {_describe(plan)} completed no events; use an idle machine, or raise --seconds")
    name = f"Service CPU per event in µs at {_describe(plan)}"
    yield Comparison(name, ours.event_cpu.client, theirs.event_cpu.client, Margin.CPU)


def _compare_with_release(plan: Plan, release: Path) -> Iterator[list[str]]:
    """Yield rows that have only goals, because a recorded ratio would lose its meaning with the next release."""
    theirs = _find_capacity(plan, release, _FIRST_CAPACITY[plan.websockets])
    ours = _find_capacity(plan, ROOT, theirs)
    name = f"Capacity in nodes{', WebSockets' if plan.websockets else ''}"
    yield [name, *_format_ratio(ours, theirs), _RELEASE_CAPACITY_GOAL]
    large = replace(plan, nodes=_LARGE_FLEET, http=2 * plan.http)  # One process cannot hold that many sockets.
    for sized in (large, replace(plan, nodes=theirs * 4 // 5)):
        previous = _get_median(_run(sized, release))
        yield [_name_median(sized), *_format_ratio(_get_median(_run(sized)), previous), _RELEASE_LATENCY_GOAL]


def _describe(plan: Plan) -> str:
    return f"{plan.nodes:,} nodes{', WebSockets' if plan.websockets else ''}"


def _name_median(plan: Plan) -> str:
    return f"Median in ms at {_describe(plan)}"


def _get_median(result: Result) -> float:
    return result.command_p50 * 1000


def _find_capacity(plan: Plan, library: Path, first: int) -> int:
    return walk_to_limit(lambda nodes: _run(replace(plan, nodes=nodes), library).holds, first)


def _run(plan: Plan, library: Path = ROOT) -> Result:
    if plan.websockets and plan.service == "library":
        plan = replace(plan, features=("tokens",))
    result = run_fleet(plan, None, library=library)
    print("" if library == ROOT else f"{PREVIOUS_VERSION}: ", result.describe(), sep="", flush=True)
    return result
