"""A pytest plugin that shows what the servers of a temporary Citus cluster have logged during a failed test."""

import pytest

from tools.citus_cluster import LOGS

MAX_BYTES = 100_000
SIZES = pytest.StashKey[dict]()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    item.stash[SIZES] = {log: log.stat().st_size for log in LOGS.values() if log.exists()}


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    for (host, port), log in LOGS.items() if report.failed else ():
        if log.exists() and (added := log.read_bytes()[item.stash.get(SIZES, {}).get(log, 0) :]):
            role = "coordinator" if log.stem == "0" else "server"
            report.sections.append((f"Log of the {role} at {host}:{port}", added[-MAX_BYTES:].decode(errors="replace")))
    return report
