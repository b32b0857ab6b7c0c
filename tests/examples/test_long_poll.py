"""The manual's HTTP service with tokens, through an outage and a shutdown."""

import itertools
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from mesh_storage import Message
from mesh_storage._features.queue.types import encode_receipt
from tests.docs.conftest import DEVICES, run
from tests.docs.test_documents import RUNNABLE
from tests.examples.documented_services import COMMANDS, OPERATOR, enroll, save_programs, serving
from tests.support.processes import eventually
from tests.support.tcp_proxy import relayed

pytestmark = pytest.mark.heavy


POLLING = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND query ~ 'pg_snapshot_[x]max'"


@pytest.fixture
def relay(mesh_storage_url, tmp_path):
    with relayed(mesh_storage_url, tmp_path) as relay:
        yield relay


@pytest.fixture
def service(relay, tmp_path):
    save_programs(tmp_path)
    with serving("uvicorn secured:app", tmp_path, relay.url) as service:
        yield service


@pytest.mark.guarantee(name="manual")
def test_first_example_delivers_a_command_and_stores_its_result(tmp_path, mesh_storage, mesh_storage_url):
    first = next(block for block in RUNNABLE if block.document == "long-polling.md")
    (tmp_path / "first.py").write_text(first.text)
    mesh_storage.messages.send(Message(id="m-1", from_node="api", to_node="gw-1", content=b"reboot"))
    with serving("uvicorn first:app", tmp_path, mesh_storage_url) as (_, client):
        ((receipt, command),) = client.post("/devices/gw-1/commands/claim").json().items()
        assert command == "reboot"
        assert client.post(f"/devices/gw-1/results/{receipt}", content="up").status_code == 200
    assert [outcome.result for outcome in mesh_storage.messages.stream_results("m-1")] == [b"up"]


@pytest.mark.guarantee(name="manual")
def test_rollout_halts_at_the_wave_with_too_many_failures():
    assert run("python", DEVICES / "rollout.py") == (0, "node-350 node-351 node-352 node-353 node-354 node-355\n")


@pytest.mark.guarantee(name="manual")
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
    assert client.post(f"{path}/leases/{receipt}", headers=own).status_code == 200
    relay.stop()
    assert client.post(f"{path}/state", json={}, headers=own).status_code == 503
    relay.start()
    for given, result, status in ((receipt, "up", 200), (receipt, "down", 409), ("nonsense", "up", 422)):
        assert client.post(f"{path}/results/{given}", content=result, headers=own).status_code == status
    assert [*client.get(f"/commands/{command_id}", headers=OPERATOR).json().values()] == [["done", "up"]]


def test_unconfirmed_command_returns_soon_until_its_third_attempt(tmp_path, mesh_storage_url, raw):
    save_programs(tmp_path, {"min(60, 3 * 2": "min(60, 30 * 2"})
    with serving("uvicorn service:app", tmp_path, mesh_storage_url) as (_, client):
        command_id = client.post("/devices/gw-1/commands", content="reboot").text
        replies = [client.post("/devices/gw-1/commands/claim").json() for _ in range(3)]
        assert [command["id"] for reply in replies for command in reply.values()] == [command_id] * 3
        assert raw.execute("SELECT available_at > now() + interval '30 s' FROM mesh_deliveries").fetchone() == (True,)
        statuses = [client.post(f"/devices/gw-1/results/{next(iter(reply))}").status_code for reply in replies]
        assert statuses == [409, 409, 200]


@pytest.mark.parametrize(
    ("command", "number"),
    [
        *((command, signal.SIGTERM) for command in COMMANDS if "service:app" in command),
        ("uvicorn service:app", signal.SIGINT),
        ("gunicorn --worker-class worker.Worker service:app", signal.SIGHUP),
    ],
)
def test_signal_ends_a_waiting_poll_with_an_empty_response(command, number, tmp_path, mesh_storage_url, raw):
    save_programs(tmp_path)
    with ThreadPoolExecutor(1) as thread, serving(command, tmp_path, mesh_storage_url) as (process, client):
        poll = thread.submit(client.post, "/devices/gw-1/commands/claim")
        assert eventually(lambda: raw.execute(POLLING).fetchall())
        process.send_signal(number)
        response = poll.result(15)  # The poll would last for at least 20 s.
        assert (response.status_code, response.json()) == (200, {})
        if number != signal.SIGHUP:
            process.wait(20)


@pytest.mark.guarantee(name="manual")
def test_gunicorn_replaces_a_used_up_worker_despite_a_waiting_poll(tmp_path, mesh_storage_url, raw):
    save_programs(tmp_path)
    (command,) = [command.replace("100000", "2") for command in COMMANDS if "--max-requests" in command]
    with ThreadPoolExecutor(1) as thread, serving(command, tmp_path, mesh_storage_url) as (_, client):
        poll = thread.submit(client.post, "/devices/gw-1/commands/claim")
        assert eventually(lambda: raw.execute(POLLING).fetchall())
        client.get("/")
        assert poll.result(20).status_code == 503
        assert client.post("/devices/gw-1/state", json={}).status_code == 200


def test_service_returns_a_receipt_that_looks_like_a_sqlalchemy_attribute(service, raw):
    """Without a response model, FastAPI drops keys that start with `_sa`, as one in 262,144 receipts does."""
    _, client = service
    path, own = enroll(client, "gw-1")
    device = path.removeprefix("/devices/")
    command_id = client.post(f"{path}/commands", content="reboot", headers=OPERATOR).text
    token = next(
        token for token in itertools.count(2**62) if encode_receipt(device, command_id, token).startswith("_sa")
    )
    raw.execute("UPDATE mesh_deliveries SET token = %s", [token - 1])  # The next claim adds 1.
    assert client.post(f"{path}/commands/claim", headers=own).json() == {
        encode_receipt(device, command_id, token): {"id": command_id, "command": "reboot"}
    }
