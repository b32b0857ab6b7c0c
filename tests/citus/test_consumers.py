"""Claims and consumers for several receivers keep serving the healthy workers while another worker has failed."""

import queue
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest

from mesh_storage._features.kv.timing import UPTIME_PREFIX
from mesh_storage.errors import UnavailableError
from tests.citus.cluster import message, sql, unique
from tests.support.both_apis import opener
from tests.support.helpers import listening
from tests.support.processes import eventually

PROMPT_S = 12
"""Well below the default lease, statement timeout and Citus connection timeout, which would each end a wait too."""


@pytest.fixture(params=["sync", "asyncio"])
def storage(request, cluster):
    with opener(request.param) as open_url, open_url(cluster.url(username=cluster.service)) as opened:
        yield opened


@pytest.fixture
def receivers(cluster):
    return [cluster.receiver_on(worker) for worker in cluster.workers[:2]]


@pytest.fixture(params=["outage", "frozen"])
def failure(request, cluster):
    """Return a block during which the second worker does not respond."""
    return getattr(cluster, request.param)(cluster.workers[1])


@contextmanager
def consuming(consume, receivers, handle, **options):
    stop = threading.Event()
    with ThreadPoolExecutor(1) as executor:
        running = executor.submit(consume, receivers, handle, stop=stop, poll=0.05, **options)
        try:
            yield
        finally:
            stop.set()
            running.result(PROMPT_S)


@pytest.mark.parametrize("is_direct", [True, False])
def test_claim_skips_the_receivers_of_a_failed_worker(storage, receivers, failure, is_direct, monkeypatch):
    if not is_direct:
        # If the healthy worker's probe is late too, no worker is skipped. Only a direct call is retried after that.
        for api in ("aio", "sync"):
            monkeypatch.setattr(f"mesh_storage.{api}._features.citus.worker_monitor._PATIENCE_S", PROMPT_S / 3)
    assert storage.messages.claim(receivers) == []
    storage.messages.send_many(map(message, receivers))
    with failure:
        if is_direct:
            claimed = storage.with_options(timeout=PROMPT_S).messages.claim(receivers, limit=9)
        else:
            with storage.begin(timeout=PROMPT_S) as uow:
                claimed = uow.messages.claim(receivers, limit=9)
    assert [delivery.receiver for delivery in claimed] == receivers[:1]
    assert [delivery.receiver for delivery in storage.messages.claim(receivers, wait=PROMPT_S)] == receivers[1:]


def test_claim_raises_if_all_of_its_workers_have_failed(cluster, storage, receivers):
    with cluster.outage(cluster.workers[0]), cluster.outage(cluster.workers[1]), pytest.raises(UnavailableError):
        storage.messages.claim(receivers)


@pytest.mark.parametrize(
    ("method", "options"),
    [("consume", {}), ("consume", {"batch": 9}), ("consume", {"concurrency": 3}), ("consume_batches", {})],
)
def test_consumer_survives_a_worker_that_fails_during_a_handler(storage, receivers, failure, method, options):
    healthy, failing = receivers
    handled = queue.Queue()
    has_failed = threading.Event()

    def handle(_uow, claimed):
        for delivery in claimed if isinstance(claimed, list) else [claimed]:
            handled.put((delivery.receiver, delivery.attempts))
        assert has_failed.wait(PROMPT_S)

    storage.messages.send(message(failing))
    with consuming(getattr(storage, method), receivers, handle, **options):
        assert handled.get(timeout=PROMPT_S) == (failing, 1)
        with failure:
            has_failed.set()
            for _ in range(3):
                storage.messages.send(message(healthy))
                assert handled.get(timeout=PROMPT_S) == (healthy, 1)
        storage.messages.send(message(failing))
        assert handled.get(timeout=PROMPT_S) == (failing, 1)
    assert storage.messages.deliveries(healthy).items == []


def test_interrupted_delivery_is_requeued_without_losing_an_attempt(cluster, storage, receivers):
    handled = queue.Queue()
    outages = [cluster.outage(cluster.workers[1])]

    def handle(_uow, delivery):
        if outages:
            stack.enter_context(outages.pop())
        handled.put(delivery.receiver)

    storage.messages.send(message(receivers[1]))
    with ExitStack() as stack, consuming(storage.consume, receivers, handle, max_attempts=1):
        assert handled.get(timeout=PROMPT_S) == receivers[1]
        storage.messages.send(message(receivers[0]))
        assert handled.get(timeout=PROMPT_S) == receivers[0]
        stack.close()
        assert handled.get(timeout=PROMPT_S) == receivers[1]


def test_leases_on_a_healthy_worker_are_renewed(cluster, storage, receivers, failure):
    started = threading.Barrier(3)
    finish = threading.Event()

    def handle(_uow, _delivery):
        if not finish.is_set():
            started.wait(PROMPT_S)
            finish.wait(2 * PROMPT_S)

    def read_lease():
        return sql(cluster.url(), "SELECT token, available_at FROM mesh_deliveries WHERE receiver = %s", receivers[0])[
            0
        ]

    storage.messages.send_many(map(message, receivers))
    with consuming(storage.consume, receivers, handle, concurrency=2, lease=9):
        started.wait(PROMPT_S)
        with failure:
            token, end = read_lease()
            for _ in range(PROMPT_S * 10):
                if (renewed := read_lease())[1] > end:
                    break
                finish.wait(0.1)
        finish.set()
    assert renewed[0] == token
    assert renewed[1] > end


def test_batches_do_not_span_workers(storage, receivers):
    batches = queue.Queue()
    storage.messages.send_many(map(message, receivers * 3))
    with consuming(storage.consume_batches, receivers, lambda _uow, batch: batches.put(batch)):
        found = [[delivery.receiver for delivery in batches.get(timeout=PROMPT_S)] for _ in receivers]
    assert sorted(found) == [[receiver] * 3 for receiver in sorted(receivers)]


@pytest.mark.parametrize("worker", [0, 1])
def test_outage_of_one_worker_restarts_the_grace_period_of_a_task(cluster, storage, worker):
    name = unique()
    storage.node_states.put_many({unique(): {} for _ in range(100)})
    stop = threading.Event()
    with ThreadPoolExecutor(1) as executor:
        running = executor.submit(storage.every, name, 3600, lambda _: None, grace=2, stop=stop)
        try:
            assert eventually(lambda: storage.state.find(UPTIME_PREFIX + name))
            with cluster.outage(cluster.workers[worker]):
                assert eventually(lambda: not storage.state.find(UPTIME_PREFIX + name))
            assert eventually(lambda: storage.state.find(UPTIME_PREFIX + name))
        finally:
            stop.set()
    running.result()


def test_long_polls_share_their_query_under_a_listener(storage, receivers):
    checkouts = []
    storage.messages.send(message(receivers[1]), delay=2)
    with listening("checkout", lambda *_: checkouts.append(1)):
        assert storage.messages.claim(receivers[1], wait=60)
    assert len(checkouts) < 7  # The call's own polls would add ten.


@pytest.fixture(params=["with functions", "without functions"])
def either_polling(request, cluster):
    """Run the test with and without the privilege to poll on the workers."""
    if request.param == "without functions":
        sql(cluster.url(), "REVOKE EXECUTE ON FUNCTION mesh_worker_poll FROM PUBLIC")
    yield
    sql(cluster.url(), "GRANT EXECUTE ON FUNCTION mesh_worker_poll TO PUBLIC")


@pytest.mark.usefixtures("either_polling")
def test_idle_consumer_finds_new_deliveries_on_each_worker(storage, receivers, monkeypatch):
    for api in ("aio", "sync"):  # A periodic claim would find the deliveries even if the polls missed them.
        monkeypatch.setattr(f"mesh_storage.{api}._features.queue.consumer._MAX_IDLE_S", 3600)
    handled = queue.Queue()
    with consuming(storage.consume, receivers, lambda _, delivery: handled.put(delivery.receiver)):
        for receiver in receivers:
            storage.messages.send(message(receiver), delay=0.5)
            assert handled.get(timeout=PROMPT_S) == receiver


@pytest.mark.usefixtures("either_polling")
def test_long_poll_wakes_when_a_delayed_delivery_is_due(storage, receivers):
    storage.messages.send(message(receivers[0]), delay=0.5)
    assert storage.messages.claim(receivers[0], wait=300)  # The wait exceeds the test's timeout.
