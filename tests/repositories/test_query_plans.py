"""Tests of plan reuse, and of the plans that depend on statistics. tests/history counts the rows that calls read."""

import json
import re
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

import psycopg
import pytest
from sqlalchemy import Engine, event, text

from mesh_storage import Delivery, MeshStorage, Message, UnitOfWork
from mesh_storage._features.queue.sql.claim import MESSAGES
from mesh_storage._postgres.adapters.prepared import Prepared
from mesh_storage._util import clock
from mesh_storage.testing import Databases
from tests.support.processes import eventually
from tests.support.repository_calls import DAY, METHODS, Work, fill, id_of, message

pytestmark = pytest.mark.one_server  # In a distributed database, the relevant query plans are on the shards.

type Executed = list[tuple[bytes, Any]]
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
def executed() -> Iterator[Executed]:
    """Record the executed statements and their parameters."""
    statements: Executed = []

    def note(_connection: Any, _cursor: Any, statement: str, parameters: Any, *_: Any) -> None:
        statements.append((statement.encode(), parameters))

    event.listen(Engine, "before_cursor_execute", note)
    yield statements
    event.remove(Engine, "before_cursor_execute", note)


def fleet_leases(*, keyed: bool = True) -> list[Delivery]:
    """Return the leased deliveries of many receivers."""
    return [
        Delivery(message(n), f"node-{n % 70}", 1, n, leased_until=None, key=f"key-{n % 7000}" if keyed else None)
        for n in range(17_001, 17_200, 4)
        if n % 5 > 0
    ]


def far(uow: UnitOfWork, **arguments: Any) -> None:
    """Read a page in the middle of a list of nodes."""
    assert uow.nodes.page(**arguments, after=uow.nodes.page(**arguments, limit=1000).next).items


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


@pytest.mark.heavy
def test_update_reads_the_clock_only_where_citus_accepts_it(unchanged_url: str, executed: Executed) -> None:
    with MeshStorage.open(unchanged_url) as storage:
        for name, (work, _) in METHODS.items():
            with storage.unit_of_work() as uow:
                if not name.startswith("changes"):  # These must precede all writes.
                    fill(uow)
                work(uow)
    assert len(executed) > len(METHODS)
    for sql in dict(executed):
        check_clocks(sql.decode())


SETTLING: dict[str, Callable[[Sequence[Delivery], UnitOfWork], object]] = {
    "ack": lambda held, uow: uow.messages.ack(held),
    "nack": lambda held, uow: uow.messages.nack(held),
    "extend": lambda held, uow: uow.messages.extend(held, DAY),
    "bury": lambda held, uow: uow.messages.bury(held, "reason"),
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


@pytest.mark.heavy
def test_prepared_criteria_switch_to_index_scan_after_table_grows(mesh_storage_url: str) -> None:
    scans = text("SELECT seq_scan FROM pg_stat_xact_user_tables WHERE relname = 'mesh_messages'")
    rows = """INSERT INTO mesh_messages (id, from_node, to_node, content)
              SELECT n, 'a', n, '' FROM generate_series({}) n"""
    with MeshStorage.open(mesh_storage_url) as storage, storage.unit_of_work() as uow:

        def is_scanned() -> bool:
            before = uow.session.scalar(scans)
            assert uow.messages.find(Message.to_node == "nobody") is None
            return bool(uow.session.scalar(scans) > before)

        uow.session.execute(text(f"{rows.format('0, 0')}; ANALYZE mesh_messages"))
        assert all(is_scanned() for _ in range(10))
        uow.session.execute(text(rows.format("1, 100000")))
        assert eventually(lambda: not is_scanned(), 20)


@pytest.mark.heavy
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


def test_pages_of_a_large_table_are_not_planned_again(storage, raw) -> None:
    raw.execute(
        """INSERT INTO mesh_messages (id, from_node, to_node, content)
           SELECT n, 'a', 'busy', '' FROM generate_series(1, 5000) n; ANALYZE mesh_messages"""
    )
    with storage.begin() as uow:
        for _ in range(20):
            uow.messages.page(to_node="busy", limit=10)
        plans = "SELECT custom_plans FROM pg_prepared_statements WHERE statement ~ 'FROM mesh_messages'"
        assert uow.session.scalars(text(plans)).all() == [0]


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
@pytest.mark.parametrize("method", ["list", "first", "page", "count"])
def test_equality_selector_uses_the_label_index(url: str, executed: Executed, method: str, mode: str) -> None:
    ((sql, parameters),) = execute(url, executed, lambda uow: getattr(uow.nodes, method)(selector="site=s7,!retired"))
    with psycopg.connect(url) as connection:
        plan = list(steps(plan_of(connection, mode, sql, parameters)))
    assert "nodes_mesh_labels_idx" in [step.get("Index Name") for step in plan]
    assert "Seq Scan" not in [step["Node Type"] for step in plan]
