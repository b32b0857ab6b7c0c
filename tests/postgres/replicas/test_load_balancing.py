"""Concurrent reads use the connections of every replica."""

from collections import Counter
from contextlib import ExitStack

from mesh_storage import MeshStorage
from tests.postgres.replicas.conftest import port_of, ports, settings_of
from tests.support.postgres_servers import Replication

CONNECTIONS = 4


def test_concurrent_reads_use_the_pools_of_both_replicas(servers: Replication) -> None:
    def hold_connections(count: int, *, replica: bool) -> Counter[int]:
        with ExitStack() as stack:
            units = [stack.enter_context(storage.begin(read_only=True, replica=replica)) for _ in range(count)]
            return Counter(map(port_of, units))

    settings = settings_of(servers, pool_size=CONNECTIONS, replica_pool_size=CONNECTIONS)
    with MeshStorage.open(settings=settings) as storage:
        assert hold_connections(CONNECTIONS, replica=False) == {servers.primary.port: CONNECTIONS}
        assert hold_connections(2 * CONNECTIONS, replica=True) == dict.fromkeys(ports(*servers.standbys), CONNECTIONS)
