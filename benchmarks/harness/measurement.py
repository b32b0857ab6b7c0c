"""The result of a benchmark that reports one number."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Measurement:
    """A measured value."""

    name: str
    value: float
    unit: str
