"""Payments have no key, so a repeated `run` would store one twice. Make them while commits and servers are lost."""

import asyncio
import itertools
import random
import signal
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
from sqlalchemy import text

from mesh_storage import MeshStorage, Settings, schema
from mesh_storage.aio import AsyncMeshStorage
from tests.chaos.failures import SEED
from tests.support.pgbouncer import pgbouncer
from tests.support.postgres_servers import execute, new_cluster, new_replication
from tests.support.processes import eventually
from tests.support.tcp_proxy import CommitRelay, relayed

pytestmark = [pytest.mark.heavy, pytest.mark.one_server]

PAY = text("INSERT INTO payments VALUES (:reference)")
RECONNECT = "server_login_retry = 0.1"
WRITERS = 3
FAULTS_PER_PHASE = 30


class Payers:
    """Threads and tasks that pay until they are stopped. Any error fails the test."""

    def __init__(self, settings):
        self._settings = settings
        self._references = itertools.count()
        self.paid = []
        self.opened = threading.Barrier(3, timeout=60)
        self.stop = threading.Event()

    def in_threads(self):
        def keep_paying(_):
            while not self.stop.is_set():
                values = {"reference": next(self._references)}
                storage.run(lambda uow, values=values: uow.session.execute(PAY, values), within=60, timeout=5)
                self.paid.append(values["reference"])

        with MeshStorage.open(settings=self._settings) as storage, ThreadPoolExecutor(WRITERS) as threads:
            self.opened.wait()
            list(threads.map(keep_paying, range(WRITERS)))

    async def in_tasks(self):
        async def keep_paying():
            while not self.stop.is_set():
                values = {"reference": next(self._references)}
                await storage.run(lambda uow, values=values: uow.session.execute(PAY, values), within=60, timeout=5)
                self.paid.append(values["reference"])

        async with AsyncMeshStorage.open(settings=self._settings) as storage:
            self.opened.wait()
            await asyncio.gather(*(keep_paying() for _ in range(WRITERS)))


@pytest.mark.parametrize("standby", ["synchronous", "asynchronous"])
@pytest.mark.parametrize("route", ["direct", "behind PgBouncer"])
def test_no_payment_is_stored_twice_across_lost_commits_a_crash_and_a_failover(programs, tmp_path, standby, route):
    print(f"CHAOS_SEED={SEED}")
    chance = random.Random(SEED)

    def lose_commits():
        relay.faults.extend(chance.choice(["reply", "commit", "late", None]) for _ in range(FAULTS_PER_PHASE))
        eventually(lambda: not relay.faults or any(payer.done() for payer in paying), seconds=60)
        assert not relay.faults, [payer.result() for payer in paying if payer.done()]

    with ExitStack() as stack:
        is_synchronous = standby == "synchronous"
        servers = stack.enter_context(
            new_cluster(programs) if is_synchronous else new_replication(programs, standbys=1)
        )
        successor = servers.standby if is_synchronous else servers.standbys[0]
        schema.upgrade(servers.primary.url)
        execute(servers.primary, "CREATE TABLE payments (reference integer)")
        urls = [servers.primary.url, successor.url]
        if route != "direct":
            urls = [stack.enter_context(pgbouncer(url, sessions=10, more=RECONNECT)) for url in urls]
        relay = stack.enter_context(relayed(urls[0], tmp_path, CommitRelay))
        relay.release.set()
        payers = Payers(Settings(url=relay.url, transaction_pooling=route != "direct"))
        threads = stack.enter_context(ThreadPoolExecutor(2))
        paying = [threads.submit(payers.in_threads), threads.submit(asyncio.run, payers.in_tasks())]
        stack.callback(payers.stop.set)
        payers.opened.wait()
        lose_commits()
        if is_synchronous:
            servers.restart(signal.SIGQUIT)
        else:
            servers.primary.stop(signal.SIGQUIT)
            servers.primary.start()
            safe = [*payers.paid]
            servers.await_replay()
            successor.stop()  # It misses the next commits.
        lose_commits()
        servers.primary.stop(signal.SIGKILL)
        if not is_synchronous:
            successor.start()
        execute(successor, "SELECT pg_promote()")
        relay.point_at(urls[1])
        lose_commits()
        payers.stop.set()
        for payer in paying:
            payer.result()
        stored = Counter(reference for (reference,) in execute(successor, "TABLE payments"))
    assert max(stored.values()) == 1
    assert relay.count > FAULTS_PER_PHASE
    if is_synchronous:
        assert stored.keys() == {*payers.paid}
    else:
        assert {*safe} <= stored.keys() < {*payers.paid}
