"""Measure the client CPU of a direct `state.get` with one empty listener, relative to the call without one."""

import time
from collections.abc import Callable
from functools import partial
from statistics import median

from sqlalchemy import Engine, event

from benchmarks.harness.database import Database
from benchmarks.harness.measurement import Measurement
from mesh_storage import MeshStorage

EVENTS = ("before_cursor_execute", "checkout", "begin")
_ROUNDS = 40
_QUICK_ROWS = 2_000
_CALLS = 200


def _ignore(*_: object) -> None:
    pass


def _cpu(work: Callable[[], None]) -> float:
    started = time.process_time()
    work()
    return time.process_time() - started


def _ratio(work: Callable[[], None], name: str) -> float:
    without = _cpu(work)
    event.listen(Engine, name, _ignore)
    try:
        return _cpu(work) / without
    finally:
        event.remove(Engine, name, _ignore)


def measure(name: str, database: Database) -> Measurement:
    """Alternate between calls with and without a listener for the event `name`, and return the median ratio."""
    with MeshStorage.open(database.url) as storage:
        storage.state.put("listeners", b"value")

        def read() -> None:
            for _ in range(_CALLS):
                storage.state.get("listeners")

        rounds = _ROUNDS if database.rows > _QUICK_ROWS else 1
        ratio = median(_ratio(read, name) for _ in range(rounds))
    return Measurement(f"listener: CPU of a read with a listener for {name}", ratio, "x")


MEASUREMENTS: dict[str, Callable[[Database], Measurement]] = {
    f"listener: {name}": partial(measure, name) for name in EVENTS
}
