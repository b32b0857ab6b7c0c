"""Compare the client CPU of common jobs with a plain Session's, and check it against their limits."""

import argparse
import logging
import re
import sys
from functools import partial

from benchmarks.harness import markdown
from benchmarks.harness.limits import PAGE, RECORD_HELP, Limits
from benchmarks.jobs.job import Job
from benchmarks.jobs.measurement import MAX_ROUNDS, MIN_ROUNDS, Result, UnequalWorkError
from benchmarks.jobs.report import Mean, format_table
from benchmarks.jobs.suite import open_suite
from benchmarks.jobs.tracers import IsolatingMeter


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
        default=1.5,
        metavar="N",
        help=f"the CPU time for each job, in which {MIN_ROUNDS} to {MAX_ROUNDS} rounds run (default: %(default)s)",
    )
    parser.add_argument("--record", action="store_true", help=f"{RECORD_HELP}, unless --only is given")
    return parser


def _measure_job(meter: IsolatingMeter, job: Job, seconds: float) -> list[Result]:
    result = meter.measure(job, seconds)
    print(f"{result.cpu_ratio:5.2f}  {job.name}", file=sys.stderr)
    return [result]


def main(arguments: list[str] | None = None) -> None:
    """Print the tables, and exit with status 1 if a limit is exceeded."""
    parser = _build_parser()
    given = parser.parse_args(arguments)
    limits = Limits("jobs", is_recording=given.record)
    common: list[Result] = []
    overheads: list[Result] = []
    with open_suite() as (jobs, meter):
        chosen = [job for job in jobs if given.only.search(job.name)]
        if not chosen:
            parser.error(f"no job matches {given.only.pattern!r}; choose from: {'; '.join(job.name for job in jobs)}")
        try:
            for job in chosen:
                results = common if job.is_in_mean else overheads
                results.extend(limits.settle(partial(_measure_job, meter, job, given.seconds)))
        except UnequalWorkError as error:
            sys.exit(str(error))

    is_complete = len(chosen) == len(jobs)
    means = limits.settle(lambda: [Mean(common)], attempts=1) if is_complete else []
    tables = {"jobs": format_table(common, limits, *means), "start-up": format_table(overheads, limits)}
    if common:
        print(tables["jobs"], end="\n\n")
    if overheads:
        print(tables["start-up"], end="\n\n")
    if given.record and is_complete:
        PAGE.write_text(markdown.replace_tables(PAGE.read_text("utf-8"), tables), "utf-8")
    if problems := limits.list_problems([*common, *overheads, *means]):
        sys.exit("\n".join(problems))
    print("Each job is within its limits.")


if __name__ == "__main__":
    logging.getLogger("mesh_storage").setLevel(logging.ERROR)  # The largest jobs would warn about slow units of work.
    main()
