"""A commit wakes the watches and mirrors of another storage, which share their queries."""

import queue
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from contextvars import ContextVar

import psycopg
import pytest
from alembic.migration import MigrationContext
from alembic.operations import Operations
from sqlalchemy import create_engine, text
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from mesh_storage import (
    ConflictError,
    InvalidInputError,
    MeshStorageError,
    StorageTimeoutError,
    UnavailableError,
    schema,
)
from mesh_storage.testing.factories import MeshFactory, NodeFactory
from tests.support import notifications
from tests.support.both_apis import without_pooler
from tests.support.helpers import at_once, listening, opened
from tests.support.notifications import RARELY, SOON, has_thread, wait_until_asleep
from tests.support.processes import eventually

url = notifications.url


class Base(DeclarativeBase):
    pass


class Site(Base):
    __tablename__ = "Sites"

    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)


@pytest.fixture
def writer(open_storage, url):
    with open_storage(url) as storage:
        yield storage


@contextmanager
def watching(storage, prefixes, table="state", *, on_batch=lambda _: None, before=lambda _: None, poll=RARELY):
    """Run one watch per prefix, and yield the queues that receive their changes after the first batch."""
    stop = threading.Event()
    started = threading.Semaphore(0)

    def follow(prefix, received):
        before(prefix)
        for number, batch in enumerate(storage.watch(table, prefix=prefix, poll=poll, stop=stop)):
            if not number:
                started.release()
                continue
            for change in batch.changes:
                received.put(change)
            on_batch(prefix)

    queues = [queue.Queue() for _ in prefixes]
    with ThreadPoolExecutor(len(prefixes)) as threads:
        running = [threads.submit(follow, *pair) for pair in zip(prefixes, queues, strict=True)]
        try:
            assert all(started.acquire(timeout=SOON) for _ in prefixes)
            yield queues
        finally:
            stop.set()
    for future in running:
        future.result()


def count_reads(caplog):
    return sum("mesh_changes" in record.getMessage() for record in caplog.records)


def edit_node(storage, node):
    def work(uow):
        uow.nodes.get(node.id).port = 9001

    storage.run(work)


def commit_with_position(storage, _node):
    with storage.begin(position=True) as uow:
        uow.state.put("key", b"value")


UPDATE_IN_QUERY = text("WITH changed AS (UPDATE nodes SET port = 1 RETURNING 1) SELECT count(*) FROM changed")
WRITES = {
    "direct": ("state", lambda storage, _: storage.state.put("key", b"value")),
    "relaxed": ("state", lambda storage, _: storage.run(lambda uow: uow.state.put("a", b""), durability="relaxed")),
    "position": ("state", commit_with_position),
    "config": ("runtime_config", lambda storage, _: storage.runtime_config.put("key", 1)),
    "routing": ("routing_table", lambda storage, _: storage.routing_table.put("b", {"next_hop": "a"})),
    "add": ("meshes", lambda storage, _: storage.meshes.add(MeshFactory.build())),
    "edit": ("nodes", edit_node),
    "cascade": ("nodes", lambda storage, node: storage.meshes.delete(node.mesh_id)),
    "sql": ("nodes", lambda storage, _: storage.run(lambda uow: uow.session.execute(text("update NODES set port=1")))),
    "cte": ("nodes", lambda storage, _: storage.run(lambda uow: uow.session.execute(UPDATE_IN_QUERY))),
    "recovery": ("node_states", lambda storage, node: storage.node_states.merge(node.id, {"load": 1})),
}


@pytest.mark.one_server
@pytest.mark.parametrize(("table", "write"), WRITES.values(), ids=WRITES)
def test_commit_wakes_a_watch(url, writer, raw, table, write):
    node = writer.nodes.add(NodeFactory.build(mesh=writer.meshes.add(MeshFactory.build())))
    writer.node_states.put(node.id, {})
    raw.execute("UPDATE mesh_node_state SET lost_at = clock_timestamp()")
    with opened(url) as storage, watching(storage, [""], table) as (received,):
        wait_until_asleep(raw)
        write(writer, node)
        assert received.get(timeout=SOON).aggregate == table


@pytest.mark.one_server
@pytest.mark.parametrize("form", ["direct", "many", "session"])
def test_commit_wakes_a_watch_of_an_application_table(url, raw, form):
    with ExitStack() as stack:
        engine = create_engine("postgresql+psycopg://", creator=lambda: psycopg.connect(url))
        stack.callback(engine.dispose)
        with engine.begin() as connection:
            Base.metadata.create_all(connection)
            schema.watch_table(Operations(MigrationContext.configure(connection)), "Sites")
        storage = stack.enter_context(opened(url))
        (received,) = stack.enter_context(watching(storage, [""], Site))
        wait_until_asleep(raw)
        if form == "session":
            storage.run(lambda uow: uow.session.add_all([Site(id=1), Site(id=2)]))
        elif form == "many":
            storage.repository(Site).add_many([Site(id=1), Site(id=2)])
        else:
            storage.repository(Site).add(Site(id=1))
        assert received.get(timeout=SOON).entry.id == 1


@without_pooler
def test_last_commit_of_a_burst_reaches_a_mirror(open_storage, url, writer):
    keys = iter(range(400))
    with open_storage(url) as storage, storage.mirror("state", poll=RARELY) as mirror:
        at_once(8, lambda: [writer.state.put(str(next(keys)), b"") for _ in range(50)])
        assert eventually(lambda: len(mirror) == 400, SOON)


def test_mirror_leaves_no_thread_behind(url, raw):
    with opened(url) as storage:
        with storage.mirror("state"):
            notifications.find_listener(raw)
        assert eventually(lambda: not has_thread())


@without_pooler
def test_watches_share_one_query(open_storage, url, writer, raw, caplog):
    prefixes = [f"{number}/" for number in range(20)] + [""] * 5
    with open_storage(url) as storage, watching(storage, prefixes) as queues:
        wait_until_asleep(raw)
        caplog.set_level("DEBUG", "mesh_storage.sql")
        writer.state.put("7/key", b"value")
        entries = [received.get(timeout=SOON).entry for received in (queues[7], *queues[20:])]
        wait_until_asleep(raw)
        assert 1 <= count_reads(caplog) <= 3
    assert {entry.value for entry in entries} == {b"value"}
    assert len({*map(id, entries)}) == 6
    assert all(received.empty() for received in queues)


@pytest.mark.one_server
@without_pooler
@pytest.mark.parametrize("seed", range(2))
def test_shared_query_loses_and_repeats_no_change(open_storage, url, seed):
    """Transactions overlap, and the watches take different times, so that their cursors differ."""
    chance = random.Random(seed)
    prefixes = ["", "", "a", "a", "ab", "b", "c", "mesh_storage/", "mesh_storage/x", "m"]
    names = ["a", "ab", "b", "d", "mesh_storage/x", "mesh_storage/y"]
    keys = [f"{chance.choice(names)}{number}" for number in range(150)]
    pause = lambda _: threading.Event().wait(chance.choice([0, 0, 0.002, 0.02]))  # noqa: E731
    with open_storage(url) as storage, watching(storage, prefixes, on_batch=pause, poll=0.01) as queues:
        with ExitStack() as stack:
            connections = [stack.enter_context(psycopg.connect(url)) for _ in range(4)]
            for key in keys:
                chance.choice(connections).execute("INSERT INTO mesh_state (key, value) VALUES (%s, '')", [key])
                chance.choice(connections).commit()
                pause(None)
        for prefix, received in zip(prefixes, queues, strict=True):
            visible = [key for key in keys if key.startswith("mesh_storage/") == prefix.startswith("mesh_storage/")]
            expected = sorted(key for key in visible if key.startswith(prefix))
            assert sorted(received.get(timeout=SOON).key for _ in expected) == expected
    assert all(received.empty() for received in queues)


@without_pooler
def test_blocked_watcher_delays_no_other_and_catches_up(open_storage, url, writer):
    released = threading.Event()
    block = lambda prefix: prefix == "k" and released.wait(RARELY)  # noqa: E731
    with open_storage(url) as storage, watching(storage, ["k", "", "key"], on_batch=block) as (slow, *others):
        try:
            for number in range(20):
                writer.state.put("key", b"%d" % number)
                assert [received.get(timeout=SOON).entry.value for received in others] == [b"%d" % number] * 2
                assert number or slow.get(timeout=SOON).entry.value == b"0"
        finally:
            released.set()
        assert slow.get(timeout=SOON).entry.value == b"19"


@without_pooler
def test_large_transaction_reaches_every_watch(open_storage, url, writer):
    with open_storage(url) as storage, watching(storage, ["", "1", "29"]) as queues:
        writer.state.put_many({str(number): b"" for number in range(1500)})
        for received, count in zip(queues, [1500, 611, 11], strict=True):
            assert len({received.get(timeout=SOON).key for _ in range(count)}) == count


@pytest.mark.one_server
def test_watches_of_tenants_read_as_their_own_tenant(url, service, raw):
    tenant = ContextVar("tenant", default="none")
    raw.execute("""
        ALTER TABLE mesh_state ENABLE ROW LEVEL SECURITY;
        CREATE POLICY own ON mesh_state USING (value = convert_to(current_setting('app.tenant', true), 'UTF8'))
    """)

    def select_tenant(connection):
        connection.execute(text("SELECT set_config('app.tenant', :name, true)"), {"name": tenant.get()})

    with (
        opened(url) as writer,
        listening("begin", select_tenant),
        opened(service.url(url)) as storage,
        watching(storage, ["k", "ke", "key"], before=tenant.set) as queues,
    ):
        for number in range(5):
            writer.state.put_many({f"key {name} {number}": name.encode() for name in ("k", "ke", "key")})
            assert [received.get(timeout=SOON).entry.value for received in queues] == [b"k", b"ke", b"key"]
    assert all(received.empty() for received in queues)


@pytest.mark.one_server
@without_pooler
def test_watches_and_lease_waiters_open_few_connections_beyond_the_pool(open_storage, url, raw):
    sessions = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'watches'"

    def wait_for_lease():
        with pytest.raises((ConflictError, UnavailableError, StorageTimeoutError)):
            storage.lease("taken", b"me", ttl=60, wait=0.5).__enter__()

    raw.execute("INSERT INTO mesh_state (key, value) VALUES ('taken', '')")
    with (
        open_storage(url, pool_size=1, application_name="watches") as storage,
        watching(storage, [str(number) for number in range(40)], poll=0.02),
        ThreadPoolExecutor(20) as threads,
        psycopg.connect(url) as blocker,
    ):
        blocker.execute("LOCK TABLE mesh_state")  # Blocked queries keep their connections, so that all are counted.
        raw.execute("SELECT pg_current_xact_id()")
        for waiting in [threads.submit(wait_for_lease) for _ in range(20)]:
            waiting.result()
        assert eventually(lambda: raw.execute(sessions).fetchone()[0] <= 1 + 6)


@without_pooler
def test_release_wakes_a_lease_waiter(open_storage, url, writer, raw, monkeypatch):
    for api in ("aio", "sync"):
        monkeypatch.setattr(f"mesh_storage.{api}._features.leases.lease._POLL_S", RARELY)

    def acquire():
        with storage.lease("leader", b"b", ttl=600) as lease:
            return lease.token

    with open_storage(url) as storage, ThreadPoolExecutor() as threads:
        with writer.lease("leader", b"a", ttl=600) as first:
            waiting = threads.submit(acquire)
            wait_until_asleep(raw)
        assert waiting.result(SOON) > first.token


def test_stop_ends_a_watch(writer):
    stop = threading.Event()
    batches = writer.watch("state", poll=RARELY, stop=stop)
    next(batches)
    with ThreadPoolExecutor() as threads:
        rest = threads.submit(list, batches)
        stop.set()
        assert rest.result(SOON) == []
    assert list(writer.watch("state", stop=stop)) == []
    with pytest.raises(InvalidInputError, match="stop must be an Event"):
        writer.watch("state", stop=True)


@pytest.mark.usefixtures("frequent_renewals")
def test_watch_in_a_lease_raises_when_the_lease_is_lost(writer, raw):
    earlier = writer.watch("routes", poll=RARELY)
    next(earlier)
    with closing(earlier), writer.lease("leader", b"me", ttl=60):
        batches = writer.watch("routes", poll=RARELY)
        next(batches)
        raw.execute("DELETE FROM mesh_state")
        with pytest.raises(ConflictError, match="'leader' was lost"):
            next(batches)


def test_watch_outlives_a_lease_that_was_released(writer):
    with writer.lease("leader", b"me", ttl=60):
        batches = writer.watch("runtime_config", poll=0.02)
        next(batches)
    writer.runtime_config.put("key", 1)
    with closing(batches):
        assert [change.key for change in next(batches).changes] == ["key"]


def test_watch_ignores_an_abandoned_lease_of_a_closed_storage(url):
    with opened(url) as crashed:
        lease = crashed.lease("leader", b"me", ttl=0.1).__enter__()
    assert eventually(lambda: not lease.held)
    with opened(url) as storage:
        assert next(storage.watch("routes")).changes == []


@pytest.mark.one_server
@without_pooler
def test_watches_of_a_locked_table_can_stop_and_do_not_prevent_an_election(open_storage, url, raw):
    stop = threading.Event()
    blocked = (
        "SELECT count(*) >= 3 FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'relation'"
    )
    with (
        open_storage(url, pool_size=1, lock_timeout=600) as storage,
        ThreadPoolExecutor(8) as threads,
        psycopg.connect(url) as blocker,
    ):
        blocker.execute("LOCK TABLE nodes")
        watches = [threads.submit(list, storage.watch("nodes", stop=stop)) for _ in range(8)]
        try:
            assert eventually(lambda: raw.execute(blocked).fetchone()[0])
            with storage.lease("leader", b"me", ttl=60, wait=SOON) as lease:
                assert lease.held
        finally:
            stop.set()
        assert [watch.result(SOON) for watch in watches] == [[]] * 8


def test_stopped_leader_ends_a_loop_that_restarts_its_watch(writer):
    stop = threading.Event()

    def work(_lease):
        for _ in range(100):
            with suppress(MeshStorageError):
                for _ in writer.watch("nodes"):
                    stop.set()
        pytest.fail("the loop was not ended")

    writer.lead("leader", b"me", work, ttl=60, stop=stop)
    assert writer.state.find("leader") is None
