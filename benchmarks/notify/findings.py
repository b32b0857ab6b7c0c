"""The results of the measurements, with their targets, as a file and as a table."""

import json
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from pathlib import Path

from benchmarks.harness import markdown
from mesh_storage import __version__

RESULTS = Path(__file__).parents[1] / "notify.json"
PAGE = RESULTS.with_name("README.md")
PEER = "Procrastinate"


class NotMeasuredError(Exception):
    """A measurement could not run as described, so its target was not checked."""


@dataclass(frozen=True)
class Finding:
    """One result, and the figure of the same run with which it is compared."""

    name: str
    result: float
    unit: str
    baseline_name: str
    baseline: float
    at_most: float | None = None
    at_least: float | None = None
    tolerated: float | None = None
    """The result up to which a known miss of `at_most` is reported, but does not fail the run."""

    @property
    def has_failed(self) -> bool:
        return not self.is_met and (self.tolerated is None or self.result > self.tolerated)

    @property
    def is_met(self) -> bool:
        if self.at_most is not None and self.result > self.at_most:
            return False
        return self.at_least is None or self.result >= self.at_least

    def format_cells(self) -> list[str]:
        bounds = {"at most": self.at_most, "at least": self.at_least}
        target = [f"{word} {_format_number(bound)}" for word, bound in bounds.items() if bound is not None]
        return [
            self.name,
            f"{self.baseline_name}: {_format_number(self.baseline)}",
            f"{_format_number(self.result)} {self.unit}".rstrip(),
            f"{self.result / self.baseline:.2f}",
            ", ".join(target) + ("" if self.is_met else " (missed)"),
        ]


def _format_number(number: float) -> str:
    return f"{number:,.0f}" if number >= 100 else f"{number:.3g}"


def format_table(findings: Iterable[Finding]) -> str:
    head = ["Measurement", "Compared with", "Result", "Ratio", "Target"]
    return markdown.table(head, (finding.format_cells() for finding in findings), text_columns=2)


def load() -> dict[str, list[Finding]]:
    """Return the recorded findings of each measurement."""
    recorded = json.loads(RESULTS.read_text(encoding="utf-8"))["measurements"]
    return {name: [Finding(**fields) for fields in findings] for name, findings in recorded.items()}


def record(measurements: dict[str, list[Finding]]) -> None:
    """Replace the recorded findings, and their table."""
    fields = {name: [asdict(finding) for finding in findings] for name, findings in measurements.items()}
    RESULTS.write_text(json.dumps({"version": __version__, "measurements": fields}, indent=2) + "\n")
    table = format_table(finding for findings in measurements.values() for finding in findings)
    PAGE.write_text(markdown.replace_table(PAGE.read_text(encoding="utf-8"), "notify", table), encoding="utf-8")
