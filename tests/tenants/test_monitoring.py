"""Gauges, health checks and liveness under row-level security."""

import pytest

from mesh_storage import Node
from tests.telemetry.recorder import Recorder
from tests.tenants.conftest import acting_as


@pytest.mark.parametrize(
    "change",
    ["SELECT", "ALTER POLICY own ON mesh_deliveries USING (receiver = current_setting('app.tenant'))"],
    ids=["lenient", "strict"],
)
def test_gauges_of_hidden_rows_are_omitted_with_one_warning(open_storage, tenant_url, raw, caplog, change):
    raw.execute(change)
    recorder = Recorder()
    with open_storage(tenant_url, telemetry=recorder.telemetry(statistics=True)) as storage:
        assert "mesh_storage.delivery.oldest_age" not in recorder.metrics()
        assert "mesh_storage.delivery.backlog" in recorder.metrics()
        assert storage.health().ok
        raw.execute("ALTER TABLE mesh_deliveries DISABLE ROW LEVEL SECURITY")
        assert "mesh_storage.delivery.oldest_age" in recorder.metrics()
    (warning,) = (record.message for record in caplog.records if getattr(record, "event", "") == "gauges_omitted")
    assert all(word in warning for word in ("delivery.oldest_age", "task.overdue", "BYPASSRLS"))


def test_lost_filter_covers_only_the_tenant(storage, raw):
    for table in ("nodes", "mesh_node_state"):
        raw.execute(f"""
            ALTER TABLE {table} ADD tenant text DEFAULT current_setting('app.tenant', true), ENABLE ROW LEVEL SECURITY;
            CREATE POLICY own ON {table} USING (tenant = current_setting('app.tenant', true))
        """)
    for tenant in ("red", "blue"):
        with acting_as(tenant):
            storage.node_states.put(storage.nodes.add(Node(name=tenant, ip_address="10.0.0.1")).id, {})
    with acting_as("red"):
        storage.node_states.mark_lost(0)
        assert [storage.nodes.count(lost=lost) for lost in (True, False)] == [1, 0]
    with acting_as("blue"):
        assert [storage.nodes.count(lost=lost) for lost in (True, False)] == [0, 1]
