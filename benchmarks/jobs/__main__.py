"""Compare the client CPU of common jobs with a plain Session's, and check it against their limits."""

import argparse
import logging
import re
import sys
from pathlib import Path

from benchmarks.harness import markdown
from benchmarks.jobs.job import Job
from benchmarks.jobs.limits import MEAN_LIMIT, compute_mean, find_misses
from benchmarks.jobs.measurement import MAX_ROUNDS, MIN_ROUNDS, Meter, Result, UnequalWorkError
from benchmarks.jobs.report import format_table
from benchmarks.jobs.suite import open_suite

_ATTEMPTS = 3
"""The number of measurements in which a job must exceed its limit. Other processes can slow down a single one."""
_TABLE = "jobs"


def _compile_pattern(text: str) -> re.Pattern[str]:
    try:
        return re.compile(text)
    except re.PatternError as error:
        raise argparse.ArgumentTypeError(f"{text!r} is not a regular expression: {error}") from None


def _build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.jobs", description=__doc__)
    parser.add_argument(
        "--only", type=_compile_pattern, default="", metavar="REGEX", help="run only the jobs whose name matches"
    )
    parser.add_argument(
        "--seconds",
        type=float,
        default=5,
        metavar="N",
        help=f"the CPU time for each job, in which {MIN_ROUNDS} to {MAX_ROUNDS} rounds run (default: %(default)s)",
    )
    parser.add_argument("--page", type=Path, metavar="FILE", help="also write the table of all jobs into this page")
    return parser


def _measure_job(meter: Meter, job: Job, seconds: float) -> Result:
    """Return the first measurement that is within the job's limits, or else the last one."""
    for attempt in range(1, _ATTEMPTS + 1):
        result = meter.measure(job, seconds)
        again = " (measured again)" if attempt > 1 else ""
        print(f"{result.cpu_ratio:5.2f}  {job.name}{again}", file=sys.stderr)
        if not find_misses(result):
            break
    return result


def main(arguments: list[str] | None = None) -> None:
    """Print the table, and exit with status 1 if a limit is missed."""
    parser = _build_parser()
    given = parser.parse_args(arguments)
    if given.page:
        if given.only.pattern:
            parser.error("--page records all jobs, so it cannot be combined with --only")
        if not given.page.is_file() or not markdown.has_table(given.page.read_text("utf-8"), _TABLE):
            parser.error(f"{given.page} has no generated table of the jobs; pass benchmarks/README.md")
    with open_suite() as (jobs, meter):
        chosen = [job for job in jobs if given.only.search(job.name)]
        if not chosen:
            parser.error(f"no job matches {given.only.pattern!r}; choose from: {'; '.join(job.name for job in jobs)}")
        try:
            results = [_measure_job(meter, job, given.seconds) for job in chosen]
        except UnequalWorkError as error:
            sys.exit(str(error))

    is_complete = len(chosen) == len(jobs)
    table = format_table(results, with_mean=is_complete)
    print(table, flush=True)
    if given.page:
        given.page.write_text(markdown.replace_table(given.page.read_text("utf-8"), _TABLE, table), "utf-8")

    misses = [miss for result in results for miss in find_misses(result)]
    if is_complete and (mean := compute_mean(results)) > MEAN_LIMIT:
        misses.append(f"the geometric mean of the CPU ratios is {mean:.3f}, but the limit is {MEAN_LIMIT}")
    if misses:
        sys.exit("\n".join(misses))
    print("Each job is within its limits.")


if __name__ == "__main__":
    logging.getLogger("mesh_storage").setLevel(logging.ERROR)  # The largest jobs would warn about slow units of work.
    main()
