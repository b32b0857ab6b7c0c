"""Fixtures for a primary and a standby that can be promoted, both with the schema."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from mesh_storage import schema
from tests.chaos import failures
from tests.chaos.worker import SLOW_COMMITS
from tests.support.postgres_servers import SLOW_COMMIT_OPTIONS, Cluster, new_cluster


def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]) -> None:
    """Log a failure of a test body, or of the setup or teardown of its fixtures."""
    if call.excinfo is not None and not call.excinfo.errisinstance(pytest.skip.Exception):
        failures.write(f"{call.when} of {item.nodeid}", call.excinfo.value)


@pytest.fixture
def cluster(programs: Path) -> Iterator[Cluster]:
    """Yield a primary and a synchronous standby."""
    with new_cluster(programs, *SLOW_COMMIT_OPTIONS) as servers:
        schema.upgrade(servers.url)
        with servers.session() as session:
            session.execute(SLOW_COMMITS)
        yield servers


@pytest.fixture(autouse=True)
def no_scan_backoff() -> None:
    """Override the fixture of this name, so that claims back off after slow scans as they do in production."""
