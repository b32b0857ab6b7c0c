"""Maintenance, leases and periodic tasks in a database whose tables have a tenant column."""

import threading
from contextlib import ExitStack

import pytest

from mesh_storage import ConfigurationError, ConflictError, Message
from tests.support.both_apis import unwrapped
from tests.tenants.conftest import acting_as

pytestmark = pytest.mark.one_server

CURRENT = "nullif(current_setting('app.tenant', true), '')"


@pytest.fixture
def tenant_url(tenant_url, raw):
    for table in ("mesh_state", "mesh_messages", "mesh_deliveries", "mesh_delivery_lanes", "mesh_outcomes"):
        raw.execute(f"""
            ALTER TABLE {table} ADD "Org :id %" varchar(9) NOT NULL DEFAULT {CURRENT}, ENABLE ROW LEVEL SECURITY,
                ADD number bigint GENERATED ALWAYS AS IDENTITY;
            DROP POLICY IF EXISTS own ON {table};
            CREATE POLICY own ON {table} USING ("Org :id %" = {CURRENT})
        """)
    return tenant_url


@pytest.mark.parametrize("maintainer", ["", "blue"])
@pytest.mark.parametrize("cleanup", ["maintain", "claim", "cancel"])
def test_expired_result_stays_with_its_tenant(storage, open_storage, mesh_storage_url, raw, *, maintainer, cleanup):
    for tenant in ("red", "blue"):
        with acting_as(tenant):
            storage.messages.send(Message(id=tenant, from_node="api", to_node="gw", content=b""), key=tenant)
    raw.execute("UPDATE mesh_deliveries SET expires_at = now()")
    with acting_as(maintainer), open_storage(mesh_storage_url) as unrestricted:
        if cleanup == "maintain":
            assert unrestricted.maintain().expired == 2
        elif cleanup == "claim":
            assert not unrestricted.messages.claim("gw")
        else:
            assert not unrestricted.messages.cancel("gw", held=True)
    assert dict(raw.execute('SELECT message_id, "Org :id %" FROM mesh_outcomes')) == {"red": "red", "blue": "blue"}
    with acting_as("red"):
        assert storage.messages.count_results("red") == {"expired": 1}
        assert not storage.messages.count_results("blue")


@pytest.mark.parametrize("wait", [0, 3600, None])
def test_lease_of_another_tenant_raises_at_once(storage, wait):
    with acting_as("red"):
        storage.state.put("leader", b"red", ttl=3600)
    error = pytest.raises(ConflictError, match=r"'leader'.*unique across tenants")
    with acting_as("blue"), error, storage.lease("leader", b"blue", ttl=30, wait=wait):
        pass


def test_lead_raises_if_a_policy_hides_its_lease_from_a_fenced_commit(storage, raw):
    calls = []

    def work(lease):
        calls.append(lease)
        with acting_as("red"):
            storage.run(lambda uow: uow.state.put("red/plan", b""), lease=unwrapped(lease))

    with acting_as("system"), pytest.raises(ConfigurationError, match="hides the lease 'leader'"):
        storage.lead("leader", b"a", work, ttl=3600)
    assert len(calls) == 1
    assert raw.execute("SELECT key FROM mesh_state").fetchall() == []


def test_lease_is_released_as_the_tenant_that_acquired_it(storage, raw):
    with acting_as("system"), ExitStack() as later, storage.lease("leader", b"a", ttl=3600):
        later.enter_context(acting_as("red"))
    assert raw.execute("SELECT key FROM mesh_state").fetchall() == []


def test_task_with_another_tenants_name_is_rejected(storage):
    stop = threading.Event()
    with acting_as("red"):
        storage.every("report", 3600, lambda _: stop.set(), stop=stop)
    with acting_as("blue"), pytest.raises(ConflictError, match=r"'report'.*unique across tenants"):
        storage.every("report", 3600, lambda _: None, grace=60)
