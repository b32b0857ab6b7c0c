"""A server that is killed while it is watched: ids of transactions that it forgot are used anew, nothing is lost."""

from __future__ import annotations

import os
import signal
from contextlib import suppress
from pathlib import Path

import psycopg
import pytest

from mesh_storage import MeshStorage
from tests.given import Raw
from tests.processes import eventually

pytestmark = pytest.mark.slow

ROUNDS = 4


def test_a_transaction_gets_the_id_of_one_that_was_rolled_back_and_forgotten(tmp_path: Path) -> None:
    home = tmp_path / "mesh"
    reused = 0
    with MeshStorage.open(f"embedded:{home}") as storage:

        def server() -> int:
            return int((home / "data" / "postmaster.pid").read_text().split()[0])

        def is_back() -> bool:
            with suppress(psycopg.OperationalError):
                connect().close()
                return server() != killed
            return False

        def connect() -> Raw:
            return psycopg.connect(**storage._server.connect, autocommit=True)

        watch = storage.watch("state", poll=0.02)
        cursor = next(watch).cursor
        for key in map(str, range(ROUNDS)):
            with connect() as connection:
                connection.execute("CHECKPOINT")
                with connection.transaction(force_rollback=True):  # nothing of it needs to be on disk
                    connection.execute("INSERT INTO mesh_state (key, value) VALUES ('rolled back', '')")
                    forgotten = connection.execute("SELECT pg_current_xact_id()::text::bigint").fetchone()
                with storage.begin(read_only=True) as uow:
                    cursor = uow.changes.since(cursor, ["state"]).cursor
                killed = server()
                os.kill(killed, signal.SIGKILL)
            assert eventually(is_back, 60)
            storage.run(lambda uow, key=key: uow.state.put(key, b""), within=30)
            with storage.begin(read_only=True) as uow:
                batches = [uow.changes.since(cursor, ["state"]), next(watch)]
            assert [[change.key for change in batch.changes] for batch in batches] == [[key]] * 2
            with connect() as connection:
                reused += (
                    connection.execute("SELECT xid FROM mesh_changes WHERE key = %s", [key]).fetchone() == forgotten
                )
    assert reused, "no id was used anew, so nothing was tried"
