"""Each baseline sends the server the same transactions as the library, apart from the differences listed here.

The server's log is the witness, so the comparison does not depend on a driver or on SQLAlchemy's events.
"""

import re
from contextlib import ExitStack, nullcontext
from dataclasses import replace
from functools import partial
from itertools import product
from pathlib import Path
from typing import NamedTuple

import psycopg
import pytest
import ulid
from psycopg_pool import ConnectionPool

from benchmarks.baselines import queues
from benchmarks.cost import baseline as counted_baseline
from benchmarks.harness.comparison import WARM_UP_CALLS
from benchmarks.harness.database import durable_database
from benchmarks.workloads import bulk, raft, readme_reads, single
from mesh_storage import MeshStorage, Node, Settings
from tests.support.platforms import needs_linux

pytestmark = [needs_linux("the bundled server's log"), pytest.mark.one_server]

WORKLOADS = [
    workload
    for module in (single, readme_reads, raft, bulk)
    for workload in module.WORKLOADS
    if workload.turns > 1 or module is bulk  # Concurrent workloads have no single call to compare.
]
VALUES = ("statements", "unprepared")
DIFFERENCES = {
    ("add 10,000 nodes and 50,000 routes", "psycopg, COPY"): ("statements",),
    ("stream 200,000 messages", "psycopg, server-side cursor"): ("begins", "commits", "statements"),
    ("store 10,000 messages by 1,000", "SQLAlchemy ORM"): VALUES,
    ("store 10,000 messages by 1,000", "advanced-alchemy"): VALUES,
}
"""The counts that differ because a baseline uses COPY, a cursor, or VALUES instead of arrays, as its figure says."""
INTENDED = {
    r"SELECT set_config\('(mesh_storage\.saved_settings|enable_)": "The library chooses the index of some statements.",
    r"SET LOCAL client_min_messages": "After a Session, the COMMIT must still report a cancelled wait for a standby.",
    r"SET LOCAL transaction_timeout": "This is the cost that the comparison with and without a timeout measures.",
}
"""The statements that only the library sends, and the reasons. They share a round trip with another statement."""
WRITTEN_TABLES = ("nodes", "mesh_messages", "mesh_deliveries", "mesh_state", "mesh_node_state", "mesh_consensus_log")
LOGGED = re.compile(r"LOG:  (?:statement|execute ([^:]+)): (.*(?:\n\t.*)*)")


class Work(NamedTuple):
    begins: int
    commits: int
    rollbacks: int
    statements: int
    unprepared: int
    is_durable: bool


@pytest.fixture(autouse=True)
def without_notifications(monkeypatch):
    monkeypatch.setenv("MESH_STORAGE_NOTIFY", "false")


@pytest.fixture(scope="module")
def database():
    with durable_database(["log_statement=all"]) as database:
        database.fill(100)
        with database.connection() as connection:
            connection.execute("ALTER ROLE CURRENT_USER SET log_min_messages = warning")
            for table in WRITTEN_TABLES:  # The log does not show a setting of the connection.
                durable = "current_setting('synchronous_commit') = 'on'"
                connection.execute(f"ALTER TABLE {table} ADD CONSTRAINT is_durable CHECK ({durable})")
        with MeshStorage.open(
            settings=Settings(url=database.url, notify=False)
        ) as storage:  # It needs new connections.
            yield replace(database, storage=storage)


def record(database, call):
    """Return the statements that the server executes during a call."""
    log = Path(database.url.removeprefix("embedded:"), "server.log")
    start = log.stat().st_size
    call()
    with log.open() as file:
        file.seek(start)
        logged = LOGGED.findall(file.read())
    logged = [(name, text) for name, text in logged if not re.match("|".join(INTENDED), text) or ";" in text]
    unprepared = sum(name == "<unnamed>" and "$1" in text for name, text in logged)
    sent = [part.strip() for _, text in logged for part in text.strip("; ").split(";")]  # A ping is an empty statement.
    sent = [sql for sql in sent if not re.match("|".join(INTENDED), sql)]
    control = [sum(sql.startswith(word) for sql in sent) for word in ("BEGIN", "COMMIT", "ROLLBACK")]
    assert sent
    return Work(*control, len(sent) - sum(control), unprepared, not any("synchronous_commit" in sql for sql in sent))


def record_in_turns(database, sides, cleanup=lambda: None, warm_up=WARM_UP_CALLS):
    """Return the work of one call of each side. The sides alternate, so each meets what the others have left."""
    for side in sides:
        side(warm_up)
        cleanup()
    turns = [[] for _ in sides]
    for _, (side, recorded) in product(range(3), zip(sides, turns, strict=True)):
        recorded.append(record(database, partial(side, 1)))
        cleanup()
    # Now and then, the library also inspects the tables for which it chooses an index.
    return [min(recorded, key=lambda work: work.statements) for recorded in turns]


@pytest.mark.parametrize("workload", WORKLOADS, ids=lambda workload: workload.name)
def test_baselines_send_the_same_work_as_the_library(database, workload):
    with workload.open(database) as benchmark:
        sides = [benchmark.ours, *(baseline.round for baseline in benchmark.baselines)]
        warm_up = WARM_UP_CALLS if workload.items < 500 else 7  # psycopg prepares a statement after five calls.
        ours, *others = record_in_turns(database, sides, benchmark.cleanup, warm_up)
    for baseline, theirs in zip(benchmark.baselines, others, strict=True):
        ignored = dict.fromkeys(DIFFERENCES.get((workload.name, baseline.name), ()))
        assert theirs._replace(**ignored) == ours._replace(**ignored), baseline.name


@pytest.fixture
def count_ulids(monkeypatch):
    """Return a function that counts the ULIDs that a call encodes, which the server's log does not show."""
    encoded = []
    encode = ulid.ULID.__str__
    monkeypatch.setattr(ulid.ULID, "__str__", lambda value: encoded.append(None) or encode(value))

    def count(call, *arguments):
        encoded.clear()
        call(*arguments)
        return len(encoded)

    return count


def test_copy_generates_its_ids_as_the_library_does(database, count_ulids):
    with bulk.add_topology(database) as benchmark:
        counts = []
        for side in (benchmark.ours, benchmark.baselines[0].round):
            counts.append(count_ulids(side, 10))
            benchmark.cleanup()
    assert counts[0] == counts[1] > 0


@pytest.mark.parametrize("count", [100, 1000])
def test_counted_baseline_generates_its_ids_as_the_library_does(
    mesh_storage, mesh_storage_url, count_ulids, monkeypatch, count
):
    nodes = [Node(name=f"ours-{number}", ip_address="10.0.0.1") for number in range(count)]
    ours = count_ulids(mesh_storage.nodes.add_many, nodes)
    with ExitStack() as pools:
        monkeypatch.setattr(
            counted_baseline,
            "ConnectionPool",
            lambda *args, **kwargs: pools.enter_context(ConnectionPool(*args, **kwargs)),
        )
        for name in ("set_json_dumps", "set_json_loads"):  # These would affect the whole process.
            monkeypatch.setattr(counted_baseline, name, lambda _: None)
        theirs = count_ulids(counted_baseline.build_calls(mesh_storage_url)[f"add {count:,} nodes"])
    assert theirs == ours > 0


@pytest.mark.parametrize("batch", [1, 50])
def test_plain_queue_sends_the_same_work_as_the_library(database, batch):
    def record_drain(drain, batches):
        with database.connection(autocommit=True) as connection:
            queues.OURS.fill(connection, database.url, batches * batch)
        return record(database, drain)

    def record_claim(drain):
        """Return the work for a further batch, because the library asks twice before it reports an empty queue."""
        one, two = record_drain(drain, 1), record_drain(drain, 2)
        return one._replace(statements=two.statements - one.statements)

    arguments = database.url, database.connect_arguments, batch
    with queues.OURS.open(*arguments) as by_library, queues.PLAIN.open(*arguments) as by_psycopg:
        turns = [(record_claim(by_library), record_claim(by_psycopg)) for _ in range(3)]
    ours, theirs = (sorted(recorded)[1] for recorded in zip(*turns, strict=True))  # See `record_in_turns`.
    blocks = int(batch > 1)  # The manual says that the library acknowledges a batch between BEGIN and COMMIT.
    assert ours == theirs._replace(begins=blocks, commits=blocks)
    assert (ours.statements, ours.is_durable) == (2, True)


@pytest.mark.parametrize(("batch", "messages"), [(1, 5_000), (50, 20_000)])
def test_server_reuses_the_plans_of_the_plain_queue(storage, raw, monkeypatch, batch, messages):
    queues.PLAIN.fill(raw, storage.url, messages)
    raw.execute("ANALYZE")
    # The planner needs the statistics of a long queue, but a short one is drained sooner.
    raw.execute("DELETE FROM mesh_deliveries WHERE seq NOT IN (SELECT seq FROM mesh_deliveries LIMIT %s)", [40 * batch])
    monkeypatch.setattr(psycopg, "connect", lambda **_: nullcontext(raw))
    with queues.PLAIN.open(storage.url, {}, batch) as drain:
        assert drain() == 40 * batch
    monkeypatch.undo()
    assert raw.execute("SELECT max(custom_plans) FROM pg_prepared_statements").fetchone()[0] < 20
