"""Statements that connections have prepared survive what others do to the tables, on either API and behind a pooler."""

from __future__ import annotations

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
open_storage = both_apis.open_storage
storage = both_apis.storage

ROUNDS = 8  # psycopg prepares what was executed five times.
CONNECTIONS = 4


@pytest.fixture(autouse=True)
def lasting_plans(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep what was prepared: on a busy machine, a slow one would be prepared anew before the tables are changed."""
    monkeypatch.setattr("mesh_storage.postgres.prepared.PLAN_LIFE_S", math.inf)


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
    """Let all connections prepare everything."""
    with storage.begin() as uow:
        uow.nodes.add(Node(name="node", ip_address="10.0.0.1"))
    for how, work in (({}, write), ({"read_only": True}, read)):
        for _ in range(ROUNDS):
            with ExitStack() as stack:
                units = [stack.enter_context(storage.begin(**how)) for _ in range(CONNECTIONS)]
                for uow in units:
                    uow.state.find("nothing")  # Each has a connection; the locks of the writing come one by one.
                for uow in units:
                    work(uow)
                    if not how:
                        uow.commit()


@pytest.fixture
def warm(open_storage: Open, mesh_storage_url: str) -> Any:
    """Yield a storage all of whose connections have prepared their statements."""
    with open_storage(mesh_storage_url, pool_size=CONNECTIONS) as storage:
        warm_up(storage)
        yield storage


def test_an_added_or_dropped_column_is_not_noticed(warm: MeshStorage, raw: Raw) -> None:
    for change in ("ADD COLUMN extra text DEFAULT 'x'", "ALTER COLUMN extra TYPE varchar(9)", "DROP COLUMN extra"):
        for table in ("mesh_state", "nodes", "mesh_node_state"):
            raw.execute(f"ALTER TABLE {table} {change}")
        with warm.begin(read_only=True) as uow:
            read(uow)
        with warm.begin() as uow:
            write(uow)


def test_an_added_column_is_not_noticed_in_the_middle(warm: MeshStorage, raw: Raw) -> None:
    with warm.begin(read_only=True) as reading, warm.begin() as writing:
        reading.routing_table.find("to")
        writing.routing_table.put("to", {})
        for table in ("mesh_state", "nodes", "mesh_node_state"):
            raw.execute(f"ALTER TABLE {table} ADD COLUMN extra int NOT NULL DEFAULT 1")
        read(reading)
        write(writing)


@pytest.mark.parametrize("how", [{}, {"read_only": True}, {"isolation": "repeatable read"}])
def test_a_column_of_another_type_costs_one_attempt_at_most(warm: MeshStorage, raw: Raw, how: dict[str, Any]) -> None:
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
def test_the_error_for_it_is_retryable(open_storage: Open, mesh_storage_url: str, raw: Raw) -> None:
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


def test_statements_that_a_pooler_took_away_are_a_setting_that_is_missing(storage: MeshStorage) -> None:
    """As behind a pooler that resets its sessions after each transaction."""
    with storage.begin() as uow:
        uow.state.put("k", b"v")
    with pytest.raises(ConfigurationError, match="transaction_pooling") as error, storage.begin() as uow:
        uow.session.execute(text("EXECUTE taken_away"))
    assert (error.value.sqlstate, error.value.retryable) == ("26000", False)
    with storage.begin(read_only=True) as uow:
        assert uow.state.get("k").value == b"v"
