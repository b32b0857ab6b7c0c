"""Tests that the library's statements use indexes on large tables."""

from __future__ import annotations

import base64
import itertools
import json
import re
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, TypeAlias, get_args

import psycopg
import pytest
from sqlalchemy import Engine, event, text

from mesh_storage import Delivery, MeshStorage, Message, UnitOfWork
from mesh_storage.messaging.sql.claim import MESSAGES
from mesh_storage.messaging.types import State
from mesh_storage.postgres.prepared import Prepared
from mesh_storage.testing import Databases
from mesh_storage.util import clock
from tests.support import batches
from tests.support.helpers import opened
from tests.support.processes import eventually
from tests.support.repository_calls import DAY, METHODS, Work, compact, fill, id_of, message, version

# Shared fixtures
always_batched = batches.always_batched

pytestmark = pytest.mark.one_server  # In a distributed database, the relevant query plans are on the shards.

Executed: TypeAlias = list[tuple[bytes, Any]]
ROWS = 20_000
FIRST = 10_001  # Lower numbers are reserved for the sample rows and for rows that the calls insert.

FILL = (
    f"CREATE TEMPORARY TABLE numbers AS SELECT n FROM generate_series({FIRST}, {FIRST + ROWS - 1}) n",
    """INSERT INTO mesh (mesh_id, mesh_name, allow_join)
       SELECT 'mesh_' || lpad(n::text, 26, '0'), 'mesh-' || n, true FROM numbers""",
    """INSERT INTO nodes (node_id, node_name, ip_address, status, region_id, mesh_id, mesh_labels)
       SELECT 'node_' || lpad(n::text, 26, '0'), 'node-' || n, '10.0.0.1',
              'STATUS_' || chr(65 + n % 26),
              'region_' || lpad((n % 40)::text, 26, '0'), 'mesh_' || lpad((n % 1000 + 10001)::text, 26, '0'),
              jsonb_build_object('site', 's' || n % 200)
       FROM numbers""",
    """INSERT INTO routes (route_id, source_node_id, target_node_id, route_bidirectional)
       SELECT 'route_' || lpad(n::text, 26, '0'), 'node_' || lpad((n % 2000 + 10001)::text, 26, '0'),
              'node_' || lpad((n % 3000 + 15000)::text, 26, '0'), n % 2 = 0
       FROM numbers""",
    """INSERT INTO mesh_messages (id, from_node, to_node, content, timestamp, queued)
       SELECT 'msg-' || n, 'node-' || n % 100, 'node-' || n % 70, '\\x00', n, n % 5 > 0 FROM numbers""",
    # Insert deliveries in every state; the leased and waiting deliveries have ordering keys.
    """INSERT INTO mesh_deliveries (message_id, receiver, state, key, token, available_at)
       SELECT 'msg-' || n, 'node-' || n % 70, (ARRAY['queued', 'leased', 'waiting', 'dead'])[1 + n % 4],
              CASE WHEN n % 4 IN (1, 2) THEN 'key-' || n % 7000 END, n,
              clock_timestamp() + CASE n % 4 WHEN 1 THEN interval '1 day' ELSE interval '-1 day' END
       FROM numbers WHERE n % 5 > 0""",
    "INSERT INTO mesh_delivery_lanes SELECT 'node-' || n % 70, 'key-' || n - 10000 FROM numbers",
    "INSERT INTO mesh_outcomes SELECT 'msg-' || n, 'gone', 'done', n, now(), '' FROM numbers",
    "INSERT INTO mesh_state (key, value) SELECT 'key-' || n, '\\x00' FROM numbers",
    """INSERT INTO mesh_node_state (node_id, state)
       SELECT 'node_' || lpad(n::text, 26, '0'), '{"a": 1}' FROM numbers""",
    "INSERT INTO mesh_routing_table (destination, route) SELECT 'to-' || n, '{}' FROM numbers",
    "INSERT INTO mesh_runtime_config (key, value) SELECT 'key-' || n, '1' FROM numbers",
    """INSERT INTO mesh_consensus_log (term, index, entry)
       SELECT 1 + n / 100, n, '{}' FROM generate_series(4, 20000) n""",
    "INSERT INTO mesh_consensus_groups (group_name) SELECT 'group-' || n FROM numbers",
    """INSERT INTO mesh_consensus_state (group_name, term, commit_index, last_index, last_term)
       SELECT 'group-' || n, 9, 9, 20, 9 FROM numbers""",
    """INSERT INTO mesh_consensus_entries (group_name, index, term, entry)
       SELECT 'group-' || n, i, 9, '{}' FROM numbers, generate_series(1, 20) i WHERE n % 20 = 1""",
    "ANALYZE",
)


@contextmanager
def filled(databases: Databases) -> Generator[str]:
    """Yield the URL of a database whose tables have about 20,000 rows each."""
    with databases.fresh() as made:
        with MeshStorage.open(made) as storage, storage.begin() as uow:
            fill(uow)
            for statement in FILL:
                uow.session.execute(text(statement))
        yield made


@pytest.fixture(scope="module")
def url(mesh_storage_databases: Databases) -> Iterator[str]:
    with filled(mesh_storage_databases) as made:
        yield made


@pytest.fixture
def written_url(mesh_storage_databases: Databases) -> Iterator[str]:
    """Yield a separate database like `url`, for a test that commits."""
    with filled(mesh_storage_databases) as made:
        yield made


@pytest.fixture
def executed() -> Iterator[Executed]:
    """Record the executed statements and their parameters."""
    statements: Executed = []

    def note(_connection: Any, _cursor: Any, statement: str, parameters: Any, *_: Any) -> None:
        statements.append((statement.encode(), parameters))

    event.listen(Engine, "before_cursor_execute", note)
    yield statements
    event.remove(Engine, "before_cursor_execute", note)


def leases(*, keyed: bool = True) -> list[Delivery]:
    """Return the leased deliveries of one receiver."""
    return [
        Delivery(message(n), f"node-{n % 70}", 1, n, leased_until=None, key=f"key-{n % 7000}" if keyed else None)
        for n in range(17_001, 19_000, 4)
        if n % 5 > 0 and n % 70 == 41
    ]


def fleet_leases(*, keyed: bool = True) -> list[Delivery]:
    """Return the leased deliveries of many receivers."""
    return [
        Delivery(message(n), f"node-{n % 70}", 1, n, leased_until=None, key=f"key-{n % 7000}" if keyed else None)
        for n in range(17_001, 17_200, 4)
        if n % 5 > 0
    ]


def open_ones(uow: UnitOfWork, *, receiver: str | None, state: State | None) -> None:
    """List the first ten deliveries in the given state."""
    uow.messages.deliveries(receiver, state=state, limit=10)


def cursor(*position: str | int) -> str:
    """Build a cursor that points to the middle of a listing."""
    return base64.urlsafe_b64encode(json.dumps(position).encode()).decode()


def far(uow: UnitOfWork, **arguments: Any) -> None:
    """Read a page in the middle of a list of nodes."""
    assert uow.nodes.page(**arguments, after=uow.nodes.page(**arguments, limit=1000).next).items


def some(stream: Iterator[Any]) -> None:
    """Read two batches of two."""
    assert len(list(itertools.islice(stream, 4))) == 4


NODE = id_of("node", 17_000)
FLEET = [f"node-{number}" for number in range(70)]
FAR: dict[str, Any] = {"to_node": "node-20", "from_node": "node-30"}
# This pattern excludes calls that read whole tables or copy rows, and consensus log calls, which are redefined below.
WHOLE = re.compile(
    r"changes|consensus_log|.*\.(count|stale|mark_lost|delete_prefix|add_many|backlog|replace_all|all)\b|nodes\.page "
)
# An entry below overrides an entry of METHODS with the same name.
BY_INDEX: dict[str, Work] = {
    **{name: work for name, (work, _) in METHODS.items() if not WHOLE.match(name)},
    "meshes.page after": lambda uow: uow.meshes.page(after=cursor(id_of("mesh", 17_000))),
    "nodes.page after": lambda uow: uow.nodes.page(after=cursor(NODE)),
    "nodes.with_state": lambda uow: some(uow.nodes.with_state(batch_size=2)),
    "routes.page after": lambda uow: uow.routes.page(after=cursor(id_of("route", 17_000))),
    "state.get_many": lambda uow: uow.state.get_many(f"key-{number}" for number in range(17_000, 17_010)),
    "state.page after": lambda uow: uow.state.page(after=cursor("key-17000")),
    "node_states.page after": lambda uow: uow.node_states.page(after=cursor(NODE)),
    "routing_table.page after": lambda uow: uow.routing_table.page(after=cursor("to-17000")),
    "runtime_config.page after": lambda uow: uow.runtime_config.page(after=cursor("key-17000")),
    "nodes.page by name": lambda uow: uow.nodes.page(order_by="name"),
    "nodes.page by name after": lambda uow: far(uow, order_by="name"),
    "nodes.page by creation": lambda uow: uow.nodes.page(order_by="created"),
    "nodes.page by creation after": lambda uow: far(uow, order_by="created"),
    "nodes.page of a mesh": lambda uow: uow.nodes.page(mesh_id=id_of("mesh", 10_007), after=cursor(NODE)),
    "nodes.page of a mesh by name": lambda uow: uow.nodes.page(mesh_id=id_of("mesh", 10_007), order_by="name"),
    "nodes.page of a status after": lambda uow: uow.nodes.page(status="STATUS_H", after=cursor(NODE)),
    "nodes.page of a region": lambda uow: uow.nodes.page(region_id=id_of("region", 7), after=cursor(NODE)),
    "nodes.page of both": lambda uow: uow.nodes.page(
        status="STATUS_H", region_id=id_of("region", 10), after=cursor(NODE)
    ),
    "nodes.count of a status": lambda uow: uow.nodes.count(status="STATUS_H"),
    "nodes.count of a region": lambda uow: uow.nodes.count(region_id=id_of("region", 7)),
    "routes.between": lambda uow: uow.routes.between(id_of("node", 10_008), id_of("node", 15_007)),
    "routes.for_node": lambda uow: uow.routes.for_node(id_of("node", 10_008)),
    "routes.for_node in": lambda uow: uow.routes.for_node(id_of("node", 10_008), direction="in"),
    "routes.for_node both": lambda uow: uow.routes.for_node(id_of("node", 10_008), direction="both"),
    "messages.page of any time": lambda uow: uow.messages.page(),
    "messages.page after": lambda uow: uow.messages.page(after=cursor(17_000, "msg-17000")),
    "messages.page since": lambda uow: uow.messages.page(since=17_000),
    "messages.page between": lambda uow: uow.messages.page(since=17_000, until=17_100),
    "messages.page to": lambda uow: uow.messages.page(to_node="node-20", limit=10),
    "messages.page to, after": lambda uow: uow.messages.page(to_node="node-20", after=cursor(17_000, "msg-17000")),
    "messages.page from": lambda uow: uow.messages.page(from_node="node-30", limit=10),
    "messages.page from and to": lambda uow: uow.messages.page(**FAR),
    "messages.page from and to, since": lambda uow: uow.messages.page(**FAR, since=17_000),
    "messages.count to": lambda uow: uow.messages.count(to_node="node-20"),
    "messages.count from": lambda uow: uow.messages.count(from_node="node-30"),
    "messages.count from and to": lambda uow: uow.messages.count(**FAR),
    "messages.count between": lambda uow: uow.messages.count(since=17_000, until=17_100),
    "messages.stream to": lambda uow: some(uow.messages.stream(to_node="node-20", batch_size=2)),
    "messages.delete of a key": lambda uow: uow.messages.delete("msg-17001"),
    "messages.delete_many": lambda uow: uow.messages.delete_many([f"msg-{n}" for n in range(17_000, 17_100)]),
    "messages.purge": lambda uow: uow.messages.purge(FIRST + ROWS // 2),
    "messages.enqueue": lambda uow: uow.messages.enqueue(since=17_000, limit=100),
    "messages.claim": lambda uow: uow.messages.claim("node-20"),
    "messages.claim of many": lambda uow: uow.messages.claim("node-20", limit=20),
    "messages.claim of several": lambda uow: uow.messages.claim(FLEET, limit=20),
    "messages.claim of several, behind others": lambda uow: uow.messages.claim(["node-20", "nobody"], limit=20),
    "messages.claim of several, of whom none has anything": lambda uow: uow.messages.claim(["x", "y"], limit=20),
    "messages.ack of several": lambda uow: uow.messages.ack(fleet_leases(keyed=False)),
    "messages.ack of several, with keys": lambda uow: uow.messages.ack(fleet_leases()),
    "messages.nack of several": lambda uow: uow.messages.nack(fleet_leases()),
    "messages.extend of several": lambda uow: uow.messages.extend(fleet_leases(), DAY),
    "messages.bury of several": lambda uow: uow.messages.bury(fleet_leases(), "reason"),
    **{
        f"messages.deliveries {state} of {receiver}": partial(open_ones, receiver=receiver, state=state)
        for receiver, state in itertools.product((None, "node-23"), (None, *get_args(State)))
    },
    "messages.deliveries after": lambda uow: uow.messages.deliveries(after=cursor("node-23", 9000), limit=10),
    "messages.deliveries of the newest": lambda uow: uow.messages.deliveries(newest_first=True, limit=10),
    "messages.deliveries of the newest of one": lambda uow: uow.messages.deliveries(
        "node-23", newest_first=True, limit=10
    ),
    "messages.count_results": lambda uow: uow.messages.count_results("msg-17001"),
    "messages.withdraw": lambda uow: uow.messages.withdraw("msg-17001"),
    "messages.cancel": lambda uow: uow.messages.cancel("node-20"),
    "messages.cancel of some": lambda uow: uow.messages.cancel("node-23", [f"msg-{n}" for n in range(17_000, 17_100)]),
    "messages.page of the newest": lambda uow: uow.messages.page(newest_first=True),
    "messages.page of the newest, after": lambda uow: uow.messages.page(
        newest_first=True, after=cursor(17_000, "msg-17000")
    ),
    "messages.page of the newest to": lambda uow: uow.messages.page(to_node="node-20", newest_first=True, limit=10),
    "messages.ack": lambda uow: uow.messages.ack(leases(keyed=False)),
    "messages.ack of a key": lambda uow: uow.messages.ack(leases()),
    "messages.nack": lambda uow: uow.messages.nack(leases()),
    "messages.extend": lambda uow: uow.messages.extend(leases(), DAY),
    "messages.bury": lambda uow: uow.messages.bury(leases(), "reason"),
    "messages.dead after": lambda uow: uow.messages.dead(after=cursor("node-20", 7)),
    "messages.dead of one": lambda uow: uow.messages.dead("node-23", limit=10),
    "messages.dead of one, after": lambda uow: uow.messages.dead("node-23", after=cursor("node-23", 7), limit=10),
    "messages.redrive": lambda uow: uow.messages.redrive("node-23"),
    "messages.redrive of some": lambda uow: uow.messages.redrive("node-23", [f"msg-{n}" for n in range(100)]),
    "messages.backlog": lambda uow: uow.messages.backlog("node-20"),
    "state.page of a prefix": lambda uow: uow.state.page("key-170"),
    "state.count of a prefix": lambda uow: uow.state.count("key-170"),
    "state.stream of a prefix": lambda uow: some(uow.state.stream("key-17", batch_size=2)),
    "state.put if": lambda uow: uow.state.put("a", b"", if_version=version(uow)),
    "state.delete if": lambda uow: uow.state.delete("a", if_version=version(uow)),
    "state.delete_prefix": lambda uow: uow.state.delete_prefix("key-170"),
    "runtime_config.all of a prefix": lambda uow: uow.runtime_config.all("key-170"),
    "consensus_log.append": lambda uow: uow.consensus_log.append(ROWS, ROWS + 1, {}),
    "consensus_log.append again": lambda uow: uow.consensus_log.append(71, 7000, {}),
    "consensus_log.append_many": lambda uow: uow.consensus_log.append_many(
        (ROWS, ROWS + n, {}) for n in range(1, 1000)
    ),
    "consensus_log.append_many again": lambda uow: uow.consensus_log.append_many((71, n, {}) for n in (7000, 7001)),
    "consensus_log.get": lambda uow: uow.consensus_log.get(7000),
    "consensus_log.range": lambda uow: uow.consensus_log.range(7000, 7100),
    "consensus_log.first_index": lambda uow: uow.consensus_log.first_index(),
    "consensus_log.last_index": lambda uow: uow.consensus_log.last_index(),
    "consensus_log.last_term": lambda uow: uow.consensus_log.last_term(),
    "consensus_log.delete_range": lambda uow: uow.consensus_log.delete_range(ROWS - 10, ROWS),
    "consensus_log.append_entries": lambda uow: uow.consensus_log.append_entries(
        ROWS, ROWS, 1 + ROWS // 100, [(ROWS, ROWS + n, {}) for n in range(1, 1000)], ROWS
    ),
    "consensus_log.append_entries in place of others": lambda uow: uow.consensus_log.append_entries(
        ROWS, ROWS - 11, 1 + (ROWS - 11) // 100, [(ROWS, n, {}) for n in range(ROWS - 10, ROWS + 10)]
    ),
    "consensus_log.compact": compact,
    "consensus_log.hard_state": lambda uow: uow.consensus_log.hard_state(),
    "consensus_log.range of bytes": lambda uow: uow.consensus_log.range(7000, ROWS, max_bytes=100),
    "consensus_log.snapshot": lambda uow: uow.consensus_log.snapshot(),
    "consensus_log.term": lambda uow: uow.consensus_log.term(7000),
    "consensus_log.append_entries of a group": lambda uow: uow.consensus_log.group("group-10001").append_entries(
        9, 20, 9, [(9, n, b"x") for n in range(21, 1000)]
    ),
    "consensus_log.find of a group": lambda uow: uow.consensus_log.group("group-10001").find(7),
    "consensus_log.range of a group": lambda uow: uow.consensus_log.group("group-10001").range(7, 9),
}


def execute(url: str, executed: Executed, work: Work) -> list[tuple[bytes, Any]]:
    """Run `work`, roll it back, and return the statements that it executed."""
    with MeshStorage.open(url) as storage, storage.unit_of_work() as uow:
        uow.state.find("nothing")  # Start the transaction before recording statements.
        executed.clear()
        work(uow)
        assert executed
        return list(executed)


def plan_of(connection: psycopg.Connection[Any], mode: str, sql: bytes, parameters: Any) -> Any:
    """Return a statement's custom plan for these parameters or its generic plan, depending on `mode`."""
    with connection.cursor(binary=True) as cursor:
        if mode == "custom":
            cursor.execute(b"EXPLAIN (FORMAT JSON) " + sql, parameters)
        else:
            cursor.execute(sql, parameters, prepare=True)
            connection.execute("SET LOCAL plan_cache_mode = force_generic_plan")
            (prepared,) = connection.execute(
                "SELECT name, cardinality(parameter_types) FROM pg_prepared_statements"
            ).fetchall()
            arguments = f"({', '.join(['NULL'] * prepared[1])})" if prepared[1] else ""
            cursor.execute(f"EXPLAIN (FORMAT JSON) EXECUTE {prepared[0]}{arguments}".encode())
        row = cursor.fetchone()
    connection.rollback()
    assert row is not None
    return row[0][0]["Plan"]


def steps(plan: dict[str, Any]) -> Iterator[dict[str, Any]]:
    yield plan
    for inner in plan.get("Plans", ()):
        yield from steps(inner)


def inside(sql: str, opening: str) -> Iterator[str]:
    """Yield the text inside the parentheses that follow each match of `opening`."""
    for found in re.finditer(rf"{opening}\s*\(", sql, re.IGNORECASE):
        depth, end = 1, found.end()
        while depth:
            depth += {"(": 1, ")": -1}.get(sql[end], 0)
            end += 1
        yield sql[found.end() : end - 1]


def check_clocks(sql: str) -> None:
    """Check that no UPDATE calls a clock function in a position that Citus rejects."""
    for update in re.findall(r"(?s)\bUPDATE\b.*", sql):
        assert not re.search(r"(?<!SELECT )clock_timestamp\(\)", update), sql
        assert not any("clock_timestamp()" in each for each in inside(update, "coalesce")), sql
        assert not re.search(r"RETURNING [^()]*\b(now|clock_timestamp)\(\)", update), sql


@pytest.mark.parametrize("name", BY_INDEX)
def test_repository_query_uses_index_and_avoids_large_sorts(url: str, executed: Executed, name: str) -> None:
    statements = dict(each for each in execute(url, executed, BY_INDEX[name]) if not each[0].startswith(b"LOCK"))
    for sql in statements:
        check_clocks(sql.decode())
    for (sql, parameters), mode in itertools.product(statements.items(), ("custom", "generic")):
        with psycopg.connect(url) as connection:
            plan = plan_of(connection, mode, sql, parameters)
        described = f"{sql.decode()}\n{json.dumps(plan, indent=1)}"
        for step in steps(plan):
            assert step["Node Type"] != "Seq Scan" or step["Relation Name"] == "pg_index", described
            if (
                "Index" in step["Node Type"] and "Index Cond" not in step
            ):  # Without an index condition, the scan reads one end of the index or all of it.
                assert plan["Node Type"] in ("Limit", "ModifyTable"), described
                assert "Filter" not in step, described
            if "Sort" in step["Node Type"] and step.get("Presorted Key", [""])[-1].split(".")[-1] != "node_name":
                # PostgreSQL 15 overestimates a self-joined batch by a factor of five.
                assert max(inner["Plan Rows"] for inner in step["Plans"]) < ROWS / 2, described


@pytest.mark.parametrize("lost", [True, False])
@pytest.mark.parametrize("filters", [{}, {"order_by": "name"}, {"mesh_id": id_of("mesh", 10_007), "status": "h"}])
def test_page_by_liveness_scans_no_table(url: str, executed: Executed, lost: bool, filters: dict[str, Any]) -> None:
    """The generic plan is not checked: it assumes a page of 10% of the nodes, so the server prefers the custom one."""
    ((sql, parameters),) = execute(url, executed, lambda uow: uow.nodes.page(lost=lost, **filters))
    with psycopg.connect(url) as connection:
        plan = plan_of(connection, "custom", sql, parameters)
    assert "Seq Scan" not in {step["Node Type"] for step in steps(plan)}, json.dumps(plan, indent=1)


NUMBERS = range(17_000, 17_020)
BATCHED: dict[str, Callable[[MeshStorage, int], object]] = {
    "state.put": lambda storage, n: storage.state.put(f"key-{n}", b""),
    "state.find": lambda storage, n: storage.state.find(f"key-{n}"),
    "node_states.merge": lambda storage, n: storage.node_states.merge(f"new-{n}", {}),
    "node_states.find": lambda storage, n: storage.node_states.find(id_of("node", n)),
    "routing_table.find": lambda storage, n: storage.routing_table.find(f"to-{n}"),
    "nodes.find": lambda storage, n: storage.nodes.find(id_of("node", n)),
    "messages.find": lambda storage, n: storage.messages.find(f"msg-{n}"),
    "messages.store": lambda storage, n: storage.messages.store(message(n + 100_000)),
    "messages.send": lambda storage, n: storage.messages.send(message(n + 200_000)),
    "messages.send of a key": lambda storage, n: storage.messages.send(message(n + 300_000), key=f"k{n}"),
}


@pytest.mark.usefixtures("always_batched")
def test_batches_and_long_polls_scan_no_table(written_url: str, executed: Executed) -> None:
    with opened(written_url, pool_size=1, auto_batch="always") as storage:
        for call in BATCHED.values():
            results = batches.outcomes(storage, [partial(call, storage, n) for n in NUMBERS])
            assert not any(isinstance(each, Exception) for each in results)
        claimed = batches.outcomes(storage, [partial(storage.messages.claim, name) for name in FLEET[:9]])
        acks = [partial(storage.messages.ack, deliveries, result=b"") for deliveries in claimed if deliveries]
        assert set(batches.outcomes(storage, acks)) == {True}
        assert storage.messages.claim("idle", wait=0.01) == []
        with batches.started(storage, [partial(storage.messages.claim, "idle", wait=60)]):
            assert eventually(lambda: sum(b"pg_current_snapshot" in sql for sql, _ in executed) >= 2)
            storage.run(lambda uow: uow.messages.send(message(1_000_000, "idle")))
    statements = {sql: values for sql, values in executed if re.search(rb"unnest|ANY|GROUP BY", sql)}
    assert len(statements) >= len(BATCHED) + 3
    for (sql, parameters), mode in itertools.product(statements.items(), ("custom", "generic")):
        with psycopg.connect(written_url) as connection:
            plan = plan_of(connection, mode, sql, parameters)
        assert "Seq Scan" not in {step["Node Type"] for step in steps(plan)}, f"{sql}\n{json.dumps(plan, indent=1)}"


UNDELIVERABLE = {
    "expired": "UPDATE mesh_deliveries SET expires_at = now() WHERE message_id LIKE 'early-%'",
    "orphaned": "DELETE FROM mesh_messages WHERE id LIKE 'early-%'",
    "exhausted": "UPDATE mesh_deliveries SET attempts = 10 WHERE message_id LIKE 'early-%'",
}


@pytest.mark.parametrize("receivers", [FLEET[:1], FLEET], ids=["one", "fleet"])
@pytest.mark.parametrize("kind", UNDELIVERABLE)
def test_claim_uses_indexes_to_remove_undeliverable_deliveries(
    url: str, executed: Executed, kind: str, receivers: list[str]
) -> None:
    def claim_behind_undeliverable(uow: UnitOfWork) -> None:
        for name in ("early-1", "early-2", "early-3"):
            uow.messages.send(Message(id=name, from_node="a", to_node="b", content=b""), key=name, receivers=FLEET)
        backdate = "UPDATE mesh_deliveries SET available_at = now() - interval '2 days' WHERE message_id LIKE 'early-%'"
        uow.session.execute(text(backdate))
        uow.session.execute(text(UNDELIVERABLE[kind]))
        executed.clear()
        uow.messages.claim(receivers)

    statements = dict(execute(url, executed, claim_behind_undeliverable))
    assert len(statements) > 2
    for (sql, parameters), mode in itertools.product(statements.items(), ("custom", "generic")):
        check_clocks(sql.decode())
        with psycopg.connect(url) as connection:
            plan = plan_of(connection, mode, sql, parameters)
        scanned = {step["Relation Name"] for step in steps(plan) if step["Node Type"] == "Seq Scan"}
        assert scanned <= {"pg_index", "pg_attrdef"}, f"{sql.decode()}\n{json.dumps(plan, indent=1)}"


def test_ack_of_many_keys_avoids_unindexed_nested_loop(url: str, executed: Executed) -> None:
    """The planner expects few keys, so a join of two key lists would be a nested loop with quadratic cost."""
    sql, parameters = execute(url, executed, lambda uow: uow.messages.ack(fleet_leases()))[-1]
    with psycopg.connect(url) as connection:
        plan = plan_of(connection, "generic", sql, parameters)
    for join in (step for step in steps(plan) if step["Node Type"] == "Nested Loop"):
        assert any("Index Cond" in step for step in steps(join["Plans"][-1])), json.dumps(plan, indent=1)


@pytest.fixture(scope="module", params=[(10_001, 30_000), (17_001, 18_999)], ids=["many", "few"])
def unknown(request: pytest.FixtureRequest, mesh_storage_databases: Databases) -> Iterator[str]:
    """Yield the URL of a database whose tables were filled after the last ANALYZE."""
    with mesh_storage_databases.fresh() as made:
        with psycopg.connect(made, autocommit=True) as connection:
            connection.execute("ANALYZE")
            connection.execute(
                """WITH stored AS (
                       INSERT INTO mesh_messages (id, from_node, to_node, content, queued)
                       SELECT 'msg-' || n, 'a', 'node-' || n %% 70, '', true FROM generate_series(%s::int, %s::int) n
                   )
                   INSERT INTO mesh_deliveries (message_id, receiver, state, token, available_at)
                   SELECT 'msg-' || n, 'node-' || n %% 70, 'leased', n, clock_timestamp() + interval '1 day'
                   FROM generate_series(%s::int, %s::int) n""",
                [*request.param, *request.param],
            )
        yield made


SETTLING: dict[str, Callable[[Sequence[Delivery], UnitOfWork], object]] = {
    "ack": lambda held, uow: uow.messages.ack(held),
    "nack": lambda held, uow: uow.messages.nack(held),
    "extend": lambda held, uow: uow.messages.extend(held, DAY),
    "bury": lambda held, uow: uow.messages.bury(held, "reason"),
}
SETTLED: dict[str, Work] = {
    **{name: partial(settle, leases(keyed=False)) for name, settle in SETTLING.items()},
    **{f"{name} of many": partial(settle, fleet_leases(keyed=False)) for name, settle in SETTLING.items()},
}


@pytest.mark.parametrize("name", SETTLED)
def test_settling_deliveries_uses_primary_key_despite_stale_statistics(
    unknown: str, executed: Executed, name: str
) -> None:
    statements = [each for each in execute(unknown, executed, SETTLED[name]) if b"mesh_deliveries" in each[0]]
    for (sql, parameters), mode in itertools.product(statements, ("custom", "generic")):
        with psycopg.connect(unknown) as connection:
            plan = plan_of(connection, mode, sql, parameters)
        used = {step["Index Name"] for step in steps(plan) if "Index Name" in step}
        assert used == {"mesh_deliveries_pkey"}, json.dumps(plan, indent=1)


LOOKED_UP: dict[str, Work] = {
    "delete_many": lambda uow: uow.messages.delete_many([f"msg-{n}" for n in range(17_001, 18_000)]),
    "cancel of some": lambda uow: uow.messages.cancel("node-1", [f"msg-{n}" for n in range(17_001, 18_000)]),
    "redrive of some": lambda uow: uow.messages.redrive("node-1", [f"msg-{n}" for n in range(17_001, 18_000)]),
    "send_many again": lambda uow: uow.messages.send_many(
        Message(id=f"msg-{n}", from_node="a", to_node=f"node-{n % 70}", content=b"") for n in range(17_001, 18_000)
    ),
    "store_many again": lambda uow: uow.messages.store_many(
        Message(id=f"msg-{n}", from_node="a", to_node=f"node-{n % 70}", content=b"") for n in range(17_001, 18_000)
    ),
}


@pytest.mark.parametrize("name", LOOKED_UP)
def test_bulk_message_lookups_use_index_despite_stale_statistics(unknown: str, executed: Executed, name: str) -> None:
    # Without an index, every id would be compared with every row.
    for (sql, parameters), mode in itertools.product(
        execute(unknown, executed, LOOKED_UP[name]), ("custom", "generic")
    ):
        with psycopg.connect(unknown) as connection:
            plan = plan_of(connection, mode, sql, parameters)
        scanned = {step["Relation Name"] for step in steps(plan) if step["Node Type"] == "Seq Scan"}
        assert scanned.isdisjoint({"mesh_messages", "mesh_deliveries"}), json.dumps(plan, indent=1)
        used = {step["Index Name"] for step in steps(plan) if "Index Name" in step}
        assert "mesh_deliveries_receiver_seq_idx" not in used, "it has all dead ones of the receiver"


LIVENESS: dict[str, Work] = {
    "stale": lambda uow: uow.node_states.stale(0, existing=True),
    "mark_lost": lambda uow: uow.node_states.mark_lost(0),
}


@pytest.mark.parametrize("name", LIVENESS)
def test_liveness_query_looks_up_namesakes_by_index_instead_of_a_join(url: str, executed: Executed, name: str) -> None:
    # The planner expects one row from an anti-join of the nodes with themselves, and then chooses quadratic joins.
    sql, parameters = execute(url, executed, LIVENESS[name])[-1]
    with psycopg.connect(url) as connection:
        plan = plan_of(connection, "custom", sql, parameters)
    lookups = [step for step in steps(plan) if step.get("Alias", "").startswith("namesake")]
    assert {(step["Parent Relationship"], step.get("Index Name")) for step in lookups} == {
        ("SubPlan", "nodes_node_name_node_id_idx")
    }


def plans_made(url: str, work: Work) -> int:
    """Run `work` ten times, and return the highest number of custom plans for any prepared statement."""
    with MeshStorage.open(url) as storage, storage.unit_of_work() as uow:
        for _ in range(10):
            with suppress(ZeroDivisionError), uow.savepoint():
                work(uow)
                raise ZeroDivisionError
        made = uow.session.scalar(text("SELECT max(custom_plans) FROM pg_prepared_statements"))
    assert isinstance(made, int)
    return made


# Planning these statements takes longer than executing them. The server switches to a generic plan after five
# executions, unless the custom plans appear to be cheaper.


@pytest.mark.parametrize("name", SETTLING)
def test_repeated_single_delivery_settling_reuses_generic_plan(url: str, name: str) -> None:
    assert plans_made(url, partial(SETTLING[name], fleet_leases(keyed=False)[:1])) <= 5


def test_prepared_plan_is_kept_for_one_minute_unless_it_slows_down() -> None:
    begun, prepared = clock.now(), Prepared(MESSAGES.select, psycopg.adapters)
    for seconds in (0.02, 0.0002, 0.5, 0.0003, 0.001, 0.001, 0.5):  # The 0.5 s values simulate occasional lock waits.
        prepared.took(seconds)
    assert prepared.outdated_at >= begun + 60
    prepared.took(0.002)
    assert prepared.outdated_at <= clock.now() + 1


def test_replanning_backs_off_only_while_new_plans_seem_slow_too(monkeypatch: pytest.MonkeyPatch) -> None:
    prepared = None
    lives: list[float] = []
    for slow_after in (0, 0, 0, 0, 30, 0):
        monkeypatch.setattr(clock, "now", partial(float, 0))
        prepared = Prepared(MESSAGES.select, psycopg.adapters, prepared)
        monkeypatch.setattr(clock, "now", partial(float, slow_after))
        for seconds in (0.001, 0.02, 0.02):
            prepared.took(seconds)
        lives.append(prepared.outdated_at)
    monkeypatch.undo()
    assert lives == [1, 2, 4, 8, 8, 1]


@pytest.mark.extended
def test_prepared_statement_switches_to_index_scan_after_table_grows(mesh_storage_url: str) -> None:
    scans = text("SELECT seq_scan FROM pg_stat_xact_user_tables WHERE relname = 'mesh_node_state'")
    rows = "INSERT INTO mesh_node_state (node_id, state) SELECT n, '1' FROM generate_series({}) n"
    with MeshStorage.open(mesh_storage_url) as storage, storage.unit_of_work() as uow:

        def is_scanned() -> bool:
            before = uow.session.scalar(scans)
            assert uow.node_states.find("nobody") is None
            return bool(uow.session.scalar(scans) > before)

        uow.session.execute(text(f"{rows.format('0, 0')}; ANALYZE mesh_node_state"))
        assert all(is_scanned() for _ in range(10))
        uow.session.execute(text(rows.format("1, 100000")))
        assert eventually(lambda: not is_scanned(), 20)


@pytest.mark.parametrize("limit", [1, 50])
def test_repeated_claims_on_long_queue_reuse_generic_plan(mesh_storage_url: str, limit: int) -> None:
    with psycopg.connect(mesh_storage_url, autocommit=True) as connection:
        connection.execute(
            """WITH sent AS (
                   INSERT INTO mesh_messages (id, from_node, to_node, content, queued)
                   SELECT 'msg-' || n, 'a', 'busy', '', true FROM generate_series(1, 20000) n RETURNING id, to_node
               )
               INSERT INTO mesh_deliveries (message_id, receiver, available_at)
               SELECT id, to_node, clock_timestamp() FROM sent"""
        )
        connection.execute("ANALYZE")
    assert plans_made(mesh_storage_url, lambda uow: uow.messages.claim("busy", limit=limit)) <= 5


PICKED: dict[str, dict[str, Any]] = {
    "several statuses": {"status": ["STATUS_H", "STATUS_K"]},
    "a status by name": {"status": "STATUS_H", "order_by": "name"},
    "a region by creation": {"region_id": id_of("region", 7), "order_by": "created"},
    "a part of a name": {"name_contains": "7"},
    "a part of a name by name": {"name_contains": "7", "order_by": "name"},
    "a part of a name by creation": {"name_contains": "7", "order_by": "created"},
}


@pytest.mark.parametrize("mode", ["custom", "generic"])
@pytest.mark.parametrize("name", PICKED)
def test_filtered_node_page_tries_index_scan_before_fallback_query(
    url: str, executed: Executed, name: str, mode: str
) -> None:
    def unconditional(plan: dict[str, Any]) -> Iterator[dict[str, Any]]:
        """Yield the plan nodes that always run, omitting the conditional fallback branch."""
        if "NOT" not in plan.get("One-Time Filter", ""):
            yield plan
            for inner in plan.get("Plans", ()):
                yield from unconditional(inner)

    for sql, parameters in execute(url, executed, lambda uow: far(uow, **PICKED[name])):
        with psycopg.connect(url) as connection:
            plan = plan_of(connection, mode, sql, parameters)
        described = f"{sql.decode()}\n{json.dumps(plan, indent=1)}"
        scans, is_behind = (
            [step for step in unconditional(plan) if "Relation Name" in step],
            "mesh_storage__place_0" in parameters,
        )
        assert [(step["Node Type"], "Index Cond" in step) for step in scans] == [("Index Scan", is_behind)], described
        for step in unconditional(plan):
            assert "Sort" not in step["Node Type"] or step["Plans"][0]["Node Type"] != "Limit", described


@pytest.mark.parametrize("mode", ["custom", "generic"])
def test_maintenance_finds_expired_rows_by_index(url: str, executed: Executed, mode: str) -> None:
    for sql, parameters in execute(url, executed, lambda uow: uow.maintenance.step(DAY, DAY)):
        with psycopg.connect(url) as connection:
            plan = plan_of(connection, mode, sql, parameters)
        whole = [step["Relation Name"] for step in steps(plan) if step["Node Type"] == "Seq Scan"]
        # The table `mesh_consensus_state` has only one row per Raft group.
        few = {"mesh_changes_epoch", "pg_index", "pg_attrdef", "mesh_consensus_state"}
        assert set(whole) <= few, json.dumps(plan, indent=1)


@pytest.mark.parametrize("name", ["routing_table", "runtime_config"])
def test_reading_all_routes_or_config_entries_uses_ordered_index_scan(url: str, executed: Executed, name: str) -> None:
    ((sql, parameters),) = execute(url, executed, lambda uow: getattr(uow, name).all())
    with psycopg.connect(url) as connection:
        kinds = [step["Node Type"] for step in steps(plan_of(connection, "custom", sql, parameters))]
    # The Result node only evaluates the clock function.
    assert [kind for kind in kinds if kind != "Result"] == ["Index Scan"]


@pytest.mark.parametrize("mode", ["custom", "generic"])
def test_replace_all_finds_obsolete_routes_with_single_anti_join(url: str, executed: Executed, mode: str) -> None:
    # A subplan that does not fit in memory would be rescanned for every route.
    given: dict[str, Any] = {f"to-{n}": {} for n in range(ROWS)}
    statements = execute(url, executed, lambda uow: uow.routing_table.replace_all(given))
    ((sql, parameters),) = [each for each in statements if each[0].startswith(b"DELETE")]
    with psycopg.connect(url) as connection:
        plan = plan_of(connection, mode, sql, parameters)
    ((kind, how),) = [(step["Node Type"], step["Join Type"]) for step in steps(plan) if "Join Type" in step]
    assert how in ("Anti", "Right Anti")
    assert kind in ("Hash Join", "Merge Join")
    assert not any("SubPlan" in step.get("Filter", "") for step in steps(plan))


NAMES = ("meshes", "nodes", "routes", "state", "runtime_config", "routing_table")


@pytest.mark.parametrize("mode", ["custom", "generic"])
@pytest.mark.parametrize("names", [["state"], NAMES], ids=["one", "all"])
def test_changes_since_cursor_query_uses_indexes(url: str, executed: Executed, names: Sequence[str], mode: str) -> None:
    with MeshStorage.open(url) as storage, storage.begin(read_only=True) as uow:
        cursor = uow.changes.cursor()
        executed.clear()
        uow.changes.since(cursor, names)
    ((sql, parameters),) = executed
    with psycopg.connect(url) as connection:
        plan = plan_of(connection, mode, sql, parameters)
    described = json.dumps(plan, indent=1)
    whole = {step["Relation Name"] for step in steps(plan) if step["Node Type"] == "Seq Scan"}
    assert whole <= {"mesh_changes_epoch", "pg_database"}, described  # These two tables have very few rows.
    assert not [step for step in steps(plan) if "Hash" in step["Node Type"] and "Join" in step["Node Type"]], described
    assert plan["Total Cost"] < 100_000, described  # At a higher cost, the server would JIT-compile the query.


def test_changes_since_reads_only_new_change_log_rows(url: str) -> None:
    """The cost must not depend on the size of the change log, which here has one entry per table row."""
    with MeshStorage.open(url) as storage, storage.unit_of_work(isolation="repeatable read") as uow:
        cursor = uow.changes.cursor()
        assert uow.changes.since(cursor, NAMES).changes == []
        read = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relname = 'mesh_changes'"
        assert uow.session.execute(text(read)).scalar_one() < 10


@pytest.mark.parametrize("mode", ["custom", "generic"])
@pytest.mark.parametrize("method", ["list", "first", "page", "count"])
def test_equality_selector_uses_the_label_index(url: str, executed: Executed, method: str, mode: str) -> None:
    ((sql, parameters),) = execute(url, executed, lambda uow: getattr(uow.nodes, method)(selector="site=s7,!retired"))
    with psycopg.connect(url) as connection:
        plan = list(steps(plan_of(connection, mode, sql, parameters)))
    assert "nodes_mesh_labels_idx" in [step.get("Index Name") for step in plan]
    assert "Seq Scan" not in [step["Node Type"] for step in plan]
