"""What is stored again and again is stored in place (HOT), so that nothing grows."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import psycopg
import pytest
from psycopg.conninfo import conninfo_to_dict

from mesh_storage import MeshStorage, UnitOfWork
from mesh_storage.testing import Databases
from tests.support.helpers import Raw
from tests.support.processes import eventually
from tools import test_matrix

pytestmark = pytest.mark.slow

NODES, HEARTBEATS, BATCH = 10_000, 100_000, 5_000


class Use(NamedTuple):
    """What the server counted of a table, and its size."""

    updates: int
    in_place: int
    table: int
    indexes: int


def use(raw: Raw, table: str) -> Use:
    row = raw.execute(
        "SELECT n_tup_upd, n_tup_hot_upd, pg_relation_size(relid), pg_indexes_size(relid)"
        " FROM pg_stat_user_tables WHERE relname = %s",
        [table],
    ).fetchone()
    assert row is not None
    return Use(*row)


def use_after(raw: Raw, table: str, updates: int) -> Use:
    """Check that all updates were made in place, once the server has counted them, and return the use."""
    assert eventually(lambda: use(raw, table).updates >= updates)  # a session tells them when it ends
    after = use(raw, table)
    assert after.updates == updates
    assert after.in_place >= 0.95 * updates
    return after


@pytest.fixture(scope="module")
def own_databases(mesh_storage_databases: Databases) -> Iterator[Databases]:
    """Yield a server of the same version where nothing else runs.

    A transaction that writes in any database of a server keeps the old versions of rows in all of them.
    """
    with mesh_storage_databases.fresh() as url, psycopg.connect(url) as connection:
        version = connection.info.server_version // 10_000
    programs = test_matrix.find(str(version)) or test_matrix.find("18")
    assert programs is not None
    with test_matrix.server(programs) as url:
        made = Databases(conninfo_to_dict(url))
        yield made
        made.close()


@pytest.fixture
def mesh_storage_url(own_databases: Databases) -> Iterator[str]:
    """Yield the URL of a fresh database on it."""
    with own_databases.fresh() as url:
        yield url


def heartbeats(ids: list[str], number: int) -> dict[str, Any]:
    return {node_id: {"status": "up", "seq": number} for node_id in ids}


def node_ids(count: int) -> list[str]:
    return [f"node_{number:026}" for number in range(count)]


def test_many_heartbeats_are_stored_in_place(mesh_storage_url: str, raw: Raw) -> None:
    ids, chance = node_ids(NODES), random.Random(1)
    with MeshStorage.open(mesh_storage_url) as storage:
        with storage.begin() as uow:
            uow.node_states.put_many(heartbeats(ids, 0))
        before = use(raw, "mesh_node_state")
        for number in range(HEARTBEATS // NODES):
            # In the order of their ids, all rows of a page are stored by one statement, which is the worst for it.
            order = ids if number % 2 else chance.sample(ids, NODES)
            for start in range(0, NODES, BATCH):
                with storage.begin(durability="relaxed") as uow:
                    uow.node_states.put_many(heartbeats(order[start : start + BATCH], number))
    after = use_after(raw, "mesh_node_state", HEARTBEATS)
    assert after.table <= 1.1 * before.table
    assert after.indexes <= 1.1 * before.indexes


def test_they_are_stored_in_place_while_a_snapshot_keeps_the_old_versions(mesh_storage_url: str, raw: Raw) -> None:
    ids = node_ids(BATCH)
    with MeshStorage.open(mesh_storage_url) as storage:
        for number in range(10):
            with psycopg.connect(mesh_storage_url) as backup, storage.begin() as uow:
                backup.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
                backup.execute("SELECT count(*) FROM mesh_node_state")
                uow.node_states.put_many(heartbeats(ids, number))
    use_after(raw, "mesh_node_state", 9 * BATCH)


PUTS: dict[str, Callable[[UnitOfWork, str, int], object]] = {
    "mesh_node_state": lambda uow, key, n: (
        uow.node_states.put(key, {"n": n}) if n % 2 else uow.node_states.merge(key, {"n": n})
    ),
    "mesh_state": lambda uow, key, n: uow.state.put(key, b"%d" % n),
    "mesh_routing_table": lambda uow, key, n: uow.routing_table.put(key, {"next_hop": n}),
    "mesh_runtime_config": lambda uow, key, n: uow.runtime_config.put(key, n),
}


@pytest.mark.parametrize("name", PUTS)
def test_what_is_put_one_by_one_is_stored_in_place(mesh_storage_url: str, raw: Raw, name: str) -> None:
    with MeshStorage.open(mesh_storage_url) as storage:
        for number in range(11):
            for key in node_ids(200):
                with storage.begin(durability="relaxed") as uow:
                    PUTS[name](uow, key, number)
    use_after(raw, name, 2000)


def test_a_routing_table_that_changes_as_a_whole_is_stored_in_place(mesh_storage_url: str, raw: Raw) -> None:
    with MeshStorage.open(mesh_storage_url) as storage:
        for number in range(11):
            routes = {key: {"latency_ms": number} for key in node_ids(2000)}
            with storage.begin() as uow:
                if number % 2:
                    uow.routing_table.put_many(routes)
                else:
                    uow.routing_table.replace_all(routes)
    use_after(raw, "mesh_routing_table", 20_000)
