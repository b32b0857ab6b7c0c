"""Record the outcomes and durations that callers observed, and compare them with the final database contents."""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Generator
from contextlib import contextmanager
from itertools import takewhile
from typing import Any

import psycopg

from tests.chaos import failures

TOLERANCE_S = 1.0
"""The time by which a call may exceed its timeout."""

_FOUND = """
    SELECT split_part(id, '/', 1), count(*), bool_and(content = convert_to(split_part(id, '/', 1), 'UTF8'))
    FROM mesh_messages GROUP BY 1
    UNION ALL SELECT node_name, 1, ip_address = '10.0.0.1' FROM nodes
    UNION ALL SELECT token, 1, true
    FROM mesh_state, unnest(string_to_array(trim(convert_from(value, 'UTF8')), ' ')) AS token
"""


class Starvation:
    """Measures how late an idle thread or task wakes up, which is caused by machine load and not by the library.

    A call that exceeds its timeout by no more than this delay is considered on time.
    """

    NAP_S = 0.02

    def __init__(self) -> None:
        self._late: list[tuple[float, float]] = []
        self._begun = math.inf

    def asleep(self) -> None:
        self._begun = time.monotonic()

    def woken(self) -> None:
        self._late.append((time.monotonic(), self._late_by_now()))
        self._begun = math.inf

    def since(self, moment: float) -> float:
        """Return the total wake-up delay in seconds since the time `moment`."""
        naps = takewhile(lambda nap: nap[0] > moment, reversed(self._late))
        return self._late_by_now() + sum(late for _, late in naps)

    def _late_by_now(self) -> float:
        return max(0.0, time.monotonic() - self._begun - self.NAP_S)

    @property
    def worst(self) -> float:
        return max(late for _, late in self._late)


class Record:
    """The observations of all workers."""

    def __init__(self) -> None:
        self.told = dict[str, tuple[str, int]]()
        """The outcome reported to the caller of each transaction, and the transaction's row count."""
        self.errors = Counter[str]()
        self.disturbances = Counter[str]()
        self.faults: list[str] = []
        """The guarantee violations detected during the run."""
        self.wrong = dict[str, list[str]]()
        """The transactions whose stored rows contradict the reported outcome."""
        self.slowest = dict[str, float]()
        """For each kind of call, the most seconds by which a call exceeded its timeout."""
        self.calls = 0
        self.starvation = {"thread": Starvation(), "task": Starvation()}

    @contextmanager
    def limit(self, side: str, kind: str, seconds: float) -> Generator[None]:
        """Time a call in a thread or task, and record a fault if it exceeds `seconds` plus the tolerance."""
        begun = time.monotonic()
        try:
            yield
        finally:
            over = time.monotonic() - begun - seconds
            self.calls += 1
            if over > 0:
                over -= self.starvation[side].since(begun + seconds)
            self.slowest[kind] = max(over, self.slowest.get(kind, over))
            if over > TOLERANCE_S:
                self.fault(f"{side}: {kind} took {over:.2f} s more than its limit of {seconds:.2f} s")

    def fault(self, description: str) -> None:
        """Record a violated guarantee, which fails the test at its end, and log it immediately."""
        self.faults.append(description)
        failures.write("fault", description)

    def expect_none(self, kind: str, found: list[Any]) -> None:
        if found:
            self.fault(f"{kind}: {found}")

    def judge(self, connection: psycopg.Connection[Any]) -> None:
        """Compare the rows in the database with the outcomes reported to the callers."""
        found = Counter[str]()
        altered: list[str] = []
        for token, rows, equal in connection.execute(_FOUND):
            found[token] += rows
            if not equal:
                altered.append(token)
        wrong = self.wrong = {
            "altered": altered,
            "of nobody": [token for token in found if token not in self.told],
            **{kind: [] for kind in ("lost", "doubled", "torn", "refused, but there")},
        }
        for token, (outcome, rows) in self.told.items():
            if found[token] > rows:
                wrong["doubled"].append(token)
            elif 0 < found[token] < rows:
                wrong["torn"].append(token)
            elif outcome == "acknowledged" and not found[token]:
                wrong["lost"].append(token)
            elif outcome == "no" and found[token]:
                wrong["refused, but there"].append(token)

    def figures(self, seconds: float) -> str:
        outcomes = Counter(outcome for outcome, _ in self.told.values())
        found = {kind: len(tokens) for kind, tokens in self.wrong.items()}
        lines = {
            "seconds": f"{seconds:.0f}",
            "calls measured": f"{self.calls}",
            "transactions": _listed(outcomes),
            "errors": _listed(self.errors),
            "disturbances": _listed(self.disturbances),
            "found": _listed(found),
            "slowest beyond its limit": ", ".join(
                f"{kind} {over:+.2f} s" for kind, over in sorted(self.slowest.items())
            ),
            "woken late": ", ".join(f"{side} {late.worst:.2f} s" for side, late in self.starvation.items()),
        }
        return "\n".join(f"{name}: {line}" for name, line in lines.items())


def _listed(counts: Any) -> str:
    return f"{sum(counts.values())} ({', '.join(f'{name} {number}' for name, number in sorted(counts.items()))})"
