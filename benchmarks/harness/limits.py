"""The limits of `make bench`. Each is a figure in limits.json plus the margin for that kind of figure."""

import json
import math
import sys
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import NamedTuple, Protocol

RECORDED = Path(__file__).parents[1] / "limits.json"
PAGE = RECORDED.with_name("README.md")
RECORD_HELP = f"write new and lower figures into {RECORDED.name}, and update the tables of {PAGE.name}"
HEAD = ("Limit", "Goal")


class Margin:
    """The share by which each kind of figure may exceed the recorded one. benchmarks/README.md has their noise."""

    COUNT = 0.0
    INSTRUCTIONS = 0.05
    MEAN_CPU = 0.1
    CPU = 0.3
    JOB_CPU = 0.6
    LATENCY = 0.75
    IDLE = 1.0


class Figure(NamedTuple):
    """A measured cost, so lower is better. A time is relative to a baseline in the same run."""

    name: str
    value: float
    margin: float
    goal: float | None = None


class Row(Protocol):
    """The result for one row of a table."""

    @property
    def name(self) -> str: ...

    def list_figures(self) -> Sequence[Figure]:
        """Return the figures that have limits."""


def format_number(number: float) -> str:
    """Return a count in full, and any other number with three digits."""
    return f"{number:,.0f}" if number >= 100 else f"{number:.3g}"


def load() -> dict[str, dict[str, float]]:
    """Return the recorded figures of each command."""
    recorded: dict[str, dict[str, float]] = json.loads(RECORDED.read_text("utf-8")) if RECORDED.exists() else {}
    return recorded


class Limits:
    """The limits of one command. While it is recording, the rows that it settles add limits and lower them."""

    def __init__(self, command: str, *, is_recording: bool = False) -> None:
        self._command = command
        self._is_recording = is_recording
        self._recorded = load().get(command, {})

    def find(self, figure: Figure) -> float | None:
        """Return the limit of a figure, or None if it has never been recorded."""
        recorded = self._recorded.get(figure.name)
        return None if recorded is None else recorded * (1 + figure.margin)

    def settle[R: Row](self, measure: Callable[[], Iterable[R]], attempts: int = 3) -> list[R]:
        """Return the first measurement of each row that is within its limits, or else the last one.

        Other processes or the memory layout can spoil a single measurement.
        """
        rows = {row.name: row for row in measure()}
        for _ in range(attempts - 1):
            exceeding = {name for name, row in rows.items() if any(map(self._is_exceeded, row.list_figures()))}
            if not exceeding:
                break
            print(*self.list_problems(rows[name] for name in exceeding), "Measuring again.", sep="\n", file=sys.stderr)
            rows |= {row.name: row for row in measure() if row.name in exceeding}
        if self._is_recording:
            self._record([figure for row in rows.values() for figure in row.list_figures()], measure)
        return [*rows.values()]

    def list_problems(self, rows: Iterable[Row]) -> list[str]:
        """Describe each figure that exceeds its limit, or has none."""
        problems = []
        for row in rows:
            for figure in row.list_figures():
                limit = self.find(figure)
                if limit is None:
                    problems.append(f"{figure.name} has no limit; run this command with --record")
                elif self._is_exceeded(figure):
                    problems.append(f"{figure.name} is {figure.value:,.5g}, but the limit is {limit:,.5g}")
        return problems

    def format_limit(self, figure: Figure) -> str:
        limit = self.find(figure)
        if limit is None:
            return "none"
        return format_number(limit) + (" (exceeded)" if self._is_exceeded(figure) else "")

    def format_cells(self, figure: Figure) -> list[str]:
        """Return the cells under `HEAD`."""
        return [self.format_limit(figure), "" if figure.goal is None else format_number(figure.goal)]

    def _is_exceeded(self, figure: Figure) -> bool:
        limit = self.find(figure)
        return limit is not None and figure.value > limit

    def _record(self, figures: Sequence[Figure], measure: Callable[[], Iterable[Row]]) -> None:
        values = {figure.name: figure.value for figure in figures}
        # A limit never rises again, so one lucky measurement must not set it.
        if any(value < self._recorded.get(name, math.inf) for name, value in values.items()):
            for row in measure():
                for figure in row.list_figures():
                    values[figure.name] = max(values[figure.name], figure.value)
        for name, value in values.items():
            rounded = round(value, 4)
            self._recorded[name] = min(rounded, self._recorded.get(name, rounded))
        RECORDED.write_text(json.dumps(load() | {self._command: self._recorded}, indent=2) + "\n", "utf-8")
