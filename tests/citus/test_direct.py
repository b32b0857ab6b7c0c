"""`citus_direct` runs batches and polls on the workers, and falls back to the coordinator."""

import logging
import math
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial

import psycopg
import pytest

from mesh_storage import MeshStorageError
from tests.citus.cluster import message, sql, unique
from tests.docs.conftest import run
from tests.support.both_apis import opener
from tests.support.helpers import ids, listening, opened
from tests.support.processes import eventually, holds_in_a_child


@pytest.fixture(params=["sync", "asyncio"])
def open_direct(request, cluster):
    with opener(request.param) as opens:
        yield partial(opens, cluster.url(username=cluster.service), citus_direct=True)


@pytest.fixture
def lasting_numbers(monkeypatch):
    monkeypatch.setattr("mesh_storage._features.citus.worker_calls._MAX_AGE_S", math.inf)


@contextmanager
def sent_to(*servers):
    """Yield a list that collects the statements that succeed on these servers, with their parameters."""
    statements = []

    def note(connection, _cursor, statement, parameters, *_):
        info = connection.connection.driver_connection.info
        if (info.host, info.port) in servers:
            statements.append((statement, parameters))

    with listening("after_cursor_execute", note):
        yield statements


def wait_until_direct(cluster, call):
    """Repeat a call until it has passed a worker's guard."""

    def is_direct():
        with sent_to(*cluster.workers) as statements:
            call()
        return any("mesh_guard_shards" in statement for statement, _ in statements)

    assert eventually(is_direct)


def serve(storage, name):
    """Make each kind of batched call, and wait for a delivery."""
    storage.node_states.put(name, {"a": 1})
    assert storage.node_states.merge(name, {"b": 2}).state == {"a": 1, "b": 2}
    for sent in [storage.messages.send(message(name), key="k", delay=0.3) for _ in range(2)]:
        (delivery,) = storage.messages.claim(name, wait=30, limit=2)
        assert delivery.message.id == sent.id
        assert storage.messages.ack(delivery.receipt, result=b"ok")


def list_warnings(caplog):
    return [record for record in caplog.records if getattr(record, "event", None) == "citus_direct"]


@pytest.mark.usefixtures("lasting_numbers")
@pytest.mark.parametrize("options", [{}, {"within": 60, "timeout": 30}, {"durability": "relaxed"}], ids=str)
def test_fleet_calls_send_nothing_to_the_coordinator(cluster, open_direct, monkeypatch, options):
    for api in ("aio", "sync"):
        monkeypatch.setattr(f"mesh_storage.{api}._features.citus.shards._MAX_AGE_S", math.inf)
        monkeypatch.setattr(f"mesh_storage.{api}._features.citus.worker_pools._PATIENCE_S", 30)
    with open_direct() as storage:
        view = storage.with_options(**options)
        serve(view, unique())
        with sent_to(cluster.coordinator) as statements:
            serve(view, unique())
    assert statements == []


@pytest.mark.usefixtures("lasting_numbers")
def test_key_keeps_its_order_when_senders_hold_older_numbers(cluster, open_direct):
    receiver = unique()
    with open_direct() as first, open_direct() as second, open_direct(citus_direct=False) as default:
        senders = (first, second, first, default, second, first)
        sent = [storage.messages.send(message(receiver), key="k") for storage in senders]
        with default.begin() as uow:
            sent.append(uow.messages.send(message(receiver), key="k"))
        wait_until_direct(cluster, lambda: sent.append(first.messages.send(message(receiver), key="k")))
        received = []
        while deliveries := second.messages.claim(receiver, limit=9):
            received += ids(deliveries)
            second.messages.ack(deliveries)
    assert received == ids(sent)


@pytest.mark.usefixtures("lasting_numbers")
def test_listing_has_the_send_order_of_one_process_across_both_paths(open_direct):
    with open_direct() as storage:
        sent = [message(unique()) for _ in range(3)]
        storage.messages.send(sent[0])
        storage.messages.send_many(sent[1:2])
        storage.messages.send(sent[2])
        assert ids(storage.messages.deliveries(newest_first=True, limit=3).items) == ids(reversed(sent))


@pytest.mark.usefixtures("lasting_numbers")
def test_forked_child_draws_its_own_numbers(cluster):
    receiver = unique()
    with opened(cluster.url(), citus_direct=True) as storage:
        storage.messages.send(message(receiver))
        assert holds_in_a_child(lambda: storage.messages.send(message(receiver)))
        storage.messages.send(message(receiver))
    assert sql(cluster.url(), "SELECT count(DISTINCT seq) FROM mesh_deliveries WHERE receiver = %s", receiver) == [(3,)]


def test_receivers_in_one_shard_get_their_own_message_of_a_shared_id(open_direct):
    receivers = [unique() for _ in range(12)]
    with open_direct() as storage:
        for receiver in receivers:
            storage.messages.send(message(receiver, receivers[0]))
        claimed = [delivery for receiver in receivers for delivery in storage.messages.claim(receiver, limit=9)]
    assert [delivery.message.to_node for delivery in claimed] == receivers


def test_unreachable_worker_is_reported_once_and_used_again_later(cluster, open_direct, caplog):
    worker = cluster.workers[0]
    refused = {worker}
    attempts = []

    def provide_password(host, port):
        if (host, port) in refused:
            attempts.append(port)
            raise OSError
        return "unused"

    receiver = cluster.receiver_on(worker)
    with caplog.at_level(logging.WARNING), open_direct(password_provider=provide_password) as storage:
        assert eventually(lambda: serve(storage, receiver) or len(attempts) >= 3)
        refused.clear()
        wait_until_direct(cluster, lambda: storage.messages.claim(receiver))
    (warning,) = list_warnings(caplog)
    assert f"{worker[0]}:{worker[1]}" in warning.getMessage()


def test_address_that_leads_to_another_cluster_is_not_used(cluster, new_cluster, monkeypatch, caplog):
    with new_cluster() as other:
        other.deploy()
        monkeypatch.setattr(
            "mesh_storage._features.citus.direct_layout.WorkerAddress", lambda host, port, _: (host, port, other.name)
        )
        with opened(cluster.url(), citus_direct=True) as storage:
            serve(storage, unique())
        assert sql(other.url(), "SELECT id FROM mesh_messages UNION ALL SELECT node_id FROM mesh_node_state") == []
    assert "its cluster" in list_warnings(caplog)[0].getMessage()


def test_missing_guard_is_reported_once(cluster, open_direct, caplog):
    sql(cluster.url(), "REVOKE EXECUTE ON FUNCTION mesh_guard_shards FROM PUBLIC")
    try:
        with open_direct() as storage:
            serve(storage, unique())
    finally:
        sql(cluster.url(), "GRANT EXECUTE ON FUNCTION mesh_guard_shards TO PUBLIC")
    (warning,) = list_warnings(caplog)
    assert "mesh_guard_shards" in warning.getMessage()


def test_application_column_gets_its_default_from_a_sequence(cluster, caplog):
    sql(cluster.url(), "CREATE SEQUENCE audit")
    sql(cluster.url(), "ALTER TABLE mesh_messages ADD audit bigint")
    sql(cluster.url(), "ALTER TABLE mesh_messages ALTER audit SET DEFAULT nextval('audit')")
    try:
        with opened(cluster.url(), citus_direct=True) as storage:
            sent = storage.messages.send(message(unique()))
        assert sql(cluster.url(), "SELECT audit > 0 FROM mesh_messages WHERE id = %s", sent.id) == [(True,)]
    finally:
        sql(cluster.url(), "ALTER TABLE mesh_messages DROP audit")
    (warning,) = list_warnings(caplog)
    assert "mesh_messages.audit" in warning.getMessage()


def test_untested_major_version_uses_the_coordinator(cluster, open_direct, monkeypatch, caplog):
    with open_direct() as storage:
        assert eventually(lambda: storage.health().advice == ())
    monkeypatch.setattr("mesh_storage._features.citus.direct_layout.TESTED_MAJOR_VERSIONS", ("12",))
    with open_direct() as storage, sent_to(*cluster.workers) as statements:
        serve(storage, unique())
        health = storage.health()
    assert (statements, health.ok, len(list_warnings(caplog))) == ([], True, 1)
    assert "untested version" in health.advice[0]


def test_connections_to_a_worker_are_bounded_and_closed(cluster, open_direct):
    name = unique()

    def count_connections():
        query = "SELECT count(*) FROM pg_stat_activity WHERE application_name = %s"
        return max(sql(cluster.url(worker), query, name)[0][0] for worker in cluster.workers)

    with open_direct(pool_size=6, application_name=name) as storage, ThreadPoolExecutor(60) as threads:
        list(threads.map(partial(serve, storage), [unique() for _ in range(60)]))
        assert 1 <= count_connections() <= 3
    assert eventually(lambda: count_connections() == 0)


def test_policies_apply_on_the_shards(cluster, open_direct):
    hidden = f"hidden-{unique()}"
    owner_url = cluster.url(username=cluster.migrator)
    with open_direct() as storage:
        storage.messages.send(message(hidden))
        sql(owner_url, "CREATE POLICY own ON mesh_deliveries USING (NOT starts_with(receiver, 'hidden'))")
        sql(owner_url, "ALTER TABLE mesh_deliveries ENABLE ROW LEVEL SECURITY")
        try:
            claimed = []
            wait_until_direct(cluster, lambda: claimed.extend(storage.messages.claim(hidden)))
            assert claimed == []
            with pytest.raises(MeshStorageError) as raised:
                storage.messages.send(message(hidden))
            assert raised.value.sqlstate == "42501"
            serve(storage, unique())
        finally:
            sql(owner_url, "ALTER TABLE mesh_deliveries DISABLE ROW LEVEL SECURITY")
            sql(owner_url, "DROP POLICY own ON mesh_deliveries")
        assert len(storage.messages.claim(hidden, limit=9)) == 1


def test_plans_for_empty_shards_read_few_rows_once_the_shards_are_large(new_cluster):
    """A connection keeps a plan for up to a minute, however much the shard grows."""
    read = """
        SELECT sum(pg_stat_get_tuples_returned(oid)) FROM pg_class WHERE relname ~ '^mesh_(messages|deliver|outcomes)'
    """
    with new_cluster() as own:
        own.deploy()
        worker = own.workers[0]
        name = own.receiver_on(worker)
        with opened(own.url(), citus_direct=True, application_name=name) as storage:
            wait_until_direct(own, lambda: serve(storage, name))
            storage.messages.send_many([message(name) for _ in range(3000)], delay=3600)
            serve(storage, name)
        with psycopg.connect(own.url(worker), autocommit=True) as admin:
            admin.execute("SET citus.show_shards_for_app_name_prefixes = '*'")
            sessions = "SELECT pid FROM pg_stat_activity WHERE application_name = %s"
            assert eventually(lambda: not admin.execute(sessions, [name]).fetchall())  # A session reports at its end.
            assert 0 < admin.execute(read).fetchone()[0] < 1000


def test_health_command_reaches_the_workers_with_the_given_url(cluster):
    command = ("python", "-m", "mesh_storage", "health", "--url", cluster.url(username=cluster.service))
    status, output = run(*command, MESH_STORAGE_CITUS_DIRECT="true")
    assert status == 0
    assert "cannot be reached" not in output
