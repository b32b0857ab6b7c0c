"""Helpers to start client processes of the bundled server and to find the server's own processes."""

import os
import subprocess
import sys
from pathlib import Path

import psutil

from mesh_storage import MeshStorage

HOLD = """
import os, sys
from sqlalchemy import text
from mesh_storage import MeshStorage
storage = MeshStorage.open(sys.argv[1])
with storage.begin() as uow:
    uow.state.put(f"held by {os.getpid()}", b"here")
    print(uow.session.execute(text("SHOW data_directory")).scalar_one())
print(storage._server.connect["host"], flush=True)
sys.stdin.readline()
"""


def hold(url: str) -> subprocess.Popen[str]:
    """Start a process that keeps a storage open until its stdin ends, then exits without closing the storage."""
    return subprocess.Popen([sys.executable, "-c", HOLD, url], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


def places(holder: subprocess.Popen[str]) -> tuple[Path, Path]:
    """Wait until the storage is open, and return the server's home directory and socket directory."""
    assert holder.stdout is not None
    data, sockets = (Path(holder.stdout.readline().rstrip("\n")) for _ in range(2))
    return data.parent, sockets


def postmaster(home: Path) -> int | None:
    """Return the postmaster's PID, or None if there is no PID file."""
    try:
        return int((home / "data" / "postmaster.pid").read_text().split()[0])
    except FileNotFoundError:
        return None


def supervisor(home: Path) -> int:
    """Return the PID of the supervisor process that started the server."""
    return psutil.Process(postmaster(home)).ppid()


def processes_that_name(directory: Path) -> list[int]:
    return [
        process.pid
        for process in psutil.process_iter(["cmdline"])
        if process.pid != os.getpid() and str(directory) in " ".join(process.info["cmdline"] or ())
    ]


def put_and_get(storage: MeshStorage) -> None:
    with storage.begin() as uow:
        uow.state.put("k", b"v")
    with storage.begin(read_only=True) as uow:
        assert uow.state.get("k").value == b"v"
