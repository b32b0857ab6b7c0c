"""Helpers for multi-process tests: running `alembic` and observing other processes."""

import os
import signal
import stat
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import psycopg
import pytest

from tests.support.platforms import IS_POSIX

ROOT = Path(__file__).parents[2]
FROZEN_S = 20.0
"""Far above the timeouts under test, and below the 35 s after which a client gives up by default."""


def start_alembic(url: str, *arguments: str, stderr: int = subprocess.PIPE) -> subprocess.Popen[str]:
    """Start `alembic` in the checkout, inheriting only the variables that any program needs."""
    environment = {name: os.environ[name] for name in ("PATH", "HOME", "SYSTEMROOT") if name in os.environ}
    return subprocess.Popen(
        [sys.executable, "-m", "alembic", *arguments],
        cwd=ROOT,
        env=environment | {"MESH_STORAGE_URL": url},
        stdout=subprocess.PIPE,
        stderr=stderr,
        text=True,
    )


def eventually(condition: Callable[[], bool], seconds: float = 60) -> bool:
    """Poll `condition`, and return whether it became true within `seconds`."""
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.02)
    return True


def sockets() -> int:
    """Count the sockets that this process has open."""
    if not IS_POSIX:
        pytest.skip("needs Linux or macOS: /dev/fd")
    count = 0
    for descriptor in Path("/dev/fd").iterdir():
        with suppress(OSError):  # The descriptor of the listing itself, or of another thread, may be closed.
            count += stat.S_ISSOCK(os.fstat(int(descriptor.name)).st_mode)
    return count


def status(pid: int) -> str | None:
    """Return the status of a process, such as `stopped` or `zombie`, or None if the process does not exist."""
    import psutil

    try:
        return psutil.Process(pid).status()
    except psutil.ZombieProcess:
        return "zombie"
    except psutil.NoSuchProcess:
        return None


def is_running(pid: int) -> bool:
    """Return whether a process exists and is not a zombie."""
    return status(pid) not in (None, "zombie")


def children(pid: int) -> list[int]:
    """Return the PIDs of the children of a process."""
    import psutil

    return [child.pid for child in psutil.Process(pid).children()]


def join_completely(thread: threading.Thread) -> None:
    """Wait until the operating system has ended a thread, so that it is safe to fork.

    After `join` returns, OpenSSL still frees the thread's state under a global lock. A child that is forked at that
    moment inherits the lock, and hangs in its first login.
    """
    import psutil

    thread.join()
    assert eventually(lambda: thread.native_id not in {running.id for running in psutil.Process().threads()})


def has_ended(url: str, backend: int) -> bool:
    """Return whether the session with the given backend PID has ended."""
    with psycopg.connect(url) as connection:
        return connection.execute("SELECT FROM pg_stat_activity WHERE pid = %s", [backend]).fetchone() is None


def changes_are_over(connection: psycopg.Connection[Any]) -> bool:
    """Return whether every logged change is older than all running transactions, in any database of the server.

    Until then, those changes cannot be removed and cursors point before them. Other tests write on the same server.
    """
    (over,) = connection.execute(
        "SELECT count(*) = 0 FROM mesh_changes WHERE xid >= pg_snapshot_xmin(pg_current_snapshot())::text::bigint"
    ).fetchone() or (None,)
    return over is True


def python(code: str, *arguments: str, measured: bool = False) -> str:
    """Run Python code, assert that it succeeds, and return its output.

    Coverage is disabled unless `measured` is true, because it imports many modules and slows every line.
    """
    environment = {name: value for name, value in os.environ.items() if measured or not name.startswith("COV")}
    command = [sys.executable, "-c", code, *arguments]
    ran = subprocess.run(command, capture_output=True, text=True, check=False, env=environment, timeout=120)
    assert ran.returncode == 0, ran.stderr
    return ran.stdout.strip()


def holds_in_a_child(condition: Callable[[], object]) -> bool:
    """Return whether `condition` is true, and raises no exception, in a forked child."""
    if not IS_POSIX:
        pytest.skip("needs Linux or macOS: fork")
    child = os.fork()
    if not child:
        holds = False
        try:
            holds = bool(condition())
        finally:
            os._exit(0 if holds else 1)
    return os.waitpid(child, 0)[1] == 0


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
