"""`run`, and a direct call with `within`, store their work once, even if the reply to the COMMIT is lost."""

import asyncio
import threading
from contextlib import ExitStack, suppress

import psycopg
import pytest
from sqlalchemy import event, text
from sqlalchemy.exc import OperationalError, ResourceClosedError
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker

from mesh_storage import MeshStorage, MeshStorageError, Node, UnavailableError, backup, schema
from mesh_storage._postgres.transaction import states
from mesh_storage.aio import AsyncMeshStorage
from mesh_storage.models.base import new_id
from tests.support import both_apis
from tests.support.helpers import at_commit, listening, message, node
from tests.support.pgbouncer import pgbouncer
from tests.support.processes import eventually
from tests.support.tcp_proxy import CommitRelay, relayed

pytestmark = pytest.mark.one_server

PAYMENTS = """
    CREATE TABLE payments (id serial PRIMARY KEY);
    CREATE FUNCTION pay() RETURNS integer LANGUAGE sql AS 'INSERT INTO public.payments DEFAULT VALUES RETURNING id'
"""
TOKENS = "SELECT count(*) FROM mesh_commits WHERE complete_since IS NULL"
FAULTS = ["reply", "commit", "late"]


class Base(DeclarativeBase):
    pass


class Payment(Base):
    __tablename__ = "payments"

    id: Mapped[int] = mapped_column(primary_key=True)


@pytest.fixture(autouse=True)
def value(mesh_storage_url):
    """Create the payments, and yield a function that returns the value of a query."""
    with psycopg.connect(mesh_storage_url, autocommit=True) as admin:
        admin.execute(PAYMENTS)
        yield lambda query: admin.execute(query).fetchone()[0]


@pytest.fixture
def payments(value):
    return lambda: value("SELECT ARRAY(SELECT id FROM payments ORDER BY id)")


@pytest.fixture(params=both_apis.SIDES)
def network(request, mesh_storage_url, tmp_path):
    """Yield a relay, and a function that opens a storage through it."""
    api, _, pooler = request.param.partition(" behind ")
    with ExitStack() as stack:
        url = stack.enter_context(pgbouncer(mesh_storage_url, sessions=5)) if pooler else mesh_storage_url
        relay = stack.enter_context(relayed(url, tmp_path, CommitRelay))
        opens = stack.enter_context(both_apis.opener(api))
        yield relay, lambda **given: stack.enter_context(opens(relay.url, transaction_pooling=bool(pooler), **given))


@pytest.fixture
def relay(network):
    return network[0]


@pytest.fixture
def storage(network):
    return network[1](pool_size=1)


def pay(uow):
    return uow.repository(Payment).add(Payment()).id


def pay_in_session(uow):
    payment = Payment()
    uow.session.add(payment)
    uow.session.flush()
    return payment.id


def pay_in_function(uow):
    return uow.session.scalar(text("SELECT pay()"))


def pay_on_other_path(uow):
    uow.session.execute(text("SET LOCAL search_path = ''"))
    return uow.session.scalar(text("SELECT public.pay()"))


def pay_and_commit(uow):
    paid = pay(uow)
    uow.commit()
    return paid


def pay_and_commit_session(uow):
    paid = pay_in_session(uow)
    uow.session.commit()
    return paid


def raises_unknown(call):
    with pytest.raises(MeshStorageError) as raised:
        call()
    assert (raised.value.committed, raised.value.retryable) == ("unknown", False)


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize(
    "work", [pay, pay_in_session, pay_in_function, pay_on_other_path, pay_and_commit, pay_and_commit_session]
)
def test_run_returns_the_result_of_the_only_stored_attempt(storage, relay, payments, work, fault):
    relay.faults.append(fault)
    paid = storage.run(work)
    relay.release.set()
    assert fault != "late" or eventually(lambda: relay.late_replies)
    assert (payments(), paid, relay.count) == ([paid], 1 if fault == "reply" else 2, 1)


@pytest.mark.parametrize("fault", ["reply", "commit"])
@pytest.mark.parametrize("option", ["serializable", "relaxed", "lease", "commit listener"])
def test_run_stores_once_with_an_option(network, relay, payments, option, fault):
    storage = network[1]()
    with ExitStack() as stack:
        options = {"serializable": {"isolation": option}, "relaxed": {"durability": option}}.get(option, {})
        if option == "lease":
            options["lease"] = stack.enter_context(storage.lease("leader", b"", ttl=600))
        if option == "commit listener":
            stack.enter_context(listening("commit", lambda _connection: None))
        relay.faults.append(fault)
        assert [storage.run(pay_in_session, **options)] == payments()
    assert relay.count == 1


def test_objects_and_listeners_follow_a_commit_without_a_reply(network, relay):
    maker = sessionmaker()
    events = []
    for name in ("after_commit", "after_rollback"):
        event.listen(maker, name, lambda _session, name=name: events.append(name))
    storage = network[1](session_class=maker)
    outside = storage.nodes.add(node("outside"))

    def work(uow):
        outside.port += 1
        uow.nodes.update(outside)
        return uow.nodes.add(node("new"))

    events.clear()
    relay.faults.append("reply")
    new = storage.run(work, attempts=1)
    assert events == ["after_commit"]
    stored = [(row.port, row.version) for row in storage.nodes.list(order_by="name")]
    assert stored == [(8443, new.version), (8444, outside.version)]
    for entity in (new, outside):
        entity.port = 1
        storage.nodes.update(entity)
    assert storage.nodes.count(Node.port == 1) == 2


def test_run_reports_no_if_its_last_attempt_was_not_stored(storage, relay, payments):
    relay.faults.append("commit")
    with pytest.raises(UnavailableError) as raised:
        storage.run(pay, attempts=1)
    assert (raised.value.committed, payments()) == ("no", [])


@pytest.mark.parametrize("limit", [{"attempts": 3}, {"within": 0.3}], ids=str)
def test_run_reports_unknown_if_the_server_does_not_return(storage, relay, payments, limit):
    relay.faults.append("reply")
    relay.meanwhile = relay.stop
    raises_unknown(lambda: storage.run(pay, **limit))
    assert payments() == [1]


def test_question_waits_for_a_commit_that_is_under_way(storage, relay, raw, value, payments):
    at_commit(raw, "payments", "PERFORM pg_advisory_xact_lock(1)")
    value("SELECT pg_advisory_lock(1)")
    relay.faults.append("late")
    relay.release.set()
    waiting = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"

    def unlock():
        eventually(lambda: value(waiting) == 2 or payments())
        value("SELECT pg_advisory_unlock(1)")

    unlocking = threading.Thread(target=unlock)
    unlocking.start()
    paid = storage.run(pay)
    unlocking.join()
    assert payments() == [paid]


def test_work_after_a_commit_without_a_reply_is_not_retried(storage, relay, payments):
    relay.faults.append("reply")
    raises_unknown(lambda: storage.run(lambda uow: [pay_and_commit(uow), pay(uow)]))
    assert payments() == [1]


def test_commit_of_nothing_does_not_confirm_a_lease_after_the_connection_was_lost(network, relay, payments):
    storage = network[1]()
    with storage.lease("leader", b"", ttl=600) as lease:
        relay.faults.append("reply")
        raises_unknown(lambda: storage.run(lambda uow: [pay_and_commit(uow), uow.commit()], lease=lease))
    assert payments() == [1]


def test_run_returns_if_only_its_last_and_empty_commit_is_lost(network, relay, payments):
    storage = network[1]()
    with storage.lease("leader", b"", ttl=600) as lease:
        relay.faults.extend([None, "reply"])
        assert [storage.run(pay_and_commit, lease=lease)] == payments()
    assert relay.count == 1


@pytest.mark.parametrize("fault", ["reply", "commit"])
def test_connection_of_the_session_does_not_reconnect(mesh_storage_url, tmp_path, payments, fault):
    def work(uow):
        connection = uow.session.connection()
        with suppress(MeshStorageError):
            uow.commit()
        uow.rollback()
        connection.execute(text("SELECT pay()"))

    with relayed(mesh_storage_url, tmp_path, CommitRelay) as relay, MeshStorage.open(relay.url) as storage:
        relay.faults.append(fault)
        with pytest.raises(ResourceClosedError):
            storage.run(work)
    assert payments() == []


@pytest.mark.parametrize("sql", ["NOTIFY paid", "SELECT pg_notify('paid', '')"])
def test_notification_is_sent_once(storage, relay, sql):
    calls = []
    relay.faults.append("reply")
    storage.run(lambda uow: calls.append(uow.session.execute(text(sql))))
    assert (len(calls), relay.count) == (1, 1)


def test_transaction_that_turns_read_only_after_a_write_is_refused(storage, payments):
    with pytest.raises(MeshStorageError, match="after SET TRANSACTION READ ONLY") as raised:
        storage.run(lambda uow: [pay(uow), uow.session.execute(text("SET TRANSACTION READ ONLY"))])
    assert (raised.value.committed, raised.value.retryable, payments()) == ("no", False, [])


@pytest.mark.parametrize(
    "sql", ["SELECT '; commit'", "DO $$ BEGIN NULL; END; $$", "CREATE TEMP TABLE t () ON COMMIT DROP -- ; end"]
)
def test_sql_that_only_mentions_a_commit_is_retried(storage, payments, sql):
    def work(uow):
        uow.session.execute(text(sql))
        if pay(uow) == 1:
            raise UnavailableError

    storage.run(work)
    assert payments() == [2]


def test_work_that_catches_an_unknown_commit_is_not_retried(storage, relay, payments, monkeypatch):
    def work(uow):
        with suppress(MeshStorageError):
            pay_and_commit(uow)
        uow.rollback()
        raise UnavailableError

    monkeypatch.setattr(states, "RETENTION_S", -3600)
    relay.faults.append("commit")
    with pytest.raises(UnavailableError):
        storage.run(work)
    assert (payments(), storage.run(pay)) == ([], 2)


@pytest.mark.filterwarnings("ignore:transaction already deassociated")  # A plain Session warns too.
@pytest.mark.parametrize("how", ["COMMIT", "end", "SELECT 1; commit work; BEGIN", "/* now */ COMMIT -- done", None])
def test_commit_that_bypasses_the_unit_of_work_is_not_retried(mesh_storage_url, tmp_path, payments, how):
    def work(uow):
        pay(uow)
        if how is None:
            uow.session.connection().commit()
        else:
            uow.session.execute(text(how))
        raise UnavailableError

    with relayed(mesh_storage_url, tmp_path, CommitRelay) as relay, MeshStorage.open(relay.url) as storage:
        with pytest.raises(UnavailableError):
            storage.run(work)
        if how in ("COMMIT", None):
            relay.faults.append("reply")
            raises_unknown(lambda: storage.run(work))
    assert payments() == [1, 2][: 1 + relay.count]


def test_run_does_not_repeat_a_direct_call_of_its_work_whose_outcome_is_unknown(storage, relay, payments):
    relay.faults.append("reply")
    raises_unknown(lambda: storage.run(lambda _uow: storage.repository(Payment).add(Payment())))
    assert payments() == [1]


def test_work_that_swallows_a_lost_connection_is_retried(mesh_storage_url, payments):
    def work(uow):
        if (paid := pay(uow)) == 1:
            with suppress(OperationalError):
                uow.session.execute(text("SELECT pg_terminate_backend(pg_backend_pid())"))
        return paid

    with MeshStorage.open(mesh_storage_url) as storage:
        assert [storage.run(work)] == payments() == [2]


def test_only_work_that_writes_stores_a_token(storage, relay, value):
    before = value(TOKENS)
    with storage.lease("leader", b"", ttl=600) as lease:
        storage.run(lambda uow: uow.nodes.count(), lease=lease)
    storage.run(lambda uow: uow.session.scalar(text("SELECT 1")))
    storage.run(lambda uow: [pay(uow), uow.rollback()])
    relay.faults.append("reply")
    assert storage.run(lambda uow: uow.session.scalar(text("SELECT 1")), read_only=True) == 1
    with storage.begin() as uow:
        pay(uow)
    assert (value(TOKENS), relay.count) == (before, 1)
    storage.run(lambda uow: [pay_and_commit(uow), pay(uow)])
    assert value(TOKENS) == before + 2


# Direct calls

NODE_ID = new_id("node")
DIRECT_CALLS = {
    "add": lambda view: view.nodes.add(node("b")).name == "b",
    "delete": lambda view: view.nodes.delete(NODE_ID) is None,
    "put": lambda view: view.state.put("new", b"", if_version=0).key == "new",
    "send_many": lambda view: view.messages.send_many([message(2), message(3)]) == 2,
    "claim": lambda view: [delivery.attempts for delivery in view.messages.claim("b")] == [1],
}


@pytest.mark.parametrize("fault", ["reply", "commit"])
@pytest.mark.parametrize("name", DIRECT_CALLS)
def test_direct_call_with_within_returns_the_result_of_its_only_write(storage, relay, name, fault):
    storage.nodes.add(node("a", id=NODE_ID))
    storage.messages.send(message(1))
    relay.faults.append(fault)
    assert DIRECT_CALLS[name](storage.with_options(within=30))
    assert relay.count == 1


def test_direct_ack_without_a_reply_returns_true(storage, relay):
    storage.messages.send(message(1))
    (delivery,) = storage.messages.claim("b")
    relay.faults.append("reply")
    assert storage.with_options(within=30).messages.ack(delivery, result=b"done") is True


def test_direct_put_does_not_overwrite_a_later_write(storage, relay, value):
    relay.faults.append("reply")
    relay.meanwhile = lambda: value("UPDATE mesh_state SET value = 'later' RETURNING key")
    assert storage.with_options(within=30).state.put("a", b"first").value == b"first"
    assert storage.state.get("a").value == b"later"


@pytest.mark.parametrize("fault", FAULTS[:2])
@pytest.mark.parametrize("timeout", [None, 0.2])
def test_batched_calls_are_stored_once(mesh_storage_url, tmp_path, value, fault, timeout):
    async def put_all():
        async with AsyncMeshStorage.open(relay.url) as storage:
            state = storage.with_options(within=30, timeout=timeout).state
            relay.faults.extend([fault] * 8)
            entries = []
            while relay.faults:  # The first calls run separately, and the number of batches varies.
                entries += await asyncio.gather(*(state.put(str(len(entries) + number), b"") for number in range(200)))
            return entries

    with relayed(mesh_storage_url, tmp_path, CommitRelay) as relay:
        relay.meanwhile = lambda: threading.Event().wait(2 * (timeout or 0))  # The callers time out in their batch.
        entries = asyncio.run(put_all())
    assert value("SELECT array_agg(number ORDER BY number) FROM mesh_changes") == sorted(e.version for e in entries)


def test_lease_is_acquired_although_its_failed_acquisition_could_not_be_released(mesh_storage_url, tmp_path, raw):
    raw.execute("""
        CREATE SEQUENCE deletions;
        CREATE FUNCTION fail_once() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            IF nextval('deletions') = 1 THEN PERFORM pg_terminate_backend(pg_backend_pid()); END IF; RETURN OLD;
        END $$;
        CREATE TRIGGER fail_once BEFORE DELETE ON mesh_state FOR EACH ROW EXECUTE FUNCTION fail_once()
    """)
    with relayed(mesh_storage_url, tmp_path, CommitRelay) as relay, MeshStorage.open(relay.url) as storage:
        relay.faults.append("reply")
        with storage.lease("leader", b"", ttl=600, wait=10) as lease:
            assert (storage.state.get("leader").version, relay.count) == (lease.token, 1)


# Consumers and periodic tasks


@pytest.mark.parametrize("fault", ["reply", "commit"])
@pytest.mark.parametrize("loop", ["consume", "consume_batches", "every"])
def test_loop_stores_the_work_of_its_handler_once(mesh_storage_url, tmp_path, value, payments, loop, fault):
    stop = threading.Event()

    def handle(uow, given=None):
        for _ in given if loop == "consume_batches" else [given]:
            pay(uow)
        if not relay.count:
            relay.faults.append(fault)

    with relayed(mesh_storage_url, tmp_path, CommitRelay) as relay, MeshStorage.open(relay.url) as storage:
        storage.messages.send_many([message(1), message(2)])
        if loop == "every":
            running = threading.Thread(target=storage.every, args=("task", 3600, handle), kwargs={"stop": stop})
        else:
            options = {"stop": stop, "poll": 0.01, "lease": 0.5}
            running = threading.Thread(target=getattr(storage, loop), args=("b", handle), kwargs=options)
        running.start()
        try:
            assert eventually(lambda: relay.count)
            if loop == "every":
                assert eventually(lambda: payments() and value("SELECT count(*) FROM mesh_state") == 1)
            else:
                assert eventually(lambda: not value("SELECT count(*) FROM mesh_deliveries"))
        finally:
            stop.set()
            running.join()
    assert len(payments()) == (1 if loop == "every" else 2)


# Restores and pruning


@pytest.mark.parametrize("has_payment", [False, True], ids=["older backup", "newer backup"])
def test_run_reports_unknown_after_a_restore(mesh_storage_url, tmp_path, payments, has_payment):
    def save():
        backup.backup(mesh_storage_url, tmp_path / "backup", tables=["payments"])

    def restore():
        if has_payment:
            save()
        backup.restore(mesh_storage_url, tmp_path / "backup", overwrite=True)

    if not has_payment:
        save()
    with relayed(mesh_storage_url, tmp_path, CommitRelay) as relay, MeshStorage.open(relay.url) as storage:
        relay.faults.append("reply")
        relay.meanwhile = restore
        raises_unknown(lambda: storage.run(pay))
        assert payments() == [1][:has_payment]
        relay.faults.append("commit")
        relay.meanwhile = lambda: None
        assert storage.run(pay) == payments()[-1]
    assert len(payments()) == 1 + has_payment


@pytest.mark.parametrize("loss", ["pruning", "truncation", "downgrade", "repair"])
def test_run_reports_unknown_if_its_token_may_be_gone(mesh_storage_url, tmp_path, raw, payments, monkeypatch, loss):
    if loss == "pruning":  # The server's clock has jumped ahead.
        monkeypatch.setattr(states, "RETENTION_S", -3600)
    with relayed(mesh_storage_url, tmp_path, CommitRelay) as relay, MeshStorage.open(relay.url) as storage:
        relay.faults.append("reply")
        relay.meanwhile = {
            "pruning": lambda: raw.execute("SELECT mesh_prune_commits(1000)"),
            "truncation": lambda: raw.execute("TRUNCATE mesh_commits; SELECT mesh_prune_commits(1000)"),
            "downgrade": lambda: [schema.downgrade("0039", url=mesh_storage_url), schema.upgrade(mesh_storage_url)],
            "repair": lambda: schema.repair(mesh_storage_url),
        }[loss]
        raises_unknown(lambda: storage.run(pay))
    assert payments() == [1]


def test_token_outlasts_the_retries_by_the_clock_of_the_database(mesh_storage_url, value, monkeypatch):
    monkeypatch.setattr("time.time", lambda real=states.time.time: real() - 86_400)
    with MeshStorage.open(mesh_storage_url) as storage:
        storage.run(pay, within=7200)
    kept = value("SELECT extract(epoch FROM max(expires_at) - now()) FROM mesh_commits")
    assert 7200 < kept <= 7200 + states.RETENTION_S + 1


def test_late_commit_fails_after_a_repair(storage, relay, mesh_storage_url, payments):
    relay.faults.append("late")
    paid = storage.run(pay)
    schema.repair(mesh_storage_url)
    relay.release.set()
    assert eventually(lambda: relay.late_replies)
    assert payments() == [paid]


def test_many_attempts_keep_a_token_for_little_more_than_an_hour(storage, value):
    storage.run(pay, attempts=10**30)
    assert value("SELECT max(expires_at) - now() BETWEEN '1 hour' AND '71 minutes' FROM mesh_commits")


def test_commit_fails_if_it_arrives_after_its_refusal_was_pruned(storage, relay, value, payments, monkeypatch):
    monkeypatch.setattr(states, "RETENTION_S", -9.0)  # Five attempts count as 10 s.
    relay.faults.append("late")
    paid = storage.run(pay)
    assert eventually(lambda: [value("SELECT mesh_prune_commits(1000)"), value(f"{TOKENS} AND NOT stored")][1] == 0)
    relay.release.set()
    assert eventually(lambda: relay.late_replies)
    assert payments() == [paid]
