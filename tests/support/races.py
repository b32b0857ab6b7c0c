"""Helpers for concurrency tests: one unit of work that waits for another, or several that start together."""

import os
from concurrent.futures import ThreadPoolExecutor
from threading import Barrier
from typing import Any

from sqlalchemy import text

from mesh_storage import MeshStorage, MeshStorageError
from tests.support.processes import eventually
from tests.support.repository_calls import Work

ROUNDS = 15
DEADLINE_S = 20


def waiting(storage: MeshStorage) -> int:
    """Count the sessions waiting for a lock. Use a new transaction, because pg_stat_activity is cached in each."""
    with storage.begin(read_only=True) as beside:
        waits = "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND datname = current_database()"
        count = int(beside.session.execute(text(waits)).scalar_one())
        if os.environ.get("MESH_STORAGE_TEST_DISTRIBUTE") == "1":
            on_workers = text("SELECT result::int FROM run_command_on_workers(:waits)")
            count += sum(beside.session.scalars(on_workers, {"waits": waits}))
        return count


def against(
    storage: MeshStorage, first: Work, second: Work, *, then: Work | None = None, commit: bool = True, **how: Any
) -> Any:
    """Make `second` wait for a lock of `first`, run `then` before `first` ends, and return the result of `second`."""
    ready, go = Barrier(2), Barrier(2)

    def late() -> Any:
        with storage.begin(**how) as uow:
            uow.state.count()  # Take the snapshot, if the isolation level uses one per transaction.
            ready.wait(DEADLINE_S)
            go.wait(DEADLINE_S)
            return second(uow)

    with ThreadPoolExecutor(1) as threads, storage.unit_of_work() as uow:
        working = threads.submit(late)
        ready.wait(DEADLINE_S)
        first(uow)
        go.wait(DEADLINE_S)
        assert eventually(lambda: working.done() or waiting(storage) == 1, DEADLINE_S)
        assert not working.done(), "it did not wait for the first"
        if then is not None:
            then(uow)
        if commit:
            uow.commit()
        else:
            uow.rollback()
        return working.result(DEADLINE_S)


def race(storage: MeshStorage, *works: Work) -> list[Any]:
    """Run units of work simultaneously, and return the result or the error of each."""
    barrier = Barrier(len(works))

    def run(work: Work) -> Any:
        try:
            with storage.begin() as uow:
                uow.state.find("x")  # Open the transaction.
                barrier.wait(DEADLINE_S)
                return work(uow)
        except MeshStorageError as error:
            return error

    with ThreadPoolExecutor(len(works)) as threads:
        return list(threads.map(run, works))
