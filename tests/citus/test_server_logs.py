"""A failed test shows the lock waits that the cluster has logged."""

import os

import pytest

from tests.docs.conftest import run

FAILING_TEST = """
import psycopg, pytest
from tools.citus_cluster import local_cluster

@pytest.fixture(scope="module")
def url():
    with local_cluster(0, parameters={"deadlock_timeout": "10ms", "lock_timeout": "1s"}) as local:
        yield local.url

def test_earlier(url):
    with psycopg.connect(url) as connection, pytest.raises(psycopg.DataError):
        connection.execute("SELECT 1 / 0")

def test_waits(url):
    with psycopg.connect(url) as holder, psycopg.connect(url) as waiter:
        for connection in (holder, waiter):
            connection.execute("SELECT pg_advisory_lock(1)")
"""


@pytest.mark.skipif("CITUS_BIN" not in os.environ, reason="needs a local installation of Citus: set CITUS_BIN")
def test_failed_test_shows_only_its_own_part_of_the_log(tmp_path):
    (path := tmp_path / "test_failing.py").write_text(FAILING_TEST)
    status, said = run("python", "-m", "pytest", "-p", "tests.citus.server_logs", path)
    assert status == 1
    assert "still waiting for ExclusiveLock" in said.partition("Log of the coordinator")[2]
    assert "division by zero" not in said
