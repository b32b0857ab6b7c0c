"""Frequently rewritten rows use HOT updates, so tables and indexes do not bloat."""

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

NODES, HEARTBEATS, BATCH = 10_000, 100_000, 5_000


class Use(NamedTuple):
    """A table's update counters and its table and index sizes."""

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
    """Wait until the server has counted the updates, check that at least 95% were HOT, and return the counters."""
    assert eventually(lambda: use(raw, table).updates >= updates)  # A session reports its statistics when it ends.
    after = use(raw, table)
    assert after.updates == updates
    assert after.in_place >= 0.95 * updates
    return after


@pytest.fixture(scope="module")
def own_databases(mesh_storage_databases: Databases) -> Iterator[Databases]:
    """Yield the databases of a dedicated server that has the same version as the shared test server.

    A write transaction in any database of a server prevents the removal of old row versions in all of its databases.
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
    """Yield the URL of a new database on the dedicated server."""
    with own_databases.fresh() as url:
        yield url


def heartbeats(ids: list[str], number: int) -> dict[str, Any]:
    return {node_id: {"status": "up", "seq": number} for node_id in ids}


def node_ids(count: int) -> list[str]:
    return [f"node_{number:026}" for number in range(count)]


@pytest.mark.heavy
def test_bulk_heartbeats_use_hot_updates_and_cause_no_bloat(mesh_storage_url: str, raw: Raw) -> None:
    ids, chance = node_ids(NODES), random.Random(1)
    with MeshStorage.open(mesh_storage_url) as storage:
        with storage.begin() as uow:
            uow.node_states.put_many(heartbeats(ids, 0))
        before = use(raw, "mesh_node_state")
        for number in range(HEARTBEATS // NODES):
            # Id order is the worst case for HOT updates, because one statement updates all rows of a page.
            order = ids if number % 2 else chance.sample(ids, NODES)
            for start in range(0, NODES, BATCH):
                with storage.begin(durability="relaxed") as uow:
                    uow.node_states.put_many(heartbeats(order[start : start + BATCH], number))
    after = use_after(raw, "mesh_node_state", HEARTBEATS)
    assert after.table <= 1.1 * before.table
    assert after.indexes <= 1.1 * before.indexes


def test_heartbeats_use_hot_updates_while_another_snapshot_is_open(mesh_storage_url: str, raw: Raw) -> None:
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
def test_single_key_puts_use_hot_updates(mesh_storage_url: str, raw: Raw, name: str) -> None:
    with MeshStorage.open(mesh_storage_url) as storage:
        for number in range(11):
            for key in node_ids(200):
                with storage.begin(durability="relaxed") as uow:
                    PUTS[name](uow, key, number)
    use_after(raw, name, 2000)


def test_rewriting_whole_routing_table_uses_hot_updates(mesh_storage_url: str, raw: Raw) -> None:
    with MeshStorage.open(mesh_storage_url) as storage:
        for number in range(11):
            routes = {key: {"latency_ms": number} for key in node_ids(2000)}
            with storage.begin() as uow:
                if number % 2:
                    uow.routing_table.put_many(routes)
                else:
                    uow.routing_table.replace_all(routes)
    use_after(raw, "mesh_routing_table", 20_000)
