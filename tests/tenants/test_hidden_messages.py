"""Tests of a queue whose messages have a policy, while its deliveries are visible to all tenants."""

import subprocess
import sys

import pytest

from mesh_storage import ConflictError, Message
from tests.support.helpers import ids
from tests.tenants.conftest import acting_as

pytestmark = pytest.mark.one_server

RED = "SELECT state, attempts, available_at, reason FROM mesh_deliveries WHERE message_id LIKE 'red%' ORDER BY seq"


@pytest.fixture
def tenant_url(tenant_url, raw):
    raw.execute("""
        ALTER TABLE mesh_deliveries DISABLE ROW LEVEL SECURITY;
        ALTER TABLE mesh_messages ENABLE ROW LEVEL SECURITY;
        CREATE POLICY own ON mesh_messages USING (from_node = current_setting('app.tenant', true))
    """)
    return tenant_url


def send(storage, tenant, number=1, **options):
    with acting_as(tenant):
        storage.messages.send(Message(id=f"{tenant}/{number}", from_node=tenant, to_node="gw", content=b""), **options)


@pytest.mark.parametrize(("receivers", "limit"), [("gw", 1), ("gw", 10), (["gw", "other"], 10)])
def test_claim_leaves_hidden_deliveries_unchanged(storage, raw, receivers, limit):
    for number in range(4):
        send(storage, "red", number, key="k" if number > 1 else None)
    raw.execute("UPDATE mesh_deliveries SET state = 'leased', attempts = 1 WHERE message_id = 'red/0'")
    raw.execute("UPDATE mesh_deliveries SET attempts = 2 WHERE message_id = 'red/1'")
    before = raw.execute(RED).fetchall()
    send(storage, "blue")
    with acting_as("blue"):
        for expected in (["blue/1"], [], []):
            assert ids(storage.messages.claim(receivers, limit=limit, max_attempts=2)) == expected
    assert raw.execute(RED).fetchall() == before
    with acting_as("red"):
        assert [delivery.attempts for delivery in storage.messages.claim("gw", limit=10)] == [2, 3, 1]


def test_maintain_and_redrive_keep_hidden_dead_letters_and_results(storage):
    send(storage, "red", 1)
    send(storage, "red", 2, key="k")
    with acting_as("red"):
        done, failed = storage.messages.claim("gw", limit=2)
        storage.messages.ack(done, result=b"ok")
        storage.messages.bury(failed, "invalid")
    with acting_as("blue"):
        storage.maintain()
        storage.messages.redrive("gw")
        assert storage.messages.claim("gw") == []
    with acting_as("red"):
        assert [outcome.result for outcome in storage.messages.results("red/1").items] == [b"ok"]
        assert ids(storage.messages.claim("gw")) == ["red/2"]


@pytest.mark.heavy
def test_maintain_command_warns_only_if_policies_apply_to_its_role(tenant_url, mesh_storage_url):
    def maintain(url):
        command = [sys.executable, "-m", "mesh_storage", "maintain", "--url", url]
        return subprocess.run(command, capture_output=True, text=True, check=True).stderr

    assert "or as the owner of the tables" in maintain(tenant_url)
    assert maintain(mesh_storage_url) == ""


def test_sending_hidden_id_names_row_level_security(storage):
    send(storage, "red")
    taken = Message(id="red/1", from_node="blue", to_node="gw", content=b"")
    for method, argument in (("send", taken), ("store", taken), ("send_many", [taken]), ("store_many", [taken])):
        with acting_as("blue"), pytest.raises(ConflictError, match="row-level security") as raised:
            getattr(storage.messages, method)(argument)
        assert not raised.value.retryable


@pytest.mark.parametrize("policy_on_deliveries", ["DISABLE", "ENABLE"])
def test_slow_scan_does_not_move_low_water_mark_past_another_tenant(storage, raw, monkeypatch, policy_on_deliveries):
    monkeypatch.setattr("mesh_storage._features.queue.scan_hints.LONG_S", 0)
    monkeypatch.setattr("mesh_storage._features.queue.scan_hints._PAUSE", 10**6)
    raw.execute(f"ALTER TABLE mesh_deliveries {policy_on_deliveries} ROW LEVEL SECURITY")
    send(storage, "red")
    with acting_as("blue"):
        assert storage.messages.claim("gw") == []
    with acting_as("red"):
        assert ids(storage.messages.claim("gw")) == ["red/1"]
