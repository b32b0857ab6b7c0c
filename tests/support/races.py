"""Units of work that race each other: one that waits for another, and several that begin at one moment."""

from __future__ import annotations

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
    """Count the sessions of the database that wait for a lock, as of a new transaction, since each looks only once."""
    with storage.begin(read_only=True) as beside:
        waits = "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND datname = current_database()"
        return int(beside.session.execute(text(waits)).scalar_one())


def against(
    storage: MeshStorage, first: Work, second: Work, *, then: Work | None = None, commit: bool = True, **how: Any
) -> Any:
    """Let a second unit of work wait for the first, which does `then` before it ends; return what the second gives."""
    ready, go = Barrier(2), Barrier(2)

    def late() -> Any:
        with storage.begin(**how) as uow:
            uow.state.count()  # Takes the snapshot, where there is one for the whole transaction.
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
    """Let units of work begin at one moment; return what each gave, or its error."""
    barrier = Barrier(len(works))

    def run(work: Work) -> Any:
        try:
            with storage.begin() as uow:
                uow.state.find("x")  # The transaction is open.
                barrier.wait(DEADLINE_S)
                return work(uow)
        except MeshStorageError as error:
            return error

    with ThreadPoolExecutor(len(works)) as threads:
        return list(threads.map(run, works))
