"""A primary and two standbys, and storages of either API that read from them."""

from __future__ import annotations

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

PATIENCE_S = 30.0
"""For a replica that is to catch up, on a busy machine."""


@contextmanager
def deployed(programs: Path, *options: str, standbys: int = 2) -> Generator[Replication]:
    """Yield servers with the schema."""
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


def pause(*standbys: PostgresServer) -> None:
    """Let standbys replay nothing more."""
    for standby in standbys:
        execute(standby, "SELECT pg_wal_replay_pause()")
        while execute(standby, "SELECT pg_get_wal_replay_pause_state()") != [("paused",)]:
            pass


def resume(*standbys: PostgresServer) -> None:
    for standby in standbys:
        execute(standby, "SELECT pg_wal_replay_resume()")


@contextmanager
def disturbed(standbys: list[PostgresServer], *, kill: bool = False) -> Generator[None]:
    """Pause standbys now and then, sometimes longer than anybody waits for them, and kill and restart some."""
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
        thread.join()


def settings_for(servers: Replication, **given: Any) -> dict[str, Any]:
    """Return settings for the primary and all standbys, unless others are given."""
    return {"url": servers.url(), "replica_url": servers.url(*servers.standbys), "replica_timeout": PATIENCE_S} | given


def settings_of(servers: Replication, **given: Any) -> Settings:
    return Settings(**settings_for(servers, **given))


class Open(Protocol):
    """Opens a storage for a block."""

    def __call__(self, servers: Replication, telemetry: Any = None, **settings: Any) -> Any: ...


@pytest.fixture(params=["sync", "asyncio"])
def opens(request: pytest.FixtureRequest) -> Iterator[Open]:
    """Yield what opens a storage of either API, behind the names of the sync one."""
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
    """Return the value as a replica has it, and the port of the server that answered."""
    with storage.begin(read_only=True, replica=True, **given) as uow:
        found = uow.state.find("k")
        return None if found is None else found.value, port_of(uow)


def read_from(servers: list[PostgresServer], storage: MeshStorage, **given: Any) -> bytes | None:
    """Return the value as some servers have it, one of which must answer."""
    value, port = read(storage, **given)
    assert port in ports(*servers)
    return value


def port_of(uow: UnitOfWork) -> int:
    return int(uow.session.execute(text("SELECT current_setting('port')::int")).scalar_one())


def ports(*servers: PostgresServer) -> set[int]:
    return {server.port for server in servers}


def reasons(caplog: pytest.LogCaptureFixture) -> list[str]:
    """Return why the primary has answered in place of a replica, as logged."""
    return [record["reason"] for record in logged(caplog, "replica") if record["levelno"] == logging.WARNING]
