"""Each baseline sends the server the same transactions as the library, apart from the differences listed here.

The server's log is the witness, so the comparison does not depend on a driver or on SQLAlchemy's events.
"""

import re
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import pytest

from benchmarks.baselines import queues
from benchmarks.harness.comparison import WARM_UP_CALLS
from benchmarks.harness.database import durable_database
from benchmarks.workloads import aio, application_models, raft, readme_reads, single, versions
from mesh_storage import MeshStorage
from tests.support.platforms import needs_linux

pytestmark = [needs_linux("the bundled server's log"), pytest.mark.one_server]

WORKLOADS = [
    workload
    for module in (single, readme_reads, aio, application_models, raft)
    for workload in module.WORKLOADS
    if workload.turns > 1 and workload.items < 1000  # Concurrent and bulk workloads have no single call to compare.
]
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


@pytest.fixture(scope="module")
def database():
    with durable_database(["log_statement=all"]) as database:
        database.fill(100)
        with database.connection() as connection:
            connection.execute("ALTER ROLE CURRENT_USER SET log_min_messages = warning")
            for table in WRITTEN_TABLES:  # The log does not show a setting of the connection.
                durable = "current_setting('synchronous_commit') = 'on'"
                connection.execute(f"ALTER TABLE {table} ADD CONSTRAINT is_durable CHECK ({durable})")
        with MeshStorage.open(database.url) as storage:  # Only new connections have that setting.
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


def record_one_call(database, run):
    run(WARM_UP_CALLS)
    # Now and then, the library also inspects the tables for which it chooses an index.
    return min((record(database, lambda: run(1)) for _ in range(3)), key=lambda work: work.statements)


@pytest.mark.parametrize("workload", WORKLOADS, ids=lambda workload: workload.name)
def test_baselines_send_the_same_work_as_the_library(database, workload):
    with workload.open(database) as benchmark:
        ours = record_one_call(database, benchmark.ours)
        for baseline in benchmark.baselines:
            assert record_one_call(database, baseline.round) == ours, baseline.name


def test_compare_and_set_reads_outside_a_transaction_on_both_sides(database):
    database.storage.state.put("counter", b"0")
    with database.connection(autocommit=True) as connection:
        theirs = record_one_call(database, lambda calls: versions._count_by_psycopg(connection.cursor(), calls))
    assert theirs == record_one_call(database, lambda calls: versions._count_by_library(database.storage, calls))


@pytest.mark.parametrize("queue", [queues.OURS, queues.PLAIN], ids=lambda queue: queue.name)
def test_queue_is_drained_durably_and_without_transaction_blocks(database, queue):
    with database.connection(autocommit=True) as connection:
        queue.fill(connection, database.url, 3)
    with queue.open(database.url, database.connect_arguments, 1) as drain:
        work = record(database, drain)
    assert (work.begins, work.is_durable) == (0, True)
