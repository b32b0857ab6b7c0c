"""A run of the tests names each failure when it happens, and ends with the `make` that has started it."""

from __future__ import annotations

import os
import signal
import threading
import time

import pytest


class Failures:
    """Names them among the dots."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config

    @pytest.hookimpl(trylast=True)
    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        terminal = self._config.pluginmanager.get_plugin("terminalreporter")
        if report.failed and terminal is not None and self._config.get_verbosity() <= 0:
            terminal.write(f"\nfailed: {report.nodeid}\n", flush=True, red=True)


def end_with(parent: int) -> None:
    """Interrupt the run as by Ctrl-C once its parent is gone, so that the fixtures stop their servers."""
    while os.getppid() == parent:
        time.sleep(0.2)
    os.kill(os.getpid(), signal.SIGINT)


def pytest_configure(config: pytest.Config) -> None:
    if hasattr(config, "workerinput"):
        return
    config.pluginmanager.register(Failures(config))
    if "MAKELEVEL" in os.environ:  # else it may be meant to outlive its shell
        threading.Thread(target=end_with, args=[os.getppid()], name="ends with make", daemon=True).start()
