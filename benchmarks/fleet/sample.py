"""Measurements whose size does not depend on the number of events."""

import math
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field

from benchmarks.fleet.plan import MAX_LATENCY_S

REPEATED_BROADCAST = "a node applied a broadcast twice"

_BUCKETS_PER_DOUBLING = 32


class Histogram(Counter[int]):
    """Counts of durations, which are rounded up by at most 2.2%."""

    def record(self, seconds: float, count: int = 1) -> None:
        """Count a duration."""
        self[math.ceil(math.log2(max(seconds, 1e-6)) * _BUCKETS_PER_DOUBLING)] += count

    def quantile(self, share: float) -> float:
        """Return the seconds that `share` of the durations do not exceed, or 0 if there are none."""
        remaining = self.total() * share
        for bucket in sorted(self):
            remaining -= self[bucket]
            if remaining <= 0:
                return round(math.exp2(bucket / _BUCKETS_PER_DOUBLING), 6)
        return 0.0


@dataclass
class Sample:
    """The events that finished during one period."""

    commands: Histogram = field(default_factory=Histogram)
    heartbeats: Histogram = field(default_factory=Histogram)
    broadcast: Histogram = field(default_factory=Histogram)
    errors: Counter[str] = field(default_factory=Counter)
    failed_sends: int = 0
    marked_lost: int = 0
    log_records: int = 0
    degraded_seconds: int = 0
    rss: int = 0
    """The largest total resident memory of the processes that run the service, in bytes."""

    @classmethod
    def combine(cls, samples: Iterable[Sample]) -> Sample:
        """Add up the samples of several processes or periods."""
        total = cls()
        for sample in samples:
            total.commands.update(sample.commands)
            total.heartbeats.update(sample.heartbeats)
            total.broadcast.update(sample.broadcast)
            total.errors.update(sample.errors)
            total.failed_sends += sample.failed_sends
            total.marked_lost += sample.marked_lost
            total.log_records += sample.log_records
            total.degraded_seconds += sample.degraded_seconds
            total.rss = max(total.rss, sample.rss)
        return total

    @property
    def is_normal(self) -> bool:
        """Whether commands and heartbeats finished in time, and no call failed."""
        in_time = all(0 < latency.quantile(0.99) <= MAX_LATENCY_S for latency in (self.commands, self.heartbeats))
        return in_time and not self.errors

    def describe_latencies(self) -> str:
        """Return the number and the latency of the commands and of the heartbeats."""
        return "; ".join(
            f"{latency.total():,} {name}, p50 {latency.quantile(0.5):.3f} s, p99 {latency.quantile(0.99):.3f} s"
            for name, latency in (("commands", self.commands), ("heartbeats", self.heartbeats))
        )

    def describe(self) -> str:
        """Return one line with the latencies, the memory and the errors."""
        latencies = self.describe_latencies()
        return f"{latencies}; RSS {self.rss >> 20} MiB; errors {dict(self.errors)}; {self.log_records:,} log records"
