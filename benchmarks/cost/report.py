"""The counts of each call, their goals and their table."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from benchmarks.harness import markdown
from benchmarks.harness.limits import Figure, Limits, Margin

APIS = ("sync", "async")
_GOALS = {"get state": 0.63, "heartbeat (direct)": 1.13}
"""The goals for the instructions of a sync call, relative to the pool."""


class Cost(NamedTuple):
    """The counts of one call."""

    statements: int
    round_trips: int
    instructions: int


class Result(NamedTuple):
    """The cost of a call in each API, and on a psycopg pool."""

    name: str
    ours: Mapping[str, Cost]
    pool: Cost

    def compare_with_pool(self, api: str) -> Figure:
        ratio = self.ours[api].instructions / self.pool.instructions
        goal = _GOALS.get(self.name) if api == "sync" else None
        return Figure(f"{self.name}: {api} instructions / pool", ratio, Margin.INSTRUCTIONS, goal)

    def list_figures(self) -> list[Figure]:
        costs = self.ours.values()
        return [
            Figure(f"{self.name}: statements", max(cost.statements for cost in costs), Margin.COUNT),
            Figure(f"{self.name}: round trips", max(cost.round_trips for cost in costs), Margin.COUNT),
            *(self.compare_with_pool(api) for api in APIS),
        ]


def format_table(results: Sequence[Result], limits: Limits) -> str:
    head = ["Call", "Statements", "Round trips", "Sync", "Async"]
    head += ["Sync / pool", "Sync limit", "Sync goal", "Async / pool", "Async limit"]
    rows = []
    for result in results:
        statements, round_trips, sync, asynchronous = result.list_figures()
        row = [result.name, str(statements.value), str(round_trips.value)]
        row += [f"{result.ours[api].instructions / 1000:,.0f}" for api in APIS]
        row += [f"{sync.value:.2f}", *limits.format_cells(sync)]
        row += [f"{asynchronous.value:.2f}", limits.format_limit(asynchronous)]
        rows.append(row)
    return markdown.table(head, rows)


def format_comparison(results: Sequence[Result], commit: str, others: Mapping[str, Mapping[str, Cost]]) -> str:
    """Return a table of the instructions relative to another commit, whose costs are given by API and call."""
    rows = []
    for result in results:
        ratios = [result.ours[api].instructions / others[api][result.name].instructions for api in APIS]
        rows.append([result.name, *(f"{ratio:.3f}" for ratio in ratios)])
    return markdown.table(["Call", *(f"{api.title()} / {commit}" for api in APIS)], rows)
