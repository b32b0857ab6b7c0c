"""A tenant column in the distributed queue tables."""

from mesh_storage import MeshStorage, Message
from tests.citus.cluster import sql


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
