"""Failed and cancelled results stay with their tenants."""

from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context

import pytest

from mesh_storage import Message, Node
from tests.queue.test_wait_for_results import count_waiters
from tests.support.processes import eventually
from tests.tenants.conftest import acting_as
from tests.tenants.test_background_work import CURRENT

pytestmark = pytest.mark.one_server

TABLES = ("nodes", "mesh_messages", "mesh_deliveries", "mesh_delivery_lanes", "mesh_outcomes")


@pytest.fixture
def tenant_url(tenant_url, raw):
    for table in TABLES:
        raw.execute(f"""
            ALTER TABLE {table} ADD "Org :id %" text NOT NULL DEFAULT {CURRENT}, ENABLE ROW LEVEL SECURITY,
                ADD number bigint GENERATED ALWAYS AS IDENTITY;
            DROP POLICY IF EXISTS own ON {table};
            CREATE POLICY own ON {table} USING ("Org :id %" = {CURRENT})
        """)
    return tenant_url


@pytest.fixture(autouse=True)
def messages(storage):
    for tenant in ("red", "blue"):
        with acting_as(tenant):
            storage.messages.send(Message(id=tenant, from_node="api", to_node="gw", json=None))


def history(storage, tenant):
    with acting_as(tenant):
        return [(result.message_id, result.state) for result in storage.messages.history("gw")]


@pytest.mark.parametrize("way", ["withdraw", "repository", "owner's withdraw", "owner's repository", "owner's sql"])
def test_cancelled_result_belongs_to_the_tenant_of_its_delivery(storage, mesh_storage, raw, way):
    with acting_as("red"):
        node = storage.nodes.add(Node(name="gw", ip_address="10.0.0.1"))
    is_owner = way.startswith("owner")
    actor = mesh_storage if is_owner else storage
    with acting_as("" if is_owner else "red"):
        if way.endswith("withdraw"):
            actor.messages.withdraw("red")
        elif way.endswith("repository"):
            actor.nodes.delete(node.id)
        else:
            raw.execute("DELETE FROM nodes")
    assert (history(storage, "red"), history(storage, "blue")) == ([("red", "cancelled")], [])


def test_history_hides_the_results_of_hidden_messages(storage, raw):
    raw.execute("ALTER TABLE mesh_outcomes DISABLE ROW LEVEL SECURITY")
    with acting_as("red"):
        storage.messages.fail(storage.messages.claim("gw"))
    assert (history(storage, "red"), history(storage, "blue")) == ([("red", "failed")], [])


def test_wait_for_results_counts_as_its_tenant(storage):
    with ThreadPoolExecutor(1) as threads, acting_as("red"):
        assert storage.messages.wait_for_results("blue", timeout=20) == {}
        call = threads.submit(copy_context().run, lambda: storage.messages.wait_for_results("red", timeout=20))
        assert eventually(lambda: count_waiters(storage))
        storage.messages.fail(storage.messages.claim("gw"))
        assert call.result(10) == {"failed": 1}


def test_expired_delivery_stays_with_its_tenant(storage, raw):
    raw.execute("UPDATE mesh_deliveries SET expires_at = now()")
    with acting_as("red"):
        assert storage.messages.wait_for_results("red", timeout=20) == {"expired": 1}
    assert raw.execute("SELECT message_id FROM mesh_deliveries").fetchall() == [("blue",)]
    assert (history(storage, "red"), history(storage, "blue")) == ([("red", "expired")], [("blue", "expired")])
