"""A pytest plugin that reports each failure immediately and stops the run when the parent `make` exits."""

import os
import signal
import threading
import time

import pytest


class Failures:
    """Prints the ID of each failed test among the progress dots."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config

    @pytest.hookimpl(trylast=True)
    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        terminal = self._config.pluginmanager.get_plugin("terminalreporter")
        if report.failed and terminal is not None and self._config.get_verbosity() <= 0:
            terminal.write(f"\nfailed: {report.nodeid}\n", flush=True, red=True)


def end_with(parent: int) -> None:
    """Send SIGINT to this process when its parent exits, so that the fixtures stop their servers."""
    while os.getppid() == parent:
        time.sleep(0.2)
    os.kill(os.getpid(), signal.SIGINT)


def pytest_configure(config: pytest.Config) -> None:
    if hasattr(config, "workerinput"):
        return
    config.pluginmanager.register(Failures(config))
    if "MAKELEVEL" in os.environ:  # Without make, the run may be meant to outlive its shell.
        threading.Thread(target=end_with, args=[os.getppid()], name="ends with make", daemon=True).start()
