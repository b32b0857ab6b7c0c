"""Upgrade a database that version 0.3.0 distributed, move its results to the workers, and go back."""

import pytest

from mesh_storage import schema
from tests.citus.cluster import message, sql, unique
from tests.citus.test_batches import running
from tests.citus.test_direct import wait_until_direct
from tests.rolling.conftest import taken
from tests.support.helpers import opened
from tests.support.processes import eventually

COMMIT, HEAD = "3ab972c", "0034"
SERVICE = """
import sys, uuid
from mesh_storage import MeshStorage, Message

def message(message_id, receiver):
    return Message(id=message_id, from_node="api", to_node=receiver, content=b"")

with MeshStorage.open() as storage:
    for line in sys.stdin:
        storage.messages.send(message(line.strip() + "-batched", "shared"), key="k")
        storage.run(lambda uow: uow.messages.send(message(line.strip(), "shared"), key="k"))
        storage.messages.send(message(uuid.uuid4().hex, "old"), expires=0.001)
        storage.messages.send(message(uuid.uuid4().hex, "old"), delay=0.01)
        while storage.messages.backlog("old").delayed:
            pass
        (delivery,) = storage.messages.claim("old", wait=30)
        assert [storage.messages.ack(delivery, result=b"ok") for _ in range(2)] == [True, False]
        storage.maintain()
        print("done", flush=True)
"""
ACCESS = """
    SELECT relrowsecurity, relacl::text, ARRAY(SELECT polname FROM pg_policy WHERE polrelid = pg_class.oid),
        ARRAY(SELECT conname FROM pg_constraint WHERE conrelid = pg_class.oid ORDER BY 1)
    FROM pg_class WHERE oid = 'mesh_outcomes'::regclass
"""
RESULTS = "SELECT * FROM mesh_outcomes"


def answer(storage, name):
    """Store a result and an expired outcome, and return the id of the answered message."""
    storage.messages.send(message(name), expires=0.001)
    assert eventually(lambda: not storage.messages.backlog(name).due)
    sent = storage.messages.send(message(name))
    (delivery,) = storage.messages.claim(name, wait=30, lease=600)
    assert [storage.messages.ack(delivery, result=b"ok") for _ in range(2)] == [True, False]
    return sent.id


def assert_orphaned_result_is_removed(storage, url):
    sql(url, "INSERT INTO mesh_outcomes VALUES ('orphan', 'a', 'done', 1, '2000-01-01')")
    assert eventually(lambda: storage.maintain() is not None and not sql(url, f"{RESULTS} WHERE message_id = 'orphan'"))


def test_results_move_only_with_distribute_and_return_with_a_downgrade(new_cluster, tmp_path):
    release = taken(COMMIT, tmp_path)
    sent = []

    def send_with(process):
        name = unique()
        print(name, file=process.stdin, flush=True)
        assert process.stdout.readline() == "done\n", process.communicate()
        sent.extend([f"{name}-batched", name])

    with new_cluster() as old:
        if not sql(old.url(), "SHOW citus.version")[0][0].startswith("13."):
            pytest.skip("version 0.3.0 cannot remove expired deliveries on Citus 14")
        owner_url = old.url(username=old.migrator)
        service_url = old.url(username=old.service)
        for arguments in (["upgrade"], ["roles", "--service", old.service, "--apply"], ["distribute"]):
            status, output = release.run(owner_url, "-m", "mesh_storage", *arguments)
            assert status == 0, output
        sql(owner_url, "ALTER TABLE mesh_outcomes ADD tenant text NOT NULL DEFAULT 'red'")
        sql(owner_url, "CREATE POLICY own ON mesh_outcomes USING (tenant = 'red')")
        sql(owner_url, "ALTER TABLE mesh_outcomes ENABLE ROW LEVEL SECURITY")
        access = sql(owner_url, ACCESS)

        with release.start(service_url, "-c", SERVICE) as process:
            send_with(process)
            schema.upgrade(owner_url)
            with opened(service_url, citus_direct=True) as storage:
                for _ in range(3):
                    wait_until_direct(old, lambda: sent.append(storage.messages.send(message("shared"), key="k").id))
                    send_with(process)
                for message_id in sent:
                    (delivery,) = storage.messages.claim("shared", limit=9)
                    assert delivery.message.id == message_id
                    storage.messages.ack(delivery, result=b"ok")
                assert_orphaned_result_is_removed(storage, owner_url)

        before = sql(owner_url, RESULTS)
        with opened(service_url, citus_direct=True) as storage:
            assert storage.health().unmoved_results
            with running(lambda name, _: sent.append(answer(storage, name)), [unique() for _ in range(3)]):
                (change,) = schema.distribute(owner_url).changes
            assert "revision 0036" in change
            assert not storage.health().unmoved_results
            storage.messages.send_many(message("new") for _ in range(100))
            deliveries = storage.messages.claim("new", limit=100)
            wait_until_direct(old, lambda: storage.messages.ack(deliveries.pop(), result=b"ok"))
            assert_orphaned_result_is_removed(storage, owner_url)
        moved = set(sql(owner_url, RESULTS))
        assert moved >= set(before)
        assert {row[0] for row in moved} >= set(sent)
        assert sql(owner_url, ACCESS) == access

        for revision in (schema.head(), "0037"):  # A later migration must not admit that release again.
            schema.downgrade(revision, owner_url)
            assert "too new" in release.run(service_url, "-c", "import mesh_storage as m; m.MeshStorage.open()")[1]
        schema.downgrade(HEAD, owner_url)
        assert set(sql(owner_url, RESULTS)) == moved
        assert sql(owner_url, ACCESS) == access
        with release.start(service_url, "-c", SERVICE) as process:
            send_with(process)
