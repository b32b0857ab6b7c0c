"""Tests that prepared statements survive concurrent DDL, in both APIs and behind a pooler."""

import math
from contextlib import ExitStack
from typing import Any

import pytest
from sqlalchemy import text

from mesh_storage import ConfigurationError, MeshStorage, MeshStorageError, Node, UnavailableError, UnitOfWork
from tests.support import both_apis, reusable_database
from tests.support.both_apis import Open, without_pooler
from tests.support.helpers import Raw

# Shared fixtures
mesh_storage_url = reusable_database.mesh_storage_url
storage = both_apis.storage

ROUNDS = 8  # psycopg prepares a statement after five executions.
CONNECTIONS = 4


@pytest.fixture(autouse=True)
def lasting_plans(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable plan expiry. On a busy machine, statements could otherwise be prepared again before the DDL runs."""
    monkeypatch.setattr("mesh_storage._postgres.adapters.prepared.PLAN_LIFE_S", math.inf)


def read(uow: UnitOfWork) -> None:
    assert uow.state.get("k").value == b"v"
    assert [entry.key for entry in uow.state.stream()] == ["k"]
    assert uow.nodes.get_by_name("node").name == "node"
    assert [node.name for node in uow.nodes.page().items] == ["node"]
    assert [node.name for node, _ in uow.nodes.with_state()] == ["node"]
    assert uow.node_states.get("n").state == {}


def write(uow: UnitOfWork) -> None:
    uow.state.put("k", b"v")
    uow.node_states.put("n", {})
    uow.node_states.merge("n", {})
    read(uow)


def warm_up(storage: MeshStorage) -> None:
    """Make every connection prepare every statement."""
    with storage.begin() as uow:
        uow.nodes.add(Node(name="node", ip_address="10.0.0.1"))
    for how, work in (({}, write), ({"read_only": True}, read)):
        for _ in range(ROUNDS):
            with ExitStack() as stack:
                units = [stack.enter_context(storage.begin(**how)) for _ in range(CONNECTIONS)]
                for uow in units:
                    # Acquire all connections first. The writes then take their locks one at a time.
                    uow.state.find("nothing")
                for uow in units:
                    work(uow)
                    if not how:
                        uow.commit()


@pytest.fixture
def warm(open_storage: Open, mesh_storage_url: str) -> Any:
    """Yield a storage whose connections have all prepared their statements."""
    with open_storage(mesh_storage_url, pool_size=CONNECTIONS) as storage:
        warm_up(storage)
        yield storage


def test_prepared_statements_survive_added_and_dropped_columns(warm: MeshStorage, raw: Raw) -> None:
    for change in ("ADD COLUMN extra text DEFAULT 'x'", "ALTER COLUMN extra TYPE varchar(9)", "DROP COLUMN extra"):
        for table in ("mesh_state", "nodes", "mesh_node_state"):
            raw.execute(f"ALTER TABLE {table} {change}")
        with warm.begin(read_only=True) as uow:
            read(uow)
        with warm.begin() as uow:
            write(uow)


def test_prepared_statements_survive_column_added_during_transaction(warm: MeshStorage, raw: Raw) -> None:
    with warm.begin(read_only=True) as reading, warm.begin() as writing:
        reading.routing_table.find("to")
        writing.routing_table.put("to", {})
        for table in ("mesh_state", "nodes", "mesh_node_state"):
            raw.execute(f"ALTER TABLE {table} ADD COLUMN extra int NOT NULL DEFAULT 1")
        read(reading)
        write(writing)


@pytest.mark.parametrize("how", [{}, {"read_only": True}, {"isolation": "repeatable read"}])
def test_column_type_change_causes_at_most_one_retry(warm: MeshStorage, raw: Raw, how: dict[str, Any]) -> None:
    for kind in ("text", "varchar(300)"):
        raw.execute(f"ALTER TABLE mesh_state ALTER key TYPE {kind}")
        raw.execute(f"ALTER TABLE nodes ALTER node_name TYPE {kind}")
        warm.run(read, attempts=2, **how)
        for _ in range(CONNECTIONS):
            with ExitStack() as stack:
                for _ in range(CONNECTIONS):
                    read(stack.enter_context(warm.begin(**how)))
    with warm.begin() as uow:
        write(uow)


@without_pooler
@pytest.mark.one_server
def test_stale_cached_plan_error_is_retryable(open_storage: Open, mesh_storage_url: str, raw: Raw) -> None:
    with open_storage(mesh_storage_url, pool_size=CONNECTIONS) as storage:
        warm_up(storage)
        raw.execute("ALTER TABLE mesh_state ALTER key TYPE text")
        with pytest.raises(UnavailableError) as error, storage.begin() as uow:
            uow.state.get("k")
        assert (error.value.retryable, error.value.sqlstate) == (True, "0A000")
        with pytest.raises(MeshStorageError) as unsupported, storage.begin() as uow:
            uow.session.execute(text("SELECT key FROM mesh_state GROUP BY key FOR UPDATE"))
        assert (type(unsupported.value), unsupported.value.retryable) == (MeshStorageError, False)
        with storage.begin() as uow:
            write(uow)


def test_missing_prepared_statement_error_suggests_transaction_pooling(storage: MeshStorage) -> None:
    """This happens behind a pooler that resets its sessions after each transaction."""
    with storage.begin() as uow:
        uow.state.put("k", b"v")
    with pytest.raises(ConfigurationError, match="transaction_pooling") as error, storage.begin() as uow:
        uow.session.execute(text("EXECUTE taken_away"))
    assert (error.value.sqlstate, error.value.retryable) == ("26000", False)
    with storage.begin(read_only=True) as uow:
        assert uow.state.get("k").value == b"v"
