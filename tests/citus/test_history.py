"""The workers read only a call's own rows, whatever the statistics of their shards say."""

from functools import partial

import pytest
from sqlalchemy import text

from mesh_storage._features import maintenance as maintenance_sql
from tests.citus.cluster import message, sql, unique
from tests.support import batches
from tests.support.helpers import opened
from tests.support.processes import eventually

always_batched = batches.always_batched

BACKLOG = 3000
READS = """
    SELECT sum(pg_stat_get_tuples_returned(oid)) FROM pg_class WHERE relname ~ '^mesh_(deliver|messages|outcomes)'
"""


def count_reads(cluster, worker):
    """Return the rows that a worker has read. A session reports them at the latest when it ends."""
    url = cluster.url(worker, query={"options": "-ccitus.show_shards_for_app_name_prefixes=*"})
    assert eventually(lambda: not sql(url, "SELECT pid FROM pg_stat_activity WHERE usename = %s", cluster.service))
    return sql(url, READS)[0][0]


@pytest.mark.usefixtures("always_batched")
@pytest.mark.parametrize("left", [0, 1, 3, 500])
def test_queue_calls_do_not_read_the_backlog(cluster, left):
    worker = cluster.workers[0]
    receiver, other = cluster.receiver_on(worker), cluster.receiver_on(worker)
    connect = partial(opened, cluster.url(username=cluster.service), pool_size=1)
    for table in ("mesh_messages", "mesh_deliveries"):
        sql(cluster.url(), f"TRUNCATE {table}")
        sql(cluster.url(), f"ALTER TABLE {table} SET (autovacuum_enabled = false)")
    with connect() as storage:
        storage.messages.send_many(message(receiver) for _ in range(1000))
        storage.messages.ack(storage.messages.claim(receiver, limit=1000 - left))
        sql(cluster.url(), "VACUUM (ANALYZE, TRUNCATE false) mesh_messages, mesh_deliveries")
        storage.messages.send_many(message(name) for name in (receiver, other) for _ in range(BACKLOG))
    before = count_reads(cluster, worker)
    with connect() as storage:
        queue = storage.messages
        queue.ack(queue.extend(queue.claim(receiver, limit=20), 60), result=b"ok")
        storage.run(lambda uow: uow.messages.nack(uow.messages.claim(receiver, limit=20)))
        claimed = batches.outcomes(storage, [partial(queue.claim, name) for name in (receiver, other)])
        assert batches.outcomes(storage, [partial(queue.ack, deliveries) for deliveries in claimed]) == [True, True]
        (listed,) = queue.deliveries(receiver, limit=1).items
        assert queue.cancel(receiver, [listed.message.id]) == 1
    assert 40 < count_reads(cluster, worker) - before < BACKLOG / 3


def test_application_sql_has_the_usual_settings_on_a_worker(storage):
    sent = storage.messages.send(message(unique()))
    # The column makes the worker evaluate the setting.
    query = text("SELECT current_setting('enable_seqscan' || left(id, 0)) FROM mesh_messages WHERE to_node = :name")
    with storage.begin() as uow:
        for _ in range(2):
            assert uow.messages.backlog(sent.to_node).due == 1
            assert uow.session.scalar(query, {"name": sent.to_node}) == "on"
        uow.session.execute(text("SET LOCAL citus.propagate_set_commands = 'local'"))
        uow.messages.claim(sent.to_node)
        assert uow.session.scalar(text("SHOW citus.propagate_set_commands")) == "local"


def test_maintain_deletes_more_messages_with_one_id_than_fit_in_a_step(storage, monkeypatch):
    storage.maintain(messages_older_than=0)  # Earlier tests have left their messages in this database.
    monkeypatch.setattr(maintenance_sql, "STEP", 4)
    for number in range(15):
        old = message(unique(), "shared")
        old.timestamp = 1
        (storage.messages.store if number % 3 else storage.messages.send)(old)
    assert storage.maintain(messages_older_than=3600).messages == 0
    assert storage.maintain(messages_older_than=0).messages == 10
