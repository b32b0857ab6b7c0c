"""The manual's HTTP service with tokens, through an outage and a shutdown."""

import itertools
import os
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from mesh_storage.messaging.receipts import encode
from tests.docs.test_documents import BLOCKS, save_program
from tests.support.processes import eventually
from tests.support.tcp_proxy import relayed

pytestmark = pytest.mark.slow

OPERATOR = {"authorization": "Bearer hush"}


@pytest.fixture
def relay(mesh_storage_url, tmp_path):
    with relayed(mesh_storage_url, tmp_path) as relay:
        yield relay


@pytest.fixture
def service(relay, tmp_path):
    for block in BLOCKS:
        if (block.document, block.language) == ("long-polling.md", "python"):
            save_program(block, tmp_path)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        process = subprocess.Popen(
            [sys.executable, "-m", "uvicorn", "secured:app", "--fd", str(listener.fileno())],
            cwd=tmp_path,
            env={**os.environ, "MESH_STORAGE_URL": relay.url, "OPERATOR_KEY": "hush"},
            pass_fds=[listener.fileno()],
        )
        address = f"http://127.0.0.1:{listener.getsockname()[1]}"
    with process, httpx.Client(base_url=address, timeout=60, trust_env=False) as client:
        yield process, client
        process.kill()


def enroll(client, name):
    """Return a device's path and headers."""
    enrolled = client.post("/devices", params={"name": name, "ip_address": "10.0.0.1"}, headers=OPERATOR).json()
    return f"/devices/{enrolled['device']}", {"authorization": f"Bearer {enrolled['token']}"}


def test_service_checks_tokens_and_answers_503_during_an_outage(service, relay):
    _, client = service
    _, revoked = enroll(client, "gw-1")
    path, own = enroll(client, "gw-1")
    _, foreign = enroll(client, "gw-2")
    for headers in ({}, revoked, foreign):
        for route in (f"{path}/commands/claim", f"{path}/commands", f"{path}/state", "/devices"):
            assert client.post(route, json={}, headers=headers).status_code == 401
    command_id = client.post(f"{path}/commands", content="reboot", headers=OPERATOR).text
    (receipt,) = client.post(f"{path}/commands/claim", headers=own).json()
    relay.stop()
    assert client.post(f"{path}/state", json={}, headers=own).status_code == 503
    relay.start()
    for given, result, status in ((receipt, "up", 200), (receipt, "down", 409), ("nonsense", "up", 422)):
        assert client.post(f"{path}/results/{given}", content=result, headers=own).status_code == status
    assert [*client.get(f"/commands/{command_id}", headers=OPERATOR).json().values()] == [["done", "up"]]


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_signal_ends_a_waiting_poll_with_an_empty_response(service, raw, number):
    process, client = service
    path, own = enroll(client, "gw-1")
    polling = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND query ~ 'pg_snapshot_[x]max'"
    with ThreadPoolExecutor(1) as thread:
        poll = thread.submit(client.post, f"{path}/commands/claim", headers=own)
        assert eventually(lambda: raw.execute(polling).fetchall())
        process.send_signal(number)
        process.wait(20)  # The poll would last for 30 s.
    assert (poll.result().status_code, poll.result().json()) == (200, {})


def test_service_returns_a_receipt_that_looks_like_a_sqlalchemy_attribute(service, raw):
    """Without a response model, FastAPI drops keys that start with `_sa`, as one in 262,144 receipts does."""
    _, client = service
    path, own = enroll(client, "gw-1")
    device = path.removeprefix("/devices/")
    command_id = client.post(f"{path}/commands", content="reboot", headers=OPERATOR).text
    token = next(token for token in itertools.count(2**62) if encode(device, command_id, token).startswith("_sa"))
    raw.execute("UPDATE mesh_deliveries SET token = %s", [token - 1])  # The next claim adds 1.
    assert client.post(f"{path}/commands/claim", headers=own).json() == {encode(device, command_id, token): "reboot"}
