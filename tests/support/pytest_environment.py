"""A pytest plugin that makes the tests independent of the platform, the developer's settings and chance."""

import asyncio
import gc
import os
import signal
import sys
import tempfile
import warnings
from contextlib import suppress

import hypothesis
import pytest

from mesh_storage._features.queue import scan_hints
from mesh_storage._postgres.connect import libpq_env
from tests.support.state_machines import SEED

LONGEST_TMPDIR = 30
OPEN_FILES = 1024
IS_DISTRIBUTED = os.environ.get("MESH_STORAGE_TEST_DISTRIBUTE") == "1"
KEPT = ["MESH_STORAGE_TEST_URL", "MESH_STORAGE_TEST_DISTRIBUTE"]
if IS_DISTRIBUTED:
    KEPT.append("MESH_STORAGE_CITUS_DIRECT")

# By default, Hypothesis tries other examples in each run, and fails a test if one of them takes 200 ms.
hypothesis.settings.register_profile(
    "repeatable", derandomize=True, deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow]
)
hypothesis.settings.load_profile("repeatable")


def pytest_configure(config: pytest.Config) -> None:
    """Adapt to the platform, restore the SIGINT handler, and enable coverage for the bundled server's supervisor.

    A shell makes background commands ignore SIGINT, and the processes that tests start would inherit that. The
    supervisor receives only a few environment variables, so the coverage variables must be added.
    """
    if hasattr(config, "workerinput"):
        gc.disable()  # Until the tests are collected: their imports create many objects and little garbage.
    libpq_env.NEEDED_KINDS += ("COVERAGE_",)
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    if sys.platform == "win32":
        use_selector_loops()
    else:
        use_short_temporary_directory()
        allow_open_files()


def pytest_terminal_summary(terminalreporter) -> None:
    if SEED:
        terminalreporter.write_line(f"To repeat the examples of the state machines, set STATEFUL_SEED={SEED}.")


def use_selector_loops() -> None:
    """Make `asyncio.run` create a selector loop, because psycopg does not support the default loop of Windows."""
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # Python 3.14 deprecates policies.
        asyncio.set_event_loop_policy(asyncio.WindowsSelectorEventLoopPolicy())


def use_short_temporary_directory() -> None:
    """Replace a temporary directory that is too long for the tests' sockets, or is reached through a symbolic link.

    On macOS, it is both. Tests compare their paths with those that other processes report.
    """
    directory = os.path.realpath(tempfile.gettempdir())
    if len(directory) > LONGEST_TMPDIR:
        directory = os.path.realpath("/tmp")  # noqa: S108 - the tests create private subdirectories
    if directory != tempfile.gettempdir():
        os.environ["TMPDIR"] = tempfile.tempdir = directory


def allow_open_files() -> None:
    """Raise the limit on open files to the default of Linux. On macOS, it is 256."""
    import resource

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if 0 <= soft < OPEN_FILES:
        with suppress(ValueError):  # The hard limit is lower.
            resource.setrlimit(resource.RLIMIT_NOFILE, (OPEN_FILES, hard))


def pytest_runtest_setup(item: pytest.Item) -> None:
    if IS_DISTRIBUTED and item.get_closest_marker("one_server"):
        pytest.skip("not supported on Citus; see docs/citus.md")


def pytest_collection_finish() -> None:
    """Exclude imported objects from garbage collection, because scanning them stops all threads for a second."""
    gc.collect()
    gc.freeze()
    gc.enable()


@pytest.fixture(autouse=True)
def no_settings_from_outside(monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory) -> None:
    """Isolate the tests from the developer's environment variables and `.env` file."""
    for name in list(os.environ):
        if name.startswith("MESH_STORAGE_") and name not in KEPT:
            monkeypatch.delenv(name)
    # `mktemp` would list the directories of all earlier tests to find a free number.
    monkeypatch.chdir(tempfile.mkdtemp(prefix="cwd", dir=tmp_path_factory.getbasetemp()))


@pytest.fixture(autouse=True)
def no_scan_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep claims independent of the machine's speed. After a scan of 5 ms, they skip older deliveries for a while."""
    monkeypatch.setattr(scan_hints, "LONG_S", 60.0)
