"""The bundled server: shared by processes, gone with the last of them, and there again after a crash."""

from __future__ import annotations

import os
import pwd
import re
import signal
import tempfile
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any

import psycopg
import pytest

from mesh_storage import ClosedError, ConfigurationError, MeshStorage, UnavailableError
from mesh_storage.embedded import server
from mesh_storage.embedded.server import EmbeddedServer
from tests.embedded.processes import HOLD, hold, places, postmaster, processes_that_name, put_and_get, supervisor
from tests.rolling.conftest import COMMIT, taken
from tests.support.processes import eventually

pytestmark = pytest.mark.slow


def alive(pid: int | None) -> bool:
    return pid is not None and Path(f"/proc/{pid}").exists()


@pytest.fixture
def home(tmp_path: Path) -> Path:
    return tmp_path / "with a space" / "mesh"


def test_several_processes_share_it_and_it_stops_with_the_last(home: Path) -> None:
    url = f"embedded:{home}"
    with ExitStack() as stack:
        first, *others = [stack.enter_context(hold(url)) for _ in range(4)]  # All at once: one starts the server.
        assert {places(process)[0] for process in (first, *others)} == {home}
        pid = postmaster(home)
        assert alive(pid)
        for process in others:
            process.communicate("\n")
        assert alive(pid)
        with MeshStorage.open(url) as storage, storage.begin() as uow:
            assert uow.state.count("held by ") == 4
        assert alive(pid)
    assert eventually(lambda: not alive(pid))
    assert postmaster(home) is None


@pytest.mark.parametrize("first", ["release", "checkout"])
def test_the_newest_release_shares_it_whoever_starts_it(home: Path, tmp_path: Path, first: str) -> None:
    url, release = f"embedded:{home}", taken(COMMIT, tmp_path / "release")
    start = {"release": lambda: release.start(url, "-c", HOLD, url), "checkout": lambda: hold(url)}
    with start.pop(first)() as starter:
        places(starter)
        pid = postmaster(home)
        with start.popitem()[1]() as other:
            assert places(other)[0] == home
            starter.communicate("\n")
            with MeshStorage.open(url) as storage, storage.begin() as uow:
                assert uow.state.count("held by ") == 2
            assert not eventually(lambda: postmaster(home) != pid, 1)
    assert eventually(lambda: not processes_that_name(home))


def test_it_stops_when_the_last_process_is_killed_and_the_data_stay(home: Path) -> None:
    with hold(f"embedded:{home}") as process:
        places(process)
        pid = postmaster(home)
        process.kill()
    assert eventually(lambda: not alive(pid))
    with MeshStorage.open(f"embedded:{home}") as storage, storage.begin(read_only=True) as uow:
        assert uow.state.get(f"held by {process.pid}").value == b"here"


def test_a_server_whose_supervisor_was_killed_is_taken_over(home: Path) -> None:
    with MeshStorage.open(f"embedded:{home}") as storage:
        put_and_get(storage)
        pid, parent = postmaster(home), supervisor(home)
        os.kill(parent, signal.SIGKILL)
        assert eventually(lambda: not alive(parent) or "Z" in Path(f"/proc/{parent}/stat").read_text())
        with MeshStorage.open(f"embedded:{home}") as other, other.begin(read_only=True) as uow:
            assert uow.state.get("k").value == b"v"
            assert postmaster(home) != pid
    assert eventually(lambda: postmaster(home) is None)


def test_who_opens_right_after_a_crash_waits_for_the_restart(home: Path) -> None:
    with MeshStorage.open(f"embedded:{home}"):
        for _ in range(3):
            process = postmaster(home)
            os.kill(process, signal.SIGKILL)
            status = Path(f"/proc/{process}/status")
            with suppress(OSError):  # it is gone, unless its supervisor has yet to notice
                while "zombie" not in status.read_text():
                    pass
            with closing(EmbeddedServer.open(home)):
                assert postmaster(home) != process


def test_all_that_a_failing_initdb_says_is_in_the_error(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with tempfile.TemporaryDirectory() as programs:
        initdb = Path(programs, "initdb")
        initdb.write_text("#!/bin/sh\necho a warning >&2; echo the cause >&2; exit 1\n")
        for path in (initdb.parent, initdb):
            path.chmod(0o755)
        monkeypatch.setattr(server, "programs", lambda *_: initdb.parent)
        with pytest.raises(UnavailableError, match="a warning the cause"):
            MeshStorage.open(f"embedded:{home}")


def test_openers_and_closers_in_a_crowd_get_a_server_each_time(home: Path) -> None:
    url = f"embedded:{home}"
    MeshStorage.open(url).close()

    def come_and_go(number: int) -> None:
        for turn in range(4):
            with MeshStorage.open(url) as storage, storage.begin() as uow:
                uow.state.put(f"{number}-{turn}", b"")

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(come_and_go, range(4)))
    with MeshStorage.open(url) as storage, storage.begin(read_only=True) as uow:
        assert uow.state.count() == 16
    assert eventually(lambda: not processes_that_name(home))


def test_an_opener_that_is_killed_at_any_moment_leaves_what_the_next_one_can_use(home: Path) -> None:
    for sign in ("lock", "control", "data.new", "data/postmaster.pid"):
        with hold(f"embedded:{home}") as process:
            assert eventually((home / sign).exists)
            process.kill()
    with MeshStorage.open(f"embedded:{home}") as storage:
        put_and_get(storage)
    assert eventually(lambda: not processes_that_name(home))


@pytest.mark.parametrize("ending", [signal.SIGKILL, signal.SIGTERM, None])
def test_memory_is_gone_however_its_process_ends(ending: signal.Signals | None) -> None:
    with hold("memory:") as process:
        home, sockets = places(process)
        assert (home.exists(), sockets.exists()) == (True, True)
        assert processes_that_name(home)
        if ending is not None:
            process.send_signal(ending)
    assert eventually(lambda: not home.exists() and not sockets.exists() and not processes_that_name(home))


def test_memory_is_gone_at_close() -> None:
    storage = MeshStorage.open("memory:")
    embedded = storage._server.embedded
    assert embedded is not None
    sockets = embedded._sockets
    assert sockets.exists()
    storage.close()
    assert not sockets.exists()
    for call in (storage.health, storage.begin().__enter__, lambda: storage.run(lambda uow: uow)):
        with pytest.raises(ClosedError):
            call()
    storage.close()


def test_two_in_memory_know_nothing_of_each_other() -> None:
    with MeshStorage.open("memory:") as one, MeshStorage.open("memory:") as two:
        with one.begin() as uow:
            uow.state.put("k", b"v")
        with two.begin() as uow:
            assert uow.state.find("k") is None


@pytest.mark.parametrize(
    "step", ["importlib.util.find_spec", "mesh_storage.sync.postgres.engine.connect", "mesh_storage.schema.ensure"]
)
def test_an_opening_that_fails_leaves_nothing(monkeypatch: pytest.MonkeyPatch, step: str) -> None:
    made: list[Path] = []
    real = tempfile.mkdtemp

    def note(*arguments: Any, **more: Any) -> str:
        made.append(Path(real(*arguments, **more)))
        return str(made[-1])

    def fails(*_arguments: Any, **_more: Any) -> None:
        raise ZeroDivisionError

    monkeypatch.setattr(tempfile, "mkdtemp", note)
    monkeypatch.setattr(step, fails)
    with pytest.raises(ZeroDivisionError) as error:
        MeshStorage.open("memory:")
    assert made
    assert eventually(lambda: not any(path.exists() or processes_that_name(path) for path in made))
    del error  # Held until here, it would keep alive what nobody closed.


def test_a_start_that_takes_longer_than_anybody_waits_goes_on(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """After a crash it recovers, and would begin anew each time."""
    file, starting = tmp_path / "data" / "postmaster.pid", list[int]()
    with MeshStorage.open(f"embedded:{tmp_path}"):
        pass

    def freeze() -> None:
        while not file.exists() or not (words := file.read_text().split("\n"))[0]:
            pass
        os.kill(int(words[0]), signal.SIGSTOP)
        starting.append(int(words[0]))

    freezer = threading.Thread(target=freeze)
    freezer.start()
    with monkeypatch.context() as patch:
        patch.setattr(server, "_START_TIMEOUT_S", 1)
        with pytest.raises(UnavailableError, match="try again"):
            MeshStorage.open(f"embedded:{tmp_path}")
    freezer.join()
    thaw = threading.Timer(0.5, os.kill, (starting[0], signal.SIGCONT))
    thaw.start()
    with MeshStorage.open(f"embedded:{tmp_path}"):
        assert file.read_text().split("\n")[0] == str(starting[0])


def test_autovacuum_looks_every_ten_seconds_unless_its_user_says_otherwise(home: Path) -> None:
    def naptime() -> str:
        embedded = EmbeddedServer.open(home)
        try:
            with psycopg.connect(**{**embedded.connect_arguments, "dbname": "postgres"}, autocommit=True) as connection:
                ((found,),) = connection.execute("SHOW autovacuum_naptime").fetchall()
                connection.execute("ALTER SYSTEM SET autovacuum_naptime = '20s'")
        finally:
            embedded.close()
        return str(found)

    assert [naptime(), naptime()] == ["10s", "20s"]


def test_a_path_that_cannot_be_used_is_refused_by_name(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(ConfigurationError, match="file"):
        MeshStorage.open(f"embedded:{tmp_path / 'file'}")


def test_a_stop_leaves_no_words_in_the_log(home: Path) -> None:
    for _ in range(2):
        MeshStorage.open(f"embedded:{home}").close()
    assert (home / "supervisor.log").read_text() == ""


BROKEN: dict[str, Callable[[Path], object]] = {
    "server.log": lambda home: (home / "data" / "postgresql.conf").write_text("nonsense = = 1\n"),
    "supervisor.log": lambda home: (home / "control.new").mkdir(),  # where it points to the sockets
}


@pytest.mark.parametrize("log", BROKEN)
def test_a_server_that_cannot_start_says_where_to_look(home: Path, log: str) -> None:
    MeshStorage.open(f"embedded:{home}").close()
    BROKEN[log](home)
    with pytest.raises(UnavailableError, match=re.escape(log)):
        MeshStorage.open(f"embedded:{home}")


def test_without_the_extra_the_error_names_it(monkeypatch: pytest.MonkeyPatch, home: Path) -> None:
    monkeypatch.setattr("importlib.util.find_spec", lambda _name: None)
    with pytest.raises(ConfigurationError, match=r"mesh-storage\[embedded\]"):
        EmbeddedServer.open(home)


@pytest.mark.skipif(os.geteuid() != 0, reason="the tests run as an ordinary user anyway")
def test_an_ordinary_user_uses_it_and_root_leaves_no_root_behind(home: Path) -> None:
    with MeshStorage.open(f"embedded:{home}"):
        owner = (home / "data").stat().st_uid
        assert pwd.getpwuid(owner).pw_name in {"postgres", "nobody"}
        pid = postmaster(home)
        assert Path(f"/proc/{pid}").stat().st_uid == owner
