"""The jobs that `make bench` compares with a Session, and the rules by which they fail. Speed is not asserted."""

import asyncio
import subprocess
import sys
from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import Mock

import psycopg
import pytest
from sqlalchemy import NullPool, create_engine

from benchmarks.harness import limits
from benchmarks.jobs import __main__ as command
from benchmarks.jobs import measurement
from benchmarks.jobs.goals import GOALS
from benchmarks.jobs.job import Job, add_driver
from benchmarks.jobs.measurement import Cost, Meter, Result, UnequalWorkError
from benchmarks.jobs.suite import create_tables, open_suite
from tests.support.platforms import needs_linux
from tools.archives import ROOT

pytestmark = [pytest.mark.one_server, needs_linux("psycopg traces the protocol only on Linux")]


@pytest.fixture
def fake_suite(benchmark_page, monkeypatch):  # noqa: ARG001
    """Return a function that replaces the jobs. Each measurement takes the next CPU ratio of its job."""

    def install(ratios, round_trips=3, statements=5):
        def measure(job, _seconds):
            return Result(job.name, Cost(ratios[job.name].pop(0), 1, round_trips, statements), Cost(1, 2, 4, 4))

        jobs = [Job(name, str, str, is_in_mean=not name.startswith("start")) for name in ratios]
        monkeypatch.setattr(command, "open_suite", lambda: nullcontext((jobs, SimpleNamespace(measure=measure))))

    return install


@pytest.fixture
def meter(mesh_storage_url, monkeypatch):
    # The meter must not freeze or unfreeze the objects of the test process.
    monkeypatch.setattr(measurement, "gc", Mock())
    create_tables(mesh_storage_url)
    with psycopg.connect(mesh_storage_url, autocommit=True) as connection, asyncio.Runner() as runner:
        yield Meter(connection, runner)


@pytest.mark.heavy
def test_command_measures_the_chosen_jobs():
    arguments = ["--only", "^direct get$|direct page", "--seconds", "0"]
    # On a busy machine, a limit may be exceeded.
    run = subprocess.run(
        [sys.executable, "-m", "benchmarks.jobs", *arguments], cwd=ROOT, text=True, capture_output=True, check=False
    )
    rows = [line.strip("| ").split(" | ") for line in run.stdout.partition("\n\n")[0].splitlines()[2:]]
    assert [row[0] for row in rows] == ["direct get", "async: direct page of 50"], run.stderr
    assert rows[0][-2:] == ["1 (1)", "1 (1)"]


@pytest.mark.heavy
def test_every_job_has_a_limit_and_every_goal_a_job():
    with open_suite() as (jobs, _):
        names = {job.name for job in jobs}
    assert len(names) == len(jobs)
    assert {name.rpartition(": ")[0] for name in limits.load()["jobs"]} == {*names, "geometric mean"}
    assert GOALS.keys() <= names


@pytest.mark.heavy
def test_tracers_leave_no_listener_in_the_process_of_the_other_jobs(monkeypatch):
    monkeypatch.setattr(measurement, "gc", Mock())
    with open_suite() as (jobs, meter):
        results = [meter.measure(job, seconds=0) for job in jobs if job.tracer and job.name.endswith(": get")]
    assert len(results) == 3
    assert not create_engine(add_driver("postgresql://"), poolclass=NullPool).dispatch.before_cursor_execute


def test_sides_must_return_the_same_values(meter):
    job = Job("sample", abs, lambda _: 1, calls=2, is_traced=False)
    with pytest.raises(UnequalWorkError, match=r"^sample: call 2 returned 2, but the Session's returned 1$"):
        meter.measure(job, seconds=0)


def test_sides_must_leave_the_same_rows(meter):
    def edit(_number):
        meter.connection.execute("UPDATE items SET size = 1 WHERE id = 2")

    job = Job("sample", edit, lambda _: None, rows={"items": 2}, is_traced=False)
    with pytest.raises(UnequalWorkError, match=r"different rows in items$"):
        meter.measure(job, seconds=0)


@pytest.fixture
def _recorded(fake_suite):
    fake_suite({"get, edit JSON": [1, 1], "get": [0.25, 0.25], "start: import": [9, 9]})
    command.main(["--record"])


@pytest.mark.usefixtures("_recorded")
def test_page_gets_goals_and_a_mean_without_the_start_up(benchmark_page):
    assert (
        "| get, edit JSON | 1,000.0 | 1,000.0 | 1.00 | 1.6 | 0.55 | 0.50 | 3 (5) | 4 (4) |\n"
        "| get | 250.0 | 1,000.0 | 0.25 | 0.4 |  | 0.50 | 3 (5) | 4 (4) |\n"
        "| **Geometric mean of these 2 jobs** |  |  | **0.50** | 0.55 |  |  |  |  |\n\n"
    ) in benchmark_page.read_text()
    assert "| start: import |" in benchmark_page.read_text().partition("generated table: start-up")[2]


@pytest.mark.usefixtures("_recorded")
@pytest.mark.parametrize(
    ("ratio", "counts", "message"),
    [
        (0.41, {}, "CPU ratio is 0.41, but the limit is 0.4"),
        (0.25, {"round_trips": 4}, "round trips is 4, but the limit is 3"),
        (0.25, {"statements": 6}, "statements is 6, but the limit is 5"),
    ],
)
def test_job_fails_if_its_cpu_or_a_count_exceeds_the_limit(fake_suite, ratio, counts, message):
    fake_suite({"get": [ratio] * 3, "other": []}, **counts)
    with pytest.raises(SystemExit, match=f"^get: {message}$"):
        command.main(["--only", "get"])


@pytest.mark.usefixtures("_recorded")
def test_mean_is_checked_only_if_all_jobs_run(fake_suite):
    fake_suite({"get, edit JSON": [1.2] * 2, "get": [0.3] * 2, "start: import": [9]})
    command.main(["--only", "^get"])
    with pytest.raises(SystemExit, match=r"^geometric mean: CPU ratio is 0.6, but the limit is 0.55$"):
        command.main([])


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--only", "("], "not a regular expression"),
        (["--only", "put"], "choose from: get"),
    ],
)
def test_invalid_arguments_are_rejected_before_measuring(fake_suite, arguments, message, capsys):
    fake_suite({"get": []})
    with pytest.raises(SystemExit, match=r"^2$"):
        command.main(arguments)
    assert message in capsys.readouterr().err
