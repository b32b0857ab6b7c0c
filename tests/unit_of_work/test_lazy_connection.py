"""A block acquires its connection at its first statement, not on entry."""

from contextlib import ExitStack
from contextvars import ContextVar

import pytest
from sqlalchemy import text

from mesh_storage import ClosedError, ConflictError, MeshStorageError, StorageTimeoutError, UnavailableError, schema
from tests.support import both_apis
from tests.support.both_apis import without_pooler
from tests.support.helpers import HOUR, listening, put, stored
from tests.support.postgres_servers import new_replication

# Shared fixtures
open_storage, storage = both_apis.open_storage, both_apis.storage

TENANT = ContextVar("tenant", default="nobody")


@pytest.fixture
def single(open_storage, mesh_storage_url):
    """Yield a storage with one connection, which callers wait for only briefly."""
    with open_storage(mesh_storage_url, pool_size=1, pool_timeout=0.05) as storage:
        yield storage


def time_out_in_pool(storage, uow):
    """Make the first write of a unit of work fail, because another block holds the only connection."""
    with storage.begin() as holder:
        holder.state.count()
        with pytest.raises(UnavailableError, match="pool_size"):
            uow.state.put("first", b"")


@pytest.mark.parametrize("method", ["begin", "unit_of_work"])
def test_block_holds_a_connection_only_from_its_first_statement(single, method):
    with getattr(single, method)() as uow:
        assert single.health().pool_in_use == 0
        put(single, "other")
        assert uow.state.count() == 1
        assert single.health().pool_in_use == 1
    assert single.health().pool_in_use == 0


def test_run_holds_a_connection_only_from_its_first_statement(storage):
    def work(uow):
        before = storage.health().pool_in_use
        uow.state.count()
        return before, storage.health().pool_in_use

    assert storage.run(work) == (0, 1)


def test_empty_block_ends_while_the_pool_is_exhausted(single):
    with single.begin() as holder:
        holder.state.count()
        with single.begin() as uow:
            uow.commit()
            uow.rollback()
    with pytest.raises(ClosedError):
        uow.state.count()
    assert single.health().pool_in_use == 0


@pytest.mark.timing
def test_timeout_that_expires_before_the_first_statement_prevents_it(storage, raw):
    put(storage, "earlier")
    with storage.unit_of_work(timeout=0.2) as uow:
        raw.execute("SELECT pg_sleep(0.25)")
        with pytest.raises(StorageTimeoutError):
            uow.state.put("late", b"")
        assert storage.health().pool_in_use == 0
    assert stored(storage) == ["earlier"]


@pytest.mark.timing
def test_first_statement_gets_only_the_rest_of_the_timeout(storage, raw):
    with pytest.raises(StorageTimeoutError), storage.begin(timeout=1) as uow:
        raw.execute("SELECT pg_sleep(0.6)")
        uow.session.execute(text("SELECT pg_sleep(0.6)"))


@pytest.mark.parametrize("method", ["begin", "unit_of_work"])
def test_closed_storage_raises_on_entry(storage, method):
    block = getattr(storage, method)()
    storage.close()
    with pytest.raises(ClosedError), block:
        pytest.fail("the block was entered")


def test_caught_pool_timeout_prevents_a_partial_commit(single):
    with pytest.raises(MeshStorageError, match="rolled back") as raised, single.begin() as uow:
        time_out_in_pool(single, uow)
        with pytest.raises(MeshStorageError) as later:
            uow.state.put("second", b"")
    assert isinstance(later.value.__cause__, UnavailableError)
    assert isinstance(raised.value.__cause__, UnavailableError)
    assert (raised.value.retryable, raised.value.committed) == (True, "no")
    assert stored(single) == []


def test_block_works_again_after_a_pool_timeout_and_a_rollback(single):
    with single.begin() as uow:
        time_out_in_pool(single, uow)
        uow.rollback()
        uow.state.put("second", b"")
    assert stored(single) == ["second"]
    assert single.health().pool_in_use == 0


def test_empty_block_checks_its_lease(storage):
    with storage.lease("leader", b"a", ttl=HOUR) as lease, storage.begin(lease=lease):
        pass
    with pytest.raises(ConflictError), storage.begin(lease=lease):
        pass
    assert storage.health().pool_in_use == 0


def test_empty_block_reports_its_position(storage):
    put(storage, "earlier")
    with storage.begin(position=True) as uow:
        assert storage.health().pool_in_use == 0
    with storage.begin(read_only=True, replica=True, after=uow.position) as reader:
        assert reader.state.count() == 1


@without_pooler
@pytest.mark.parametrize("event", ["checkout", "engine_connect"])
def test_checkout_listener_sees_the_context_of_the_entry(storage, event):
    seen = []
    with listening(event, lambda *_: seen.append(TENANT.get())), ExitStack() as stack:
        token = TENANT.set("red")
        uow = stack.enter_context(storage.begin())
        TENANT.reset(token)
        uow.state.count()
    assert seen == ["red"]


@pytest.fixture(scope="module")
def servers(programs):
    with new_replication(programs, standbys=1) as replication:
        schema.upgrade(replication.url())
        replication.await_replay()
        yield replication


@without_pooler
def test_replica_block_holds_a_connection_only_from_its_first_statement(open_storage, servers):
    settings = {"replica_url": servers.url(*servers.standbys), "replica_pool_size": 1, "replica_timeout": 10}
    on_standby = text("SELECT pg_is_in_recovery()")
    with open_storage(servers.url(), **settings) as storage, storage.begin(read_only=True, replica=True) as outer:
        # This block would fall back to the primary if the outer one held the replica's only connection.
        with storage.begin(read_only=True, replica=True) as inner:
            assert inner.session.scalar(on_standby)
        assert outer.session.scalar(on_standby)
        assert storage.health().pool_in_use == 0


def test_block_that_was_entered_before_close_can_finish(open_storage, mesh_storage_url, storage):
    with open_storage(mesh_storage_url) as closing, closing.begin() as uow:
        closing.close()
        uow.state.put("late", b"")
    assert storage.state.count() == 1
