"""A pytest plugin that leaves repeated cases to `make test-heavy`, so that CI stays short."""

from pathlib import Path

import pytest

from tests.support.pytest_environment import IS_DISTRIBUTED

TESTS = Path(__file__).parents[1]
POOLER_MATTERS = (
    "aio/",
    "direct/",
    "postgres/",
    "unit_of_work/",
    "leases/",
    "queue/test_consume",
    "queue/test_notify",
)
"""The tests of connections, transactions, leases, consumers and batching, which CI also runs behind PgBouncer."""
TOOLS_IN_CI = (
    "benchmarks/test_cost.py",
    "benchmarks/test_equal_work.py",
    "benchmarks/test_jobs.py",
    "tools/test_private_apis.py",
    "tools/test_sqlalchemy_suite.py",
)


def is_left_out(path, parameters):
    if path.startswith(("benchmarks/", "tools/")):
        return path not in TOOLS_IN_CI
    if path == "unit_of_work/test_statement_counts.py":
        return "asyncio" in parameters
    return "uvloop behind PgBouncer" in parameters and not path.startswith(POOLER_MATTERS)


@pytest.hookimpl(tryfirst=True)  # The markers must exist before `-m` is applied.
def pytest_collection_modifyitems(items):
    if IS_DISTRIBUTED:  # `make test-citus` omits heavy tests, and nothing else runs these cases on Citus.
        return
    for item in items:
        values = item.callspec.params.values() if hasattr(item, "callspec") else ()
        parameters = [value for value in values if isinstance(value, str)]
        if item.path.is_relative_to(TESTS) and is_left_out(item.path.relative_to(TESTS).as_posix(), parameters):
            item.add_marker(pytest.mark.heavy)
