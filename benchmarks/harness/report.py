"""Format benchmark results as text tables and as JSON."""

from __future__ import annotations

import json
import os
import platform
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from importlib.metadata import PackageNotFoundError, version
from typing import Annotated, Any

from pydantic import Field, TypeAdapter

from benchmarks.harness import markdown
from benchmarks.harness.comparison import Comparison
from benchmarks.harness.measurement import Measurement
from benchmarks.harness.regression import THRESHOLD, Change
from benchmarks.workloads.growth import LIMIT, Point
from benchmarks.workloads.nodes import Listings
from mesh_storage import __version__

_COMPARISON = TypeAdapter(Comparison)
_PACKAGES = ("sqlalchemy", "psycopg")
_OPTIONAL_PACKAGES = ("psycopg-pool", "asyncpg", "advanced-alchemy", "pgmq", "pgqueuer", "procrastinate")


class MissingResultError(LookupError):
    """The run did not include a benchmark, or the benchmark failed. The message is the benchmark's name."""


def _machine() -> dict[str, str]:
    found = {"CPUs": str(os.cpu_count()), "Python": platform.python_version(), "mesh-storage": __version__}
    found |= {name: version(name) for name in _PACKAGES}
    for name in _OPTIONAL_PACKAGES:
        with suppress(PackageNotFoundError):
            found[name] = version(name)
    return found


@dataclass
class Report:
    """The results of one run."""

    quick: bool = False
    machine: dict[str, str] = field(default_factory=_machine)
    comparisons: list[Comparison] = field(default_factory=list)
    measurements: Annotated[dict[str, Measurement], Field(alias="facts")] = field(default_factory=dict)
    """The measurements that have absolute limits, by the name that `--only` matches."""
    growth: list[Point] = field(default_factory=list)
    node_listings: Listings = field(default_factory=dict)
    failures: list[str] = field(default_factory=list)
    """The names of the benchmarks that raised an exception."""
    against: str = ""
    """The commit with which `changes` compares this tree."""
    changes: dict[str, Change] = field(default_factory=dict)
    unsupported: dict[str, str] = field(default_factory=dict)
    """The error of each workload that the commit cannot run."""
    earlier: list[Report] = field(default_factory=list)
    """The comparisons with further commits."""

    def find_problems(self) -> list[str]:
        """Return the reasons for which the run fails."""
        problems = [
            f"regression against {self.against}: {name}"
            for name, change in self.changes.items()
            if change.verdict == "REGRESSION"
        ]
        problems += [
            f"possible regression against {self.against}: {name}; repeat it on an idle machine"
            for name, change in self.changes.items()
            if change.verdict == "inconclusive" and not self.quick
        ]
        if self.unsupported and not self.changes:
            problems.append(f"{self.against} ran none of the workloads: pass another commit or '' as --against")
        problems += (problem for report in self.earlier for problem in report.find_problems())
        if self.failures:
            problems.append(f"failed benchmarks: {'; '.join(self.failures)}")
        return problems

    def format_changes(self) -> str:
        """Format the comparison with the earlier release as a table."""
        rows = [
            (name, f"{change.cpu_ratio:.2f}", f"{change.wall_ratio:.2f}", str(change.rounds), change.verdict)
            for name, change in self.changes.items()
        ]
        lines = [_table((f"cost against {self.against}, limit {THRESHOLD}", "CPU x", "elapsed x", "rounds", ""), rows)]
        lines += (f"{self.against} cannot run {name}: {error}" for name, error in self.unsupported.items())
        return "\n".join(lines)

    def find_new_misses(self, recorded: Report) -> list[str]:
        """Describe each missed target that the recorded run met, or missed by clearly less."""
        known = recorded._find_misses()
        return [
            f"{'worse' if name in known else 'new'} miss, by a factor of {factor:.2f}: {name}"
            for name, factor in self._find_misses().items()
            if factor > known.get(name, 0) * THRESHOLD
        ]

    def _find_misses(self) -> dict[str, float]:
        """Return the missed targets, each with the factor by which it was missed."""
        factors = {name: result.value / result.limit for name, result in self.measurements.items() if result.limit}
        factors |= {f"growth of {point.workload}, {point.rows:,} rows": point.ratio / LIMIT for point in self.growth}
        for comparison in self.comparisons:
            name = f"{comparison.workload}, against {comparison.baseline}"
            if comparison.target.cpu:
                factors[f"CPU of {name}"] = comparison.cpu_ratio / comparison.target.cpu
            if comparison.target.throughput:
                factors[f"throughput of {name}"] = comparison.target.throughput / comparison.throughput_ratio
        return {name: factor for name, factor in factors.items() if factor > 1}

    def comparison(self, workload: str, baseline: str | None = None) -> Comparison:
        """Return a workload's comparison with `baseline`, or with its primary baseline if `baseline` is None."""
        for one in self.comparisons:
            if one.workload == workload and baseline in (None, one.baseline):
                return one
        raise MissingResultError(workload)

    def measurement(self, name: str) -> Measurement:
        """Return the measurement that has the given name."""
        if name not in self.measurements:
            raise MissingResultError(name)
        return self.measurements[name]

    def comparison_text(self) -> str:
        """Format the comparisons and the measurements that have absolute limits as tables."""
        parts = [", ".join(f"{name} {value}" for name, value in self.machine.items())]
        if self.comparisons:
            parts.append(_table(_COMPARISON_HEAD, [_comparison_row(one) for one in self.comparisons]))
        if self.measurements:
            parts.append(_table(_MEASUREMENT_HEAD, [_measurement_row(one) for one in self.measurements.values()]))
        return "\n\n".join(parts)

    def format_targets(self) -> str:
        """Return a Markdown table of each target with its result, and of every other lost comparison."""
        rows = [
            [
                f"{comparison.workload}, against {comparison.baseline}",
                f"CPU {comparison.cpu_ratio:.2f}, throughput {comparison.throughput_ratio:.2f}",
                str(comparison.target),
                _verdict(comparison.meets_target) if any(comparison.target) else "slower",
            ]
            for comparison in self.comparisons
            if any(comparison.target) or comparison.throughput_ratio < 1
        ]
        rows += (list(_measurement_row(result)) for result in self.measurements.values() if result.limit is not None)
        return markdown.table(["Benchmark", "Result", "Target", "Status"], rows, text_columns=4)

    def growth_text(self) -> str:
        """Format the growth results as a table, omitting the smallest size, which is the reference."""
        smallest = min(one.rows for one in self.growth)
        return _table(_GROWTH_HEAD, [_growth_row(one) for one in self.growth if one.rows > smallest])

    def json(self) -> str:
        """Return the results as JSON."""
        document: dict[str, Any] = {
            "quick": self.quick,
            "machine": self.machine,
            "comparisons": [
                _COMPARISON.dump_python(one, by_alias=True)
                | {"target": one.target._asdict(), "meets_target": one.meets_target}
                for one in self.comparisons
            ],
            "facts": {name: asdict(one) for name, one in self.measurements.items()},
            "growth": [asdict(one) | {"limit": LIMIT} for one in self.growth],
            "node_listings": self.node_listings,
            "failures": self.failures,
            "against": self.against,
            "changes": {name: asdict(change) for name, change in self.changes.items()},
            "unsupported": self.unsupported,
            "earlier": [json.loads(report.json()) for report in self.earlier],
        }
        return json.dumps(document, indent=2) + "\n"

    @classmethod
    def from_json(cls, text: str) -> Report:
        """Load results that `json` returned."""
        return TypeAdapter(cls).validate_json(text)


_COMPARISON_HEAD = (
    "workload", "against", "CPU µs", "baseline CPU µs", "CPU x",
    "items/s", "baseline items/s", "throughput x", "target", "",
)  # fmt: skip
_MEASUREMENT_HEAD = ("", "measured", "target", "")
_GROWTH_HEAD = ("workload", "rows", "library x", "plain x", "library / plain", "target", "")


def _comparison_row(one: Comparison) -> tuple[str, ...]:
    return (
        one.workload,
        one.baseline,
        f"{one.cpu_ours:.1f}",
        f"{one.cpu_baseline:.1f}",
        f"{one.cpu_ratio:.2f}",
        f"{1e6 / one.wall_ours:,.0f}",
        f"{1e6 / one.wall_baseline:,.0f}",
        f"{one.throughput_ratio:.2f}",
        str(one.target),
        _verdict(one.meets_target) if any(one.target) else "",
    )


def _measurement_row(one: Measurement) -> tuple[str, ...]:
    value = f"{one.value:.2f} {one.unit}"
    if one.limit is None:
        return one.name, value, "", ""
    return one.name, value, f"≤ {one.limit:g} {one.unit}", _verdict(one.value <= one.limit)


def _growth_row(one: Point) -> tuple[str, ...]:
    return (
        one.workload,
        f"{one.rows:,}",
        f"{one.ours:.2f}",
        f"{one.plain:.2f}",
        f"{one.ratio:.2f}",
        f"≤ {LIMIT:g}",
        _verdict(one.ratio <= LIMIT),
    )


def _verdict(met: bool) -> str:
    return "ok" if met else "missed"


def _table(head: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    widths = [max(len(row[column]) for row in (head, *rows)) for column in range(len(head))]
    lines = []
    for row in (head, tuple("-" * width for width in widths), *rows):
        cells = (
            cell.rjust(width) if _is_number(cell) else cell.ljust(width)
            for cell, width in zip(row, widths, strict=True)
        )
        lines.append("  ".join(cells).rstrip())
    return "\n".join(lines)


def _is_number(cell: str) -> bool:
    return cell.replace(",", "").replace(".", "").isdigit()
