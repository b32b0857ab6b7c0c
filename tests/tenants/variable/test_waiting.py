"""Long polls, results, watches, mirrors, the cache and replicas serve each caller as its tenant."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from mesh_storage import CompactedError, ConfigurationError, MeshStorage, NotFoundError, Settings, schema
from tests.postgres.replicas.conftest import deployed
from tests.support.batches import started
from tests.support.both_apis import unwrapped
from tests.support.helpers import executed, keys, message, refused
from tests.support.postgres_servers import execute
from tests.support.processes import eventually
from tests.tenants.variable.conftest import TENANT, Site, as_tenant, calling, migrating, with_both_policies


@pytest.mark.timing
@with_both_policies
def test_long_poll_gets_only_its_tenants_command(storage):
    polls = [calling(tenant, storage.messages.claim, "gw", wait=30) for tenant in ("red", "blue")]
    with started(storage, polls) as (red, blue):
        as_tenant("blue", storage.messages.send, message("blue", "gw"))
        assert [delivery.message.id for delivery in blue.result(20)] == ["m-blue"]
        assert not red.done()
        as_tenant("red", storage.messages.send, message("red", "gw"))
        assert [delivery.message.id for delivery in red.result(20)] == ["m-red"]


@pytest.mark.timing
def test_idle_long_polls_share_their_queries(storage):
    polls = [calling(number % 7, storage.messages.claim, f"gw-{number}", wait=30) for number in range(40)]
    with started(storage, polls) as futures:
        poller = unwrapped(storage)._executor.shared.poller
        assert eventually(lambda: len(poller._all) == 40 and not any(waiter.is_deferred for waiter in [*poller._all]))
        with executed() as statements:
            as_tenant(3, storage.messages.send, message(1, "gw-3"))
            assert len(futures[3].result(20)) == 1
        assert len(statements) < 10
        storage.end_long_polls()


@pytest.mark.timing
def test_waits_for_results_share_their_queries(storage):
    for number in range(30):
        as_tenant(number % 3, storage.messages.send, message(number, f"gw-{number}"))
    poller = unwrapped(storage)._executor.shared.result_poller
    with ThreadPoolExecutor(30) as threads:
        waits = [
            threads.submit(calling(number % 3, storage.messages.wait_for_results, f"m-{number}", timeout=30))
            for number in range(30)
        ]
        assert eventually(lambda: len(poller._waiters) == 30)
        with executed() as statements:
            assert eventually(lambda: len(statements) >= 5)
        assert len({*statements}) == 1
        for number in range(30):
            with TENANT.set(number % 3):
                storage.messages.ack(storage.messages.claim(f"gw-{number}"), result=b"")
        assert [wait.result(20) for wait in waits] == [{"done": 1}] * 30


@with_both_policies
def test_watch_keeps_its_tenant(storage):
    watch = as_tenant("red", storage.watch, "state")
    assert keys(next(watch)) == []
    for tenant in "blue", "red":
        as_tenant(tenant, storage.state.put, tenant, b"")
    assert keys(next(watch)) == [("state", "red")]
    with TENANT.set("blue"), refused("tenant", "watch"):
        next(watch)


@with_both_policies
def test_watch_of_an_application_table_shows_only_its_tenants_changes(storage, mesh_storage_url):
    with migrating(mesh_storage_url) as op:
        schema.watch_table(op, "sites")
    sites = storage.repository(Site)
    for tenant in "red", "blue":
        as_tenant(tenant, sites.add, Site(name=f"old {tenant}"))
    watch = as_tenant("red", storage.watch, Site)
    first = next(watch)
    assert [change.entry.name for change in first.changes] == ["old red"]
    as_tenant("blue", sites.add, Site(name="new blue"))
    for tenant in "blue", "red":
        as_tenant(tenant, sites.delete, f"old {tenant}")
    assert [(change.key, change.entry) for change in next(watch).changes] == [("old red", None)]
    with pytest.raises(CompactedError):
        as_tenant("red", storage.changes.since, first.cursor, [Site])
    with pytest.raises(ConfigurationError, match="no tenant"):
        next(storage.watch(Site))


def test_mirrors_have_only_their_tenants_rows(storage):
    with as_tenant("red", storage.mirror, "state") as red, TENANT.set("blue"), storage.mirror("state") as blue:
        for tenant in "blue", "red":
            as_tenant(tenant, storage.state.put, tenant, b"")
        assert eventually(lambda: bool(len(red) and len(blue)))
        assert ([*red], [*blue]) == (["red"], ["blue"])


@pytest.mark.variant
def test_cache_shows_no_entry_of_another_tenant(open_storage, service_url, redis_url):
    with open_storage(service_url, auto_batch="always") as storage:
        cache = storage.cached(redis_url)
        as_tenant("red", storage.state.put, "a", b"secret")
        assert as_tenant("red", cache.state.get, "a").value == b"secret"
        with pytest.raises(NotFoundError):
            as_tenant("blue", cache.state.get, "a")
        with pytest.raises(ConfigurationError):
            cache.state.get("a")


@pytest.mark.heavy
def test_replica_reads_as_the_tenant_unless_its_role_sees_all(programs):
    def read(replica_url):
        settings = Settings(url=servers.url(options="-crole=service"), replica_url=replica_url)
        with (
            MeshStorage.open(settings=settings, tenant=TENANT) as storage,
            storage.begin(read_only=True, replica=True) as uow,
            TENANT.set("red"),
        ):
            direct = storage.with_options(replica=True).state.list()
            assert [entry.key for entry in (*direct, *uow.state.list())] == ["red", "red"]
            return uow.session.connection().exec_driver_sql("SELECT pg_is_in_recovery()").scalar()

    with deployed(programs, standbys=1) as servers:
        execute(servers.primary, "CREATE ROLE service")
        schema.grants(servers.url(), service="service", apply=True)
        with migrating(servers.url()) as op:
            schema.isolate_tenants(op)
            op.execute("INSERT INTO mesh_state (key, value, tenant) VALUES ('red', '', 'red'), ('blue', '', 'blue')")
        servers.await_replay()
        assert read(servers.url(*servers.standbys, options="-crole=service"))
        assert not read(servers.url(*servers.standbys, options="-crole=none"))
