"""Tests that each call and each background loop runs as the tenant of its caller."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from sqlalchemy import make_url, select, text
from sqlalchemy.orm import Session, with_loader_criteria

from mesh_storage import CompactedError, ConfigurationError, MeshStorage, MeshStorageError, Message, Node
from tests.support.helpers import eventually, listening
from tests.support.pgbouncer import pgbouncer
from tests.tenants.conftest import RECIPES, TENANT, Invoice, acting_as, set_local

pytestmark = pytest.mark.one_server


def send(storage, tenant, **options):
    with acting_as(tenant):
        storage.messages.send(Message(id=f"{tenant}/1", from_node="hub", to_node="gw", content=b""), **options)


def put(storage, key):
    with acting_as(key.partition("/")[0]):
        storage.state.put(key, b"")


def assert_concurrent_calls_are_isolated(storage):
    barrier = threading.Barrier(20)

    def request(number):
        with acting_as(tenant := ("red", "blue")[number % 2]):
            barrier.wait()
            storage.state.put(f"{tenant}/{number}", b"")
            return [invoice.tenant for key in (1, 2) if (invoice := storage.repository(Invoice).find(key))]

    with ThreadPoolExecutor(20) as threads:
        assert [*threads.map(request, range(20))] == [["red"], ["blue"]] * 10
    with acting_as("red"):
        assert storage.state.count() == 10


@pytest.mark.parametrize("recipe", RECIPES)
def test_direct_calls_and_units_of_work_see_only_their_tenant(storage):
    assert_concurrent_calls_are_isolated(storage)
    for tenant, read_only in (("red", False), ("red", True), ("blue", True), ("red", False), ("blue", False)):
        with acting_as(tenant), storage.begin(read_only=read_only, timeout=30) as uow:
            for end in (uow.rollback, uow.commit, uow.rollback):
                assert [invoice.tenant for invoice in uow.repository(Invoice).list()] == [tenant]
                end()
            for end in (uow.rollback, uow.commit, uow.commit):
                assert [*uow.session.scalars(select(Invoice.tenant))] == [tenant]
                end()
                assert uow.state.count(tenant) == 10
    with acting_as("red"), pytest.raises(MeshStorageError) as rejected:
        storage.state.put("blue/stolen", b"")
    assert rejected.value.committed == "no"
    with acting_as("red"), storage.unit_of_work() as uow:
        uow.state.put("red/uncommitted", b"")
    with acting_as("red"):
        assert storage.state.find("red/uncommitted") is None
    assert storage.health().error is None


def test_begin_listener_selects_the_tenant_behind_pgbouncer(open_storage, tenant_url):
    with (
        pgbouncer(tenant_url, sessions=2) as url,
        listening("begin", set_local),
        open_storage(url, transaction_pooling=True) as storage,
    ):
        assert_concurrent_calls_are_isolated(storage)


@pytest.mark.parametrize("recipe", ["begin", "checkout", "cursor"])
def test_long_polls_of_one_receiver_get_only_their_own_messages(storage):
    def poll(tenant):
        with acting_as(tenant):
            return [delivery.message.id for delivery in storage.messages.claim("gw", wait=30, limit=5)]

    assert storage.messages.claim("gw", wait=0.05) == []
    with ThreadPoolExecutor(2) as threads:
        polls = threads.map(poll, ["red", "blue"])
        send(storage, "blue", delay=0.2)
        send(storage, "red", delay=0.4)
        assert [*polls] == [["red/1"], ["blue/1"]]


def test_listeners_of_sync_calls_run_in_the_thread_of_the_caller(mesh_storage_url):
    threads = set()

    def note(*_):
        threads.add(threading.current_thread())

    with listening("checkout", note), listening("begin", note), MeshStorage.open(mesh_storage_url) as storage:
        send(storage, "red", delay=0.3)
        assert storage.messages.claim("gw", wait=30)
    assert threads == {threading.current_thread()}


@pytest.mark.parametrize("concurrency", [1, 2])
def test_consumer_handles_and_extends_deliveries_as_its_tenant(storage, raw, concurrency):
    stop = threading.Event()
    seen = []

    def lease_end():
        return raw.execute("SELECT available_at FROM mesh_deliveries WHERE message_id = 'red/1'").fetchone()

    def handle(uow, delivery):
        stop.set()
        first = lease_end()
        seen.append((delivery.message.id, uow.repository(Invoice).count(), eventually(lambda: lease_end() > first)))

    send(storage, "blue")
    send(storage, "red")
    with acting_as("red"):
        storage.consume("gw", handle, stop=stop, lease=0.9, concurrency=concurrency)
    assert seen == [("red/1", 1, True)]
    assert raw.execute("SELECT message_id FROM mesh_deliveries").fetchall() == [("blue/1",)]


@pytest.mark.usefixtures("frequent_renewals")
def test_lease_is_renewed_as_its_tenant(storage):
    with acting_as("red"), storage.lease("red/leader", b"me", ttl=600) as lease:
        first = storage.state.get("red/leader").expires_at
        assert eventually(lambda: storage.state.get("red/leader").expires_at > first)
        with storage.begin(lease=lease) as uow:
            uow.state.put("red/fenced", b"")


def test_mirror_follows_the_rows_of_its_tenant(storage):
    with acting_as("red"), storage.mirror("state", poll=0.02) as mirror:
        put(storage, "blue/a")
        put(storage, "red/a")
        assert mirror.wait(30)
        assert [*mirror] == ["red/a"]


def test_watch_reports_no_key_of_another_tenant(storage):
    put(storage, "red/old")
    with acting_as("red"), closing(storage.watch("state", poll=0.02)) as watch:
        cursor = next(watch).cursor
        put(storage, "blue/secret")
        storage.state.delete("red/old")
        assert [(change.key, change.entry) for change in next(watch).changes] == [("red/old", None)]
        with pytest.raises(CompactedError, match="row-level security"):
            storage.changes.since(cursor, ["state"])


def test_cache_does_not_serve_the_entry_of_another_tenant(storage, redis_url):
    put(storage, "red/a")
    cache = storage.cached(redis_url)
    for tenant in ("red", "blue", "red"):
        with acting_as(tenant):
            assert (cache.state.find("red/a") is not None) == (tenant == "red")


def test_cache_is_not_shared_by_storages_whose_urls_select_a_tenant(open_storage, tenant_url, redis_url, raw):
    raw.execute("INSERT INTO mesh_state (key, value) VALUES ('red/a', '')")
    for tenant in ("red", "blue", "red"):
        url = make_url(tenant_url).update_query_dict({"options": f"-capp.tenant={tenant}"})
        with open_storage(url.render_as_string(hide_password=False)) as storage:
            assert (storage.cached(redis_url).state.find("red/a") is not None) == (tenant == "red")


def test_cache_does_not_share_the_result_of_a_session_filter(open_storage, mesh_storage_url, redis_url):
    def only_own(state):
        state.statement = state.statement.options(with_loader_criteria(Node, Node.name == TENANT.get()))

    with open_storage(mesh_storage_url) as storage:
        node = storage.nodes.add(Node(name="red", ip_address="10.0.0.1"))
        cache = storage.cached(redis_url)
        for tenant in ("red", "blue", "red"):
            with acting_as(tenant), listening("do_orm_execute", only_own, Session):
                assert (cache.nodes.find(node.id) is not None) == (tenant == "red")


@pytest.mark.parametrize("recipe", ["checkout without commit"])
def test_held_connection_keeps_its_tenant_after_a_rollback(storage):
    put(storage, "red/a")
    with acting_as("blue"), storage.begin() as uow:
        connection = uow.session.connection()
        uow.rollback()
        assert [*connection.scalars(select(Invoice.tenant))] == ["blue"]


@pytest.mark.parametrize("sql", ["SET ROLE {}", "SELECT become('{}')"])
def test_role_of_a_connect_listener_survives_the_reset_after_a_session(
    open_storage, mesh_storage_url, tenant_url, raw, sql
):
    raw.execute("CREATE FUNCTION become(name text) RETURNS text RETURN set_config('role', name, false)")

    def drop_privileges(connection, _record):
        connection.cursor().execute(sql.format(make_url(tenant_url).username))

    with listening("connect", drop_privileges), open_storage(mesh_storage_url, pool_size=1) as storage:
        with storage.begin() as uow:
            uow.session.execute(text("SET app.tenant = 'red'"))
            assert uow.repository(Invoice).count() == 1
        assert storage.repository(Invoice).count() == 0


def set_search_path(connection):
    connection.exec_driver_sql(f"SET LOCAL search_path = {TENANT.get()}, public")


def translate_schema(connection):
    connection.execution_options(schema_translate_map={None: TENANT.get()})


@pytest.mark.parametrize(
    "listener", [("begin", set_search_path), ("engine_connect", translate_schema)], ids=["path", "map"]
)
def test_listener_can_select_a_schema_per_tenant(open_storage, mesh_storage_url, raw, listener):
    for tenant in ("red", "blue"):
        raw.execute(f"CREATE SCHEMA {tenant}; CREATE TABLE {tenant}.invoices AS SELECT 1 AS id, '{tenant}' AS tenant")
    with open_storage(mesh_storage_url, pool_size=1) as storage, listening(*listener):
        for tenant in ("red", "blue") * 7:
            with acting_as(tenant):
                assert storage.repository(Invoice).get(1).tenant == tenant


def test_slow_claim_of_a_session_tenant_does_not_hide_deliveries_from_the_next(open_storage, tenant_url, monkeypatch):
    monkeypatch.setattr("mesh_storage._features.queue.scan_hints.LONG_S", 0)
    with open_storage(tenant_url) as storage, storage.begin() as uow:
        uow.session.execute(text("SET LOCAL app.tenant = 'red'"))
        send(uow, "red")
        for tenant in ("blue", "red"):
            uow.session.execute(text(f"SET LOCAL app.tenant = '{tenant}'"))
            assert len(uow.messages.claim("gw")) == (tenant == "red")


def test_policy_violation_names_the_policy(storage):
    with acting_as("red"), pytest.raises(ConfigurationError, match=r"policy rejects.*select the row's tenant") as error:
        storage.repository(Invoice).add(Invoice(id=3, tenant="blue"))
    assert "mesh-storage roles" not in str(error.value)


def test_missing_privilege_names_the_roles_command(storage, tenant_url, raw):
    raw.execute(f"REVOKE INSERT ON invoices FROM {make_url(tenant_url).username}")
    with acting_as("red"), pytest.raises(ConfigurationError, match="mesh-storage roles"):
        storage.repository(Invoice).add(Invoice(id=3, tenant="red"))


def test_put_names_the_policy_that_allows_only_reading(storage, raw):
    raw.execute("CREATE POLICY readable ON invoices FOR SELECT USING (true)")
    with acting_as("red"), pytest.raises(ConfigurationError, match="row-level security policy on invoices") as raised:
        storage.repository(Invoice).put(Invoice(id=2, tenant="red"))
    assert not raised.value.retryable
