"""Tests that the mesh engine example delivers each packet exactly once, although a node and the database crash."""

from __future__ import annotations

import importlib
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Generator, Iterator
from contextlib import ExitStack, closing, contextmanager
from itertools import cycle, islice, permutations
from pathlib import Path
from typing import Any

import psycopg
import pytest

from mesh_storage import MeshStorage, schema
from tests.examples.conftest import EXAMPLES, QUIET
from tests.support.platforms import needs_posix
from tests.support.postgres_servers import PostgresServer, new_server, unused_port
from tests.support.processes import eventually

RESERVE_ID = "INSERT INTO mesh_messages (id, from_node, to_node, content, timestamp) VALUES (%s, 'a', 'b', '', 0)"
IS_BLOCKING = "SELECT 1 FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY (pg_blocking_pids(pid))"


@pytest.fixture
def example(monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    for variable, value in QUIET.items():
        monkeypatch.setenv(variable, value)
    monkeypatch.setenv("PYTHONFAULTHANDLER", "1")
    monkeypatch.syspath_prepend(str(EXAMPLES))
    yield importlib.import_module("mesh_engine")
    del sys.modules["mesh_engine"]


@pytest.fixture
def server(programs: Path) -> Iterator[PostgresServer]:
    with new_server(programs, "-c", "listen_addresses=127.0.0.1", port=unused_port()) as server:
        server.create()
        server.start()
        schema.upgrade(server.url)
        yield server


def send(storage: MeshStorage, packets: list[Any]) -> None:
    storage.messages.send_many([packet.to_message("client") for packet in packets])


def wait_for_exit(process: subprocess.Popen[bytes]) -> int:
    """Return a node's exit status. If it hangs, abort it, so that it prints the stacks of its threads."""
    if not eventually(lambda: process.poll() is not None, 30):
        process.send_signal(signal.SIGABRT)
    return process.wait()


@contextmanager
def stall_node(storage: MeshStorage, url: str, name: str, packets: list[Any]) -> Generator[None]:
    """Send the packets, and hold a node inside its handler with an uncommitted message under the id of a hop."""
    own_packets = [packet for packet in packets if packet.path == [name]]
    middle = own_packets[len(own_packets) // 2 + 1]
    with closing(psycopg.connect(url)) as connection:
        connection.execute(RESERVE_ID, [f"{middle.id}/1"])
        send(storage, packets)
        assert eventually(lambda: bool(connection.execute(IS_BLOCKING).fetchall()), 300)
        yield


def probe_detour(example: Any, storage: MeshStorage) -> list[Any]:
    """Send packets from ams to vie until one avoids fra, and return them all.

    One is enough, unless a busy machine makes a node on the detour look lost too.
    """
    probes: list[Any] = []

    def read_hops() -> list[str]:
        messages = storage.messages.get_many(f"{probes[-1].id}/{hop}" for hop in (1, 2, 3))
        return [message.to_node for message in messages.values()]

    for attempt in range(5):
        assert eventually(lambda: storage.routing_table.get("ams/vie").route == "par")
        probes.append(example.Packet(f"probe-{attempt}", ["ams"], "vie", "avoids fra"))
        send(storage, probes[-1:])
        assert eventually(lambda: "fra" in read_hops() or len(read_hops()) == 3, 300)
        if read_hops() == ["par", "mil", "vie"]:
            return probes
    pytest.fail("no packet took the detour")


@pytest.mark.heavy
@pytest.mark.usefixtures("example")
@needs_posix("the bundled server")
def test_mesh_engine_prints_the_documented_output_and_no_warning() -> None:
    ran = subprocess.run([sys.executable, EXAMPLES / "mesh_engine.py"], capture_output=True, text=True, check=False)
    assert (ran.returncode, ran.stderr) == (0, "")
    assert f"```text\n{ran.stdout}```" in (EXAMPLES.parent / "docs" / "mesh-engine.md").read_text()


@pytest.mark.heavy
@pytest.mark.timeout(900)
@pytest.mark.parametrize("count", [pytest.param(200, marks=pytest.mark.guarantee(name="mesh engine")), 10_000])
def test_mesh_engine_delivers_exactly_once_despite_crashes(example: Any, server: PostgresServer, count: int) -> None:
    pairs = islice(cycle(permutations(example.NAMES, 2)), count)
    packets = [
        example.Packet(f"packet-{number}", [source], destination, f"text {number}")
        for number, (source, destination) in enumerate(pairs)
    ]
    short_lived = example.Packet("short-lived", ["ams"], "vie", "needs two hops", hop_limit=1)

    with MeshStorage.open(server.url) as storage, ExitStack() as stack:

        def start(name: str) -> Any:
            process = stack.enter_context(example.start_node(server.url, name))
            stack.callback(process.kill)  # After a failure, a node might wait for a database that stays down.
            return process

        def is_drained() -> bool:
            return all(delivery.state == "dead" for delivery in storage.messages.deliveries(limit=10).items)

        storage.run(example.create_topology)
        processes = {name: start(name) for name in example.NAMES}
        assert eventually(lambda: storage.node_states.count() == 5, 120)

        with stall_node(storage, server.url, "fra", packets[: count // 2]):
            processes["fra"].kill()
            assert processes["fra"].wait() == -signal.SIGKILL
        probes = probe_detour(example, storage)

        processes["fra"] = start("fra")
        assert eventually(lambda: storage.node_states.get(storage.nodes.get_by_name("fra").id).lost_at is None, 120)
        assert eventually(lambda: storage.routing_table.get("ams/vie").route == "fra")

        with stall_node(storage, server.url, "mil", packets[count // 2 :]):
            server.stop(signal.SIGKILL)
        server.start()
        send(storage, [short_lived])
        assert eventually(is_drained, 600)

        for process in processes.values():
            assert process.poll() is None
            process.terminate()
        assert [wait_for_exit(process) for process in processes.values()] == [0] * 5

        arrivals = Counter((packet.id, packet.path[-1], packet.text) for packet in example.read_inboxes(storage))
        assert arrivals == Counter((packet.id, packet.destination, packet.text) for packet in packets + probes)
        dead_letters = [(letter.message.id, letter.reason) for letter in storage.messages.stream_dead()]
        assert dead_letters == [("short-lived/1", "hop limit reached")]
        assert [storage.routing_table.count(f"{name}/") for name in example.NAMES] == [4] * 5


def test_mesh_engine_inbox_reveals_a_duplicate(example: Any, storage: MeshStorage) -> None:
    """The crash test would prove nothing if a second arrival overwrote the first."""
    storage.run(example.create_topology)
    engine = example.Engine(storage, "ams")
    packet = example.Packet("twice", ["ams"], "ams", "hello")
    send(storage, [packet])
    with storage.begin() as uow:
        engine.handle(uow, uow.messages.claim("ams") * 2)
    assert example.read_inboxes(storage) == [packet, packet]


def test_mesh_engine_dead_letters_a_packet_without_a_route(example: Any, storage: MeshStorage) -> None:
    storage.run(example.create_topology)
    engine = example.Engine(storage, "ams")
    storage.run(engine.report)
    send(storage, [example.Packet("stray", ["ams"], "nowhere", "hello")])
    with storage.begin() as uow:
        engine.handle(uow, uow.messages.claim("ams"))
    assert [letter.reason for letter in storage.messages.stream_dead()] == ["no route"]
