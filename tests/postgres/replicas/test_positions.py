"""A read with `after=position` is never older than that position, even in another process.

REPLICAS_PROCESSES=200 REPLICAS_TRIES=100000 python -m pytest --capture=no tests/postgres/replicas/test_positions.py
"""

import multiprocessing
import os
import random
import time
from collections import Counter
from collections.abc import Callable
from functools import partial
from multiprocessing.connection import Connection, Pipe
from pathlib import Path
from typing import Any

import psycopg
import pytest
from pydantic import SecretStr
from sqlalchemy import event, insert
from sqlalchemy.engine import Engine

from mesh_storage import ConfigurationError, ConflictError, MeshStorage, StateEntry
from tests.postgres.replicas.conftest import Open, deployed, disturbed, port_of, ports, put, read, read_from, reasons
from tests.support.both_apis import opener
from tests.support.helpers import refused
from tests.support.postgres_servers import Replication, execute

PROCESSES = int(os.environ.get("REPLICAS_PROCESSES") or 8)
TRIES = int(os.environ.get("REPLICAS_TRIES") or 600)
SECONDS = float(os.environ.get("REPLICAS_SECONDS") or 0.5)

Outcome = Counter[Any]


def hand_on(number: int, inbox: Connection, outbox: Connection, storage: MeshStorage) -> Outcome:
    """Write and send the commit position to the next process, then read the previous process's write."""
    outcome = Outcome()
    for attempt in range(TRIES // PROCESSES):
        with storage.begin(position=True) as uow:
            uow.state.put(f"process {number}", b"%d" % attempt)
        outbox.send((attempt, uow.position))
        written, position = inbox.recv()
        isolation: Any = random.choice([None, "repeatable read"])
        with storage.begin(read_only=True, replica=True, after=position, isolation=isolation) as uow:
            found = int(uow.state.get(f"process {(number - 1) % PROCESSES}").value)
            outcome.update(["stale" if found < written else "fresh", port_of(uow)])
    return outcome


def look(storage: MeshStorage, *, replica: bool) -> Outcome:
    """Warm up the connections, read for `SECONDS` seconds, and count the reads per server."""

    def read_once() -> int:
        with storage.begin(read_only=True, replica=replica) as uow:
            uow.state.find("process 0")
            return port_of(uow)

    for _ in range(20):
        read_once()
    outcome = Outcome()
    end = time.monotonic() + SECONDS
    while time.monotonic() < end:
        outcome[read_once()] += 1
    return outcome


def in_processes(servers: Replication, works: list[Callable[[MeshStorage], Outcome]]) -> Outcome:
    """Run each function in a separate process, alternating between the two APIs, and sum the outcomes."""
    fork = multiprocessing.get_context("fork")
    outcomes = fork.SimpleQueue()
    settings = {
        "replica_url": SecretStr(servers.url(*servers.standbys)), "pool_size": 1, "replica_pool_size": 1,
        "slow_unit_of_work": 0, "connect_timeout": 60, "pool_timeout": 60, "replica_timeout": 2,
    }  # fmt: skip

    def run(number: int, work: Callable[[MeshStorage], Outcome]) -> None:
        outcome = None
        try:
            with opener("asyncio" if number % 2 else "sync") as opens, opens(servers.url(), **settings) as storage:
                outcome = work(storage)
        finally:
            outcomes.put(outcome)

    for each in enumerate(works):
        fork.Process(target=run, args=each, daemon=True).start()
    total = Outcome()
    with disturbed(servers.standbys):
        for _ in works:
            outcome = outcomes.get()
            assert outcome is not None, "one has failed, for which others may wait"
            total += outcome
    return total


@pytest.mark.heavy
@pytest.mark.timeout(3600)
def test_replica_read_after_commit_position_is_never_stale_across_processes(programs: Path) -> None:
    pipes = [Pipe(duplex=False) for _ in range(PROCESSES)]
    ring = [partial(hand_on, n, pipes[n][0], pipes[(n + 1) % PROCESSES][1]) for n in range(PROCESSES)]
    with deployed(programs, "-c", "max_connections=500") as servers:
        tries = in_processes(servers, ring)
        by_primary, by_replicas = (in_processes(servers, [partial(look, replica=each)] * 8) for each in (False, True))
    print(tries)
    print(f"{by_primary.total() / SECONDS:.0f} reads/s by the primary, {by_replicas.total() / SECONDS:.0f} by replicas")
    assert (tries["stale"], tries["fresh"]) == (0, TRIES // PROCESSES * PROCESSES)
    # Each process stays on the standby that it chose, so not every standby is necessarily used.
    assert set(tries) & ports(*servers.standbys)
    assert set(by_primary) == ports(servers.primary)
    assert set() < set(by_replicas) <= ports(*servers.standbys)


@pytest.mark.parametrize("isolation", ["read committed", "repeatable read"])
@pytest.mark.parametrize("timeout", [None, 60.0])
def test_replica_snapshot_is_taken_after_requested_position_is_replayed(
    replicated: MeshStorage, servers: Replication, isolation: str, timeout: float | None
) -> None:
    for number in range(20):
        value = b"%d" % number
        given = {"after": put(replicated, value), "isolation": isolation, "timeout": timeout}
        assert read_from(servers.standbys, replicated, **given) == value


@pytest.mark.timing
@pytest.mark.parametrize(("options", "durability"), [("", "relaxed"), ("-csynchronous_commit=off", "strict")])
@pytest.mark.parametrize("whose", ["unit of work", "storage"])
def test_replica_read_after_asynchronous_commit_position_sees_that_commit(
    servers: Replication, opens: Open, options: str, durability: str, whose: str
) -> None:
    with opens(servers, url=servers.url(servers.primary, options=options)) as storage:
        for number in range(8):
            with storage.begin(position=whose == "unit of work", durability=durability) as uow:
                uow.state.put("k", b"%d" % number)
            position = uow.position if whose == "unit of work" else storage.position()
            assert read_from(servers.standbys, storage, after=position) == b"%d" % number


def test_commit_position_excludes_unflushed_wal_of_other_transactions(
    servers: Replication, opens: Open, caplog: pytest.LogCaptureFixture
) -> None:
    def write(_connection: object, _cursor: object, statement: str, *_: object) -> None:
        if "pg_walfile_name" in statement:
            other.execute("INSERT INTO mesh_state (key, value) VALUES ('never committed', '')")

    with psycopg.connect(**servers.primary.connect) as other, opens(servers, replica_timeout=2.0) as storage:
        put(storage, b"before")
        read(storage)
        event.listen(Engine, "before_cursor_execute", write)
        try:
            position = put(storage, b"on disk")
        finally:
            event.remove(Engine, "before_cursor_execute", write)
        assert read_from(servers.standbys, storage, after=position) == b"on disk"
        assert reasons(caplog) == []
        other.rollback()


def test_replica_read_accepts_position_directly_after_wal_segment_switch(
    replicated: MeshStorage, servers: Replication
) -> None:
    put(replicated, b"switched")
    execute(servers.primary, "SELECT pg_switch_wal()")
    assert read_from(servers.standbys, replicated, after=replicated.position()) == b"switched"


def test_commit_positions_are_available_after_commit_and_increase(replicated: MeshStorage) -> None:
    positions = []
    with replicated.unit_of_work(position=True) as uow:
        uow.state.put("k", b"1")
        with pytest.raises(Exception, match="position=True and commit first"):
            _ = uow.position
        for value in (b"2", b"3"):
            uow.state.put("k", value)
            uow.commit()
            positions.append(uow.position)
    with replicated.begin(position=True, timeout=30.0) as uow:
        uow.session.execute(insert(StateEntry).values(key=os.urandom(8).hex(), value=b""))
    places = [int(each.rpartition("/")[2]) for each in (*positions, uow.position, replicated.position())]
    assert places == sorted(places)
    assert places[0] < places[1] < places[2]
    assert read(replicated, after=positions[-1])[0] == b"3"
    with replicated.begin() as uow:
        uow.state.put("k", b"4")
    with pytest.raises(Exception, match="position=True and commit first"):
        _ = uow.position


def test_position_from_another_cluster_is_rejected(replicated: MeshStorage, storage: MeshStorage) -> None:
    with refused("after", match="another database cluster"):
        read(replicated, after=storage.position())


def test_cached_position_of_replaced_cluster_does_not_block_replica_reads(
    replicated: MeshStorage, servers: Replication
) -> None:
    position = put(replicated, b"in the new one")
    replicated.position()
    samples = getattr(replicated, "_wrapped", replicated)._replicas.positions
    known = samples.newest
    samples.add(known._replace(position=known.position._replace(system=1), at=known.at - 60))
    assert samples.newest.position.system == 1
    assert read_from(servers.standbys, replicated, after=position) == b"in the new one"


def test_position_beyond_end_of_primary_wal_raises_conflict(servers: Replication, opens: Open) -> None:
    with opens(servers, replica_timeout=0.3) as storage:
        system, timeline, place = storage.position().split("/")
        with pytest.raises(ConflictError, match="lost"):
            read(storage, after=f"{system}/{timeline}/{int(place) + 10**9}")


def test_storage_position_raises_configuration_error_on_standby(servers: Replication, opens: Open) -> None:
    with (
        opens(servers, url=servers.url(servers.standbys[0]), replica_url=None) as storage,
        pytest.raises(ConfigurationError, match="target_session_attrs"),
    ):
        storage.position()
