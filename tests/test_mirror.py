"""Mirrors in threads, forked children and outages; what they promise is tested in tests/contract."""

from __future__ import annotations

import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from queue import SimpleQueue

import pytest

from mesh_storage import ClosedError, MeshStorage, MeshStorageError
from mesh_storage.postgres import spool
from tests.given import POLL, put
from tests.processes import eventually, holds_in_a_child
from tests.relay import relayed


def following() -> list[threading.Thread]:
    return [each for each in threading.enumerate() if each.name == "mesh_storage renewal"]


def test_it_has_one_block_and_nothing_to_read_before(storage: MeshStorage) -> None:
    mirror = storage.mirror("state")
    for read in (lambda: len(mirror), lambda: mirror["a"], lambda: mirror.get("a"), lambda: "a" in mirror):
        with pytest.raises(MeshStorageError, match="in a `with` block"):
            read()
    with mirror, pytest.raises(MeshStorageError, match="used before"), mirror:
        pass


def test_the_thread_ends_with_the_block_at_once(storage: MeshStorage) -> None:
    with storage.mirror("state", poll=60):
        assert len(following()) == 1
        begun = time.monotonic()
    assert following() == []
    assert time.monotonic() - begun < 5


def test_each_thread_that_waits_learns_of_each_change_also_while_it_works(storage: MeshStorage) -> None:
    """One is quick and has waited again before the other is done with the change before."""
    with storage.mirror("state", poll=POLL) as mirror, ThreadPoolExecutor(2) as threads:
        go_on, quick_saw = threading.Event(), SimpleQueue[int]()

        def be_slow() -> int:
            assert mirror.wait(30)
            go_on.wait(30)
            assert mirror.wait(0), "the second change came meanwhile"
            return len(mirror)

        def be_quick() -> None:
            for _ in range(2):
                assert mirror.wait(30)
                quick_saw.put(len(mirror))

        slow, quick = threads.submit(be_slow), threads.submit(be_quick)
        put(storage, "a")
        assert quick_saw.get(timeout=30) == 1
        assert eventually(lambda: len(mirror._awaited) == 2)
        put(storage, "b")
        assert quick_saw.get(timeout=30) == 2
        quick.result(30)
        go_on.set()
        assert slow.result(30) == 2


def test_its_age_tells_of_an_outage_which_is_waited_out_also_at_the_beginning(
    mesh_storage_url: str, tmp_path: Path
) -> None:
    with (
        MeshStorage.open(mesh_storage_url) as writer,
        relayed(mesh_storage_url, tmp_path) as relay,
        MeshStorage.open(relay.url) as storage,
    ):
        relay.stop()
        back = threading.Timer(0.3, relay.start)
        back.start()
        with storage.mirror("state", poll=POLL) as mirror:
            back.join()
            assert mirror.age < 5
            relay.stop()
            put(writer, "a")
            assert eventually(lambda: mirror.age > 0.5)
            assert len(mirror) == 0
            relay.start()
            assert mirror.wait(30)
            assert list(mirror) == ["a"]
            assert eventually(lambda: mirror.age < 0.5)


def test_it_goes_on_once_there_is_room_for_a_temporary_file_again(
    storage: MeshStorage, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(spool, "_IN_MEMORY_BYTES", 1)
    with storage.mirror("state", poll=POLL) as mirror:
        with monkeypatch.context() as without_room:
            without_room.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
            put(storage, "a")
            assert eventually(lambda: "watch interrupted; it goes on by itself" in caplog.messages, 10)
        assert mirror.wait(30)
        assert list(mirror) == ["a"]


def test_a_forked_child_keeps_what_was_there_and_is_told_that_nothing_follows(storage: MeshStorage) -> None:
    def leave() -> bool:
        with pytest.raises(ClosedError):
            mirror.wait(30)
        kept = list(mirror)
        mirror.__exit__(None, None, None)
        return kept == ["a"]

    put(storage, "a")
    with storage.mirror("state", poll=POLL) as mirror:
        assert holds_in_a_child(leave)
        put(storage, "b")
        assert mirror.wait(30)
