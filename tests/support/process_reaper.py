"""Kill a test's servers even if the test is killed. They run in separate sessions and would otherwise survive."""

import subprocess
import sys
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

_GUARD = """
import os, shutil, signal, sys

def processes(directory):
    import psutil

    for process in psutil.process_iter(["cwd"]):
        if (process.info["cwd"] or "").startswith(directory):
            yield process.pid

sys.stdin.read()  # which ends with the test, however that does
while found := [*processes(sys.argv[1])]:
    for pid in found:
        try:
            os.kill(pid, signal.SIGKILL)
        except ProcessLookupError:
            pass
shutil.rmtree(sys.argv[1], ignore_errors=True)
"""


@contextmanager
def guarded(directory: Path) -> Generator[None]:
    """If this process dies inside the block, kill all processes working in `directory`, and remove the directory."""
    command = [sys.executable, "-I", "-c", _GUARD, str(directory.resolve())]
    with subprocess.Popen(command, stdin=subprocess.PIPE, cwd="/", start_new_session=True) as guard:
        try:
            yield
        finally:
            guard.kill()
