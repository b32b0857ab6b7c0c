"""Format the results of the jobs as a Markdown table."""

from collections.abc import Sequence

from benchmarks.harness import markdown
from benchmarks.jobs.limits import LIMITS, MEAN_LIMIT, compute_mean, find_misses
from benchmarks.jobs.measurement import Cost, Result

_HEAD = ("Job", "CPU, ms", "Session, ms", "CPU ratio", "Elapsed ratio", "Round trips", "Session's round trips", "Limit")
_MISSED = " (missed)"


def _format_ms(seconds: float) -> str:
    milliseconds = seconds * 1000
    if milliseconds < 10:
        return f"{milliseconds:.3f}"
    return f"{milliseconds:,.1f}"


def _format_traffic(cost: Cost) -> str:
    if cost.round_trips is None:
        return "n/a"
    return f"{cost.round_trips:,} ({cost.statements:,})"


def _format_limit(result: Result) -> str:
    limit = LIMITS.get(result.name)
    if limit is None:
        return ""
    text = str(limit.cpu_ratio)
    if limit.round_trips:
        text += f" and {limit.round_trips} round trips"
    if find_misses(result):
        text += _MISSED
    return text


def _format_job(result: Result) -> list[str]:
    return [
        result.name,
        _format_ms(result.ours.cpu_s),
        _format_ms(result.plain.cpu_s),
        f"{result.cpu_ratio:.2f}",
        f"{result.elapsed_ratio:.2f}",
        _format_traffic(result.ours),
        _format_traffic(result.plain),
        _format_limit(result),
    ]


def _format_mean(results: Sequence[Result]) -> list[str]:
    mean = compute_mean(results)
    limit = str(MEAN_LIMIT)
    if mean > MEAN_LIMIT:
        limit += _MISSED
    return [f"**Geometric mean of all {len(results)} jobs**", "", "", f"**{mean:.2f}**", "", "", "", limit]


def format_table(results: Sequence[Result], *, with_mean: bool) -> str:
    """Return a table with one row for each job, and optionally a last row for their mean."""
    rows = [_format_job(result) for result in results]
    if with_mean:
        rows.append(_format_mean(results))
    return markdown.table(_HEAD, rows)
