"""Fixtures for a primary with two standbys, and for sync and async storages that read from them."""

import itertools
import logging
import random
import signal
import threading
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Protocol

import pytest
from sqlalchemy import text

from mesh_storage import MeshStorage, Settings, UnitOfWork, schema
from tests.support.both_apis import opener
from tests.support.helpers import logged
from tests.support.postgres_servers import PostgresServer, Replication, execute, new_replication
from tests.support.processes import join_completely

PATIENCE_S = 30.0
"""Seconds to wait for a replica to catch up, with a margin for busy machines."""


@contextmanager
def deployed(programs: Path, *options: str, standbys: int = 2) -> Generator[Replication]:
    """Yield a primary and its standbys with the schema installed."""
    with new_replication(programs, *options, standbys=standbys) as replication:
        schema.upgrade(replication.url())
        replication.await_replay()
        yield replication


@pytest.fixture(scope="session")
def lasting(programs: Path) -> Iterator[Replication]:
    with deployed(programs) as replication:
        yield replication


@pytest.fixture
def servers(lasting: Replication) -> Iterator[Replication]:
    """Yield servers that all tests share, and resume paused standbys at the end."""
    yield lasting
    resume(*lasting.standbys)
    lasting.await_replay()


@pytest.fixture
def own_servers(programs: Path) -> Iterator[Replication]:
    """Yield servers that the test may stop and promote."""
    with deployed(programs) as replication:
        yield replication


@pytest.fixture
def unhurried_last_poll(monkeypatch: pytest.MonkeyPatch) -> None:
    """End the wait for a replica early, so that a test can check the reason for the fallback.

    The last poll decides that reason. It normally has as little as 10 ms, so a busy machine makes it `unreachable`.
    """
    for api in ("aio", "sync"):
        monkeypatch.setattr(f"mesh_storage.{api}._postgres.replicas._STATUS_QUERY_S", 0.4)


def pause(*standbys: PostgresServer) -> None:
    """Pause WAL replay on the given standbys."""
    for standby in standbys:
        execute(standby, "SELECT pg_wal_replay_pause()")
        while execute(standby, "SELECT pg_get_wal_replay_pause_state()") != [("paused",)]:
            pass


def resume(*standbys: PostgresServer) -> None:
    for standby in standbys:
        execute(standby, "SELECT pg_wal_replay_resume()")


@contextmanager
def disturbed(standbys: list[PostgresServer], *, kill: bool = False) -> Generator[None]:
    """Pause standbys at random, sometimes for longer than the replica timeout; with `kill`, also restart some."""
    stopped = threading.Event()
    chosen = random.Random(1)

    def disturb() -> None:
        for number in itertools.count(1):
            standby = chosen.choice(standbys)
            pause(standby)
            stopped.wait(chosen.choice([0.05, 0.2, 0.5, 2.5]))
            resume(standby)
            if kill and number % 3 == 0:
                standby.stop(signal.SIGKILL)
                standby.start()
            if stopped.wait(chosen.choice([0.1, 0.5])):
                return

    thread = threading.Thread(target=disturb)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        join_completely(thread)


def settings_for(servers: Replication, **given: Any) -> dict[str, Any]:
    """Return settings for the primary and all standbys, with the given overrides."""
    return {"url": servers.url(), "replica_url": servers.url(*servers.standbys), "replica_timeout": PATIENCE_S} | given


def settings_of(servers: Replication, **given: Any) -> Settings:
    return Settings(**settings_for(servers, **given))


class Open(Protocol):
    """Opens a storage as a context manager."""

    def __call__(self, servers: Replication, telemetry: Any = None, **settings: Any) -> Any: ...


@pytest.fixture(params=["sync", "asyncio"])
def opens(request: pytest.FixtureRequest) -> Iterator[Open]:
    """Yield a function that opens a sync storage, or an async storage wrapped in the sync interface."""
    with opener(request.param) as open_storage:
        yield lambda servers, telemetry=None, **given: open_storage(
            telemetry=telemetry, **settings_for(servers, **given)
        )


@pytest.fixture
def replicated(opens: Open, servers: Replication) -> Iterator[MeshStorage]:
    """Yield a storage that reads from the shared standbys."""
    with opens(servers) as storage:
        yield storage


def put(storage: MeshStorage, value: bytes) -> str:
    """Store a value, and return the position of its commit."""
    with storage.begin(position=True) as uow:
        uow.state.put("k", value)
    return uow.position


def read(storage: MeshStorage, **given: Any) -> tuple[bytes | None, int]:
    """Read the value with `replica=True`, and return it with the port of the server that served the read."""
    with storage.begin(read_only=True, replica=True, **given) as uow:
        found = uow.state.find("k")
        return None if found is None else found.value, port_of(uow)


def read_from(servers: list[PostgresServer], storage: MeshStorage, **given: Any) -> bytes | None:
    """Read the value with `replica=True`, and check that one of `servers` served the read."""
    value, port = read(storage, **given)
    assert port in ports(*servers)
    return value


def port_of(uow: UnitOfWork) -> int:
    return int(uow.session.execute(text("SELECT current_setting('port')::int")).scalar_one())


def ports(*servers: PostgresServer) -> set[int]:
    return {server.port for server in servers}


def reasons(caplog: pytest.LogCaptureFixture) -> list[str]:
    """Return the logged reasons for falling back from a replica to the primary."""
    return [record["reason"] for record in logged(caplog, "replica") if record["levelno"] == logging.WARNING]
