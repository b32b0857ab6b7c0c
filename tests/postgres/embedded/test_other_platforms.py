"""Tests for the bundled server in an imitation of macOS, and for its error on Windows."""

import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from mesh_storage import ConfigurationError
from mesh_storage._postgres.embedded import server
from mesh_storage._postgres.embedded.server import EmbeddedServer
from mesh_storage._util import platforms
from tests.postgres.embedded.processes import HOLD, places, postmaster, processes_that_name, supervisor
from tests.rolling.conftest import taken
from tests.support.platforms import needs_linux
from tests.support.processes import ROOT, eventually, is_running, python
from tools.archives import PREVIOUS_COMMIT

LIKE_MACOS = [sys.executable, str(Path(__file__).with_name("like_macos.py"))]
needs_ps = pytest.mark.skipif(not Path("/bin/ps").exists(), reason="the imitation of macOS needs ps")


@pytest.fixture
def temporary(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Set TMPDIR to a long path behind a symbolic link, like the one in /var/folders, and return that path."""
    (tmp_path / "private").mkdir()
    (tmp_path / "var").symlink_to("private")
    directory = tmp_path / "var" / "folders" / ("x" * 30) / "T"
    directory.mkdir(parents=True)
    monkeypatch.setenv("TMPDIR", f"{directory}/")
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv("LC_CTYPE", "UTF-8")
    return directory


@contextmanager
def hold_like_macos(home: Path) -> Iterator[None]:
    """Keep a storage open in another process during the block."""
    Path("hold.py").write_text(HOLD)
    command = [*LIKE_MACOS, "hold.py", f"embedded:{home}"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as holder:
        assert places(holder)[0].samefile(home)
        yield


def kill_supervisor(home: Path) -> int:
    """Kill the supervisor, and return the PID of the server that it leaves behind."""
    parent = supervisor(home)
    os.kill(parent, signal.SIGKILL)
    assert eventually(lambda: not is_running(parent))
    return postmaster(home)


@pytest.mark.heavy
def test_readme_example_runs_on_macos(temporary: Path) -> None:
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    code, output = re.search(r"```python\n(.*?)```\s+```text\n(.*?)```", readme, re.DOTALL).groups()
    Path("example.py").write_text(code)
    assert subprocess.check_output([*LIKE_MACOS, "example.py"], text=True) == output
    assert list(temporary.iterdir()) == []


@pytest.mark.heavy
def test_demo_runs_on_macos(temporary: Path) -> None:
    subprocess.run([*LIKE_MACOS, ROOT / "examples" / "mesh_day.py", "--picture", "day.svg"], check=True)
    assert "<svg" in Path("day.svg").read_text(encoding="utf-8")
    assert eventually(lambda: not processes_that_name(temporary))


@pytest.mark.heavy
@needs_ps
@pytest.mark.parametrize("parent", ["var", "private"], ids=["same path", "other path"])
@pytest.mark.usefixtures("temporary")
def test_killed_supervisor_is_replaced_on_macos(tmp_path: Path, parent: str) -> None:
    name = Path("José (admin)", "Library", "Application Support", "mesh")
    home = tmp_path / "var" / name
    with hold_like_macos(home):
        orphan = kill_supervisor(home)
        with hold_like_macos(tmp_path / parent / name):
            assert not is_running(orphan)
    assert eventually(lambda: postmaster(home) is None)


@pytest.mark.heavy
@needs_ps
@pytest.mark.usefixtures("temporary")
@needs_linux("the previous release cannot start a server elsewhere")
def test_killed_supervisor_of_previous_release_is_replaced_on_macos(tmp_path: Path) -> None:
    home = tmp_path / "mesh"
    url = f"embedded:{home}"
    with taken(PREVIOUS_COMMIT, tmp_path / "release").start(url, "-c", HOLD, url) as holder:
        places(holder)
        orphan = kill_supervisor(home)
        with hold_like_macos(home):
            assert not is_running(orphan)
    assert eventually(lambda: postmaster(home) is None)


@pytest.mark.heavy
@needs_ps
@pytest.mark.parametrize("pid_file", ["copied", "stale"])
@pytest.mark.usefixtures("temporary")
def test_server_named_in_pid_file_of_another_cluster_keeps_running(tmp_path: Path, pid_file: str) -> None:
    home, other = tmp_path / "mesh", tmp_path / "mesh2"
    EmbeddedServer.open(home).close()
    with closing(EmbeddedServer.open(other)):
        running = postmaster(other)
        file = Path(shutil.copy(other / "data" / "postmaster.pid", home / "data"))
        if pid_file == "stale":
            file.write_text(file.read_text().replace(str(other), str(home)))
        with hold_like_macos(home):
            assert postmaster(other) == running
    assert eventually(lambda: postmaster(home) is None)


@pytest.mark.timing
def test_server_starts_with_an_invalid_locale(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LC_ALL", "no_SUCH.locale")
    with closing(EmbeddedServer.open(tmp_path)):
        assert is_running(postmaster(tmp_path))


def test_bundled_server_is_refused_on_windows(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "platform", "win32")
    monkeypatch.setattr(platforms, "HAS_BUNDLED_SERVER", False)
    calls = (lambda: EmbeddedServer.open(tmp_path / "mesh"), EmbeddedServer.temporary, server.default_home)
    for call in calls:
        with pytest.raises(ConfigurationError, match=r"Windows.*MESH_STORAGE_URL"):
            call()
    assert list(tmp_path.iterdir()) == []


def test_bundled_server_is_importable_without_posix_modules() -> None:
    python(
        "import socket, sys, mesh_storage._postgres.connect.libpq_env\n"
        "sys.modules['fcntl'] = sys.modules['pwd'] = None\n"
        "del socket.AF_UNIX\n"
        "import mesh_storage._postgres.embedded.server"
    )
