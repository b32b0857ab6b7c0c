"""Format benchmark results as text tables and as JSON."""

import json
import os
import platform
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Annotated

from pydantic import Field, TypeAdapter

from benchmarks.harness.comparison import Comparison
from benchmarks.harness.measurement import Measurement
from benchmarks.workloads.growth import Point
from benchmarks.workloads.nodes import Listings
from mesh_storage import __version__

_PACKAGES = ("sqlalchemy", "psycopg")
_OPTIONAL_PACKAGES = ("psycopg-pool", "asyncpg", "advanced-alchemy", "pgmq", "pgqueuer", "procrastinate")


class MissingResultError(LookupError):
    """The run did not include a benchmark, or the benchmark failed. The message is the benchmark's name."""


def _find_processor() -> str:
    with suppress(OSError):  # On Linux, `platform` knows only the architecture.
        if model := re.search(r"^model name\s*: (.+)", Path("/proc/cpuinfo").read_text(), re.MULTILINE):
            return model[1].replace("(R)", "")
    return platform.processor() or platform.machine()


def _machine() -> dict[str, str]:
    found = {"Processor": _find_processor(), "CPUs": str(os.cpu_count())}
    found |= {"Python": platform.python_version(), "mesh-storage": __version__}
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
    """The single measurements, by the name that `--only` matches."""
    growth: list[Point] = field(default_factory=list)
    node_listings: Listings = field(default_factory=dict)
    failures: list[str] = field(default_factory=list)
    """The names of the benchmarks that raised an exception."""

    @property
    def version(self) -> str:
        """The version of the library that was measured."""
        return self.machine["mesh-storage"]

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

    def merge(self, partial_run: Report) -> None:
        """Replace the results that a later run has measured again."""
        comparisons = {(one.workload, one.baseline): one for one in (*self.comparisons, *partial_run.comparisons)}
        self.comparisons = [*comparisons.values()]
        repeated = {one.workload for one in partial_run.comparisons}
        self.failures = [name for name in self.failures if name not in repeated]
        self.measurements |= partial_run.measurements
        self.growth = partial_run.growth or self.growth
        self.node_listings |= partial_run.node_listings

    def comparison_text(self) -> str:
        """Format the comparisons and the single measurements as tables."""
        parts = [", ".join(f"{name} {value}" for name, value in self.machine.items())]
        if self.comparisons:
            parts.append(_table(_COMPARISON_HEAD, [_comparison_row(one) for one in self.comparisons]))
        if self.measurements:
            parts.append(_table(_MEASUREMENT_HEAD, [_measurement_row(one) for one in self.measurements.values()]))
        return "\n\n".join(parts)

    def growth_text(self) -> str:
        """Format the growth results as a table, omitting the smallest size, which is the reference."""
        smallest = min(one.rows for one in self.growth)
        return _table(_GROWTH_HEAD, [_growth_row(one) for one in self.growth if one.rows > smallest])

    def json(self) -> str:
        """Return the results as JSON."""
        return json.dumps(TypeAdapter(Report).dump_python(self, mode="json", by_alias=True), indent=2) + "\n"

    @classmethod
    def from_json(cls, text: str) -> Report:
        """Load results that `json` returned."""
        return TypeAdapter(cls).validate_json(text)


_COMPARISON_HEAD = (
    "workload", "against", "CPU µs", "baseline CPU µs", "CPU x",
    "items/s", "baseline items/s", "throughput x",
)  # fmt: skip
_MEASUREMENT_HEAD = ("", "measured")
_GROWTH_HEAD = ("workload", "rows", "library x", "plain x", "library / plain")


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
    )


def _measurement_row(one: Measurement) -> tuple[str, ...]:
    return one.name, f"{one.value:.2f} {one.unit}"


def _growth_row(one: Point) -> tuple[str, ...]:
    return (
        one.workload,
        f"{one.rows:,}",
        f"{one.ours:.2f}",
        f"{one.plain:.2f}",
        f"{one.ratio:.2f}",
    )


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
