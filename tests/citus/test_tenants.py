"""A tenant column in the distributed queue tables."""

from functools import partial

import pytest
from sqlalchemy import text

from mesh_storage import ConfigurationError, MeshStorage, Message
from tests.citus.cluster import sql
from tests.support.helpers import at_once
from tests.tenants.variable.conftest import RECIPE, TENANT, as_tenant

QUEUE_TABLES = ("mesh_messages", "mesh_deliveries", "mesh_delivery_lanes", "mesh_outcomes")


def test_cancelled_result_keeps_the_tenant_of_its_delivery(new_cluster):
    with new_cluster() as own:
        own.deploy()
        owner_url = own.url(username=own.migrator)
        for table, default in (("mesh_deliveries", "red"), ("mesh_outcomes", "nobody")):
            sql(owner_url, f"ALTER TABLE {table} ADD tenant text NOT NULL DEFAULT '{default}'")
            sql(owner_url, f"CREATE POLICY own ON {table} USING (tenant = 'red')")
            sql(owner_url, f"ALTER TABLE {table} ENABLE ROW LEVEL SECURITY")
        with MeshStorage.open(own.url(username=own.service)) as storage:
            first, _ = (storage.messages.send(Message(from_node="api", to_node="gw", json=n)) for n in range(2))
            assert storage.messages.withdraw(first.id) == storage.messages.cancel("gw") == 1
            assert [result.state for result in storage.messages.history("gw")] == ["cancelled"] * 2


def test_variable_selects_the_tenant_on_the_workers(new_cluster):
    def store_and_count(uow):
        uow.node_states.put_many({f"{TENANT.get()}-{number}": {} for number in range(9)})
        return uow.node_states.count()

    with new_cluster() as own:
        own.deploy()
        for table in ("mesh_node_state", "mesh_state", "mesh_routing_table", *QUEUE_TABLES):
            for statement in (
                f"ALTER TABLE {table} ADD tenant text NOT NULL DEFAULT {RECIPE}",
                f"CREATE POLICY own ON {table} USING (tenant = {RECIPE})",
                f"ALTER TABLE {table} ENABLE ROW LEVEL SECURITY",
            ):
                sql(own.url(username=own.migrator), statement)
        storage = MeshStorage.open(own.url(username=own.service), tenant=TENANT)
        with storage, storage.lease("leader", b"", ttl=60) as lease:
            for tenant in "red", "blue":
                with TENANT.set(tenant):
                    with storage.begin(lease=lease) as uow, uow.savepoint():
                        assert store_and_count(uow) == 9
                    with storage.begin() as uow:
                        for _ in range(2):
                            assert uow.session.scalar(text("SELECT count(*) FROM mesh_node_state")) == 9
                            uow.session.commit()
                    at_once(8, partial(as_tenant, tenant, storage.node_states.merge, f"{tenant}-0", {"a": 1}))
                    assert storage.node_states.get(f"{tenant}-0").state == {"a": 1}
                    storage.routing_table.replace_all({tenant: 1})
                    sent = storage.messages.send(Message(from_node="api", to_node="gw", json=tenant))
                    assert storage.messages.backlog("gw").due == 1
            for tenant in "red", "blue":
                with TENANT.set(tenant):
                    (delivery,) = storage.messages.claim("gw", limit=9, wait=5)
                    assert delivery.message.json() == tenant
                    storage.messages.ack(delivery, result=b"")
                    assert not storage.maintain()
            assert as_tenant("blue", storage.messages.wait_for_results, sent.id, timeout=5) == {"done": 1}
            with pytest.raises(ConfigurationError, match="no tenant"):
                storage.node_states.count()
            assert storage.health()
        assert sql(own.url(), "SELECT count(*) FROM mesh_node_state WHERE starts_with(node_id, tenant)") == [(18,)]
