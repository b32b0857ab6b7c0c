"""Polling and timeouts keep working when an application's tests freeze the clock."""

import threading
import time
from collections.abc import Callable
from functools import partial
from itertools import repeat

import pytest
from sqlalchemy import text

from mesh_storage import ConflictError, Delivery, MeshStorage, StorageTimeoutError, UnavailableError, UnitOfWork
from tests.support.helpers import put, send


@pytest.fixture
def storage(mesh_storage: MeshStorage, monkeypatch: pytest.MonkeyPatch) -> MeshStorage:
    """Return an open storage, after freezing the `time` module's clocks as freezegun does."""
    for name in ("time", "monotonic", "perf_counter", "time_ns", "monotonic_ns", "perf_counter_ns"):
        monkeypatch.setattr(time, name, partial(next, repeat(getattr(time, name)())))
    return mesh_storage


def test_watch_and_mirror_see_changes_when_time_is_frozen(storage: MeshStorage) -> None:
    batches = storage.watch("state", poll=0.01)
    assert next(batches).changes == []
    with storage.mirror("state", poll=0.01) as mirror:
        put(storage, "k")
        assert [change.key for change in next(batches).changes] == ["k"]
        assert mirror.wait(30)
    storage.run(lambda uow: uow.state.put("k", b"2"))
    assert [change.entry.value for change in next(batches).changes] == [b"2"]


def test_consumer_keeps_polling_when_time_is_frozen(storage: MeshStorage) -> None:
    def handle(_uow: UnitOfWork, delivery: Delivery) -> None:
        handled.append(delivery.message.id)
        if delivery.message.id == "m-2":
            stop.set()

    handled, stop = list[str](), threading.Event()
    send(storage, 1)
    sending = threading.Timer(0.3, send, [storage, 2])
    sending.start()
    storage.consume("b", handle, poll=0.01, stop=stop)
    sending.join()
    assert handled == ["m-1", "m-2"]


def wait_for_a_lease(storage: MeshStorage) -> None:
    with storage.lease("leader", b"a", ttl=60), storage.lease("leader", b"b", ttl=60, wait=0.3):
        pass


def try_again(storage: MeshStorage) -> None:
    def work(_uow: UnitOfWork) -> None:
        raise UnavailableError

    storage.run(work, within=0.3)


def take_too_long(storage: MeshStorage) -> None:
    with storage.begin(timeout=0.3) as uow:
        uow.session.execute(text("SELECT pg_sleep(30)"))


@pytest.mark.parametrize(
    ("wait", "ends_with"),
    [(wait_for_a_lease, ConflictError), (try_again, UnavailableError), (take_too_long, StorageTimeoutError)],
)
def test_timeouts_still_expire_when_time_is_frozen(
    storage: MeshStorage, wait: Callable[[MeshStorage], None], ends_with: type[Exception]
) -> None:
    with pytest.raises(ends_with):
        wait(storage)
