"""The manual's WebSocket service and device, on uvicorn and granian."""

import asyncio
import json
import os
import resource
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager

import pytest

from mesh_storage import Message, Node
from tests.docs.conftest import run
from tests.docs.test_documents import BLOCKS, check_output
from tests.examples.documented_services import COMMANDS, OPERATOR, enroll, save_programs, serving
from tests.support.helpers import message
from tests.support.processes import eventually
from tests.support.tcp_proxy import relayed

websockets = pytest.importorskip("websockets")
connect = pytest.importorskip("websockets.sync.client").connect

UVICORN, GRANIAN = sorted((command for command in COMMANDS if " push" in command), reverse=True)
on_both_servers = pytest.mark.parametrize("command", [UVICORN, GRANIAN], ids=["uvicorn", "granian"])


@pytest.fixture
def start(tmp_path, mesh_storage_url):
    def start_service(command=UVICORN, changes=None, url=mesh_storage_url):
        save_programs(tmp_path, changes)
        return stack.enter_context(serving(command, tmp_path, url))

    with ExitStack() as stack:
        yield start_service
    assert "Traceback" not in (tmp_path / "server.log").read_text()


def open_socket(client, path, headers, connect=connect):
    return connect(f"ws://127.0.0.1:{client.base_url.port}{path}/socket", additional_headers=headers, proxy=None)


def receive(socket):
    return json.loads(socket.recv(30))


def store(socket, **frame):
    socket.send(json.dumps(frame))
    assert receive(socket) == {"type": "stored", "id": frame.get("id", "")}


def read_close_code(socket):
    with pytest.raises(websockets.ConnectionClosed) as caught:
        receive(socket)
    return caught.value.rcvd and caught.value.rcvd.code


def send_command(client, path, text="reboot"):
    return client.post(f"{path}/commands", content=text, headers=OPERATOR).text


@pytest.mark.heavy
@pytest.mark.guarantee(name="manual")
def test_walkthrough_prints_the_documented_output(start, tmp_path):
    _, client = start()
    first, *_, calls, _ = [block for block in BLOCKS if block.document == "websockets.md"]
    assert run("python", "-c", first.text, cwd=tmp_path) == (0, first.output)
    script = calls.text.replace(":8000", f":{client.base_url.port}")
    status, said = run("bash", "-euc", script, cwd=tmp_path, no_proxy="127.0.0.1")
    assert status == 0, said
    check_output(calls, said)


@on_both_servers
def test_disconnect_requeues_the_only_unanswered_command(start, command, mesh_storage):
    _, client = start(command)
    path, headers = enroll(client, "gw-1")
    mesh_storage.messages.send(Message(id="binary", from_node="api", to_node=path.split("/")[-1], content=b"\xff"))
    sent = {send_command(client, path) for _ in range(3)}
    with open_socket(client, path, headers) as socket:
        store(socket, type="extend", id=receive(socket)["id"])
        socket.send(json.dumps({"type": "result", "id": "unknown"}))
        store(socket, type="heartbeat", state={"load": 1})
        assert mesh_storage.messages.backlog().leased == mesh_storage.messages.backlog().dead == 1
    with open_socket(client, path, headers) as socket:
        for _ in sent:
            store(socket, type="result", id=receive(socket)["id"], result="up")
    assert [result.result for id_ in sent for result in mesh_storage.messages.stream_results(id_)] == [b"up"] * 3


@pytest.mark.heavy
@pytest.mark.parametrize("processes", [1, 2])
def test_new_connection_gets_the_commands_of_an_abandoned_socket(start, processes):
    clients = [start()[1] for _ in range(processes)]
    path, headers = enroll(clients[0], "gw-1")
    with open_socket(clients[0], path, headers) as abandoned:
        taken = send_command(clients[0], path)
        assert receive(abandoned)["id"] == taken
        with open_socket(clients[-1], path, headers) as socket:
            assert receive(socket)["id"] == taken  # This gives up long before the lease expires.
            store(socket, type="result", id=taken)
            assert read_close_code(abandoned) == 1013
            for _ in range(2):
                later = send_command(clients[0], path)
                assert receive(socket)["id"] == later
                store(socket, type="result", id=later)


@pytest.mark.heavy
@on_both_servers
def test_invalid_frames_and_tokens_end_only_their_own_connection(start, command):
    _, client = start(command, {"CHECK_S = 60": "CHECK_S = 0.2"})
    path, headers = enroll(client, "gw-1")
    other_path, foreign = enroll(client, "gw-2")
    states = [[], {"nul": "\0"}, {"large": "x" * 70_000}, {"number": float("nan")}]
    frames = ["{", "[]", "[" * 60_000, b"\xff", '{"type": "other"}']
    frames += [json.dumps({"type": "heartbeat", "state": state}) for state in states]
    with open_socket(client, other_path, foreign) as other:
        for frame in frames:
            with open_socket(client, path, headers) as socket:
                socket.send(frame)
                assert read_close_code(socket) in {1007, 1009}
        with open_socket(client, path, headers) as socket:
            store(socket, type="heartbeat")
            enroll(client, "gw-1")
            assert read_close_code(socket) == 1008
        for rejected in (headers, foreign, {}):
            with open_socket(client, path, rejected) as socket:
                assert read_close_code(socket) == 1008
        store(other, type="heartbeat")


@pytest.mark.heavy
@pytest.mark.parametrize("timer", ["LEASE_S = 60", "SILENCE_S = 75"])
def test_unresponsive_device_is_disconnected(start, timer, mesh_storage):
    _, client = start(changes={timer: f"{timer} / 40", "CHECK_S = 60": "CHECK_S = 0.2"})
    path, headers = enroll(client, "gw-1")
    command_id = send_command(client, path)
    with open_socket(client, path, headers) as socket:
        assert receive(socket)["id"] == command_id
        assert read_close_code(socket) == 1013
    assert mesh_storage.messages.backlog().due == 1


@pytest.mark.heavy
def test_device_stays_connected_through_a_database_outage(start, mesh_storage_url, tmp_path):
    with relayed(mesh_storage_url, tmp_path) as relay:
        _, client = start(url=relay.url)
        path, headers = enroll(client, "gw-1")
        send_command(client, path)
        with open_socket(client, path, headers) as socket:
            command_id = receive(socket)["id"]
            relay.stop()
            socket.send(json.dumps({"type": "result", "id": command_id}))
            assert json.loads(send_command(client, path)) == {"detail": "Service Unavailable"}
            relay.start()
            assert receive(socket) == {"type": "stored", "id": command_id}
            assert send_command(client, path) == receive(socket)["id"]


@contextmanager
def running_device(client, path, headers, directory):
    settings = {
        "SERVICE": f"ws://127.0.0.1:{client.base_url.port}",
        "DEVICE": path.removeprefix("/devices/"),
        "TOKEN": headers["authorization"].removeprefix("Bearer "),
        "no_proxy": "127.0.0.1",
    }
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(
        [sys.executable, "push_device.py"], cwd=directory, env=os.environ | settings, **pipes
    ) as device:
        try:
            yield device
        finally:
            device.kill()


@pytest.mark.heavy
def test_device_runs_a_command_once_across_a_reboot_and_a_reconnection(start, tmp_path, mesh_storage, raw):
    changes = {'return "up again"': "return await asyncio.to_thread(input)", "EXTEND_S = 20": "EXTEND_S = 0.1"}
    _, client = start(changes=changes)
    path, headers = enroll(client, "gw-1")

    def read_delivery():
        return mesh_storage.messages.deliveries().items[0]

    def wait_for_result(command_id):
        assert eventually(lambda: mesh_storage.messages.count_results(command_id)["done"])
        return mesh_storage.messages.results(command_id).items[0].result

    reboot = send_command(client, path)
    with running_device(client, path, headers, tmp_path) as device:
        assert device.stdout.readline() == "received reboot\n"
    with running_device(client, path, headers, tmp_path) as device:
        assert wait_for_result(reboot) == b"the device restarted"
        upgrade = send_command(client, path, "upgrade")
        assert device.stdout.readline() == "received upgrade\n"
        first_end = read_delivery().leased_until
        assert eventually(lambda: read_delivery().leased_until > first_end)
        raw.execute("UPDATE mesh_deliveries SET available_at = now(), token = token + 1")  # The lease is lost.
        assert device.stdout.readline().startswith("reconnecting")
        assert eventually(lambda: read_delivery().attempts == 2)
        print("upgraded", file=device.stdin, flush=True)
        assert wait_for_result(upgrade) == b"upgraded"


@pytest.mark.heavy
@on_both_servers
def test_sigterm_requeues_the_commands_of_a_thousand_devices(start, command, mesh_storage, raw):
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 4096), hard))
    process, client = start(command)
    nodes = mesh_storage.nodes.add_many(Node(name=f"gw-{number}", ip_address="10.0.0.1") for number in range(1100))
    raw.execute("INSERT INTO node_tokens SELECT node_id, sha256(node_id::bytea) FROM nodes")
    busy = [node.id for node in nodes[:1000]]

    async def connect_and_stop():
        sockets = []
        for node in nodes:
            headers = {"authorization": f"Bearer {node.id}"}
            sockets.append(await open_socket(client, f"/devices/{node.id}", headers, websockets.connect))
        mesh_storage.messages.send(message(1), receivers=busy)
        for socket in sockets[: len(busy)]:
            await socket.recv()
        begun = time.monotonic()
        process.terminate()
        await asyncio.to_thread(process.wait, 25)  # Without the shutdown, a lease would last for 60 s.
        print(f"stopped in {time.monotonic() - begun:.1f} s")
        await asyncio.gather(*(socket.close() for socket in sockets))

    asyncio.run(connect_and_stop())
    assert mesh_storage.messages.backlog().due == len(busy)
