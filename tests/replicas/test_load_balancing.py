"""Concurrent reads use the connections of every replica.

Each read sleeps, so the number of reads shows how many connections are in use. It says nothing about a server's speed.
"""

from __future__ import annotations

import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy import text

from mesh_storage import MeshStorage
from tests.replicas.conftest import ports, settings_of
from tests.support.postgres_servers import Replication

pytestmark = pytest.mark.slow

SLEEP_S = 0.1
"""A sleep long enough that the CPU, which other tests share, does not limit the read rate."""
CONNECTIONS = 4
SECONDS = 2.0


def test_concurrent_reads_use_the_pools_of_both_replicas(servers: Replication) -> None:
    def look(replica: bool, end: float) -> Counter[int]:
        answers = Counter[int]()
        while time.monotonic() < end:
            with storage.begin(read_only=True, replica=replica) as uow:
                uow.session.execute(text(f"SELECT pg_sleep({SLEEP_S})"))
                answers[uow._transaction.connection.info.port] += 1
        return answers

    def reads(*, replica: bool) -> Counter[int]:
        end = time.monotonic() + SECONDS
        with ThreadPoolExecutor(3 * CONNECTIONS) as threads:
            looking = [threads.submit(look, replica, end) for _ in range(3 * CONNECTIONS)]
            return sum((each.result() for each in looking), start=Counter[int]())

    settings = settings_of(servers, pool_size=CONNECTIONS, replica_pool_size=CONNECTIONS)
    with MeshStorage.open(settings=settings) as storage:
        reads(replica=True)  # Warm up the replica connections.
        alone, together = reads(replica=False), reads(replica=True)
    assert set(alone) == ports(servers.primary)
    assert set(together) == ports(*servers.standbys)
    assert together.total() > 1.5 * alone.total()
