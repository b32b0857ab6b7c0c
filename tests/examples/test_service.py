"""End-to-end tests of the example service, using real processes and HTTP."""

import itertools
import os
import re
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from decimal import Decimal
from pathlib import Path
from typing import Any

import httpx
import psycopg
import pytest

from mesh_storage import MeshStorage, Message, Route
from mesh_storage.testing import Databases
from tests.examples.browser import browsing
from tests.examples.conftest import EXAMPLES, rows
from tests.support.postgres_servers import unused_port
from tests.support.processes import eventually
from tests.support.tcp_proxy import relayed

KEY = "the join key"
NOTHING = {"due": 0, "leased": 0, "delayed": 0, "waiting": 0, "dead": 0, "oldest_due_s": None}
IMPATIENT = """
import runpy
from service import background
background._MOST_ATTEMPTS = 1
runpy.run_module("service", run_name="__main__")
"""
"""Runs the service so that it dead-letters a message after one attempt."""
ONE_OUTAGE = """
import itertools, os
from service import play

def take_turns():
    yield from range(20)
    while not os.path.exists(os.environ["RECOVER"]):
        yield 19
    yield from range(20, 26)
    yield from itertools.repeat(26)

turns = take_turns()
take_turn = play.take_turn
play.take_turn = lambda acting, cities, _: take_turn(acting, cities, next(turns))
play._REPORT_EVERY_S = 0.1
"""
"""Keeps the first city of the simulation cut off until the file `RECOVER` exists, and then keeps redriving.

No second outage follows, because the page would show its links as down before the leader recomputes the routes.
"""
LOADED = "['#map', '#found', '#history'].every((part) => document.querySelector(`${part} [data-name]`))"


class Service:
    """A service process and an HTTP client for it."""

    def __init__(
        self, database: str, *arguments: str, program: tuple[str, str] = ("-m", "service"), **environment: str
    ) -> None:
        self.database = database
        self._port = unused_port()
        self.url = f"http://127.0.0.1:{self._port}"
        # Disable coverage, because its tracer loses exceptions raised by signal handlers.
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("COVERAGE_")}
        self.process = subprocess.Popen(
            [sys.executable, *program, "--port", str(self._port), *arguments],
            cwd=EXAMPLES,
            env={**inherited, "MESH_STORAGE_URL": database, **environment},
        )
        self.http = httpx.Client(base_url=self.url, timeout=10)

    def refuses(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self._port)) != 0

    def send(self, method: str, path: str, body: Any, expected: int = 204) -> Any:
        response = self.http.request(method, path, json=body)
        assert response.status_code == expected, response.text
        return response.json() if response.content else None

    def overview(self) -> dict[str, Any]:
        found: dict[str, Any] = self.http.get("/overview").raise_for_status().json()
        return found

    def sees(self, what: Callable[[dict[str, Any]], object], seconds: float = 20) -> bool:
        return eventually(lambda: bool(what(self.overview())), seconds)

    def metric(self, name: str, label: str) -> float:
        """Return the value of the metric with the given label, or 0 if there is no such sample."""
        found = re.search(rf"^{name}{{.*{label}.*}} (\S+)$", self.http.get("/metrics").text, re.MULTILINE)
        return float(found[1]) if found else 0.0

    def join(self, mesh: str, *names: str) -> list[str]:
        self.send("POST", "/meshes", {"name": mesh, "join_key": KEY}, 201)
        joining = {"mesh": mesh, "join_key": KEY, "ip_address": "10.0.0.1"}
        return [self.send("POST", "/nodes", {**joining, "name": name}, 201) for name in names]

    def link(self, source: str, target: str, latency_ms: float, *, up: bool = True) -> None:
        self.send("PUT", "/links", {"source": source, "target": target, "latency_ms": latency_ms, "up": up})

    def routes(self, *pairs: tuple[str, str]) -> bool:
        return self.sees(lambda mesh: all(f"{a}>{b}" in mesh["routes"] for a, b in pairs))

    def message(self, name: str, source: str, target: str) -> None:
        self.send("POST", "/messages", {"id": name, "from_node": source, "to_node": target, "text": "grüße"}, 202)

    def arrived(self) -> list[str]:
        return [name for (name,) in rows(self.database, "SELECT message_id FROM service_arrivals ORDER BY id")]

    def end(self, signum: signal.Signals = signal.SIGTERM) -> int:
        self.http.close()
        self.process.send_signal(signum)
        return self.process.wait(30)


Start = Callable[..., Service]


@contextmanager
def serving(database: str, *arguments: str, **options: Any) -> Iterator[Service]:
    service = Service(database, *arguments, **options)
    try:
        assert eventually(lambda: service.process.poll() is not None or not service.refuses())
        yield service
    finally:
        service.end(signal.SIGKILL)


@pytest.fixture
def start(mesh_storage_url: str) -> Iterator[Start]:
    """Yield a function that starts a service, by default on the test's database."""
    with ExitStack() as ending:
        yield lambda *arguments, database=mesh_storage_url, **options: ending.enter_context(
            serving(database, *arguments, **options)
        )


@pytest.fixture(scope="module")
def lasting_service(mesh_storage_databases: Databases) -> Iterator[Service]:
    """Yield a service that is shared by all tests that do not stop it."""
    with mesh_storage_databases.fresh() as url, serving(url) as service:
        yield service


@pytest.fixture
def service(lasting_service: Service) -> Service:
    """Return the shared service, after deleting the meshes, nodes and messages of earlier tests."""
    nodes = "mesh", "nodes", "mesh_node_state", "mesh_runtime_config"
    with psycopg.connect(lasting_service.database) as connection:
        for table in ("mesh_deliveries", "mesh_delivery_lanes", "mesh_messages", *nodes):
            connection.execute(f"DELETE FROM {table}")
    return lasting_service


def look(url: str) -> str:
    """Return the HTML of a page after a browser has rendered it."""
    with browsing(url) as browser:
        assert browser.sees(LOADED)
        return str(browser.value("document.documentElement.outerHTML"))


def test_example_service_registers_nodes_and_records_their_state(service: Service) -> None:
    (node,) = service.join("north", "alpha")
    assert [seen["status"] for seen in service.overview()["nodes"]] == ["new"]
    service.send("PUT", f"/nodes/{node}/state", {"load": 0.5})
    (seen,) = service.overview()["nodes"]
    assert (seen["name"], seen["status"], seen["state"]) == ("alpha", "up", {"load": 0.5})


def test_example_service_keeps_same_named_nodes_of_two_meshes_apart(service: Service) -> None:
    (north,) = service.join("north", "alpha")
    (south,) = service.join("south", "alpha")
    rejoining = {"mesh": "south", "join_key": KEY, "name": "alpha", "ip_address": "10.0.0.2"}
    assert service.send("POST", "/nodes", rejoining, 201) == south
    stored = "SELECT mesh_name, node_id, ip_address FROM nodes JOIN mesh USING (mesh_id) ORDER BY 1"
    assert rows(service.database, stored) == [("north", north, "10.0.0.1"), ("south", south, "10.0.0.2")]


@pytest.mark.heavy
def test_example_dashboard_selects_each_of_two_same_named_nodes(service: Service) -> None:
    nodes = service.join("north", "alpha") + service.join("south", "alpha")
    with browsing(service.url, width=390, touch=True) as browser:
        assert browser.sees("document.querySelectorAll('#map .node').length === 2")
        for node in nodes:
            browser.tap(f'#map [data-id="{node}"] circle')
            assert browser.sees(f"document.querySelector('#map .chosen')?.dataset.id === '{node}'")


def test_example_service_rejects_invalid_requests_with_correct_http_status(service: Service) -> None:
    a, b = service.join("north", "a", "b")
    service.message("m1", a, b)
    joining = {"mesh": "north", "join_key": KEY, "name": "c", "ip_address": "10.0.0.2"}
    service.send("POST", "/nodes", {**joining, "join_key": "a guess"}, 403)
    assert service.send("POST", "/nodes", {**joining, "mesh": "nowhere"}, 404) == {"detail": "Not Found"}
    service.send("POST", "/meshes", {"name": "north", "join_key": KEY}, 409)
    conflict = service.send(
        "POST", "/messages", {"id": "m1", "from_node": a, "to_node": b, "text": "something else"}, 409
    )
    assert conflict["detail"] == "Conflict"
    service.send("PUT", f"/nodes/{a}/state", "no object", 422)
    service.send("PUT", "/links", {"source": a, "target": b, "latency_ms": "1e400"}, 422)


@pytest.mark.heavy
def test_example_service_fails_only_the_malformed_heartbeat_among_concurrent_requests(service: Service) -> None:
    nodes = service.join("north", *(f"n{number}" for number in range(12)))
    heartbeats: list[tuple[str, dict[str, Any]]] = [(node, {"from": node}) for node in nodes[1:]]
    # FastAPI accepts the NUL character, but PostgreSQL cannot store it.
    heartbeats[5:5] = [(nodes[0], {"from": "\0"}), ("n0", {})]
    barrier = threading.Barrier(len(heartbeats), timeout=20)

    def report(heartbeat: tuple[str, dict[str, Any]]) -> int:
        barrier.wait()
        return service.http.put(f"/nodes/{heartbeat[0]}/state", json=heartbeat[1]).status_code

    with ThreadPoolExecutor(len(heartbeats)) as threads:
        assert list(threads.map(report, heartbeats)) == [204] * 5 + [422, 404] + [204] * 6
    stored = {seen["id"]: seen["state"] for seen in service.overview()["nodes"]}
    assert stored == {nodes[0]: None} | {node: {"from": node} for node in nodes[1:]}
    # A state stored under the name "n0" would violate the foreign key of its alert, and roll back all other alerts.
    service.send("PUT", "/config/silent_after_s", 0.2)
    assert service.sees(lambda mesh: {alert["node"] for alert in mesh["alerts"]} == set(nodes[1:]))


@pytest.mark.heavy
def test_example_service_delivers_command_to_long_poll_in_another_process(service: Service, start: Start) -> None:
    other = start(database=service.database)
    a, b = service.join("north", "a", "b")
    with ThreadPoolExecutor(1) as threads:
        poll = threads.submit(other.send, "POST", f"/nodes/{a}/commands/claim", None, 200)
        assert other.send("POST", f"/nodes/{b}/commands/claim?wait=1", None, 200) == {}
        assert not poll.done()
        service.send("PUT", f"/nodes/{a}/commands/c1", "reboot", 202)
        ((receipt, command),) = poll.result().items()
    assert command == {"id": "c1", "command": "reboot"}
    service.send("DELETE", f"/nodes/{b}/receipts/{receipt}", None, 409)
    for _ in range(2):
        service.send("DELETE", f"/nodes/{a}/receipts/{receipt}", None)
    assert rows(service.database, "SELECT FROM mesh_deliveries") == []
    for wait in (-1, 31):
        service.send("POST", f"/nodes/{a}/commands/claim?wait={wait}", None, 422)
    service.send("POST", "/nodes/service.messages/commands/claim", None, 404)  # The workers' queue is not a node.


@pytest.mark.heavy
def test_example_service_shuts_down_without_waiting_for_long_poll(start: Start) -> None:
    service = start()
    (node,) = service.join("north", "a")
    with ThreadPoolExecutor(1) as threads:
        poll = threads.submit(httpx.post, f"{service.url}/nodes/{node}/commands/claim", timeout=40)
        assert service.send("POST", f"/nodes/{node}/commands/claim?wait=1", None, 200) == {}
        assert not poll.done()
        service.process.terminate()
        assert service.process.wait(15) == -signal.SIGTERM


@pytest.mark.heavy
def test_example_service_delivers_messages_once_in_order_across_processes(service: Service, start: Start) -> None:
    services = service, start(database=service.database)
    a, b, c = service.join("north", "a", "b", "c")
    service.link(a, b, 1)
    service.link(b, c, 1)
    pairs = [(a, b), (b, a), (a, c), (c, b)]
    assert service.routes(*pairs)
    sent = [[f"{number}-{turn:02}" for turn in range(20)] for number in range(len(pairs))]
    for turn, names in enumerate(zip(*sent, strict=True)):
        for one in (services[turn % 2], services[1 - turn % 2]):  # Send each message twice.
            for name, pair in zip(names, pairs, strict=True):
                one.message(name, *pair)
    assert service.sees(lambda mesh: mesh["backlog"] == NOTHING)
    there = service.arrived()
    assert [[name for name in there if name.startswith(f"{number}-")] for number in range(len(pairs))] == sent
    seen = service.overview()
    assert (seen["arrived"], seen["messages"], len(there)) == (80, 80, 80)
    assert seen["arrivals"][0]["id"] == there[-1]
    assert rows(service.database, "SELECT DISTINCT content FROM mesh_messages") == [("grüße".encode(),)]


@pytest.mark.heavy
@pytest.mark.parametrize("signum", [signal.SIGTERM, signal.SIGKILL])
def test_example_service_neither_loses_nor_duplicates_messages_when_terminated(
    service: Service, start: Start, signum: signal.Signals
) -> None:
    ending = start(database=service.database)
    nodes = service.join("north", "a", "b", "c")
    service.link(nodes[0], nodes[1], 1)
    service.link(nodes[1], nodes[2], 1)
    pairs = list(itertools.permutations(nodes, 2))
    assert service.routes(*pairs)
    with psycopg.connect(service.database) as connection:
        connection.execute("LOCK TABLE service_arrivals IN SHARE MODE")  # Block the workers inside their handlers.
        for number, (a, b) in enumerate(pairs):
            service.message(f"m{number}", a, b)
        in_hand = {**NOTHING, "leased": 4, "due": 2}
        assert service.sees(lambda mesh: {**mesh["backlog"], "oldest_due_s": None} == in_hand), "two workers in each"
        assert service.overview()["backlog"]["oldest_due_s"] > 0
        ending.http.close()
        ending.process.send_signal(signum)
        assert eventually(ending.refuses)
        if signum == signal.SIGTERM:
            assert ending.process.poll() is None, "it waits for the messages in hand"
        assert service.overview()["backlog"]["leased"] == 4
    assert ending.process.wait(30) == -signum
    assert service.sees(lambda mesh: mesh["backlog"] == NOTHING)
    assert sorted(service.arrived()) == [f"m{number}" for number in range(6)]


@pytest.mark.heavy
def test_example_service_dead_letters_unroutable_message_and_redrives_it(service: Service) -> None:
    a, b, c = service.join("north", "a", "b", "c")
    service.link(a, c, 1)
    assert service.routes((a, c))
    failures = "mesh_storage_delivery_failures_total", 'outcome="dead"'
    before = service.metric(*failures)
    for name, target in [("m1", b), ("m2", b), ("m3", c)]:
        service.message(name, a, target)
    assert service.sees(lambda mesh: mesh["backlog"] == {**NOTHING, "waiting": 1, "dead": 1})
    assert service.arrived() == ["m3"]
    answer = service.http.get("/messages/dead").json()
    (dead,) = answer["dead"]
    expected = {"id": "m1", "from": a, "to": b, "attempts": 4, "reason": "NoRouteError: no route leads there"}
    assert {name: dead[name] for name in expected} == expected
    assert answer["next"] is None
    assert service.metric(*failures) == before + 1

    service.link(a, b, 1)
    assert service.routes((a, b))
    assert service.send("POST", "/messages/redrive", ["m2"], 200) == 0, "it is not dead"
    assert service.http.post("/messages/redrive").json() == 1
    assert service.sees(lambda mesh: mesh["backlog"] == NOTHING)
    assert service.arrived() == ["m3", "m1", "m2"]


@pytest.mark.heavy
def test_example_service_recomputes_routes_when_links_change(service: Service) -> None:
    a, b, c, far = service.join("north", "a", "b", "c", "far")
    # Another program could store such a latency.
    with MeshStorage.open(service.database) as storage, storage.begin() as uow:
        uow.routes.add(
            Route(source_node_id=a, target_node_id=far, latency_ms=Decimal("1e400"), status="STATUS_CONNECTED")
        )
    service.link(a, b, 1)
    service.link(b, c, 1)
    service.link(a, c, 5)
    assert service.sees(lambda mesh: mesh["routes"].get(f"{a}>{c}") == {"next": b, "latency_ms": 2.0, "hops": 2})
    assert service.http.get(f"/paths/{a}/{c}").json() == [a, b, c]
    service.link(b, c, 1, up=False)
    assert service.sees(lambda mesh: mesh["routes"].get(f"{a}>{c}") == {"next": c, "latency_ms": 5.0, "hops": 1})
    service.link(a, c, 5, up=False)
    assert service.sees(lambda mesh: f"{a}>{c}" not in mesh["routes"])
    assert service.http.get(f"/paths/{a}/{c}").status_code == 404


@pytest.mark.heavy
def test_example_service_alerts_on_missed_heartbeats_using_configured_threshold(service: Service) -> None:
    (node,) = service.join("north", "a")
    service.send("PUT", "/config/silent_after_s", 3600)
    service.send("PUT", f"/nodes/{node}/state", {})
    assert service.sees(lambda mesh: mesh["leader"])
    assert service.overview()["alerts"] == []
    with psycopg.connect(service.database) as connection:
        connection.execute("TRUNCATE mesh_runtime_config")  # Make the service miss some changes.
    for nonsense in ("nonsense", 1e15, 10**400):
        service.send("PUT", "/config/silent_after_s", 0.2)
        assert service.sees(lambda mesh: [alert["node"] for alert in mesh["alerts"]] == [node])
        assert [seen["status"] for seen in service.overview()["nodes"]] == ["silent"]
        service.send("PUT", "/config/silent_after_s", nonsense)
        assert eventually(lambda: service.send("PUT", f"/nodes/{node}/state", {}) or not service.overview()["alerts"])


@pytest.mark.heavy
def test_example_service_elects_new_leader_after_leader_is_killed(start: Start) -> None:
    first = start()
    assert first.sees(lambda mesh: mesh["leader"])
    leader = first.overview()["leader"]
    second = start()
    assert second.overview()["leader"] == leader
    a, b = second.join("north", "a", "b")
    first.end(signal.SIGKILL)
    second.link(a, b, 1)
    assert second.sees(lambda mesh: f"{a}>{b}" in mesh["routes"])
    assert second.overview()["leader"] != leader


@pytest.mark.heavy
def test_example_service_regains_lost_lease_while_routes_are_unchanged(service: Service) -> None:
    a, b = service.join("north", "a", "b")
    service.link(a, b, 1)
    assert service.routes((a, b))
    with MeshStorage.open(service.database) as storage:
        storage.state.delete("service.leader")
    assert service.sees(lambda mesh: mesh["leader"])


@pytest.mark.heavy
def test_example_service_deletes_messages_after_seven_days(start: Start, mesh_storage_url: str) -> None:
    with MeshStorage.open(mesh_storage_url) as storage:
        for days in (6, 8):
            sent = int(time.time()) - days * 86_400
            storage.messages.store(Message(id=f"{days} days", from_node="a", to_node="b", content=b"", timestamp=sent))
    rows(mesh_storage_url, "UPDATE mesh_messages SET created_at = to_timestamp(timestamp) RETURNING id")
    start()
    assert eventually(lambda: rows(mesh_storage_url, "SELECT id FROM mesh_messages") == [("6 days",)])


@pytest.mark.heavy
def test_example_service_releases_lease_and_connections_on_shutdown(start: Start, mesh_storage_url: str) -> None:
    service = start()
    assert service.sees(lambda mesh: mesh["leader"])
    schedules = {("mesh_storage/tasks/alerts",), ("mesh_storage/tasks/maintain",)}
    assert eventually(lambda: schedules <= set(rows(mesh_storage_url, "SELECT key FROM mesh_state")))
    began = time.monotonic()
    service.end()
    assert time.monotonic() - began < 5, "shorter than the lease: it was given back, not left to expire"
    uptimes = {("mesh_storage/task-uptimes/alerts",)}
    assert set(rows(mesh_storage_url, "SELECT key FROM mesh_state")) - uptimes == schedules, "no lease is left"
    left = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"
    assert eventually(lambda: not rows(mesh_storage_url, left))


@pytest.mark.heavy
def test_example_service_recovers_from_database_outage(start: Start, mesh_storage_url: str, tmp_path: Path) -> None:
    with relayed(mesh_storage_url, tmp_path) as relay:
        service = start(database=relay.url)
        assert service.http.get("/ready").json() == {"ready": True}
        a, b = service.join("north", "a", "b")
        relay.stop()
        answer = service.http.get("/ready")
        assert (answer.status_code, answer.json()) == (503, {"ready": False})
        assert service.http.get("/live").status_code == 200
        refused = service.http.get("/overview")
        assert (refused.status_code, refused.headers["Retry-After"]) == (503, "1")
        assert str(tmp_path) not in refused.text, "where the database is, is no client's business"
        relay.start()
        assert eventually(lambda: service.http.get("/ready").status_code == 200)
        service.link(a, b, 1)
        service.message("m1", a, b)
        assert service.sees(lambda mesh: mesh["arrived"] == 1)
        assert service.end() == -signal.SIGTERM  # This is uvicorn's exit status after the application has shut down.


@pytest.mark.heavy
def test_example_service_ends_its_requests_without_status_500(start: Start) -> None:
    service = start()
    address = "127.0.0.1", service.http.base_url.port
    with socket.create_connection(address, timeout=20) as sender, sender.makefile("rb") as replies:
        sender.sendall(b"POST /messages HTTP/1.1\r\nhost: a\r\ncontent-length: 6\r\nexpect: 100-continue\r\n\r\n")
        assert replies.readline().startswith(b"HTTP/1.1 100")
        assert service.end() == -signal.SIGTERM
        assert [line.split()[1] for line in replies if line.startswith(b"HTTP/1.1")] == [b"503"]


@pytest.mark.heavy
def test_example_service_exits_when_background_task_fails_permanently(
    start: Start, mesh_storage_url: str, capfd: pytest.CaptureFixture[str]
) -> None:
    service = start()
    with psycopg.connect(mesh_storage_url) as connection:
        connection.execute("ALTER TABLE mesh_deliveries RENAME TO away")
    assert service.process.wait(30) == -signal.SIGTERM, "so that it is started anew"
    said = capfd.readouterr().err
    assert "CRITICAL: mesh_storage: a background task failed\nTraceback" in said
    assert "mesh_deliveries" in said
    assert "Application shutdown failed" in said


@pytest.mark.heavy
def test_example_service_downgrade_leaves_library_schema_intact(start: Start, mesh_storage_url: str) -> None:
    start().end()
    for command in ("check", "downgrade base"):
        subprocess.run(
            [sys.executable, "-m", "alembic", *command.split()],
            cwd=EXAMPLES / "service",
            env={**os.environ, "MESH_STORAGE_URL": mesh_storage_url},
            check=True,
        )
    assert rows(mesh_storage_url, "SELECT to_regclass('service_alerts')") == [(None,)]
    with MeshStorage.open(mesh_storage_url) as storage:
        assert storage.health().ok


@pytest.mark.heavy
def test_example_service_paginates_node_search_and_message_history(service: Service) -> None:
    nodes = service.join("north", *(f"50%-{number:02}" for number in range(10)), "501")
    first = service.http.get("/nodes", params={"name": "50%"}).json()
    rest = service.http.get("/nodes", params={"name": "50%", "after": first["next"]}).json()
    assert [node["name"] for node in first["nodes"] + rest["nodes"]] == [f"50%-{number:02}" for number in range(10)]
    assert rest["next"] is None
    for number in range(10):
        service.message(f"m{number}", nodes[0], nodes[1])
    first = service.http.get("/messages").json()
    rest = service.http.get("/messages", params={"after": first["next"]}).json()
    assert [message["id"] for message in first["messages"] + rest["messages"]] == [f"m{n}" for n in reversed(range(10))]


@pytest.mark.heavy
def test_example_dashboard_shows_backlog_and_dead_lettered_messages(start: Start) -> None:
    service = start(program=("-c", IMPATIENT))
    a, b = service.join("north", "alpha", "beta")
    service.message("m1", a, b)
    service.message("m2", a, b)
    assert service.sees(lambda mesh: mesh["backlog"]["dead"])
    page = look(service.url)
    shown = dict(re.findall(r"<dt>([^<]+)</dt><dd>([^<]+)</dd>", page))
    assert shown == {"due": "0", "leased": "0", "delayed": "0", "waiting": "1", "dead": "1", "oldest due": "0.0 s"}
    assert "alpha → beta" in page
    assert "no route leads there" in page
    assert re.search(r'<button id="redrive">', page), "it is not hidden"


@pytest.mark.heavy
def test_example_dashboard_is_usable_on_phone_screen(service: Service) -> None:
    cities = "Atlanta,Chicago,Denver,Houston,Indianapolis,Kansas City,Los Angeles,New York,Sunnyvale,Washington DC"
    names = [*cities.split(","), "<img src=x> & a name that is far too long for a small phone"]
    ids = dict(zip(names, service.join("north", *names), strict=True))
    for a, b in [*itertools.pairwise(names), *zip(names, names[5:], strict=False)]:
        service.link(ids[a], ids[b], 12.5)
    assert service.routes((ids["Denver"], ids["Atlanta"]))
    service.message("m1", ids["Denver"], ids[names[-1]])
    with browsing(service.url, width=390, touch=True) as browser:
        assert browser.sees(LOADED)
        assert browser.value("[document.documentElement.scrollWidth, document.images.length]") == [390, 0]
        labels = browser.boxes("#map text")
        assert len(browser.boxes("#map .node text")) == len(names)
        assert browser.boxes("#map .latency")
        assert min(browser.each("#map text", "parseFloat(getComputedStyle(it).fontSize) * it.getScreenCTM().a")) >= 11
        (picture,) = browser.boxes("#map")
        assert all(picture.left <= label.left and label.right <= picture.right for label in labels)
        assert not [(a, b) for a, b in itertools.combinations(labels + browser.boxes("circle"), 2) if a.overlaps(b)]

        chosen = "document.querySelector('#map .chosen')?.dataset.name"
        taps = {"#map": "Denver", "#routes": "Chicago", "#history": names[-1], "#found": "Atlanta"}
        for target, name in taps.items():
            browser.tap(f'{target} [data-name="{name}"]{" circle" if target == "#map" else ""}')
            assert browser.sees(f"{chosen} === '{name}'")
        assert min(min(box.right - box.left, box.bottom - box.top) for box in browser.boxes("li button")) >= 40
        assert browser.value("document.documentElement.scrollWidth") == 390
        for target in ("#found", "#map"):  # Press Enter twice. The page is redrawn between the presses.
            browser.value(f"document.querySelector('{target} [data-name=Atlanta]').focus()")
            browser.press_enter()
            assert browser.sees(f"{chosen} === undefined")
            browser.press_enter()
            assert browser.sees(f"{chosen} === 'Atlanta'")
        browser.value("document.querySelector('#routes [data-name=Denver]').focus()")
        browser.press_enter()
        assert browser.sees(f"{chosen} === 'Denver' && document.activeElement.matches('#routes button')")


@pytest.mark.heavy
def test_example_dashboard_shows_simulated_mesh_in_play_mode(start: Start, capfd, tmp_path) -> None:
    recover = tmp_path / "recover"
    service = start("--play", program=("-c", ONE_OUTAGE + IMPATIENT), RECOVER=str(recover))
    assert service.sees(lambda mesh: len(mesh["routes"]) == 90 and mesh["backlog"]["dead"], 60), "a city is cut off"
    said = f"{service.url}/\nThe failed deliveries that are logged here are part of the simulation"
    assert re.search(f'{re.escape(said)}.* on that page, under "Dead messages"', capfd.readouterr().out)
    recover.touch()
    assert service.sees(lambda mesh: not mesh["backlog"]["dead"], 60), "and then what did not get there goes on"
    assert service.sees(lambda mesh: len(mesh["routes"]) == 110)
    seen = service.overview()
    page = look(f"{service.url}/#Denver")
    assert set(re.findall(r'data-name="([^"]+)"', page)) == {node["name"] for node in seen["nodes"]}
    assert "Best routes from Denver" in page
    assert len(re.findall(r'class="link[^"]*"', page)) == 14
    assert len(re.findall(r'class="link best"', page)) == 10, "the best routes are a tree of all cities"
    assert seen["leader"] in page
    assert re.search(r'<ul id="found"><li><span title="Atlanta">', page), "the first nodes by name"
    assert page.count("<small", page.index('id="history"')) >= 1, "what was sent last"
    assert re.search(r'class="node (up|silent) "', page)


@pytest.mark.heavy
def test_service_runs_as_a_module_from_the_repository_root() -> None:
    command = [sys.executable, "-m", "examples.service", "--help"]
    assert "--play" in subprocess.check_output(command, cwd=EXAMPLES.parent, text=True)
