"""The result of a benchmark that reports one number."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Measurement:
    """A measured value and its upper limit, if the project has a target for it."""

    name: str
    value: float
    unit: str
    limit: float | None = None
