"""Fixtures for all tests, in addition to the public fixtures of `mesh_storage.testing`."""

from __future__ import annotations

import asyncio
import gc
import os
import signal
import sys
import tempfile
import threading
import warnings
from collections.abc import Generator, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import hypothesis
import psycopg
import pytest

from mesh_storage import MeshStorage, UnitOfWork
from mesh_storage._features.messaging import scan_hints
from mesh_storage._postgres.connect import libpq_env
from mesh_storage.testing import Databases
from tests.citus.cluster import HAS_CLUSTER, Cluster
from tests.support import both_apis, roles, sync_api
from tests.support.platforms import IS_POSIX
from tests.support.redis_server import RedisServer, redis_server
from tests.support.reusable_database import EmptiedDatabase
from tools.citus_cluster import local_cluster
from tools.test_matrix import find

FROZEN_S = 20.0
"""Far above the timeouts under test, and below the 35 s after which a client gives up by default."""
LONGEST_TMPDIR = 30
OPEN_FILES = 1024
KEPT = ["MESH_STORAGE_TEST_URL", "MESH_STORAGE_TEST_DISTRIBUTE"]

pytest_plugins = ["mesh_storage.testing", "tests.support.pytest_reporting"]
if os.environ.get("MESH_STORAGE_TEST_DISTRIBUTE") == "1" and HAS_CLUSTER:
    pytest_plugins.append("tests.citus.distributed_databases")
    KEPT.append("MESH_STORAGE_CITUS_DIRECT")

# By default, Hypothesis fails a test if one example takes 200 ms, or if generating examples is slow.
hypothesis.settings.register_profile("untimed", deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow])
hypothesis.settings.load_profile("untimed")

open_storage = both_apis.open_storage
shared = sync_api.shared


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


@pytest.hookimpl(tryfirst=True)
def pytest_cmdline_main(config: pytest.Config) -> None:
    """Make plain `pytest` run the quick tests. A path, `-k` or `-m` selects among all tests."""
    options = config.option
    if not (options.file_or_dir or options.keyword or options.markexpr or config.getoption("lf", False)):
        options.markexpr = "not slow and not extended"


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


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Choose the variant of each quick test, and skip those marked `one_server` if the databases are distributed."""
    both_apis.defer_second_api(items)
    defer_further_cases(items)
    if os.environ.get("MESH_STORAGE_TEST_DISTRIBUTE") == "1":
        for item in items:
            if item.get_closest_marker("one_server"):
                item.add_marker(pytest.mark.skip(reason="not supported on Citus; see docs/citus.md"))


def defer_further_cases(items: list[pytest.Item]) -> None:
    """Of each parametrized test that needs a database, leave all cases but the first to `make test-slow`."""
    covered: set[str] = set()
    for item in items:
        is_quick = not any(item.get_closest_marker(name) for name in ("slow", "extended", "skip"))
        if is_quick and "mesh_storage_databases" in item.fixturenames:
            function, _, _ = item.nodeid.partition("[")
            if function in covered:
                item.add_marker(pytest.mark.extended)
            covered.add(function)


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


@pytest.fixture
def frequent_renewals(monkeypatch: pytest.MonkeyPatch) -> None:
    """Renew each `storage.lease` every 50 ms, so that a test sees renewals without a TTL that might expire."""
    for lease_class in ("aio.lease.AsyncLease", "sync.lease.Lease"):
        monkeypatch.setattr(f"mesh_storage.{lease_class}._pause", lambda *_: 0.05)


@pytest.fixture
def unmeasured(monkeypatch: pytest.MonkeyPatch) -> None:
    """Start subprocesses without coverage, whose tracer loses exceptions raised by signal handlers.

    On every call, the tracer runs Python code to look up a greenlet in a WeakKeyDictionary, and clears any exception
    raised there.
    """
    monkeypatch.delenv("COVERAGE_PROCESS_CONFIG", raising=False)


@pytest.fixture
def tmp_path() -> Iterator[Path]:
    """Yield a directory outside pytest's base directory, which each new pytest run closes to other accounts.

    When the tests run as root, the servers run under another account, and some restart during a test.
    """
    with tempfile.TemporaryDirectory(prefix="mesh_storage-test-", ignore_cleanup_errors=True) as directory:
        yield Path(directory)


@pytest.fixture(scope="session")
def programs(mesh_storage_databases: Databases) -> Path:
    """Return the directory of the binaries for the PostgreSQL version under test."""
    with mesh_storage_databases.fresh(with_schema=False) as url, psycopg.connect(url) as connection:
        found = find(str(connection.info.server_version // 10_000))
    if found is None and not IS_POSIX:
        pytest.skip("needs Linux or macOS: the binaries of a server")
    assert found is not None
    return found


@pytest.fixture(scope="session")
def service(mesh_storage_databases: Databases) -> Iterator[roles.Service]:
    """Yield the service role."""
    with roles.service_role(mesh_storage_databases) as role:
        yield role


@pytest.fixture(scope="session")
def emptied_database(mesh_storage_databases: Databases, service: roles.Service) -> Iterator[EmptiedDatabase]:
    """Yield the reusable database, in which the service role has its privileges."""
    database = EmptiedDatabase(mesh_storage_databases, prepare=service.url)
    yield database
    database.close()


@pytest.fixture(scope="session")
def unchanged_url(mesh_storage_databases: Databases, service: roles.Service) -> Iterator[str]:
    """Yield the URL of a database for tests that commit nothing, so it never needs to be emptied."""
    with mesh_storage_databases.fresh() as url:
        service.url(url)
        yield url


@pytest.fixture(scope="session")
def new_cluster():
    """Yield a function whose result is a context manager for a `Cluster` with an empty Citus database."""
    if url := os.environ.get("CITUS_URL"):
        yield lambda: Cluster(url, {}).created()
    else:
        with local_cluster(parameters={"fsync": "off"}) as local:
            yield lambda: Cluster(local.url, {worker.address: worker for worker in local.workers}).created()


@pytest.fixture
def storage(mesh_storage: MeshStorage) -> MeshStorage:
    """Return the `mesh_storage` fixture under a shorter name."""
    return mesh_storage


@pytest.fixture
def uow(mesh_storage: MeshStorage) -> Iterator[UnitOfWork]:
    """Yield a unit of work that is never committed."""
    with mesh_storage.unit_of_work() as unit:
        yield unit


@pytest.fixture
def raw(mesh_storage_url: str) -> Iterator[psycopg.Connection[Any]]:
    """Yield a plain psycopg connection that bypasses the library."""
    with psycopg.connect(mesh_storage_url, autocommit=True) as connection:
        yield connection


@contextmanager
def frozen(pid: int) -> Generator[None]:
    """Suspend a server process during the block, to simulate a stalled disk or a paused machine.

    The test fails if the block waits for the process, which is resumed after `FROZEN_S` to end that wait.
    """
    if not IS_POSIX:
        pytest.skip("needs Linux or macOS: SIGSTOP")
    overdue = threading.Event()

    def resume() -> None:
        overdue.set()
        os.kill(pid, signal.SIGCONT)

    thaw = threading.Timer(FROZEN_S, resume)
    os.kill(pid, signal.SIGSTOP)
    thaw.start()
    try:
        yield
    finally:
        thaw.cancel()
        assert not overdue.is_set(), "the block waited for the frozen process"
        os.kill(pid, signal.SIGCONT)


@pytest.fixture(scope="session")
def a_redis() -> Iterator[RedisServer]:
    """Yield a Redis server that is shared by all tests that do not stop it."""
    with redis_server() as server:
        yield server


@pytest.fixture
def redis_url(a_redis: RedisServer) -> str:
    """Return the URL of a running Redis server."""
    return a_redis.url
