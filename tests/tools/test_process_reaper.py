"""Tests that a killed test run leaves no processes or files behind."""

import signal
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from tests.support.processes import ROOT, eventually, is_running

SERVER = """
    import subprocess, sys, time
    from pathlib import Path
    from tests.support.process_reaper import guarded
    with guarded(Path(sys.argv[1])):
        server = subprocess.Popen(["sleep", "60"], cwd=sys.argv[1], start_new_session=True)
        print(server.pid, flush=True)
        time.sleep(60)
"""


@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGTERM])
def test_reaper_stops_server_when_test_process_is_killed(tmp_path: Path, how: signal.Signals) -> None:
    home = tmp_path / "home"
    home.mkdir()
    command = [sys.executable, "-c", textwrap.dedent(SERVER), str(home)]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True) as test:
        assert test.stdout is not None
        server = int(test.stdout.readline())
        test.send_signal(how)
    assert eventually(lambda: not home.exists() and not is_running(server))


RUN = """
import subprocess, time, pytest

def test_fails():
    assert False

def test_waits():
    with subprocess.Popen(["sleep", "60"]) as server:
        try:
            open("server", "w").write(f"{server.pid}\\n")
            time.sleep(60)
        finally:
            server.kill()
"""


@pytest.mark.timing
def test_pytest_reports_failures_immediately_and_stops_when_make_is_killed(tmp_path: Path) -> None:
    (tmp_path / "test_two.py").write_text(RUN)
    (tmp_path / "Makefile").write_text(
        f"test:\n\t@PYTHONPATH={ROOT} exec {sys.executable} -m pytest -p tests.support.pytest_reporting\n"
    )
    written = tmp_path / "server"
    with subprocess.Popen(["make"], cwd=tmp_path, stdout=subprocess.PIPE, text=True) as make:
        assert make.stdout is not None
        assert "failed: test_two.py::test_fails\n" in make.stdout
        assert eventually(lambda: written.exists() and written.read_text().endswith("\n"))
        make.kill()
        assert "KeyboardInterrupt" in make.stdout.read()
    assert not is_running(int(written.read_text()))
