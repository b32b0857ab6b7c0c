"""Tests of the fields that `health()` reports for a healthy and an unhealthy database."""

import psycopg
import pytest

from mesh_storage import MeshStorage, MeshStorageError, StorageTimeoutError, UnavailableError, schema
from tests.support import both_apis, reusable_database
from tests.support.helpers import Raw, occupied

# Shared fixtures
mesh_storage_url = reusable_database.mesh_storage_url
storage = both_apis.storage


def test_health_reports_status_fields_without_writing(storage: MeshStorage, raw: Raw) -> None:
    # Do not lock the system catalogs, because autovacuum writes to them while it holds a table lock.
    listed = raw.execute("SELECT quote_ident(tablename) FROM pg_tables WHERE schemaname = 'public'")
    tables = [row[0] for row in listed]
    with occupied(storage), raw.transaction():
        # Detect writes with locks instead of the WAL position, because all databases of the server share the WAL.
        raw.execute(f"LOCK TABLE {', '.join(tables)} IN SHARE MODE")
        health = storage.health()
        with pytest.raises(StorageTimeoutError), storage.begin(timeout=0.5) as uow:
            uow.state.put("a", b"")
    assert (health.ok, health.connected, health.writable, health.error) == (True, True, True, None)
    assert health.revision == health.head == schema.head()
    assert (health.pool_size, health.pool_in_use) == (10, 1)
    assert health.round_trip_ms is not None
    assert 0 < health.round_trip_ms < 2000


def test_health_reports_old_schema_read_only_and_unreachable_database(
    storage: MeshStorage, raw: Raw, mesh_storage_url: str
) -> None:
    database = raw.info.dbname
    disconnect = (
        "SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity WHERE pid <> pg_backend_pid() AND datname = %s"
    )
    raw.execute("UPDATE mesh_alembic_version SET version_num = '0001'")
    health = storage.health()
    assert (health.ok, health.connected, health.revision) == (False, True, "0001")
    raw.execute(f"ALTER DATABASE {database} SET default_transaction_read_only = on")
    raw.execute(disconnect, [database])
    health = storage.health()
    assert (health.ok, health.connected, health.writable) == (False, True, False)
    with psycopg.connect(mesh_storage_url, dbname="postgres", autocommit=True) as admin:
        admin.execute(f"ALTER DATABASE {database} ALLOW_CONNECTIONS false")
        admin.execute(disconnect, [database])
    health = storage.health()
    assert (health.ok, health.connected, health.writable, health.revision) == (False, False, False, None)
    assert isinstance(health.error, MeshStorageError)
    # With a pooler, the client can still connect but gets no server session, so the error may differ.
    with pytest.raises((type(health.error), UnavailableError)), storage.begin(timeout=2.0) as uow:
        uow.state.count()


def test_health_is_true_only_if_it_is_ok(mesh_storage, raw):
    assert mesh_storage.health()
    raw.execute("DROP TABLE mesh_state")
    assert not mesh_storage.health()
