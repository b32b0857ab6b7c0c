"""`lead` and `wait_lost`, in both APIs and behind PgBouncer."""

import asyncio
import multiprocessing
import queue
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext, suppress
from contextvars import copy_context

import pytest
from sqlalchemy import text

from mesh_storage import (
    ClosedError,
    ConfigurationError,
    ConflictError,
    InvalidInputError,
    MeshStorage,
    MeshStorageError,
    SchemaMismatchError,
    SerializationError,
    UnavailableError,
)
from mesh_storage._features.kv.timing import HELD_LEASES, get_held_leases
from mesh_storage.aio import AsyncMeshStorage
from tests.support import both_apis, reusable_database
from tests.support.both_apis import unwrapped, without_pooler
from tests.support.helpers import executed, logged, refused, trigger
from tests.support.processes import eventually, holds_in_a_child
from tests.support.tcp_proxy import relayed

# Shared fixtures
mesh_storage_url = reusable_database.mesh_storage_url
storage = both_apis.storage

HOUR = 3600
PATIENCE_S = 30


@contextmanager
def leading(storage, work, ttl=HOUR):
    """Run `lead` in a thread, and yield its future and its stop event."""
    stop = threading.Event()
    with ThreadPoolExecutor(1) as threads:
        try:
            yield threads.submit(storage.lead, "leader", b"a", work, ttl=ttl, stop=stop), stop
        finally:
            stop.set()


class Terms(queue.Queue):
    """A `work` that reports each lease, and then waits until it is lost."""

    def __call__(self, lease):
        self.put(lease)
        lease.wait_lost()

    def take(self):
        return self.get(timeout=PATIENCE_S)


def depose(raw):
    raw.execute("DELETE FROM mesh_state WHERE key = 'leader'")


def read_holder(raw):
    row = raw.execute("SELECT value FROM mesh_state WHERE key = 'leader'").fetchone()
    return row and row[0]


def write(storage, lease, value):
    with storage.begin(lease=unwrapped(lease)) as uow:
        uow.state.put("written", value)


def test_wait_lost_returns_false_at_the_timeout_and_true_after_release(storage):
    with ThreadPoolExecutor(1) as threads:
        with storage.lease("leader", b"a", ttl=HOUR) as lease:
            waiting = threads.submit(lease.wait_lost)
            with executed() as statements:
                assert lease.wait_lost(0) is False
                assert lease.wait_lost(timeout=0.06) is False
            assert statements == []
            assert not waiting.done()
        assert waiting.result(PATIENCE_S) is True
    assert lease.wait_lost(0) is True


@pytest.mark.usefixtures("frequent_renewals")
def test_wait_lost_returns_true_when_the_lease_is_taken(storage, raw):
    with storage.lease("leader", b"a", ttl=HOUR) as lease:
        depose(raw)
        assert lease.wait_lost(PATIENCE_S)
        assert not lease.held


@pytest.mark.timing
def test_wait_lost_returns_true_when_renewals_are_blocked_and_the_loss_is_logged_once(storage, raw, caplog):
    with storage.lease("leader", b"a", ttl=1.5) as lease, raw.transaction():
        raw.execute("LOCK mesh_state")
        assert lease.wait_lost(PATIENCE_S)
    assert [record["reason"] for record in logged(caplog, "lease") if "reason" in record] == ["expired"]


def test_wait_lost_returns_true_when_the_storage_is_closed(storage):
    with storage.lease("leader", b"a", ttl=HOUR) as lease:
        storage.close()
        assert lease.wait_lost(PATIENCE_S)


def test_wait_lost_rejects_an_invalid_timeout_and_a_lease_that_was_never_acquired(mesh_storage):
    lease = mesh_storage.lease("leader", b"a", ttl=HOUR)
    with pytest.raises(MeshStorageError, match="not acquired yet"):
        lease.wait_lost()
    with lease:
        for timeout in (-1, "1", float("nan")):
            with refused("timeout"):
                lease.wait_lost(timeout)


def test_lead_releases_the_lease_and_returns_when_work_returns(storage, raw):
    seen = []

    def work(lease):
        write(storage, lease, b"1")
        seen.append((lease.held, read_holder(raw), [term.token for term in get_held_leases()] == [lease.token]))

    assert storage.lead("leader", b"a", work, ttl=HOUR) is None
    assert seen == [(True, b"a", True)]
    assert read_holder(raw) is None
    assert get_held_leases() == ()


def test_lead_calls_work_only_after_the_other_holder_has_left(storage):
    terms = Terms()
    with ThreadPoolExecutor(1) as threads:
        with storage.lease("leader", b"other", ttl=HOUR) as other, executed() as statements:
            result = threads.submit(storage.lead, "leader", b"a", terms.put, ttl=HOUR)
            assert eventually(lambda: statements)
            assert terms.empty()
        result.result(PATIENCE_S)
    assert terms.take().token > other.token


@pytest.mark.usefixtures("frequent_renewals")
def test_lead_campaigns_again_after_a_loss_with_a_new_lease(storage, raw):
    terms = Terms()
    with leading(storage, terms) as (result, _):
        first = terms.take()
        depose(raw)
        second = terms.take()
        assert (first.held, second.held) == (False, True)
        with pytest.raises(ConflictError):
            write(storage, first, b"late")
        write(storage, second, b"in time")
    result.result()


@pytest.mark.parametrize("is_caught", [False, True])
def test_lead_campaigns_again_if_a_fenced_commit_meets_the_loss_before_a_renewal(storage, raw, is_caught):
    tokens = []

    def work(lease):
        tokens.append(lease.token)
        if len(tokens) == 1:
            depose(raw)
        with suppress(*[ConflictError] * is_caught):
            write(storage, lease, b"%d" % len(tokens))

    storage.lead("leader", b"a", work, ttl=HOUR)
    assert len(tokens) == 2
    assert storage.state.get("written").value == b"2"


@pytest.mark.parametrize(
    ("error", "is_lost", "propagates"),
    [
        (UnavailableError("x"), True, False),
        (SerializationError("x"), True, False),
        (
            ExceptionGroup("tasks", [ConflictError("x"), ExceptionGroup("inner", [SerializationError("x")])]),
            True,
            False,
        ),
        (ExceptionGroup("tasks", [ConflictError("x"), KeyError("x")]), True, True),
        (KeyError("x"), True, True),
        (KeyError("x"), False, True),
        (ConflictError("x"), False, False),
        (ConfigurationError("x"), True, True),
        (SchemaMismatchError("x"), False, True),
        (ExceptionGroup("tasks", [ConflictError("x"), ConfigurationError("x")]), False, True),
        (ClosedError("another storage"), False, True),
        (ExceptionGroup("tasks", [ConflictError("x")]), False, False),
    ],
)
def test_lead_calls_work_again_only_after_a_storage_error_that_can_pass(storage, raw, error, is_lost, propagates):
    calls = []

    def work(lease):
        calls.append(lease)
        if len(calls) == 1:
            if is_lost:
                depose(raw)
            raise error

    with pytest.raises(type(error)) if propagates else nullcontext():
        storage.lead("leader", b"a", work, ttl=HOUR)
    assert len(calls) == (1 if propagates else 2)
    assert read_holder(raw) is None


@pytest.mark.parametrize("create_event", [threading.Event, asyncio.Event, multiprocessing.Event])
def test_lead_does_not_campaign_if_stop_is_already_set(storage, create_event):
    stop = create_event()
    stop.set()
    with executed() as statements:
        storage.lead("leader", b"a", lambda _: pytest.fail("work was called"), ttl=HOUR, stop=stop)
    assert statements == []


@pytest.mark.parametrize("ending", ["stop", "close"])
def test_lead_returns_when_ended_during_the_campaign(storage, raw, ending):
    storage.state.put("leader", b"other", ttl=HOUR)
    terms = Terms()
    with executed() as statements, leading(storage, terms) as (result, stop):
        assert eventually(lambda: statements)
        stop.set() if ending == "stop" else storage.close()
        result.result(PATIENCE_S)
    assert terms.empty()
    assert read_holder(raw) == b"other"


def test_lead_returns_when_the_storage_is_closed_during_work(storage):
    terms = Terms()

    def work(lease):
        terms(lease)
        storage.state.put("written", b"too late")

    with leading(storage, work) as (result, _):
        terms.take()
        storage.close()
        result.result(PATIENCE_S)
    with pytest.raises(ClosedError):
        storage.lead("leader", b"a", terms, ttl=HOUR)


@pytest.mark.usefixtures("frequent_renewals")
def test_stop_tells_work_to_return_but_keeps_the_lease_until_it_has(storage, raw):
    terms = Terms()
    may_return = threading.Event()

    def work(lease):
        terms(lease)
        terms.put([term.is_stopping for term in get_held_leases()])
        may_return.wait(PATIENCE_S)
        write(storage, lease, b"last")

    with leading(storage, work) as (result, stop):
        lease = terms.take()
        stop.set()
        assert terms.take() == [True]
        stop.clear()
        assert not lease.held
        expiry = storage.state.get("leader").expires_at
        assert eventually(lambda: storage.state.get("leader").expires_at > expiry)
        assert not result.done()
        may_return.set()
        result.result(PATIENCE_S)
    assert storage.state.get("written").value == b"last"
    assert read_holder(raw) is None


@without_pooler
@pytest.mark.timing
def test_lead_survives_outages_during_the_campaign_and_the_work(open_storage, mesh_storage_url, tmp_path_factory):
    terms = Terms()
    with relayed(mesh_storage_url, tmp_path_factory.mktemp("r")) as relay, open_storage(relay.url) as storage:

        def work(lease):
            terms(lease)
            with suppress(ConflictError):
                write(storage, lease, b"")

        relay.stop()
        with leading(storage, work, ttl=1.5) as (result, _):
            with pytest.raises(TimeoutError):
                result.result(0.4)
            relay.start()
            first = terms.take()
            relay.stop()
            assert first.wait_lost(PATIENCE_S)
            relay.start()
            assert terms.take().token > first.token
        result.result()


@without_pooler
@pytest.mark.timing
def test_lead_stops_during_an_outage(open_storage, mesh_storage_url, tmp_path_factory):
    with relayed(mesh_storage_url, tmp_path_factory.mktemp("r")) as relay, open_storage(relay.url) as storage:
        relay.stop()
        with leading(storage, Terms()) as (result, stop):
            with pytest.raises(TimeoutError):
                result.result(0.3)
            stop.set()
            result.result(PATIENCE_S)


def test_lead_raises_an_error_that_no_retry_of_the_campaign_can_fix(storage, raw):
    definition = "TRIGGER refuse BEFORE INSERT ON mesh_state"
    with trigger(raw, "RAISE insufficient_privilege;", definition), pytest.raises(MeshStorageError):
        storage.lead("leader", b"a", Terms(), ttl=HOUR)


async def coroutine_work(lease):
    pass


def generator_work(_lease):
    yield


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("name", ""),
        ("holder", "text"),
        ("ttl", 0),
        ("stop", True),
        ("work", None),
        ("work", lambda: None),
        ("work", generator_work),
        ("work", coroutine_work),
        ("work", lambda lease: coroutine_work(lease)),  # noqa: PLW0108 - the lambda hides the coroutine function
    ],
)
def test_lead_rejects_an_invalid_argument(mesh_storage, raw, field, value):
    with refused(field):
        mesh_storage.lead(**{"name": "leader", "holder": b"a", "work": print, "ttl": HOUR, field: value})
    assert read_holder(raw) is None


def run_async(url, scenario):
    async def main():
        async with asyncio.timeout(2 * PATIENCE_S), AsyncMeshStorage.open(url) as storage:
            await scenario(storage)

    asyncio.run(main())


@pytest.mark.parametrize("is_lost", [False, True])
def test_async_lead_rejects_a_plain_function(mesh_storage_url, raw, is_lost):
    async def scenario(storage):
        with refused("work"):
            await storage.lead("leader", b"a", lambda _: depose(raw) if is_lost else None, ttl=HOUR)

    run_async(mesh_storage_url, scenario)


class SlowToEnd:
    """An async `work` that reports its steps, and whose cleanup after a cancellation waits for `may_end`."""

    def __init__(self, *, swallows):
        self.steps = asyncio.Queue()
        self.may_end = asyncio.Event()
        self._swallows = swallows

    async def __call__(self, _lease):
        self.steps.put_nowait("began")
        try:
            await asyncio.Future()
        except asyncio.CancelledError:
            self.steps.put_nowait("cancelled")
            await self.may_end.wait()
            self.steps.put_nowait("ended")
            if not self._swallows:
                raise


@pytest.mark.parametrize("swallows", [False, True])
@pytest.mark.parametrize("reason", ["loss", "stop", "cancellation"])
@pytest.mark.usefixtures("frequent_renewals")
def test_async_lead_cancels_work_once_and_waits_for_its_end(mesh_storage_url, raw, reason, swallows):
    async def scenario(storage):
        work = SlowToEnd(swallows=swallows)
        stop = asyncio.Event()
        task = asyncio.create_task(storage.lead("leader", b"a", work, ttl=HOUR, stop=stop))
        assert await work.steps.get() == "began"
        {"loss": lambda: depose(raw), "stop": stop.set, "cancellation": task.cancel}[reason]()
        assert await work.steps.get() == "cancelled"
        await asyncio.wait([task], timeout=0.15)
        assert not task.done()
        assert read_holder(raw) == (None if reason == "loss" else b"a")
        work.may_end.set()
        assert await work.steps.get() == "ended"
        if reason == "loss":
            assert await work.steps.get() == "began"
            stop.set()
        await asyncio.wait([task])
        assert task.cancelled() if reason == "cancellation" else task.result() is None
        assert read_holder(raw) is None

    run_async(mesh_storage_url, scenario)


@pytest.mark.parametrize("reasons", [("loss", "stop"), ("stop", "cancellation"), ("cancellation", "cancellation")])
@pytest.mark.usefixtures("frequent_renewals")
def test_async_lead_cancels_work_again_for_a_further_reason(mesh_storage_url, raw, reasons):
    async def scenario(storage):
        work = SlowToEnd(swallows=True)
        stop = asyncio.Event()
        task = asyncio.create_task(storage.lead("leader", b"a", work, ttl=HOUR, stop=stop))
        for reason in reasons:
            await work.steps.get()
            {"loss": lambda: depose(raw), "stop": stop.set, "cancellation": task.cancel}[reason]()
        await asyncio.wait([task])
        assert task.cancelled() == ("cancellation" in reasons)
        assert read_holder(raw) is None

    run_async(mesh_storage_url, scenario)


def test_async_lead_can_be_cancelled_during_the_campaign(mesh_storage_url, raw):
    async def scenario(storage):
        await storage.state.put("leader", b"other", ttl=HOUR)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(storage.lead("leader", b"a", coroutine_work, ttl=HOUR), 0.1)
        assert read_holder(raw) == b"other"

    run_async(mesh_storage_url, scenario)


@pytest.mark.parametrize("reason", ["stop", "cancellation"])
def test_async_lead_raises_an_error_from_the_cleanup_of_work(mesh_storage_url, raw, reason):
    async def scenario(storage):
        stop = asyncio.Event()

        async def work(_lease):
            try:
                stop.set() if reason == "stop" else task.cancel()
                await asyncio.Future()
            finally:
                raise KeyError

        task = asyncio.create_task(storage.lead("leader", b"a", work, ttl=HOUR, stop=stop))
        with pytest.raises(KeyError):
            await task
        assert read_holder(raw) is None

    run_async(mesh_storage_url, scenario)


def test_async_lead_does_not_mistake_a_cancellation_inside_work_for_its_own(mesh_storage_url):
    async def work(_lease):
        future = asyncio.Future()
        future.cancel()
        await future

    async def scenario(storage):
        with pytest.raises(asyncio.CancelledError):
            await storage.lead("leader", b"a", work, ttl=HOUR)

    run_async(mesh_storage_url, scenario)


def test_held_leases_are_those_of_the_enclosing_blocks(storage):
    with storage.lease("outer", b"a", ttl=HOUR) as outer:
        with storage.lease("inner", b"a", ttl=HOUR) as inner:
            assert get_held_leases() == (outer.term, inner.term)
            copied = copy_context()
        assert get_held_leases() == copied.run(get_held_leases) == (outer.term,)
    assert get_held_leases() == ()
    assert not outer.term.is_lost
    outer.term.raise_if_lost()


def test_held_leases_omit_a_lost_lease_whose_block_was_left_in_another_context(mesh_storage: MeshStorage, raw):
    lease = mesh_storage.lease("leader", b"a", ttl=HOUR)
    for _ in range(3):
        lease.__enter__()
        depose(raw)
        copy_context().run(lease.__exit__, None, None, None)
    assert get_held_leases() == ()
    assert len(HELD_LEASES.get()) == 1
    with pytest.raises(ConflictError, match="'leader' was lost"):
        lease.term.raise_if_lost()


def test_forked_child_has_not_lost_the_lease_of_its_parent(mesh_storage):
    with mesh_storage.lease("leader", b"a", ttl=HOUR) as lease:
        assert holds_in_a_child(lambda: lease.wait_lost() and not lease.term.is_lost)


@pytest.mark.usefixtures("frequent_renewals")
@pytest.mark.parametrize("wait", ["watch", "wait_lost"])
@pytest.mark.parametrize("reason", ["stop", "loss"])
def test_async_work_is_cancelled_before_its_cleanup(mesh_storage_url, raw, wait, reason):
    steps = []

    async def lead():
        stop = asyncio.Event()

        async def work(lease):
            stop.set() if reason == "stop" else raw.execute("DELETE FROM mesh_state")
            try:
                await lease.wait_lost() if wait == "wait_lost" else [_ async for _ in storage.watch("nodes")]
            except asyncio.CancelledError:
                steps.append("cancelled")
                raise
            finally:
                await asyncio.sleep(0.15)
                steps.append("cleaned up")
                stop.set()

        async with AsyncMeshStorage.open(mesh_storage_url) as storage:
            await storage.lead("leader", b"a", work, ttl=HOUR, stop=stop)

    asyncio.run(lead())
    assert steps == ["cancelled", "cleaned up"]


def test_refused_commit_ends_the_lease(storage, raw):
    with storage.lease("leader", b"a", ttl=HOUR) as lease:
        raw.execute("DELETE FROM mesh_state")
        with pytest.raises(ConflictError), storage.begin(lease=unwrapped(lease)) as uow:
            uow.state.put("plan", b"")
        assert (lease.held, lease.wait_lost(0)) == (False, True)


@pytest.mark.parametrize("commit", [lambda it: it.connection().commit(), lambda it: it.execute(text("COMMIT"))])
def test_commit_of_the_connection_cannot_bypass_the_lease(mesh_storage_url, commit):
    def work(uow):
        uow.state.put("plan", b"")
        commit(uow.session)

    with MeshStorage.open(mesh_storage_url) as storage, storage.lease("leader", b"a", ttl=HOUR) as lease:
        with pytest.raises(InvalidInputError, match="would not check the lease"):
            storage.run(work, lease=lease)
        assert storage.state.find("plan") is None
