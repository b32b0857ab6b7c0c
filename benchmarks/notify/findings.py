"""The results of the measurements, as a file and as a table."""

import json
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Literal

from benchmarks.harness import markdown
from benchmarks.harness.limits import HEAD, PAGE, Figure, Limits, Margin, format_number
from mesh_storage import __version__

RESULTS = Path(__file__).parents[1] / "notify.json"
PEER = "Procrastinate"


class NotMeasuredError(Exception):
    """A measurement could not run as described, so its limit was not checked."""


@dataclass(frozen=True)
class Finding:
    """One result, and the result of the same run with which it is compared."""

    name: str
    kind: Literal["latency", "throughput", "idle"]
    result: float
    unit: str
    baseline_name: str = ""
    baseline: float = 1
    goal: float | None = None

    def list_figures(self) -> list[Figure]:
        """Return the cost relative to the baseline. The cost of a throughput is its inverse."""
        if self.kind == "throughput":
            return [Figure(self.name, self.baseline / self.result, Margin.CPU, self.goal)]
        margin = Margin.LATENCY if self.kind == "latency" else Margin.IDLE
        return [Figure(self.name, self.result / self.baseline, margin, self.goal)]


def format_table(findings: Iterable[Finding], limits: Limits) -> str:
    rows = []
    for finding in findings:
        (figure,) = finding.list_figures()
        baseline = finding.baseline_name and f"{finding.baseline_name}: {format_number(finding.baseline)}"
        result = f"{format_number(finding.result)} {finding.unit}".rstrip()
        rows.append([finding.name, baseline, result, f"{figure.value:.2f}", *limits.format_cells(figure)])
    return markdown.table(["Measurement", "Compared with", "Result", "Cost", *HEAD], rows, text_columns=2)


def load() -> dict[str, list[Finding]]:
    """Return the recorded findings of each measurement."""
    recorded = json.loads(RESULTS.read_text(encoding="utf-8"))["measurements"]
    return {name: [Finding(**fields) for fields in findings] for name, findings in recorded.items()}


def load_version() -> str:
    """Return the version of the library that the recorded findings describe."""
    return str(json.loads(RESULTS.read_text(encoding="utf-8"))["version"])


def record(measurements: dict[str, list[Finding]], limits: Limits) -> None:
    """Replace the recorded findings, and their table."""
    fields = {name: [asdict(finding) for finding in findings] for name, findings in measurements.items()}
    RESULTS.write_text(json.dumps({"version": __version__, "measurements": fields}, indent=2) + "\n")
    table = format_table((finding for findings in measurements.values() for finding in findings), limits)
    PAGE.write_text(markdown.replace_table(PAGE.read_text(encoding="utf-8"), "notify", table), encoding="utf-8")
