"""Leases, leaders and tasks need no tenant, and a tenant that a handler or a task selects ends with its call."""

import asyncio
import threading
from contextlib import ExitStack
from uuid import UUID

import pytest
from sqlalchemy import text
from sqlalchemy.orm import sessionmaker

from mesh_storage import ConfigurationError, ConflictError, MeshStorage, schema
from mesh_storage.aio import AsyncMeshStorage
from tests.support import roles
from tests.support.both_apis import unwrapped
from tests.support.helpers import at_commit, executed, listening, logged, message, refused
from tests.support.processes import eventually
from tests.tenants.variable.conftest import (
    TENANT,
    Site,
    Token,
    as_tenant,
    follow_recipe,
    migrating,
    only_sync,
    with_both_policies,
)

STATE = "SELECT key, tenant FROM mesh_state ORDER BY key"


def select_tenant(connection):
    connection.execute(text("SELECT set_config('app.tenant', :tenant, true)"), {"tenant": TENANT.get("")})


@pytest.fixture
def stop():
    stop = threading.Event()
    timer = threading.Timer(30, stop.set)
    timer.start()
    yield stop
    timer.cancel()


@with_both_policies
@pytest.mark.parametrize("level", ["read committed", "repeatable read"])
def test_lease_of_the_service_fences_every_tenant(storage, raw, level):
    with storage.lease("leader", b"", ttl=60) as lease:
        with TENANT.set("red"), storage.begin(lease=lease, isolation=level) as uow:
            uow.state.put("red", b"")
            assert uow.state.find("leader") is None
        as_tenant("blue", storage.with_options(lease=lease).state.put, "blue", b"")
        assert raw.execute(STATE).fetchall() == [("blue", "blue"), ("leader", "mesh_storage"), ("red", "red")]
        raw.execute("UPDATE mesh_state SET value = 'other' WHERE key = 'leader'")
        with TENANT.set("red"), storage.unit_of_work(lease=lease, isolation=level) as uow:
            uow.state.put("late", b"")
            with pytest.raises(ConflictError) as conflict:
                uow.commit()
            assert conflict.value.holder == b"other"
            assert [entry.key for entry in uow.state.list()] == ["red"]


def test_deferred_triggers_of_a_task_run_as_their_rows_tenant(storage, raw, stop):
    raw.execute(f"CREATE TABLE seen (own text, actual text); GRANT ALL ON seen TO {roles.NAME}")
    at_commit(raw, "mesh_state", "INSERT INTO seen VALUES (NEW.tenant, current_setting('app.tenant'))")

    def work(uow):
        as_tenant("red", uow.state.put, "report", b"")
        stop.set()

    storage.every("report", 60, work, stop=stop)
    with storage.lease("leader", b"", ttl=60) as lease:
        as_tenant("blue", storage.with_options(lease=lease).state.put, "blue", b"")
    assert {*raw.execute("SELECT own, actual FROM seen")} == {(name, name) for name in ("red", "blue", "mesh_storage")}


@pytest.mark.timing
@only_sync
def test_leases_of_one_tenant_are_renewed_together(storage):
    with ExitStack() as stack:
        leases = [
            as_tenant(tenant, stack.enter_context, storage.lease(f"{tenant}-{number}", b"", ttl=3))
            for number in range(3)
            for tenant in (None, "red")
        ]
        first = [lease.term.renewed_at for lease in leases]
        with executed() as statements:
            assert eventually(lambda: all(lease.term.renewed_at > at for lease, at in zip(leases, first, strict=True)))
        assert len(statements) < len(leases)


def test_leader_works_for_several_tenants(storage, raw):
    def work(lease):
        for tenant in "red", "blue":
            as_tenant(tenant, storage.with_options(lease=unwrapped(lease)).state.put, tenant, b"")

    storage.lead("controller", b"", work, ttl=60)
    assert raw.execute(STATE).fetchall() == [("blue", "blue"), ("red", "red")]


@only_sync
@with_both_policies
@pytest.mark.parametrize("starter", [None, "system"])
def test_task_runs_for_each_tenant_and_outlives_a_failure(storage, raw, stop, caplog, starter):
    seen = []

    def list_tenants():
        seen.append(TENANT.get(None))
        stop.set()
        return iter(["red", "bad", "", "mesh_storage", UUID(int=1), "red"])

    def work(uow):
        tenant = TENANT.get()
        seen.append(tenant)
        uow.session.add(Site(name=str(tenant)))
        uow.session.flush()
        TENANT.set("other")
        if tenant == "bad":
            raise ZeroDivisionError

    as_tenant(starter, storage.every, "sites", 60, work, tenants=list_tenants, stop=stop)
    assert seen == [None, "red", "bad", UUID(int=1)]
    assert {*raw.execute("SELECT name, tenant FROM sites")} == {(name, name) for name in ("red", str(UUID(int=1)))}
    assert [record["tenant"] for record in logged(caplog, "task")] == ["bad", "", "mesh_storage"]
    ((schedule, owner),) = raw.execute("SELECT convert_from(value, 'UTF8')::json, tenant FROM mesh_state")
    assert (schedule["failures"], owner) == (0, starter or "mesh_storage")
    assert schedule["last_error"].endswith("for 3 of 5 tenants")


def test_async_task_awaits_its_tenants_and_maintains_each(service_url, raw, stop):
    async def main():
        async def list_tenants():
            stop.set()
            return [token.owner for token in await storage.repository(Token).list()]

        async def maintain(_):
            await storage.maintain(messages_older_than=0)

        async with AsyncMeshStorage.open(service_url, tenant=TENANT) as storage:
            await storage.repository(Token).add_many([Token(digest=name, owner=name) for name in ("red", "blue")])
            for tenant in "red", "blue", "unlisted":
                with TENANT.set(tenant):
                    await storage.messages.store(message(tenant, timestamp=1))
            await storage.every("retention", 60, maintain, tenants=list_tenants, stop=stop)

    asyncio.run(main())
    assert raw.execute("SELECT tenant FROM mesh_messages").fetchall() == [("unlisted",)]


def test_tenants_of_a_task_are_checked(storage, mesh_storage, stop):
    with refused("tenants"):
        storage.every("a", 60, print, tenants=["red"], stop=stop)
    with refused("tenants", "must return a list"):
        storage.every("a", 60, print, tenants=lambda: "red", stop=stop)
    with refused("tenants", "tenant="):
        mesh_storage.every("a", 60, print, tenants=list, stop=stop)


@only_sync
def test_maintenance_removes_the_expired_leases_of_the_service(storage, raw):
    raw.execute("INSERT INTO mesh_state (key, value, expires_at, tenant) VALUES ('a', '', now(), 'mesh_storage')")
    assert as_tenant("red", storage.maintain).expired == 0
    assert raw.execute(STATE).fetchall() == []


@with_both_policies
def test_maintenance_under_a_listener_needs_a_tenant(service_url):
    with listening("begin", select_tenant), MeshStorage.open(service_url) as storage:
        for call in storage.maintain, lambda: storage.node_states.mark_lost(0):
            assert not as_tenant("red", call)
            with pytest.raises(ConfigurationError, match="no tenant is selected"):
                call()


@pytest.mark.parametrize("isolation", [follow_recipe])
def test_maintenance_needs_no_tenant_if_a_policy_admits_the_role(service_url, raw):
    for table in "mesh_messages", "mesh_deliveries", "mesh_state":
        raw.execute(f"CREATE POLICY maintenance ON {table} TO {roles.NAME} USING (true)")
    with MeshStorage.open(service_url) as storage:
        assert not storage.maintain()


def test_maintenance_accepts_a_policy_that_an_empty_setting_satisfies(mesh_storage_url, service, raw):
    raw.execute("""
        ALTER TABLE mesh_state ENABLE ROW LEVEL SECURITY;
        CREATE POLICY thawed ON mesh_state USING (current_setting('app.frozen', true) IS DISTINCT FROM 'on')
    """)
    with MeshStorage.open(service.url(mesh_storage_url)) as storage:
        assert not storage.maintain()


def test_call_graph_of_a_consumer_shows_its_handler(mesh_storage_url, stop):
    graphs = []

    async def main():
        async def handle_slowly(*_):
            task = asyncio.current_task()

            async def inspect():
                graphs.append(asyncio.format_call_graph(task))

            stop.set()
            await asyncio.create_task(inspect())

        async with AsyncMeshStorage.open(mesh_storage_url) as storage:
            await storage.messages.send(message(1))
            await storage.consume("b", handle_slowly, stop=stop)

    asyncio.run(main())
    assert "handle_slowly" in graphs[0]


@pytest.mark.parametrize("isolation", [follow_recipe])
@pytest.mark.parametrize("uses_listener", [False, True], ids=["variable", "listener"])
@pytest.mark.parametrize("concurrency", [1, 2])
@pytest.mark.parametrize("api", ["sync", "asyncio"])
def test_tenant_of_a_handler_or_a_task_ends_with_its_call(service_url, raw, stop, uses_listener, concurrency, api):
    seen = []

    def select_another(*_):
        seen.append(TENANT.get())
        TENANT.set("red")
        if len(seen) % 3 == 0:
            stop.set()
        if len(seen) in (1, 4):
            raise ConflictError

    async def select_another_async(*_):
        await asyncio.sleep(0)
        select_another()

    async def run_async():
        async with AsyncMeshStorage.open(service_url, tenant=variable) as storage:
            await storage.consume("b", select_another_async, concurrency=concurrency, stop=stop)
            stop.clear()
            await storage.every("task", 0.01, select_another_async, stop=stop)

    variable = None if uses_listener else TENANT
    with ExitStack() as stack, TENANT.set("system"):
        if uses_listener:
            stack.enter_context(listening("begin", select_tenant))
        with MeshStorage.open(service_url, tenant=variable) as storage:
            storage.messages.send_many([message(1), message(2)])
            if api == "asyncio":
                asyncio.run(run_async())
            else:
                storage.consume("b", select_another, concurrency=concurrency, stop=stop)
                stop.clear()
                storage.every("task", 0.01, select_another, stop=stop)
        assert TENANT.get() == "system"
    assert seen == ["system"] * 6
    assert raw.execute("SELECT count(*) FROM mesh_deliveries").fetchone() == (0,)


def test_unit_of_a_handler_belongs_to_the_consumers_tenant(storage, raw, stop):
    def handle(uow, _delivery):
        stop.set()
        with TENANT.set("blue"), refused("tenant"):
            uow.state.put("blue", b"")
        as_tenant(None, uow.state.put, "red", b"")

    with TENANT.set("red"):
        storage.messages.send(message(1))
        storage.consume("b", handle, stop=stop)
    assert raw.execute(STATE).fetchall() == [("red", "red")]


def test_variable_of_a_handler_reaches_the_listeners_of_its_commit(mesh_storage_url, stop):
    seen = []
    sessions = sessionmaker()

    def handle(uow, _delivery):
        stop.set()
        TENANT.set("red")
        uow.session.execute(text("SELECT 1"))

    with (
        listening("before_commit", lambda _: seen.append(TENANT.get(None)), sessions),
        MeshStorage.open(mesh_storage_url, session_class=sessions) as storage,
    ):
        storage.messages.send(message(1))
        seen.clear()
        storage.consume("b", handle, stop=stop)
    assert seen == ["red"]


@only_sync
@pytest.mark.parametrize("isolation", [lambda op: schema.isolate_table(op, "sites")], ids=["sites"])
def test_running_service_keeps_its_lease_and_rows_when_it_gets_tenants(storage, mesh_storage_url):
    as_tenant("first", storage.state.put, "before", b"")
    with storage.lease("leader", b"", ttl=60) as lease, TENANT.set("first"):
        with migrating(mesh_storage_url) as op:
            schema.isolate_tenants(op, owner="first")
        storage.with_options(lease=lease).state.put("after", b"")
        assert [entry.key for entry in storage.state.list()] == ["after", "before"]
