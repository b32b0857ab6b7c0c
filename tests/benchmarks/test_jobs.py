"""The jobs that `make bench` compares with a Session, and the rules by which they fail. Speed is not asserted."""

import asyncio
import shutil
import subprocess
import sys
from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import Mock

import psycopg
import pytest
from sqlalchemy import NullPool, create_engine

from benchmarks.jobs import __main__ as command
from benchmarks.jobs import measurement
from benchmarks.jobs.job import Job
from benchmarks.jobs.limits import LIMITS
from benchmarks.jobs.measurement import Cost, Meter, Result, UnequalWorkError
from benchmarks.jobs.models import Base
from benchmarks.jobs.startup import add_driver
from benchmarks.jobs.suite import open_suite
from tests.support.platforms import needs_linux
from tools.archives import ROOT

pytestmark = [pytest.mark.one_server, needs_linux("psycopg traces the protocol only on Linux")]


@pytest.fixture
def fake_suite(monkeypatch):
    """Return a function that replaces the jobs. Each measurement takes the next CPU ratio of its job."""

    def install(ratios, round_trips=3):
        def measure(job, _seconds):
            return Result(job.name, Cost(ratios[job.name].pop(0), 1, round_trips, 5), Cost(1, 2, 4, 4))

        jobs = [Job(name, str, str) for name in ratios]
        monkeypatch.setattr(command, "open_suite", lambda: nullcontext((jobs, SimpleNamespace(measure=measure))))

    return install


@pytest.fixture
def meter(mesh_storage_url, monkeypatch):
    # The meter must not freeze or unfreeze the objects of the test process.
    monkeypatch.setattr(measurement, "gc", Mock())
    Base.metadata.create_all(create_engine(add_driver(mesh_storage_url), poolclass=NullPool))
    with psycopg.connect(mesh_storage_url, autocommit=True) as connection, asyncio.Runner() as runner:
        yield Meter(connection, runner)


@pytest.mark.heavy
def test_command_measures_the_chosen_jobs():
    arguments = ["--only", "^direct get$|direct page", "--seconds", "0"]
    output = subprocess.check_output([sys.executable, "-m", "benchmarks.jobs", *arguments], cwd=ROOT, text=True)
    rows = [line.strip("| ").split(" | ") for line in output.splitlines()[2:-1]]
    assert [row[0] for row in rows] == ["direct get", "async: direct page of 50"]
    assert rows[0][5:] == ["1 (1)", "1 (1)"]


@pytest.mark.heavy
def test_every_limit_belongs_to_one_job():
    with open_suite() as (jobs, _):
        names = {job.name for job in jobs}
    assert len(names) == len(jobs) == 41
    assert LIMITS.keys() <= names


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


@pytest.mark.parametrize(("ratios", "fails"), [([0.55], False), ([0.6, 0.6, 0.5], False), ([0.6, 0.6, 0.56], True)])
def test_job_fails_only_if_three_measurements_exceed_its_limit(fake_suite, ratios, fails):
    remaining = {"direct add": [*ratios], "get": [0.5]}
    fake_suite(remaining)
    message = r"^direct add takes 0.560 times the CPU of a Session, but the limit is 0.55$"
    with pytest.raises(SystemExit, match=message) if fails else nullcontext():
        command.main([])
    assert remaining == {"direct add": [], "get": []}


@pytest.mark.parametrize(("name", "limit"), [("edit 1,000 accounts", 3), ("edit 10,000 nodes", 25)])
def test_versioned_edit_fails_with_too_many_round_trips(fake_suite, name, limit):
    fake_suite({name: [0.2]}, round_trips=limit)
    command.main([])
    fake_suite({name: [0.2] * 3}, round_trips=limit + 1)
    with pytest.raises(SystemExit, match=f"^{name} takes {limit + 1} round trips, but the limit is {limit}$"):
        command.main([])


def test_mean_is_checked_only_if_all_jobs_run(fake_suite):
    fake_suite({"get": [2, 2], "direct get": [0.5]})
    command.main(["--only", "^get"])
    with pytest.raises(SystemExit, match=r"^the geometric mean of the CPU ratios is 1.000, but the limit is 0.75$"):
        command.main([])


def test_page_gets_the_whole_table_even_if_a_limit_is_missed(fake_suite, tmp_path):
    page = shutil.copy(ROOT / "benchmarks/README.md", tmp_path / "page.md")
    fake_suite({"direct add": [1] * 3, "get": [0.25]})
    with pytest.raises(SystemExit, match=r"^direct add"):
        command.main(["--page", str(page)])
    assert (
        "| direct add | 1,000.0 | 1,000.0 | 1.00 | 0.50 | 3 (5) | 4 (4) | 0.55 (missed) |\n"
        "| get | 250.0 | 1,000.0 | 0.25 | 0.50 | 3 (5) | 4 (4) |  |\n"
        "| **Geometric mean of all 2 jobs** |  |  | **0.50** |  |  |  | 0.75 |\n\n"
    ) in page.read_text()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--only", "("], "not a regular expression"),
        (["--only", "put"], "choose from: get"),
        (["--only", "get", "--page", "page.md"], "cannot be combined"),
        (["--page", str(ROOT / "README.md")], "has no generated table"),
    ],
)
def test_invalid_arguments_are_rejected_before_measuring(fake_suite, arguments, message, capsys):
    fake_suite({"get": []})
    with pytest.raises(SystemExit, match=r"^2$"):
        command.main(arguments)
    assert message in capsys.readouterr().err
