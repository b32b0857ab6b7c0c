"""Fixtures for the cluster at `CITUS_URL`, or for a temporary cluster that is started from `CITUS_BIN`.

If neither variable is set, the tests in this directory are not collected.
"""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest

from mesh_storage import MeshStorage
from tests.citus.cluster import Cluster
from tools.citus_cluster import local_cluster

collect_ignore_glob = [] if os.environ.get("CITUS_URL") or os.environ.get("CITUS_BIN") else ["test_*.py"]


@pytest.fixture(scope="session")
def new_cluster():
    """Yield a function whose result is a context manager for a `Cluster` with an empty database."""
    if url := os.environ.get("CITUS_URL"):
        yield lambda: Cluster(url, {}).created()
    else:
        with local_cluster(parameters={"fsync": "off"}) as local:
            yield lambda: Cluster(local.url, {worker.address: worker for worker in local.workers}).created()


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
