"""Check the latency between processes and the cost of notifications against their limits."""

import argparse
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from functools import partial

from benchmarks.harness.limits import RECORD_HELP, Limits
from benchmarks.notify import cost, findings, latency
from benchmarks.notify.findings import Finding, NotMeasuredError

_SLOW = "capacity"


def _list_measurements(samples: int) -> dict[str, Callable[[], Iterator[Finding]]]:
    return {
        "readers": partial(latency.measure_readers, samples),
        "procrastinate": partial(latency.measure_procrastinate, samples),
        "etcd": partial(latency.measure_etcd, samples),
        "many-watches": partial(latency.measure_many_watches, samples),
        "busy-writer": partial(latency.measure_busy_writer, samples),
        "writers": cost.measure_writers,
        "heartbeats": cost.measure_heartbeats,
        "fleet": cost.measure_fleet,
        _SLOW: cost.measure_capacity,
        "idle": cost.measure_idle_readers,
    }


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the measurements, and return 1 if a limit was exceeded or could not be checked."""
    names = list(_list_measurements(0))
    parser = argparse.ArgumentParser(prog="python -m benchmarks.notify", description=__doc__)
    add = parser.add_argument
    add("--only", nargs="+", choices=names, help=f"default: all except {_SLOW}, which takes about ten minutes")
    add("--samples", type=int, default=50, help="the writes for each latency, and twice as many with a peer (50)")
    add("--record", action="store_true", help=f"{RECORD_HELP} and {findings.RESULTS.name}")
    given = parser.parse_args(arguments)
    if given.samples < 1:
        parser.error("--samples must be at least 1")
    for name in [name for name in os.environ if name.upper().startswith("MESH_STORAGE_")]:
        del os.environ[name]  # The limits apply to the default settings.

    measurements = _list_measurements(given.samples)
    limits = Limits("notify", is_recording=given.record)
    measured: dict[str, list[Finding]] = {}
    problems: list[str] = []
    for name in given.only or [name for name in names if name != _SLOW]:
        print(f"Measuring {name}", file=sys.stderr, flush=True)
        try:
            measured[name] = limits.settle(measurements[name])
        except NotMeasuredError as error:
            problems.append(f"Not measured: {name}, because {error}")
    results = [finding for group in measured.values() for finding in group]
    problems += limits.list_problems(results)
    print(findings.format_table(results, limits), *problems, sep="\n")
    if given.record:
        merged = findings.load() | measured if given.only else measured
        findings.record({name: merged[name] for name in names if name in merged}, limits)
    return int(bool(problems))


if __name__ == "__main__":
    sys.exit(main())
