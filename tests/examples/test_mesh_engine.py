"""Tests of the mesh engine example and its page: crashes, signals, joining nodes and the use of the database."""

import importlib
import re
import signal
import statistics
import subprocess
import sys
import textwrap
from collections import Counter
from collections.abc import Generator, Iterator
from contextlib import ExitStack, closing, contextmanager
from itertools import cycle, islice, permutations
from pathlib import Path
from typing import Any

import psycopg
import pytest

from mesh_storage import MeshStorage, Node, Route, Settings, schema
from tests.chaos.listener_killer import LISTENERS, kill_listeners
from tests.examples.conftest import EXAMPLES, QUIET
from tests.repositories import test_round_trips
from tests.support.helpers import opened
from tests.support.platforms import needs_linux, needs_posix
from tests.support.postgres_servers import PostgresServer, new_server, unused_port
from tests.support.processes import eventually

# Shared fixtures
wire = test_round_trips.wire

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
    with new_server(
        programs, "-c", "listen_addresses=127.0.0.1", "-c", "max_connections=100", port=unused_port()
    ) as server:
        server.create()
        server.start()
        schema.upgrade(server.url)
        yield server


def send(storage: MeshStorage, packets: list[Any]) -> None:
    storage.messages.send_many([packet.to_message("client") for packet in packets])


def join(storage: MeshStorage, name: str, *neighbors: str, bidirectional: bool = True) -> Node:
    node = storage.nodes.add(Node(name=name, ip_address="127.0.0.1"))
    for neighbor in map(storage.nodes.get_by_name, neighbors):
        storage.routes.add(
            Route(source_node_id=node.id, target_node_id=neighbor.id, cost=0, bidirectional=bidirectional)
        )
    return node


def read_examples(page: str) -> list[str]:
    return re.findall(r"```python.*?\n(.*?)```", (EXAMPLES.parent / "docs" / page).read_text(), re.DOTALL)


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
    assert f"prints:\n\n{textwrap.indent(ran.stdout, '    ')}\n" in (EXAMPLES / "mesh_engine.py").read_text()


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
        killed = stack.enter_context(kill_listeners(server.url))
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
        killed_before_crash = len(killed)
        assert killed_before_crash
        server.start()
        assert eventually(lambda: len(killed) >= killed_before_crash + 10)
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


def test_mesh_engine_keeps_a_packet_until_a_new_node_has_routes(example: Any, storage: MeshStorage) -> None:
    storage.run(example.create_topology)
    engine = example.Engine(storage, "ams")
    storage.run(engine.report)
    join(storage, "lon", "ams")
    send(storage, [example.Packet("early", ["ams"], "lon", "hello")])
    for _ in range(2):
        deliveries = storage.messages.claim("ams", wait=30)
        with storage.begin() as uow:
            engine.handle(uow, deliveries)
            engine.report(uow)
    assert storage.messages.get("early/1").to_node == "lon"


def test_mesh_engine_respects_one_way_routes_and_avoids_unstarted_nodes(example: Any, storage: MeshStorage) -> None:
    storage.run(example.create_topology)
    join(storage, "unstarted", "ams", "vie")
    join(storage, "behind-vie", "vie")
    join(storage, "one-way", "ams", bidirectional=False)
    join(storage, "alone")
    for name in ("alone", "vie", "fra", "ams", "one-way", "ams"):
        storage.run(example.Engine(storage, name).report)
    table = storage.routing_table.all()
    assert table["ams/vie"] == table["ams/behind-vie"] == "fra"
    assert table["one-way/vie"] == "ams"
    assert "ams/one-way" not in table


def test_mesh_engine_replaces_silent_monitors(
    example: Any, storage: MeshStorage, raw: psycopg.Connection[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(example, "LOST_AFTER_SECONDS", 600)
    storage.run(example.create_topology)
    engines = [example.Engine(storage, node.name) for node, _ in list(storage.nodes.with_state())]
    for running in (engines, engines[2:]):
        raw.execute("UPDATE mesh_node_state SET updated_at = now() - interval '1 hour'")
        for engine in running:
            storage.run(engine.report)
        assert [engine for engine in running if not engine.stop_monitoring.is_set()] == running[:2]


@pytest.mark.one_server
@needs_linux("psycopg's protocol trace")
def test_mesh_engine_forwards_fifty_packets_in_five_round_trips(
    example: Any, mesh_storage_url: str, wire: test_round_trips.Wire
) -> None:
    """Without `notify=False`, the trace would also count the listener's connection, for which no call waits."""
    with opened(mesh_storage_url, notify=False) as storage:
        storage.run(example.create_topology)
        engine = example.Engine(storage, "ams")
        storage.run(engine.report)
        send(storage, [example.Packet(str(number), ["ams"], "fra", "hello") for number in range(50)])

        def handle(*arguments: Any) -> None:
            engine.handle(*arguments)
            engine.stop.set()

        cost = wire.cost_of(lambda: storage.consume_batches("ams", handle, stop=engine.stop))
        assert (storage.messages.backlog("fra").due, cost.round_trips) == (50, 5)


@pytest.mark.heavy
@pytest.mark.parametrize("outage", ["stop", "freeze"])
def test_mesh_engine_stops_after_two_signals_during_an_outage(
    example: Any, server: PostgresServer, outage: str
) -> None:
    with MeshStorage.open(server.url) as storage:
        storage.run(example.create_topology)
    with example.start_node(server.url, "ams") as process, closing(psycopg.connect(server.url)) as holder:
        holder.execute("LOCK TABLE mesh_node_state")
        assert eventually(lambda: bool(holder.execute(IS_BLOCKING).fetchall()), 120)
        getattr(server, outage)()
        process.send_signal(signal.SIGINT)
        process.terminate()
        assert wait_for_exit(process) == 0


@pytest.mark.heavy
@needs_posix("SIGTERM")
def test_documented_signal_handler_stops_a_consumer(mesh_storage_url: str) -> None:
    setup = """
import os, signal, sys
from mesh_storage import MeshStorage, Message
os.environ["MESH_STORAGE_URL"] = sys.argv[1]
with MeshStorage.open() as storage:
    storage.messages.send(Message(id="m", from_node="a", to_node="worker", content=b""))
def handle(uow, delivery):
    signal.raise_signal(signal.SIGTERM)
    signal.raise_signal(signal.SIGTERM)
"""
    (recipe,) = (code for code in read_examples("delivery.md") if "stop_on_signals" in code)
    subprocess.run([sys.executable, "-c", setup + recipe, mesh_storage_url], check=True)


@pytest.mark.heavy
@pytest.mark.timeout(600)
def test_mesh_engine_runs_twenty_nodes_on_a_hundred_connections(example: Any, server: PostgresServer) -> None:
    names = [f"node-{number}" for number in range(20)]
    packets = [example.Packet(f"{source}>{target}", [source], target, "") for source, target in permutations(names, 2)]
    samples: list[int] = []
    with MeshStorage.open(server.url) as storage, ExitStack() as stack:
        admin = stack.enter_context(psycopg.connect(server.url, autocommit=True))

        def sample(is_done: bool) -> bool:
            samples.append(admin.execute("SELECT FROM pg_stat_activity WHERE backend_type = 'client backend'").rowcount)
            return is_done

        for number, name in enumerate(names):
            join(storage, name, *names[:number][-4:])
        processes = [stack.enter_context(example.start_node(server.url, name)) for name in names]
        assert eventually(lambda: sample(admin.execute(f"SELECT {LISTENERS}").rowcount == len(names)), 300)
        send(storage, packets)
        assert eventually(lambda: sample(storage.state.count("inbox/") == len(packets)), 200)
        for process in processes:
            process.terminate()
        assert [wait_for_exit(process) for process in processes] == [0] * len(names)
    print(f"\nConnections, including the test's two: {samples[-1]} at the end, {max(samples)} at the peak")
    assert max(samples) <= 97  # PostgreSQL reserves three for superusers.


@pytest.mark.heavy
@needs_posix("the bundled server")
def test_mesh_engine_latency_is_measured(example: Any, tmp_path: Path) -> None:
    """Print the figure for the manual. Unlike the other test servers, this one flushes its commits to disk."""
    latencies: list[float] = []
    with MeshStorage.open(f"embedded:{tmp_path}/db") as storage, ExitStack() as stack:
        storage.run(example.create_topology)
        for name in example.NAMES:
            stack.enter_context(example.start_node(storage.url, name))
        assert eventually(lambda: storage.node_states.count() == 5, 120)
        client = stack.enter_context(MeshStorage.open(settings=Settings(url=storage.url, notify=True)))
        for number in range(200):
            send(client, [example.Packet(str(number), ["ams"], "vie", "hello")])
            assert eventually(lambda sent=number + 1: storage.state.count("inbox/") == sent)
            first, second = (storage.messages.get(f"{number}/{hop}").created_at for hop in (1, 2))
            latencies.append((second - first).total_seconds() * 1000)
    print(f"\nMedian latency of a hop: {statistics.median(latencies):.1f} ms")
