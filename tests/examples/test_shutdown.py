"""The manual's services stop within seconds of SIGTERM and without a status 500, whatever their connections do."""

import http.client
import signal
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from tests.examples.documented_services import COMMANDS, OPERATOR, enroll, save_programs, serving
from tests.support.processes import eventually

pytestmark = pytest.mark.heavy

UVICORN = next(command for command in COMMANDS if command.startswith("uvicorn service:app"))
ON_UVICORN = sorted(
    {command for command in COMMANDS if command.startswith(("uvicorn", "gunicorn")) and "--max-requests" not in command}
)
HOLD = '''
import asyncio, pathlib, signal, time
from django.http import HttpResponse

async def hold():
    """Block the event loop like a busy process, so that it accepts a connection in the turn before its shutdown."""
    time.sleep(0.1)
    for _ in range(5):  # This lets uvicorn finish the check for a shutdown that it makes every 0.1 s.
        await asyncio.sleep(0)
    signal.raise_signal(signal.SIGTERM)
    pathlib.Path("holding").touch()
    while not pathlib.Path("connected").exists():
        time.sleep(0.01)
    time.sleep(0.1)

async def view(request):
    await hold()
    return HttpResponse()
'''
WITH_HOLD = {
    "operators = APIRouter()\n": "operators = APIRouter()\nimport hold\noperators.get('/hold')(hold.hold)\n",
    "urlpatterns = [": "import hold\nurlpatterns = [path('hold', hold.view), ",
}


def find_device(command, client):
    return enroll(client, "gw-1") if "push" in command else ("/devices/gw-1", {})


@pytest.mark.parametrize(
    "command",
    [pytest.param(one, marks=[pytest.mark.guarantee(name="manual")] * (one == UVICORN)) for one in ON_UVICORN],
)
def test_poll_closes_a_connection_that_uvicorn_has_overlooked(command, tmp_path, mesh_storage_url):
    save_programs(tmp_path, WITH_HOLD)
    (tmp_path / "hold.py").write_text(HOLD)
    with ThreadPoolExecutor(1) as thread, serving(command, tmp_path, mesh_storage_url) as (process, client):
        path, headers = find_device(command, client)
        thread.submit(client.get, "/hold", headers=OPERATOR)
        assert eventually((tmp_path / "holding").exists)
        with closing(http.client.HTTPConnection("127.0.0.1", client.base_url.port, timeout=20)) as device:
            device.request("POST", f"{path}/commands/claim", headers=headers)
            (tmp_path / "connected").touch()
            response = device.getresponse()
            assert (response.status, response.read(), response.getheader("connection")) == (200, b"{}", "close")
        log = tmp_path / "server.log"
        assert eventually(lambda: "Finished server process" in log.read_text())
        assert "timeout graceful shutdown exceeded" not in log.read_text()
        if "gunicorn" not in command:  # Gunicorn replaces the worker.
            process.wait(20)


@pytest.mark.parametrize(
    "command",
    [*ON_UVICORN, UVICORN.replace("asyncio", "uvloop"), *(one for one in COMMANDS if one.startswith(("gra", "hyp")))],
)
def test_unfinished_request_does_not_keep_the_server_running(command, tmp_path, mesh_storage_url):
    save_programs(tmp_path)
    with (
        serving(command, tmp_path, mesh_storage_url) as (process, client),
        socket.create_connection(("127.0.0.1", client.base_url.port), timeout=20) as operator,
        operator.makefile("rb") as replies,
    ):
        operator.sendall(
            b"POST /devices/gw-1/commands HTTP/1.1\r\nhost: 127.0.0.1\r\nauthorization: Bearer change-me\r\n"
            b"content-length: 6\r\nexpect: 100-continue\r\n\r\n"
        )
        assert replies.readline().startswith(b"HTTP/1.1 100")
        process.send_signal(signal.SIGTERM)
        process.wait(20)
        statuses = [line.split()[1] for line in replies if line.startswith(b"HTTP/1.1")]
    assert statuses == [b"503"] or (not statuses and command.startswith(("granian", "hypercorn")))


def test_poll_that_ends_normally_keeps_its_connection(tmp_path, mesh_storage_url):
    save_programs(tmp_path, {"WAIT_RANGE_S = 20, 30": "WAIT_RANGE_S = 1.1, 1.2"})
    with serving(UVICORN, tmp_path, mesh_storage_url) as (_, client):
        client.post("/devices/gw-1/commands", content="reboot")
        replies = [client.post("/devices/gw-1/commands/claim") for _ in range(2)]
    assert [(len(reply.json()), reply.headers.get("connection")) for reply in replies] == [(1, None), (0, None)]
