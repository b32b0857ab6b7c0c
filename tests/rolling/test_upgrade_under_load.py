"""Upgrade and downgrade a database while processes of an older release write continuously."""

import time
from collections.abc import Callable

import pytest

from mesh_storage import MeshStorage, schema
from tests.rolling.conftest import OLDER_HEAD, PROGRAMS, Release

pytestmark = pytest.mark.heavy

LONGEST_S = 10.0
"""The longest allowed write on a busy machine. A migration blocks writers for `LOCK_TIMEOUT_MS` at a time."""


def test_older_release_writers_keep_working_during_upgrade_and_downgrade(
    url: str, older_release: Release, record_property: Callable[[str, object], None]
) -> None:
    """Run this test with `-rP` to see the longest waits."""
    assert older_release.run(url, "-m", "mesh_storage", "upgrade")[0] == 0
    with older_release.start(url, PROGRAMS / "writer.py") as writers:
        assert writers.stdin is not None
        assert writers.stdout is not None

        def longest(doing: str, work: Callable[[], None]) -> None:
            """Run `work`, then report and check the duration of the slowest write."""
            began = time.monotonic()
            work()
            took = time.monotonic() - began
            print(file=writers.stdin, flush=True)
            answer = writers.stdout.readline() if writers.stdout else ""
            assert writers.poll() is None, answer
            number, wait = answer.split()
            print(f"{doing}: {took:.2f} s; longest write {float(wait) * 1000:.0f} ms of {number} so far")
            record_property(doing, wait)
            assert float(wait) < LONGEST_S

        longest("start", lambda: None)
        longest("nothing", lambda: time.sleep(2))
        longest("upgrade", lambda: schema.upgrade(url))
        with MeshStorage.open(url) as storage, storage.begin() as uow:
            assert uow.messages.count() > 0
            uow.state.put("of today", b"")
        longest("downgrade", lambda: schema.downgrade(OLDER_HEAD, url))
        longest("upgrade again", lambda: schema.upgrade(url))
        writers.stdin.close()
        said = writers.stdout.read()
    assert writers.returncode == 0, said
    written, opened = map(int, said.split())
    assert opened > 0
    with MeshStorage.open(url) as storage, storage.begin() as uow:
        assert storage.health().ok
        assert uow.messages.count() == written
        assert uow.state.count() == written + 1
        assert uow.messages.backlog().due == 0
