"""Format the results of the jobs as Markdown tables, with their mean."""

import statistics
from collections.abc import Sequence
from typing import NamedTuple

from benchmarks.harness import markdown
from benchmarks.harness.limits import HEAD, Figure, Limits, Margin
from benchmarks.jobs.measurement import Cost, Result

_HEAD = ("Job", "CPU, ms", "Session, ms", "CPU ratio", *HEAD, "Elapsed ratio", "Round trips", "Session's round trips")


class Mean(NamedTuple):
    """The geometric mean of some jobs' CPU ratios."""

    results: Sequence[Result]

    @property
    def name(self) -> str:
        return f"Geometric mean of these {len(self.results)} jobs"

    def list_figures(self) -> list[Figure]:
        mean = statistics.geometric_mean(result.cpu_ratio for result in self.results)
        return [Figure("geometric mean: CPU ratio", mean, Margin.MEAN_CPU)]


def _format_ms(seconds: float) -> str:
    milliseconds = seconds * 1000
    if milliseconds < 10:
        return f"{milliseconds:.3f}"
    return f"{milliseconds:,.1f}"


def _format_traffic(cost: Cost) -> str:
    if cost.round_trips is None:
        return "n/a"
    return f"{cost.round_trips:,} ({cost.statements:,})"


def _format_job(result: Result, limits: Limits) -> list[str]:
    return [
        result.name,
        _format_ms(result.ours.cpu_s),
        _format_ms(result.plain.cpu_s),
        f"{result.cpu_ratio:.2f}",
        *limits.format_cells(result.list_figures()[0]),
        f"{result.elapsed_ratio:.2f}",
        _format_traffic(result.ours),
        _format_traffic(result.plain),
    ]


def format_table(results: Sequence[Result], limits: Limits, mean: Mean | None = None) -> str:
    """Return a table with one row for each job, and optionally a last row for their mean."""
    rows = [_format_job(result, limits) for result in results]
    if mean is not None:
        (figure,) = mean.list_figures()
        rows.append([f"**{mean.name}**", "", "", f"**{figure.value:.2f}**", *limits.format_cells(figure), "", "", ""])
    return markdown.table(_HEAD, rows)
