"""Run the manual's services with the commands that it shows."""

import os
import signal
import socket
import subprocess
import sys
from contextlib import contextmanager, suppress

import httpx

from tests.docs.conftest import DEVICES
from tests.docs.test_documents import BLOCKS
from tests.support.processes import eventually

OPERATOR = {"authorization": "Bearer change-me"}
_PAGES = ("long-polling.md", "websockets.md", "asgi-servers.md", "citus.md")
_SERVER_OPTIONS = {
    "uvicorn": "--host 127.0.0.1 --port {}",
    "granian": "--host 127.0.0.1 --port {}",
    "hypercorn": "--bind 127.0.0.1:{}",
    "gunicorn": "--bind 127.0.0.1:{} --no-control-socket",
}
COMMANDS = [
    line
    for block in BLOCKS
    if block.document in _PAGES and block.language == "console"
    for line in block.text.replace("\\\n", "").splitlines()
    if line.startswith(tuple(_SERVER_OPTIONS))
]


def save_programs(directory, changes=None):
    """Copy the examples, and replace some of their text, for example to shorten a timer."""
    unused = set(changes or ())
    for path in DEVICES.glob("*.py"):
        text = path.read_text()
        for old in filter(text.__contains__, changes or ()):
            text = text.replace(old, changes[old])
            unused.discard(old)
        (directory / path.name).write_text(text)
    assert not unused


@contextmanager
def serving(command, directory, url):
    """Yield a server's process and a client, once the server answers. Its output goes to server.log."""
    log = directory / "server.log"
    with socket.socket() as reservation, log.open("w") as output:
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        port = reservation.getsockname()[1]
        server, *arguments = command.split()
        process = subprocess.Popen(
            [sys.executable, "-m", server, *_SERVER_OPTIONS[server].format(port).split(), *arguments],
            cwd=directory,
            env={**os.environ, "MESH_STORAGE_URL": url, "OPERATOR_KEY": "change-me"},
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
        with process, httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=60, trust_env=False) as client:

            def answers():
                assert process.poll() is None
                with suppress(httpx.TransportError):
                    return client.get("/")

            try:
                assert eventually(answers)
                yield process, client
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                print(log.read_text()[-6000:])


def enroll(client, name):
    """Return a device's path and headers."""
    enrolled = client.post("/devices", params={"name": name, "ip_address": "10.0.0.1"}, headers=OPERATOR).json()
    return f"/devices/{enrolled['device']}", {"authorization": f"Bearer {enrolled['token']}"}
