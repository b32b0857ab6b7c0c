"""At a server's connection limit, calls wait for the pool's connections, and the pool gives idle ones back."""

import secrets
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import psycopg
import pytest
from psycopg.conninfo import conninfo_to_dict

from mesh_storage import Message, StorageTimeoutError, UnavailableError, schema
from mesh_storage._postgres.adapters.sqlalchemy_events import PoolEntry
from mesh_storage._postgres.connect.url import as_url
from tests.postgres.conftest import backend
from tests.support import batches
from tests.support.both_apis import unwrapped
from tests.support.processes import eventually

pytestmark = pytest.mark.one_server
always_batched = batches.always_batched
LIMIT = 3


@pytest.fixture
def url(mesh_storage_url, admin):
    """Yield the URL of a role that may open `LIMIT` connections, and has the privileges of the tables' owner."""
    role = f"limited_{secrets.token_hex(4)}"
    admin.execute(f"CREATE ROLE {role} LOGIN PASSWORD 'x' CONNECTION LIMIT {LIMIT} IN ROLE {admin.info.user}")
    yield as_url(conninfo_to_dict(mesh_storage_url) | {"user": role, "password": "x"})
    admin.execute(f"DROP ROLE {role}")


def connections(admin, url):
    query = "SELECT count(*) FROM pg_stat_activity WHERE usename = %s"
    return admin.execute(query, [conninfo_to_dict(url)["user"]]).fetchone()[0]


def occupy(stack, admin, url, number):
    """Open connections as another client, once those of `open` have ended."""
    assert eventually(lambda: connections(admin, url) == 0)
    return [stack.enter_context(psycopg.connect(url)) for _ in range(number)]


def hold_all(stack, storage):
    return {backend(stack.enter_context(storage.begin())) for _ in range(LIMIT)}


def is_refused(storage):
    """Ask for one more connection. On a busy machine, the timeout can expire before the server has refused it."""
    with pytest.raises(StorageTimeoutError) as raised, storage.begin(timeout=0.2) as uow:
        uow.state.count()
    return raised.value.sqlstate == "53300"


def test_units_of_work_share_the_connections_that_the_server_allows(opens, url):
    together = threading.Barrier(LIMIT)

    def work(number):
        with storage.begin() as uow:
            uow.state.put(f"k{number}", b"")
            together.wait(30)

    with opens(url, pool_size=20, pool_timeout=30) as storage, ThreadPoolExecutor(20) as threads:
        list(threads.map(work, range(20 * LIMIT)))
        assert storage.state.count() == 20 * LIMIT


@pytest.mark.timing
def test_call_names_the_limit_after_its_timeout(opens, url):
    with opens(url, pool_timeout=1) as storage, ExitStack() as stack:
        hold_all(stack, storage)
        with pytest.raises(UnavailableError, match=r"timed out waiting.*allows no more connections") as refused:
            storage.state.put("k", b"")
        with pytest.raises(StorageTimeoutError, match="allows no more connections"), storage.begin(timeout=0.5) as uow:
            uow.state.count()
    assert (refused.value.retryable, refused.value.committed, refused.value.sqlstate) == (True, "no", "53300")


@pytest.mark.timing
def test_call_names_the_limit_if_its_timeout_expires_during_another_attempt(opens, url, monkeypatch):
    def connect_after_timeout(engine):
        time.sleep(1)
        return PoolEntry(engine)

    with opens(url) as storage, ExitStack() as stack:
        hold_all(stack, storage)
        assert eventually(lambda: is_refused(storage))
        for api in ("aio", "sync"):
            monkeypatch.setattr(f"mesh_storage.{api}._postgres.pool.PoolEntry", connect_after_timeout)
        with (
            pytest.raises(StorageTimeoutError, match="allows no more connections") as late,
            storage.begin(timeout=1) as uow,
        ):
            uow.state.count()
    assert late.value.sqlstate == "53300"


@pytest.mark.timing
@pytest.mark.usefixtures("always_batched")
def test_batched_call_names_the_limit_after_its_timeout(opens, url):
    with opens(url) as storage, ExitStack() as stack:
        hold_all(stack, storage)
        assert eventually(lambda: is_refused(storage))
        with pytest.raises(StorageTimeoutError, match="allows no more connections") as late:
            storage.with_options(timeout=0.3).node_states.merge("gw-1", {})
    assert late.value.sqlstate == "53300"


def test_empty_pool_connects_once_another_client_leaves(opens, url, admin):
    with opens(url, pool_timeout=30) as storage, ExitStack() as stack, ThreadPoolExecutor() as threads:
        others = occupy(stack, admin, url, LIMIT)
        with pytest.raises(StorageTimeoutError), storage.begin(timeout=0.2) as uow:
            uow.state.count()
        counting = threads.submit(storage.nodes.count)
        others[0].close()
        assert counting.result() == 0


def test_pool_regains_its_size_when_the_limit_is_raised(opens, url, admin):
    with opens(url, pool_size=2 * LIMIT) as storage, ExitStack() as stack:
        first = hold_all(stack, storage)
        with pytest.raises(StorageTimeoutError), storage.begin(timeout=0.2) as uow:
            uow.state.count()
        admin.execute(f"ALTER ROLE {conninfo_to_dict(url)['user']} CONNECTION LIMIT -1")
        assert len(first | hold_all(stack, storage)) == 2 * LIMIT
        with (
            pytest.raises(StorageTimeoutError, match=f"all {2 * LIMIT} were in use"),
            storage.begin(timeout=0.2) as uow,
        ):
            uow.state.count()


def test_upgrade_gets_the_idle_connections_of_a_pool_that_hit_the_limit(opens, url, admin):
    with opens(url) as storage:
        with ExitStack() as stack:
            hold_all(stack, storage)
            assert eventually(lambda: is_refused(storage))
        schema.upgrade(url)
        assert eventually(lambda: connections(admin, url) == 1)
        assert storage.nodes.count() == 0


def test_idle_pool_keeps_one_connection_from_a_busier_client(opens, url, admin):
    with opens(url) as storage, ExitStack() as other:
        with ExitStack() as stack:
            hold_all(stack, storage)
            assert eventually(lambda: is_refused(storage))
        assert eventually(lambda: connections(admin, url) == 1)
        for _ in range(LIMIT - 1):
            other.enter_context(psycopg.connect(url))
        with storage.lease("leader", b"a", ttl=30) as lease:
            assert lease.held
            assert storage.health().ok


def test_long_poll_and_lease_work_with_a_single_connection(opens, url, admin):
    with opens(url) as storage, ExitStack() as stack, ThreadPoolExecutor() as threads:
        occupy(stack, admin, url, LIMIT - 1)
        polls = [threads.submit(storage.messages.claim, f"gw-{number}", wait=30) for number in range(4)]
        with storage.lease("leader", b"a", ttl=30):
            for number in range(4):
                storage.messages.send(Message(id=f"m{number}", from_node="api", to_node=f"gw-{number}", content=b""))
        assert [len(poll.result()) for poll in polls] == [1] * 4


@pytest.mark.timing
def test_open_reports_the_limit_after_connect_timeout(opens, url, admin):
    with ExitStack() as stack:
        occupy(stack, admin, url, LIMIT)
        with pytest.raises(UnavailableError, match="too many connections for role"), opens(url, connect_timeout=2):
            pass


def test_pool_regains_all_remaining_slots_when_it_forgets_a_refusal(opens, url, admin, monkeypatch):
    for api in ("aio", "sync"):
        monkeypatch.setattr(f"mesh_storage.{api}._postgres.connection_limit._INTERVALS", 1)
    with opens(url, pool_size=2 * LIMIT, pool_timeout=60) as storage, ExitStack() as stack:
        first = hold_all(stack, storage)
        assert eventually(lambda: is_refused(storage))
        admin.execute(f"ALTER ROLE {conninfo_to_dict(url)['user']} CONNECTION LIMIT -1")
        assert eventually(lambda: unwrapped(storage)._pool._limit.refusal is None)
        assert len(first | hold_all(stack, storage)) == 2 * LIMIT
