"""Fixtures for the cluster at `CITUS_URL`, or for a temporary cluster that is started from `CITUS_BIN`.

If neither variable is set, the tests in this directory are not collected.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from mesh_storage import MeshStorage
from tests.citus.cluster import HAS_CLUSTER, Cluster

collect_ignore_glob = [] if HAS_CLUSTER else ["test_*.py"]


def pytest_itemcollected(item: pytest.Item) -> None:
    """Let `-k real_cluster` select the tests in this directory."""
    item.extra_keyword_matches.add("real_cluster")


@pytest.fixture(scope="module")
def cluster(new_cluster) -> Iterator[Cluster]:
    """Yield a distributed database that the tests of one module share."""
    with new_cluster() as created:
        created.deploy()
        yield created


@pytest.fixture
def storage(cluster: Cluster) -> Iterator[MeshStorage]:
    """Yield a storage that is connected as the service role."""
    with MeshStorage.open(cluster.url(username=cluster.service)) as opened:
        yield opened
