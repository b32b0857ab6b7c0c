"""Run SQLAlchemy's ORM tests on `uow.session` and on a plain Session, and fail if they differ unexpectedly.

Each run prints "N of M". M counts the tests that use a replaced Session and pass with the plain one. N counts those of
them that also pass in a unit of work, and have the same rows and the same attribute values after each flush.
"""

# `download` gets the tests, and `batches` starts pytest for the files of `runs`. In those processes, `plugin` replaces
# the tests' Sessions with `sessions` or `library_sessions`, and writes `records` with `snapshots` of the rows and
# objects. `comparison` finds the differences between the records, and `report` checks them against `expected`.

import argparse
import os
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path, PurePosixPath

from mesh_storage.testing import databases
from tools.archives import ROOT
from tools.sqlalchemy_suite.batches import BatchRunner, split_files
from tools.sqlalchemy_suite.comparison import Comparison
from tools.sqlalchemy_suite.database import prepare_template
from tools.sqlalchemy_suite.download import download_source
from tools.sqlalchemy_suite.errors import SuiteError
from tools.sqlalchemy_suite.expected import EXPECTED_DIFFERENCES, read_expectations
from tools.sqlalchemy_suite.report import list_problems, write_details
from tools.sqlalchemy_suite.runs import RUNS, Run

HOME = ROOT / "build" / "sqlalchemy"
_MAX_PROCESSES = 4
"""Each process may open 40 connections, and the temporary server allows 200."""


def select_files(source: Path, runs: Sequence[Run], patterns: Sequence[str]) -> dict[Run, list[str]]:
    """Return the files that match a pattern, for each run that has any."""
    files = {run: run.list_files(source) for run in runs}
    if not patterns:
        return files
    known = {file for run in runs for file in files[run]}
    selected: set[str] = set()
    for pattern in patterns:
        matches = {file for file in known if PurePosixPath(file).full_match(pattern)}
        if not matches:
            raise SuiteError(f"{pattern} matches no file of the selected runs; see tools/sqlalchemy_suite/runs.py")
        selected |= matches
    selection = {run: [file for file in files[run] if file in selected] for run in runs}
    return {run: selection[run] for run in runs if selection[run]}


def compare_files(runner: BatchRunner, run: Run, files: list[str]) -> Comparison:
    """Run the files with both kinds of Session, in several processes at a time."""
    comparison = Comparison()
    executor = ThreadPoolExecutor(min(os.process_cpu_count() or 1, _MAX_PROCESSES))
    try:
        jobs = [
            (batch, executor.submit(runner.run_plain, batch), executor.submit(runner.run_with_library, batch))
            for batch in split_files(run, files)
        ]
        finished = 0
        for batch, plain, library in jobs:
            comparison.add(plain.result(), library.result())
            finished += len(batch.files)
            print(f"{run.name}: finished {finished}/{len(files)} files", flush=True)
    finally:
        executor.shutdown(cancel_futures=True)
    return comparison


def check_runs(runs: Sequence[Run], patterns: Sequence[str]) -> bool:
    """Print the problems and the result of each run, and return whether all runs pass."""
    expectations = read_expectations(EXPECTED_DIFFERENCES)
    source = download_source(HOME)
    selection = select_files(source, runs, patterns)
    results = []
    passes = True
    with databases(prepare_template) as server:
        runner = BatchRunner(source, HOME, server)
        for run, files in selection.items():
            comparison = compare_files(runner, run, files)
            folder = HOME / run.name
            write_details(folder, files, comparison)
            omitted_files = set(run.list_files(source)) - set(files)
            problems = list_problems(folder, comparison, expectations[run.name], omitted_files)
            for problem in problems:
                print(f"{run.name}: {problem}", flush=True)
            verdict = "FAILED" if problems else "passed"
            results.append(
                f"{run.name} {verdict}: {comparison.same:,} of {comparison.compared:,} tests are the same "
                f"({comparison.precompiled:,} flushes were precompiled, and {comparison.inherited:,} were not)"
            )
            if problems:
                passes = False
    print(*results, sep="\n")
    return passes


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m tools.sqlalchemy_suite", description=__doc__)
    parser.add_argument("files", nargs="*", help="files or patterns, such as test/orm/test_merge.py (default: all)")
    parser.add_argument("--run", choices=RUNS, help="default: both")
    options = parser.parse_intermixed_args(arguments)
    runs = [RUNS[options.run]] if options.run else list(RUNS.values())
    try:
        passes = check_runs(runs, options.files)
    except SuiteError as error:
        print(f"Cannot compare SQLAlchemy's tests: {error}", file=sys.stderr)
        return 1
    return 0 if passes else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
