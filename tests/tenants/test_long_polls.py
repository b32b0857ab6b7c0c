"""The long polls of all tenants share one query, which reveals no names, and otherwise share a budget."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial

import psycopg
import pytest
from sqlalchemy import make_url, text

from mesh_storage import ConfigurationError, Message, UnavailableError, backup, schema
from mesh_storage._features.queue.due_polls import compute_checksum
from tests.support import batches
from tests.support.helpers import ids, listening, logged
from tests.support.tcp_proxy import relayed
from tests.tenants.conftest import RECIPES, TENANT, acting_as, set_local

pytestmark = pytest.mark.one_server

HINT = "SELECT recent, looked_up FROM mesh_delivery_hint('-infinity', '{}', 100)"


def send(storage, tenant, receiver="gw", **options):
    with acting_as(tenant):
        message = Message(id=f"{tenant}/{receiver}", from_node="api", to_node=receiver, content=b"")
        storage.messages.send(message, **options)


def poll(storage, tenant, receiver="gw", wait=3600):
    return acting_as(tenant)(partial(storage.messages.claim, receiver, wait=wait))


@contextmanager
def waiting(storage, polls):
    with batches.started(storage, polls) as futures:
        try:
            yield futures
        finally:
            storage.end_long_polls()


def count_checkouts(storage, seconds):
    """Return the red tenant's checkouts per second, while another tenant waits for a delayed message."""
    tenants = []
    started = time.monotonic()
    with listening("checkout", lambda *_: tenants.append(TENANT.get())):
        receiver = f"clock-{started}"
        send(storage, "blue", receiver, delay=seconds)
        assert poll(storage, "blue", receiver, wait=60)()
    assert "" not in tenants, "the shared query emits no events"
    return tenants.count("red") / (time.monotonic() - started)


@pytest.mark.parametrize("recipe", RECIPES)
def test_waiting_calls_run_no_queries_of_their_own(storage, caplog):
    with waiting(storage, [poll(storage, "red", f"süd-{number}") for number in range(10)]) as polls:
        assert count_checkouts(storage, 0.5) == 0
        send(storage, "red", "süd-0")
        assert ids(polls[0].result(30)) == ["red/süd-0"]
    assert [future.result() for future in polls[1:]] == [[]] * 9
    assert poll(storage, "red")() == [], "long polls have been ended"
    assert not logged(caplog, "private_polls")


@pytest.mark.timing
def test_message_of_another_tenant_causes_no_busy_loop_and_hides_no_message(storage):
    with waiting(storage, [poll(storage, "red"), poll(storage, "green")]) as (red, green):
        send(storage, "blue")
        assert count_checkouts(storage, 3) < 3.5
        send(storage, "green")
        assert ids(green.result(30)) == ["green/gw"]
    assert red.result() == []


@pytest.mark.parametrize(
    "change",
    [
        """ALTER FUNCTION mesh_delivery_hint OWNER TO {0};
        ALTER TABLE mesh_deliveries OWNER TO {0}, FORCE ROW LEVEL SECURITY""",
        "REVOKE EXECUTE ON FUNCTION mesh_delivery_hint FROM PUBLIC",
    ],
    ids=["forced policy", "no privilege"],
)
def test_calls_that_the_shared_query_cannot_see_share_a_budget(storage, tenant_url, raw, caplog, change):
    raw.execute(change.format(make_url(tenant_url).username))
    with ThreadPoolExecutor(150) as threads:
        try:
            polls = [threads.submit(poll(storage, "red", f"gw-{number}")) for number in range(150)]
            count_checkouts(storage, 0.2)
            assert 0 < count_checkouts(storage, 1) < 300  # Without a budget, there would be 600.
            send(storage, "red", "gw-7")
            assert ids(polls[7].result(30)) == ["red/gw-7"]
        finally:
            storage.end_long_polls()
    assert len(logged(caplog, "private_polls")) == 1


def test_call_whose_turn_never_comes_looks_before_it_ends(storage, raw, monkeypatch):
    monkeypatch.setattr("mesh_storage._features.queue.due_polls._TURNS", 0)
    raw.execute("DROP FUNCTION mesh_delivery_hint")
    send(storage, "red", delay=0.2)
    assert ids(poll(storage, "red", wait=0.4)()) == ["red/gw"]


@pytest.mark.timing
@pytest.mark.parametrize("crowd", [100, -1], ids=["idle", "crowded"])
def test_tenant_with_its_own_schema_gets_its_message(open_storage, mesh_storage_url, raw, monkeypatch, crowd):
    for api in ("aio", "sync"):
        monkeypatch.setattr(f"mesh_storage.{api}._features.queue.delivery_poller._CROWD", crowd)
    raw.execute("CREATE SCHEMA red")
    for table in ("mesh_messages", "mesh_deliveries"):
        raw.execute(f"CREATE TABLE red.{table} (LIKE {table} INCLUDING ALL)")

    def select_schema(connection):
        connection.execute(text(f"SET LOCAL search_path = {TENANT.get()}, public"))

    with (
        open_storage(mesh_storage_url, pool_size=1) as storage,
        listening("begin", select_schema),
        waiting(storage, [poll(storage, "public"), poll(storage, "red")]) as (public, red),
    ):
        send(storage, "red", delay=0.5)
        assert ids(red.result(30)) == ["red/gw"]
    assert public.result() == []


@pytest.mark.timing
def test_call_waits_through_an_outage_or_reports_it(open_storage, tenant_url, tmp_path):
    with (
        relayed(tenant_url, tmp_path) as relay,
        open_storage(relay.url) as storage,
        listening("begin", set_local),
        waiting(storage, [poll(storage, "red")]) as (patient,),
    ):
        relay.stop()
        with pytest.raises(UnavailableError):
            poll(storage, "blue", wait=0.7)()
        relay.start()
        send(storage, "red")
        assert ids(patient.result(30)) == ["red/gw"]


def test_hint_gives_only_checksums_and_only_to_readers_of_the_queue(storage, tenant_url, raw):
    send(storage, "red", "secret")
    with psycopg.connect(tenant_url, autocommit=True) as connection:
        connection.execute("CREATE TEMP TABLE mesh_deliveries (receiver text)")
        assert connection.execute(HINT).fetchall() == [([compute_checksum("secret")], [])]
        raw.execute(f"REVOKE SELECT ON mesh_deliveries FROM {make_url(tenant_url).username}")
        assert connection.execute(HINT).fetchall() == []
    with pytest.raises(ConfigurationError):
        poll(storage, "red")()


def test_restore_and_repair_create_the_hint(mesh_storage_url, raw, tmp_path):
    backup.backup(mesh_storage_url, tmp_path / "backup")
    raw.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
    backup.restore(mesh_storage_url, tmp_path / "backup")
    raw.execute("DROP FUNCTION mesh_delivery_hint")
    schema.repair(mesh_storage_url)
    assert raw.execute(HINT).fetchall() == [([], [])]
    raw.execute("REVOKE EXECUTE ON FUNCTION mesh_delivery_hint FROM PUBLIC")
    schema.repair(mesh_storage_url)
    is_open = "SELECT has_function_privilege('public', 'mesh_delivery_hint'::regproc, 'EXECUTE')"
    assert raw.execute(is_open).fetchone() == (False,)


def test_receiver_name_that_many_tenants_share_is_logged_once(storage, caplog):
    with waiting(storage, [poll(storage, f"tenant-{number}") for number in range(14)]) as polls:
        for number in (13, 12):
            send(storage, f"tenant-{number}")
            assert polls[number].result(60)
    (record,) = logged(caplog, "shared_receiver_names")
    assert "node ids" in record["msg"]


def test_subscription_yields_only_the_deliveries_of_its_tenant(storage):
    calls = [acting_as(tenant)(partial(next, storage.messages.subscribe("gw"), None)) for tenant in ("green", "red")]
    with waiting(storage, calls) as (green, red):
        send(storage, "red")
        assert red.result(30).message.id == "red/gw"
    assert green.result() is None
