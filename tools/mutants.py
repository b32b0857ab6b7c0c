"""Run mutation tests on a random sample of locations in the package, and report the mutants that survive.

python tools/mutants.py [--sample NUMBER] [--seed NUMBER] [--jobs NUMBER] [--limit SECONDS] [--measure] [FILE ...]

cosmic-ray generates the mutants. Each mutant is applied to a handwritten file in a copy of the checkout, and the
corresponding generated file is regenerated. The script then runs the tests that cover the changed lines. If those lines
run only at import time, it runs the tests for the file's subpackage instead. Per-test coverage is measured on the first
run and reused until you pass `--measure`.
"""

from __future__ import annotations

import argparse
import ast
import difflib
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Generator, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from queue import Queue

import pytest
from cosmic_ray.ast import ast_nodes, get_ast
from cosmic_ray.mutating import mutate_code
from cosmic_ray.plugins import get_operator, operator_names
from coverage import CoverageData
from derive import derived

ROOT = Path(__file__).parent.parent
HOME = ROOT / "build" / "mutants"
MEASURED = HOME / "coverage"
CORE = (
    "mesh_storage/_adapters/psycopg",
    "mesh_storage/_adapters/sqlalchemy",
    "mesh_storage/aio",
    "mesh_storage/backup/overwriting.py",
    "mesh_storage/errors.py",
    "mesh_storage/_postgres",
    "mesh_storage/schema/table_lookup.py",
    "mesh_storage/_mapping",
    "mesh_storage/_features/kv",
    "mesh_storage/_features/nodes",
    "mesh_storage/_features/messaging",
    "mesh_storage/_features/raft",
    "mesh_storage/_features/changefeed",
    "mesh_storage/_features/retention_sql.py",
    "mesh_storage/_util",
)
COPIED = ("mesh_storage", "alembic", "alembic.ini", "benchmarks", "docs", "examples", "tests", "tools", "typings")
COPIED_TOO = ("pyproject.toml", "README.md", "CHANGELOG.md", "LICENSE", "Makefile", "properdocs.yml")
# These tests are slow, and they cover tooling and documentation rather than the package's behavior.
NOT_RUN = ("tests/benchmarks", "tests/docs", "tests/packaging", "tests/tools", "tests/typing")
# The directories that test the public API of the repositories and of units of work.
FEATURES = (
    "repositories",
    "unit_of_work",
    "errors",
    "direct",
    *(f"features/{name}" for name in ("nodes", "kv", "messaging", "changefeed", "leases", "raft")),
)
PYTEST = (sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider")


@dataclass(frozen=True)
class Place:
    """A source location and the cosmic-ray operators that can mutate it, each with its occurrence number."""

    path: str
    line: int
    column: int
    changes: tuple[tuple[str, int], ...]


@dataclass(frozen=True)
class Mutant:
    """A source file with one mutation applied."""

    path: str
    line: int
    operator: str
    code: str


@dataclass(frozen=True)
class Verdict:
    """The test result for one mutant."""

    mutant: Mutant
    tests: int
    killer: str | None
    difference: str


def hand_written(paths: Sequence[str]) -> list[str]:
    """Return the Python files at or below the given paths, excluding generated files."""
    below = [ROOT / path for path in paths]
    files = [file for path in below for file in ([path] if path.is_file() else path.rglob("*.py"))]
    return sorted({str(file.relative_to(ROOT)) for file in files} - set(derived().values()))


def places(path: str) -> Iterator[Place]:
    """Yield every location in a file that a cosmic-ray operator can mutate."""
    nodes = list(ast_nodes(get_ast((ROOT / path).read_text())))
    found: dict[tuple[int, int], list[tuple[str, int]]] = {}
    for name in operator_names():
        if get_operator(name).arguments():
            continue
        operator = get_operator(name)()
        starts = [start for node in nodes for start, _ in operator.mutation_positions(node)]
        for occurrence, start in enumerate(starts):
            found.setdefault(start, []).append((name, occurrence))
    for (line, column), changes in sorted(found.items()):
        yield Place(path, line, column, tuple(changes))


def meaning(code: str) -> str | None:
    """Return an AST dump without annotations and comments, for comparing code. Return None on a syntax error."""
    try:
        tree = ast.parse(code)
    except SyntaxError:
        return None
    for node in ast.walk(tree):
        if isinstance(node, ast.arg):
            node.annotation = None
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            node.returns = None
        elif isinstance(node, ast.AnnAssign):
            node.annotation = ast.Constant(None)
    return ast.dump(tree)


def sampled(paths: Sequence[str], number: int, seed: int) -> Iterator[Mutant]:
    """Choose random locations and one mutation for each, skipping mutations that do not change the executed code."""
    rng = random.Random(seed)
    locations = [place for path in hand_written(paths) for place in places(path)]
    rng.shuffle(locations)
    for place in locations:
        if number == 0:
            return
        name, occurrence = rng.choice(place.changes)
        before = (ROOT / place.path).read_text()
        try:
            after = mutate_code(before, get_operator(name)(), occurrence)
        except AttributeError:  # cosmic-ray supports only unqualified exception names.
            continue
        if after is not None and meaning(after) not in (None, meaning(before)):
            number -= 1
            yield Mutant(place.path, place.line, name.removeprefix("core/"), after)


def measure() -> None:
    """Run all tests once and record per-test coverage.

    A test that fails without a mutation is never counted as killing a mutant.
    """
    HOME.mkdir(parents=True, exist_ok=True)
    ignored = [f"--ignore={path}" for path in NOT_RUN]
    run = subprocess.run(
        [*PYTEST, "-n", "2", "--dist", "worksteal", "--cov", "--cov-context=test", "--cov-report=", *ignored],
        cwd=ROOT,
        env={**os.environ, "COVERAGE_FILE": str(MEASURED)},
        check=False,
    )
    if run.returncode not in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED):
        run.check_returncode()


def copy_of_the_checkout(number: int) -> Path:
    """Copy the files that the tests need into a directory where mutants can be applied."""
    copy = HOME / f"copy-{number}"
    shutil.rmtree(copy, ignore_errors=True)
    copy.mkdir(parents=True)
    for name in (*COPIED, *COPIED_TOO):
        if (ROOT / name).is_dir():
            shutil.copytree(ROOT / name, copy / name, ignore=shutil.ignore_patterns("__pycache__"))
        else:
            shutil.copy2(ROOT / name, copy / name)
    return copy


def changed_lines(path: str, copy: Path) -> set[int]:
    """Return the line numbers of all statements in a file that differ between the checkout and the copy."""
    text = (ROOT / path).read_text()
    before = text.splitlines()
    after = (copy / path).read_text().splitlines()
    matcher = difflib.SequenceMatcher(None, before, after, autojunk=False)
    changed = {
        line
        for tag, start, end, _, _ in matcher.get_opcodes()
        if tag != "equal"
        for line in range(start + 1, max(end, start + 1) + 1)
    }
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.stmt):
            body = getattr(node, "body", None)
            last = body[0].lineno - 1 if body else node.end_lineno
            statement = range(node.lineno, (last or node.lineno) + 1)
            if changed.intersection(statement):
                changed.update(statement)
    return changed


class Runs:
    """The recorded per-test line coverage, restricted to tests that still exist."""

    def __init__(self) -> None:
        collected = subprocess.run(
            [*PYTEST, "--collect-only", "--no-header"], cwd=ROOT, capture_output=True, text=True, check=True
        )
        tests = {*collected.stdout.splitlines()}
        data = CoverageData(str(MEASURED))
        data.read()
        self._tests = {
            path: {
                line: {test for context in contexts if (test := context.rpartition("|")[0]) in tests}
                for line, contexts in data.contexts_by_lineno(str(ROOT / path)).items()
            }
            for path in (str(Path(name).relative_to(ROOT)) for name in data.measured_files())
        }
        lines = [tests for by_line in self._tests.values() for tests in by_line.values()]
        self._weights = Counter(test for tests in lines for test in tests)

    def tests_of(self, lines: dict[str, set[int]]) -> list[str]:
        """Return the tests that cover any of these lines. Tests that cover few lines are fast, so they come first."""
        found = {
            test
            for path, numbers in lines.items()
            for number in numbers
            for test in self._tests.get(path, {}).get(number, ())
        }
        return sorted(found, key=lambda test: (self._weights[test], test))


def nearest_tests(path: str) -> list[str]:
    """Return the tests that are most closely related to a module.

    These are the test files named after the module, the test directories of its parent packages, and the directories in
    `FEATURES`.
    """
    own = Path(path).relative_to("mesh_storage")
    parts = [part.lstrip("_") for part in own.parts[:-1]]
    folders = [ROOT / "tests" / name for name in dict.fromkeys(("/".join(parts[:2]), *reversed(parts), *FEATURES))]
    nearest = [*sorted((ROOT / "tests").rglob(f"test_{own.stem}.py")), *filter(Path.exists, folders)]
    return [str(place.relative_to(ROOT)) for place in nearest]


def runs_on_import(path: str, lines: set[int]) -> bool:
    """Return whether all of the lines are outside functions, and therefore run only at import time.

    Coverage attributes such lines to an arbitrary test.
    """
    functions = (
        range(node.body[0].lineno, (node.end_lineno or 0) + 1)
        for node in ast.walk(ast.parse((ROOT / path).read_text()))
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    )
    return not lines.intersection(chain.from_iterable(functions))


@contextmanager
def faulty(mutant: Mutant, copy: Path) -> Generator[dict[str, set[int]]]:
    """Apply a mutant to a copy for the duration of a block, and yield the changed lines of each file."""
    touched = [mutant.path, *filter(None, [derived().get(mutant.path)])]
    try:
        (copy / mutant.path).write_text(mutant.code)
        if len(touched) > 1:
            command = [sys.executable, "tools/derive.py", mutant.path]
            subprocess.run(command, cwd=copy, capture_output=True, check=True)
        yield {path: changed_lines(path, copy) for path in touched}
    finally:
        for path in touched:
            shutil.copy2(ROOT / path, copy / path)


class Judge:
    """Runs tests against mutants. A test kills a mutant if it fails with the mutation and passes without it."""

    def __init__(self, runs: Runs, limit: float) -> None:
        self._runs = runs
        self._limit = limit
        self._passing = set[str]()
        self._unfit = set[str]()
        """The tests that also fail without a mutation in this run."""

    def verdict(self, mutant: Mutant, copy: Path) -> Verdict:
        """Run the tests for a mutant until a test kills it.

        A failing test is run again without the mutation, and is ignored if it fails then too.
        """
        while True:
            with faulty(mutant, copy) as lines:
                tests = [] if runs_on_import(mutant.path, lines[mutant.path]) else self._runs.tests_of(lines)
                tests = tests or nearest_tests(mutant.path)
                killer = self._failing(tests, copy)
            if killer is None or killer in self._passing:
                break
            tried = killer or tests[0]
            if self._failing([tried], copy) is None:
                self._passing.update({killer} - {""})
                break
            print(f"{tried} also fails without the mutation", flush=True)
            self._unfit.add(tried)
        old, new = (text.splitlines(keepends=True) for text in ((ROOT / mutant.path).read_text(), mutant.code))
        difference = difflib.unified_diff(old, new, mutant.path, mutant.operator, n=1)
        return Verdict(mutant, len(tests), killer, "".join(difference))

    def _failing(self, tests: Sequence[str], copy: Path) -> str | None:
        """Run tests in a copy and return the name of the first failing test, or an empty string if collection fails.

        Return None if all tests pass, or if no test fails within the time limit.
        """
        given = copy / "tests.txt"
        output = copy / "output.txt"
        # Give the test run its own temporary directory. Each pytest run resets the permissions of pytest's shared
        # temporary directory, which locks out database servers that run under other OS accounts.
        temporary = Path(tempfile.gettempdir(), f"mesh_storage-mutants-{copy.name}")
        temporary.mkdir(exist_ok=True)
        given.write_text("\n".join([*tests, *(f"--deselect={test}" for test in self._unfit)]))
        process = subprocess.Popen(
            [*PYTEST, "-x", "-rfE", "--tb=line", f"--timeout={self._limit / 2:g}", f"@{given}"],
            cwd=copy,
            env=os.environ
            | {"PYTHONPATH": str(copy), "PYTHONDONTWRITEBYTECODE": "1", "PYTEST_DEBUG_TEMPROOT": str(temporary)},
            stdout=output.open("w"),
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        try:
            status = process.wait(self._limit)
        except subprocess.TimeoutExpired:
            status = 0
            os.killpg(process.pid, signal.SIGTERM)
            try:
                process.wait(10)
            except subprocess.TimeoutExpired:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()
        if status in (0, pytest.ExitCode.NO_TESTS_COLLECTED):
            return None
        said = re.findall(r"^(?:FAILED|ERROR) (.+?)(?: - .*)?$", output.read_text(), re.MULTILINE)
        return said[0] if said and "::" in said[0] else ""


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--sample", type=int, default=300, metavar="NUMBER", help="the number of mutants (default: 300)"
    )
    parser.add_argument("--seed", type=int, default=1, metavar="NUMBER", help="the random seed (default: 1)")
    parser.add_argument(
        "--jobs", type=int, default=2, metavar="NUMBER", help="mutants to test in parallel (default: 2)"
    )
    parser.add_argument(
        "--limit", type=float, default=120, metavar="SECONDS", help="the time limit per mutant (default: 120)"
    )
    parser.add_argument("--measure", action="store_true", help="measure per-test coverage again")
    parser.add_argument(
        "paths", nargs="*", default=CORE, metavar="FILE", help="files to mutate instead of the core modules"
    )
    given = parser.parse_args(arguments)
    # A shell's background job ignores SIGINT, and the tests would inherit that setting.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    if given.measure or not MEASURED.exists():
        measure()
    judge = Judge(Runs(), given.limit)
    mutants = list(sampled(given.paths, given.sample, given.seed))
    copies: Queue[Path] = Queue()
    for number in range(given.jobs):
        copies.put(copy_of_the_checkout(number))

    def judged(mutant: Mutant) -> Verdict:
        copy = copies.get()
        try:
            return judge.verdict(mutant, copy)
        finally:
            copies.put(copy)

    survivors = 0
    with ThreadPoolExecutor(given.jobs) as workers:
        for number, verdict in enumerate(workers.map(judged, mutants), 1):
            mutant = verdict.mutant
            killer = verdict.killer
            said = f"SURVIVED {verdict.tests} tests" if killer is None else f"killed by {killer or 'all tests'}"
            print(f"{number}/{len(mutants)} {mutant.path}:{mutant.line} {mutant.operator}: {said}", flush=True)
            if killer is None:
                survivors += 1
                print(verdict.difference, flush=True)
    killed = len(mutants) - survivors
    print(f"{killed} of {len(mutants)} killed, {100 * killed / max(1, len(mutants)):.1f} %; {survivors} survived")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
