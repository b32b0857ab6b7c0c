"""An application table that Citus does not know commits atomically with the queue."""

import threading
from contextlib import ExitStack
from datetime import UTC, datetime
from functools import partial

import pytest
from sqlalchemy import text

from mesh_storage import SerializationError
from tests.chaos.test_consumers import EMPTY, ENDS, LEASE_S, Workers, backlog
from tests.citus.cluster import Cluster, message, sql, unique
from tests.support.helpers import opened
from tests.support.processes import eventually

MESSAGES = 600


@pytest.mark.parametrize("propagation", ["none", "local"])
@pytest.mark.parametrize("durability", ["strict", "relaxed"])
def test_commit_that_fails_on_the_coordinator_sends_no_message(cluster, storage, durability, propagation):
    table = unique()
    sql(cluster.url(), f"CREATE TABLE {table} (seen int); GRANT ALL ON {table} TO PUBLIC")
    charge = text(f"INSERT INTO {table} SELECT count(*) FROM {table}")
    begin = partial(storage.begin, isolation="serializable", durability=durability)
    with ExitStack() as winner:
        winner.enter_context(begin()).session.execute(charge)
        with pytest.raises(SerializationError), begin() as loser:
            loser.session.execute(text(f"SET LOCAL citus.propagate_set_commands = '{propagation}'"))  # As tenants do.
            loser.session.execute(charge)
            sent = loser.messages.send(message("gw"))
            winner.close()
    assert storage.messages.find(sent.id) is None


@pytest.mark.parametrize("method", ["consume", "consume_batches"])
def test_effects_are_applied_once_while_the_coordinator_is_killed(own_servers, tmp_path, method):
    with Cluster(own_servers.url, {}).created() as cluster:
        cluster.deploy()
        url = cluster.url()
        sql(url, "ALTER SYSTEM SET citus.recover_2pc_interval = '1s'")
        sql(url, "CREATE TABLE effects (n bigserial PRIMARY KEY, id text, key text, content text)")
        with opened(url) as storage:
            for number in range(MESSAGES):
                storage.messages.send(message("b", str(number)), key=None if number % 4 else str(number % 32))
            with Workers(["tests.chaos.consumer", url, "b", str(LEASE_S), method], tmp_path / "log") as workers:
                for done in range(20, MESSAGES - 100, 40):
                    assert eventually(partial(sql, url, "SELECT 1 FROM effects OFFSET %s LIMIT 1", done), 60)
                    own_servers.coordinator.kill()
                    own_servers.coordinator.start()
                assert eventually(lambda: backlog(storage) == EMPTY, 90)
        assert sql(url, "SELECT id::int FROM effects ORDER BY 1") == [(number,) for number in range(MESSAGES)]
        keyed = sql(url, "SELECT key::int, id::int FROM effects WHERE key IS NOT NULL ORDER BY 1, n")
        assert keyed == sorted(keyed)
        assert set(workers.ends) <= ENDS, workers.last_words


@pytest.mark.parametrize("key", [None, "ordered"])
def test_handler_and_holder_outlast_their_leases_at_a_serializable_default(cluster, key):
    receiver = unique()
    stop = threading.Event()
    calls = []

    def handle(uow, delivery):
        calls.append(delivery)
        stop.set()
        uow.state.put(receiver, b"handled")
        with storage.lease(unique(), b"", ttl=1.2) as lease, storage.begin(lease=lease) as fenced:
            fenced.routing_table.put(receiver, 1)
            assert eventually(lambda: datetime.now(UTC) > delivery.leased_until)

    separator = "&" if "?" in cluster.url() else "?"
    with opened(f"{cluster.url()}{separator}options=-cdefault_transaction_isolation%3Dserializable") as storage:
        storage.messages.send(message(receiver), key=key)
        storage.consume(receiver, handle, lease=1.5, stop=stop)
        assert (len(calls), storage.state.get(receiver).value) == (1, b"handled")
        assert storage.routing_table.get(receiver).route == 1
