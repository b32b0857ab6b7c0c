"""`health` recognizes hidden tables, exposed tables and a recovered server, and accepts a longer time limit."""

import threading
from contextlib import contextmanager

import pytest

from mesh_storage import ConfigurationError, MeshStorage, Node, StorageTimeoutError, health, schema
from mesh_storage.cli import Exit, main
from tests.cli import conftest
from tests.support import both_apis, roles
from tests.support.helpers import refused
from tests.support.postgres_servers import execute, new_replication
from tests.support.tcp_proxy import relayed

call = conftest.call


@pytest.mark.parametrize("table", ["mesh_revision", "mesh_alembic_version"])
def test_hidden_revision_is_not_reported_as_a_missing_schema(mesh_storage_url, raw, service, table):
    raw.execute(f"ALTER TABLE {table} ENABLE ROW LEVEL SECURITY")
    with pytest.raises(ConfigurationError, match=f"row-level security.*{table}"):
        MeshStorage.open(service.url(mesh_storage_url))


def test_table_is_hidden_until_a_policy_admits_the_role(mesh_storage_url, raw, service):
    raw.execute("ALTER TABLE nodes ENABLE ROW LEVEL SECURITY; CREATE POLICY other ON nodes TO pg_monitor USING (true)")
    with MeshStorage.open(service.url(mesh_storage_url)) as storage:
        health = storage.health()
        assert (health.ok, health.hidden_tables) == (False, ("nodes",))
        assert "CREATE POLICY" in health.advice[0]
        raw.execute(f"CREATE POLICY service ON nodes TO {roles.NAME} USING (true)")
        assert storage.health().ok


@pytest.mark.parametrize(
    "statement",
    [
        "ALTER TABLE mesh_runtime_config ENABLE ROW LEVEL SECURITY",
        "ALTER TABLE nodes ENABLE ROW LEVEL SECURITY; CREATE POLICY tenant ON nodes TO {tenant} USING (true)",
    ],
)
def test_table_that_is_closed_on_purpose_gets_only_advice(mesh_storage_url, raw, service, statement):
    tenant = f"tenant_{raw.info.dbname}"
    raw.execute(f"CREATE ROLE {tenant}")
    try:
        raw.execute(statement.format(tenant=tenant))
        with MeshStorage.open(service.url(mesh_storage_url)) as storage:
            health = storage.health()
        assert (health.ok, len(health.hidden_tables), len(health.advice)) == (True, 1, 1)
        assert main(["health", "--url", service.url(mesh_storage_url)]) == 0
    finally:
        raw.execute(f"DROP POLICY IF EXISTS tenant ON nodes; DROP ROLE {tenant}")


def test_deleting_a_node_needs_no_privilege_on_the_queue(mesh_storage, mesh_storage_url, raw, service):
    mesh_storage.nodes.add(Node(name="gw", ip_address="::1"))
    raw.execute(f"REVOKE ALL ON mesh_deliveries FROM {roles.NAME}")
    assert main(["nodes", "delete", "gw", "--yes", "--url", service.url(mesh_storage_url)]) == 0
    assert mesh_storage.nodes.count() == 0


@pytest.mark.timing
def test_exposed_table_that_refers_to_nodes_is_reported():
    with MeshStorage.open("memory:") as storage, storage.unit_of_work() as uow:
        for sql, exposed in (
            ("CREATE ROLE anon; CREATE TABLE tokens (id text REFERENCES nodes); CREATE TABLE news ()", ()),
            ("GRANT ALL ON tokens, news TO anon", ("public.tokens",)),
            ("ALTER TABLE tokens ENABLE ROW LEVEL SECURITY", ()),
        ):
            uow.session.connection().exec_driver_sql(sql)
            uow.commit()
            assert storage.health().exposed_tables == exposed


@pytest.mark.heavy
def test_repair_is_advised_after_a_recovery_but_not_after_a_crash(programs):
    with new_replication(programs, standbys=1) as servers:
        schema.upgrade(servers.url())
        execute(servers.primary, "INSERT INTO mesh_state (key, value) VALUES ('leader', '')")
        servers.await_replay()
        servers.primary.stop()
        servers.primary.start()
        with MeshStorage.open(servers.url()) as storage:
            assert storage.health().advice == ()
        servers.promote(servers.standbys[0])
        with MeshStorage.open(servers.url()) as storage:
            storage.state.put("leader", b"new")
            assert "mesh-storage repair" in storage.health().advice[0]
            schema.repair(servers.url())
            assert storage.health().advice == ()


@pytest.fixture
def relay(mesh_storage_url, tmp_path, monkeypatch):
    monkeypatch.setattr(health, "TIMEOUT_S", 0.05)
    with relayed(mesh_storage_url, tmp_path) as relay:
        yield relay


@contextmanager
def delayed(relay):
    relay.cut()
    timer = threading.Timer(0.6, relay.mend)
    timer.start()
    yield
    timer.join()


@pytest.mark.timing
@both_apis.without_pooler
def test_health_waits_for_its_timeout(open_storage, relay):
    with open_storage(relay.url) as storage:
        with delayed(relay):
            assert isinstance(storage.health().error, StorageTimeoutError)
        with delayed(relay):
            assert storage.health(timeout=30).ok
        with refused("timeout"):
            storage.health(timeout=0)


@pytest.mark.timing
def test_health_command_names_and_accepts_the_flag(call, relay):
    with delayed(relay):
        status, answer, _ = call("health", "--json", "--url", relay.url)
    assert (status, "raise --timeout" in answer["message"]) == (Exit.UNAVAILABLE, True)
    with delayed(relay):
        assert call("health", "--timeout", 30, "--url", relay.url)[0] == Exit.OK
    assert call("health", "--timeout", 0, "--url", relay.url)[0] == Exit.USAGE
