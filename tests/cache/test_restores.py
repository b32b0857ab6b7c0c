"""Tests that reads which need a snapshot wait for a restore, instead of seeing its truncated tables."""

from concurrent.futures import ThreadPoolExecutor

import psycopg

from mesh_storage import MeshStorage, Node, topology
from tests.support.processes import eventually
from tests.support.schema_helpers import rows

WAITING = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"


def read_during_reload(url, read):
    """Start `read` while a transaction truncates and reloads the nodes, as a restore does."""
    with ThreadPoolExecutor(1) as executor:
        with psycopg.connect(url) as restore:
            restore.execute("CREATE TEMP TABLE saved AS TABLE nodes")
            restore.execute("TRUNCATE mesh, nodes, routes; INSERT INTO nodes TABLE saved")
            result = executor.submit(read)
            assert eventually(lambda: result.done() or bool(rows(url, WAITING)))
        return result.result()


def test_cached_read_waits_for_a_restore(mesh_storage_url, redis_url):
    with MeshStorage.open(mesh_storage_url) as storage:
        node = storage.nodes.add(Node(name="gw", ip_address="::1"))
        cached = storage.cached(redis_url, poll=60)
        assert read_during_reload(mesh_storage_url, lambda: cached.nodes.get(node.id)).name == "gw"


def test_export_waits_for_a_restore(mesh_storage_url):
    with MeshStorage.open(mesh_storage_url) as storage:
        storage.nodes.add(Node(name="gw", ip_address="::1"))
        assert read_during_reload(mesh_storage_url, lambda: topology.export_text(storage)).nodes == 1
