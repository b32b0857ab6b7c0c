"""A committed send wakes the receivers of another storage, whose polls are too rare to help here."""

import queue
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial

import psycopg
import pytest

from mesh_storage import ClosedError, MeshStorage, Settings, UnavailableError, send_statement
from tests.support import notifications
from tests.support.both_apis import without_pooler
from tests.support.helpers import at_once, logged, message, opened
from tests.support.notifications import LISTENERS, RARELY, SOON, find_listener, has_thread, wait_until_asleep
from tests.support.pgbouncer import pgbouncer
from tests.support.processes import eventually, frozen, holds_in_a_child

url = notifications.url


@pytest.fixture
def sender(open_storage, url):
    with open_storage(url) as storage:
        yield storage


@contextmanager
def consuming(storage, method="consume", **options):
    """Yield a function that returns the id of the next message that a consumer has handled."""
    received = queue.Queue()
    stop = threading.Event()

    def handle(_, claimed):
        for delivery in claimed if isinstance(claimed, list) else [claimed]:
            received.put(delivery.message.id)

    with ThreadPoolExecutor() as threads:
        running = threads.submit(getattr(storage, method), "b", handle, stop=stop, **{"poll": RARELY} | options)
        try:
            yield lambda: received.get(timeout=SOON)
        finally:
            stop.set()
        running.result()


def assert_wakes(sender, receive, numbers=range(10)):
    for number in numbers:
        sent = sender.messages.send(message(number))
        assert receive() == sent.id


@pytest.fixture
def overheard(url):
    with overhearing(url) as overheard:
        yield overheard


@contextmanager
def overhearing(url):
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute("; ".join(f"LISTEN mesh_storage_{number}" for number in range(256)))
        yield lambda count: [*connection.notifies(timeout=SOON, stop_after=count)]


@without_pooler
@pytest.mark.parametrize("method", ["consume", "consume_batches"])
@pytest.mark.parametrize("concurrency", [1, 4])
def test_send_wakes_a_consumer(open_storage, url, sender, method, concurrency):
    with open_storage(url) as storage, consuming(storage, method, concurrency=concurrency) as receive:
        assert_wakes(sender, receive)


@without_pooler
@pytest.mark.parametrize("method", ["claim", "subscribe"])
def test_send_wakes_a_long_poll(open_storage, url, sender, raw, monkeypatch, method):
    for api in ("aio", "sync"):
        monkeypatch.setattr(f"mesh_storage.{api}._features.queue.poll_schedule.INTERVAL_S", RARELY)
    received = queue.Queue()

    def poll():
        claims = iter(lambda: storage.messages.claim("b", wait=RARELY)[0], None)
        with suppress(ClosedError, IndexError):
            for delivery in storage.messages.subscribe("b") if method == "subscribe" else claims:
                received.put(delivery.message.id)

    with ThreadPoolExecutor() as threads, open_storage(url) as storage:
        polling = threads.submit(poll)
        find_listener(raw)
        assert_wakes(sender, lambda: received.get(timeout=SOON))
        storage.end_long_polls()
        sender.messages.send(message("last"))  # The shared query ends at its next poll.
        polling.result()


SENDS = {
    "direct": lambda storage: storage.messages.send(message(1), key="ordered"),
    "many": lambda storage: storage.messages.send_many([message(1)]),
    "receivers": lambda storage: storage.messages.send(message(1), receivers=["b"]),
    "unit of work": lambda storage: storage.run(lambda uow: uow.messages.send(message(1))),
}


@pytest.mark.parametrize("send", SENDS.values(), ids=SENDS)
def test_notification_follows_the_commit_and_reveals_no_name(sender, overheard, raw, send):
    send(sender)
    (notification,) = overheard(1)
    assert re.fullmatch(r"mesh_storage_\d+", notification.channel)
    assert notification.payload == ""
    assert raw.execute("SELECT count(*) FROM mesh_deliveries").fetchone() == (1,)


@pytest.mark.one_server
def test_send_statement_in_a_unit_of_work_notifies_the_receiver(sender, overheard):
    sender.messages.send(message(0))
    sender.run(lambda uow: uow.session.execute(send_statement(message(1))))
    of_send, of_statement = overheard(2)
    assert of_statement.channel == of_send.channel


def nack(storage):
    storage.messages.send(message(1))
    (delivery,) = storage.messages.claim("b")
    return lambda: storage.messages.nack(delivery, delay=0)


def redrive(storage):
    storage.messages.send(message(1))
    storage.messages.bury(storage.messages.claim("b"), "failed")
    return lambda: storage.messages.redrive("b")


def enqueue(storage):
    storage.messages.store(message(1))
    return lambda: storage.messages.enqueue(since=0)


def block(storage):
    storage.messages.send(message(0), key="ordered")
    storage.messages.send(message(1), key="ordered")
    return storage.messages.claim("b")


def ack_predecessor(storage):
    return partial(storage.messages.ack, block(storage))


def cancel_predecessor(storage):
    (delivery,) = block(storage)
    return lambda: storage.messages.cancel("b", [delivery.message.id], held=True)


@pytest.mark.one_server
@pytest.mark.parametrize("prepare", [nack, redrive, enqueue, ack_predecessor, cancel_predecessor])
def test_commit_that_makes_a_message_due_wakes_a_consumer(url, sender, raw, prepare):
    make_due = prepare(sender)
    with opened(url) as storage, consuming(storage) as receive:
        wait_until_asleep(raw)
        make_due()
        assert receive() == message(1).id


@pytest.mark.one_server
@without_pooler
@pytest.mark.parametrize("settle", [lambda messages: messages.ack, lambda messages: partial(messages.nack, delay=0)])
def test_concurrent_settlements_notify_every_receiver(sender, url, settle):
    names = "abcdefghijklmnop"
    for name in names:
        for number in range(2):
            sender.messages.send(message(f"{name}{number}", name), key="ordered")
    deliveries = iter(sender.messages.claim([*names], limit=16))
    with overhearing(url) as overheard:
        at_once(16, lambda: settle(sender.messages)(next(deliveries)))
        assert len({notification.channel for notification in overheard(16)}) == 16


def test_concurrent_sends_notify_every_receiver(sender, overheard):
    names = iter("abcdefghijklmnop")
    at_once(16, lambda: sender.messages.send(message(name := next(names), name)))
    assert len({notification.channel for notification in overheard(16)}) == 16


def test_writes_that_concern_no_reader_do_not_notify(sender, caplog):
    sender.messages.send_many([message(1), message(2)])
    sender.messages.send(message(3), key="ordered")
    caplog.set_level("DEBUG", "mesh_storage.sql")
    first, *others = sender.messages.claim("b", limit=3)
    sender.messages.extend(first, 60)
    sender.messages.nack(first, delay=60)
    sender.messages.ack(others)
    sender.messages.store(message(4))
    sender.consensus_log.append(1, 1, {})
    assert caplog.records
    assert [record.getMessage() for record in caplog.records if "notify" in record.getMessage().lower()] == []


@pytest.mark.one_server
def test_frequent_heartbeats_share_their_notifications(sender, caplog):
    caplog.set_level("DEBUG", "mesh_storage.sql")
    started = time.monotonic()
    for _ in range(100):
        sender.node_states.put("a", {})
    announced = sum("NOTIFY" in record.getMessage() for record in caplog.records)
    assert 40 <= announced <= 42 + 20 * (time.monotonic() - started)


def test_delayed_and_rolled_back_sends_do_not_notify(sender, overheard):
    sender.messages.send(message(0))
    expected = overheard(1)[0].channel
    sender.messages.send(message(1, "c"), delay=RARELY)
    with sender.begin() as uow:
        uow.messages.send(message(2, "d"))
        uow.rollback()
    sender.messages.send(message(3))
    assert [notification.channel for notification in overheard(1)] == [expected]


@without_pooler
def test_killed_listener_reconnects_without_a_warning(open_storage, url, sender, raw, caplog):
    with open_storage(url) as storage, consuming(storage) as receive:
        for start in (0, 3, 6):
            raw.execute("SELECT pg_terminate_backend(%s::integer, 20000)", [find_listener(raw)])
            assert_wakes(sender, receive, range(start, start + 3))
    assert logged(caplog, "notify") == []


@pytest.mark.one_server
@without_pooler
def test_unresponsive_connection_delays_neither_commits_nor_close(open_storage, url, raw, monkeypatch):
    monkeypatch.setattr("mesh_storage._postgres.blocking.engine._NOTIFY_TIMEOUT_S", 600)
    with open_storage(url, pool_size=1) as storage, consuming(storage), frozen(find_listener(raw)):
        for number in range(5):
            storage.messages.send(message(number))
        assert storage.messages.count() == 5
        storage.close()
    assert eventually(lambda: not has_thread())


@pytest.mark.one_server
def test_lasting_failure_is_logged_once_and_polling_continues(url, caplog, monkeypatch):
    def refuse(_server):
        raise UnavailableError

    monkeypatch.setattr("mesh_storage.sync._direct.executor.connect_for_notifications", refuse)
    with opened(url) as storage, consuming(storage, poll=0.02) as receive:
        assert_wakes(storage, receive, [0])
        assert eventually(lambda: logged(caplog, "notify"))
        assert_wakes(storage, receive, range(1, 10))
    assert len(logged(caplog, "notify")) == 1


@pytest.mark.one_server
@pytest.mark.parametrize("failure", [b"SELECT 1 / 0", b"SELECT pg_terminate_backend(pg_backend_pid())"])
@pytest.mark.parametrize("form", ["direct", "unit of work", "many"])
@without_pooler
def test_failed_notification_does_not_fail_the_commit(sender, raw, monkeypatch, failure, form):
    for api in ("aio", "sync"):
        monkeypatch.setattr(f"mesh_storage.{api}._postgres.transaction.build_notification", lambda *_: failure)
    SENDS[form](sender)
    sender.state.put("key", b"value", if_version=0)
    assert raw.execute("SELECT (SELECT count(*) FROM mesh_deliveries), count(*) FROM mesh_state").fetchone() == (1, 1)


@without_pooler
def test_reader_behind_a_transaction_pooler_polls_without_a_warning(open_storage, url, caplog):
    assert eventually(lambda: not has_thread())
    with pgbouncer(url, sessions=3) as pooled, open_storage(pooled, transaction_pooling=True) as storage:
        with consuming(storage, poll=0.02) as receive:
            assert_wakes(storage, receive)
            assert not has_thread()
        assert storage.messages.claim("c", wait=0.2) == []
    assert logged(caplog, "notify") == []


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_parent_and_child_both_listen_after_a_fork(url, raw):
    def works(numbers):
        with consuming(storage) as receive:
            assert_wakes(storage, receive, numbers)
        storage.close()
        return True

    with opened(url) as storage, storage.mirror("state", poll=RARELY):
        listener = find_listener(raw)
        assert holds_in_a_child(lambda: works(range(5)))
        assert (listener,) in raw.execute(f"SELECT pid {LISTENERS}").fetchall()
        assert works(range(5, 10))


def test_lazy_storage_listens_with_the_providers_password(url, raw):
    calls = []

    def provide(*_):
        calls.append(1)
        return raw.info.password or "unused"

    settings = Settings(url=url, pool_size=1, password_provider=provide)
    with MeshStorage.open(settings=settings, lazy=True) as storage, consuming(storage):
        listener = find_listener(raw)
        storage.messages.count()
        before = len(calls)
        raw.execute("SELECT pg_terminate_backend(%s::integer, 20000)", [listener])
        find_listener(raw)
        assert len(calls) == before + 1


def test_writer_needs_no_thread_or_further_connection(open_storage, url, raw):
    assert eventually(lambda: not has_thread())
    with open_storage(url, pool_size=1, application_name="writer") as storage:
        storage.messages.send(message(1))
        storage.run(lambda uow: uow.state.put("key", b"value"))
        with storage.lease("free", b"me", ttl=60):
            assert not has_thread()
        sessions = "SELECT count(*) <= 1 FROM pg_stat_activity WHERE application_name = 'writer'"
        assert eventually(lambda: raw.execute(sessions).fetchone() == (True,))


def test_thread_ends_with_the_last_reader_and_keeps_its_connection(url, raw):
    assert eventually(lambda: not has_thread())
    with opened(url) as storage:
        listeners = set()
        for start in (0, 10):
            with consuming(storage) as receive:
                listeners.add(find_listener(raw))
                assert_wakes(storage, receive, range(start, start + 3))
            assert eventually(lambda: not has_thread())
        storage.messages.claim("c", wait=0.05)
        assert eventually(lambda: not has_thread())
    assert len(listeners) == 1
    assert eventually(lambda: not raw.execute("SELECT FROM pg_stat_activity WHERE pid = %s", [*listeners]).rowcount)


def test_notify_false_adds_no_thread_or_connection(url, raw):
    assert eventually(lambda: not has_thread())
    settings = {"notify": False, "pool_size": 1, "application_name": "default"}
    with opened(url, **settings) as storage, consuming(storage, poll=0.02) as receive:
        assert_wakes(storage, receive)
        assert not has_thread()
        sessions = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'default'"
        assert raw.execute(sessions).fetchone() == (1,)


@pytest.mark.one_server
def test_listener_gives_its_connection_to_a_refused_caller(url, service, raw, caplog):
    with opened(service.url(url), pool_size=2) as storage, consuming(storage):
        wait_until_asleep(raw)
        raw.execute(f'ALTER DATABASE "{raw.info.dbname}" CONNECTION LIMIT 3')  # One is the test's own.
        with storage.begin() as first, storage.begin() as second:
            first.messages.send(message(1))
            second.messages.send(message(2))
        assert storage.messages.count() == 2
    assert len(logged(caplog, "notify")) == 1


@without_pooler
@pytest.mark.timing
@pytest.mark.parametrize("concurrency", [1, 4])
def test_consumer_is_idle_again_after_a_notification(open_storage, url, sender, caplog, concurrency):
    def is_quiet():
        caplog.clear()
        time.sleep(0.3)
        return not caplog.records

    caplog.set_level("DEBUG", "mesh_storage.sql")
    with open_storage(url) as storage, consuming(storage, concurrency=concurrency) as receive:
        assert_wakes(sender, receive)
        assert any(record.name == "mesh_storage.sql" for record in caplog.records)
        assert eventually(is_quiet, 5)
