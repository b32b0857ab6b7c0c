"""Fixtures for the cluster at `CITUS_URL`, or for a temporary cluster that is started from `CITUS_BIN`.

If neither variable is set, the tests in this directory are skipped.
"""

from collections.abc import Iterator

import pytest

from mesh_storage import MeshStorage
from tests.citus.cluster import HAS_CLUSTER, Cluster
from tools.citus_cluster import ClusterError, LocalCluster, find_citus, local_cluster


def pytest_itemcollected(item: pytest.Item) -> None:
    """Let `-k real_cluster` select the tests in this directory."""
    item.extra_keyword_matches.add("real_cluster")


def pytest_runtest_setup() -> None:
    """Skip this directory's tests without Citus. With a marker, the summary would have a line for each test."""
    if not HAS_CLUSTER:
        pytest.skip("needs Citus: run make test-citus, or set CITUS_BIN or CITUS_URL")


@pytest.fixture(scope="module")
def cluster(new_cluster) -> Iterator[Cluster]:
    """Yield a distributed database that the tests of one module share."""
    with new_cluster() as created:
        created.deploy()
        yield created


@pytest.fixture(scope="module")
def own_servers() -> Iterator[LocalCluster]:
    """Yield a temporary cluster whose servers the tests of one module may reconfigure or restore."""
    try:
        find_citus()
    except ClusterError:
        pytest.skip("needs a local installation of Citus: set CITUS_BIN")
    with local_cluster(parameters={"fsync": "off"}) as local:
        yield local


@pytest.fixture
def storage(cluster: Cluster) -> Iterator[MeshStorage]:
    """Yield a storage that is connected as the service role."""
    with MeshStorage.open(cluster.url(username=cluster.service)) as opened:
        yield opened
