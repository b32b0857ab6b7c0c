"""Read the memory usage and CPU time of processes from Linux's /proc, and kill process trees."""

import os
import signal
from contextlib import suppress
from pathlib import Path
from typing import Any

import psycopg

_TICKS = os.sysconf("SC_CLK_TCK")


def resident(pid: int | str = "self") -> int:
    """Return the current resident memory of a process, in bytes."""
    return _status(pid, "VmRSS")


def cpu(pid: int) -> float:
    """Return the CPU seconds used by a process and its descendants, including descendants that have exited."""
    return sum(_cpu(each) for each in _with_descendants(pid))


def backend_cpu(connection: psycopg.Connection[Any]) -> dict[int, float]:
    """Return the CPU seconds used by each client backend of a local server, by process id."""
    backends = connection.execute("SELECT pid FROM pg_stat_activity WHERE backend_type = 'client backend'")
    return {pid: int(Path(f"/proc/{pid}/schedstat").read_text().split()[0]) / 1e9 for (pid,) in backends}


def kill(pid: int) -> None:
    """Send SIGKILL to a process and its descendants."""
    os.kill(pid, signal.SIGSTOP)  # Otherwise, the process could start more children, or react to their deaths.
    for member in reversed(_with_descendants(pid)):
        with suppress(ProcessLookupError):
            os.kill(member, signal.SIGKILL)


def _with_descendants(pid: int) -> list[int]:
    try:
        listed = [each.read_text().split() for each in Path(f"/proc/{pid}/task").glob("*/children")]
    except FileNotFoundError, ProcessLookupError:
        return []  # The process has exited. The functions below handle this case in the same way.
    return [pid, *(found for children in listed for child in children for found in _with_descendants(int(child)))]


def _cpu(pid: int) -> float:
    try:
        # The process name, in parentheses, may contain spaces. Fields 14 to 17 are utime, stime, cutime and cstime.
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except FileNotFoundError, ProcessLookupError:
        return 0.0
    return sum(map(int, fields[11:15])) / _TICKS


def _status(pid: int | str, name: str) -> int:
    try:
        lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    except FileNotFoundError, ProcessLookupError:
        return 0
    return next((int(line.split()[1]) * 1024 for line in lines if line.startswith(f"{name}:")), 0)
