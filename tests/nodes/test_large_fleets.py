"""Tests that load, add and replace many nodes and routes at once."""

import asyncio
import os
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from sqlalchemy import ForeignKey, orm, text

from mesh_storage import Node, Route, Telemetry
from mesh_storage.aio import AsyncMeshStorage
from mesh_storage.models.base import new_id, new_ids
from tests.support import sync_api
from tests.support.helpers import columns_of, message, node, refused, undone

mesh_storage = sync_api.mesh_storage

MANY_NODES = 1000

# Shared fixtures
unchanged = sync_api.unchanged
uow = sync_api.uow

SIZE = int(os.environ.get("FLEET_NODES", "400"))
REPLACED = SIZE // 10


def build_nodes(prefix):
    return [Node(name=f"{prefix}-{number}", ip_address="10.0.0.1") for number in range(MANY_NODES)]


@pytest.mark.one_server
@pytest.mark.parametrize("method", ["add_many", "put_many"])
def test_foreign_key_check_looks_up_the_id_despite_autovacuum(storage, raw, method):
    with storage.begin() as uow:
        getattr(uow.nodes, method)(build_nodes("a"))
        raw.execute("ANALYZE nodes")  # This counts the new pages, but not their uncommitted rows.
        plan = uow.session.scalars(text("EXPLAIN SELECT FROM ONLY nodes WHERE node_id = 'x' FOR KEY SHARE")).all()
    assert "nodes_node_id_hash_idx" in "".join(plan)


def test_first_loads_do_not_block_each_other(storage):
    with storage.begin() as first, storage.begin() as second:
        first.nodes.add_many(build_nodes("a"))
        second.nodes.add_many(build_nodes("b"))
    assert storage.nodes.count() == 2 * MANY_NODES


def test_large_add_many_returns_same_objects_as_single_add(uow):
    single = uow.nodes.add(node("single", port=1))
    added = uow.nodes.add_many([node(str(n), port=1) for n in range(1500)])
    varying = {"id": None, "name": None, "row_version": None}
    assert columns_of(added[-1]) | varying == columns_of(single) | varying
    assert [columns_of(each) for each in uow.nodes.list()] == [columns_of(each) for each in (single, *added)]
    added[0].port = 2
    assert uow.nodes.get(uow.nodes.update(added[0]).id).port == 2


def test_rollback_resets_objects_of_large_add_many_to_unsaved_state(uow):
    nodes = [node(str(n)) for n in range(100)]
    with undone(uow):
        first_id = uow.nodes.add_many(nodes)[0].id
    assert (nodes[0].id, nodes[0].created, nodes[0].row_version) == (first_id, None, None)
    uow.session.add(nodes[0])
    assert uow.nodes.count() == 1


def test_large_add_many_error_names_invalid_object_and_field(uow):
    with refused("Node.port", "'700'"):
        uow.nodes.add_many([node(str(n), port=int(n != 700)) for n in range(1000)])
    a, b = uow.nodes.add_many([node("a"), node("b")])
    with refused("Route.target_node_id"):
        uow.routes.add_many([Route(source_node_id=a.id, target_node_id=b.id if n else a.id) for n in range(100)])
    assert uow.routes.count() == 0


@pytest.mark.parametrize("count", [1, 1024, 1025, 5000])
def test_new_ids_are_distinct_and_sort_after_earlier_ids(count):
    ids = [new_id("node"), *new_ids("node", count)]
    assert (sorted(set(ids)), len(ids), set(map(len, ids))) == (ids, count + 1, {31})


class Base(orm.DeclarativeBase):
    pass


class Token(Base):
    __tablename__ = "tokens"

    node_id = orm.mapped_column(ForeignKey(Node.id, ondelete="CASCADE"), primary_key=True)


async def run_device(service, node, received, stop):
    while not stop.is_set():
        await service.repository(Token).get(node.id)
        await service.node_states.merge(node.id, {"load": 1})
        for delivery in await service.messages.claim(node.name, wait=5):
            await service.messages.ack(delivery, result=b"ok")
            received.put_nowait(delivery.message.id)


def replace(storage, hub, node):
    with storage.begin() as uow:  # This does not retry, so a deadlock would fail the test.
        assert uow.nodes.decommission(node.id) == 1
        new = uow.nodes.add(Node(name=node.name, ip_address="192.0.2.2"))
        uow.repository(Token).add(Token(node_id=new.id))
        uow.routes.add(Route(source_node_id=new.id, target_node_id=hub.id))
    return new


def break_nodes(storage, raw, nodes, wave):
    """Link the nodes to each other, mark them as lost, and leave commands for them."""
    storage.routes.add_many(
        Route(source_node_id=node.id, target_node_id=nodes[(number + step) % len(nodes)].id)
        for number, node in enumerate(nodes)
        for step in (-3, -2, -1, 1, 2, 3)
    )
    keys = [key for node in nodes for key in (node.id, node.name)]
    storage.node_states.put_many({key: {} for key in keys})
    raw.execute("UPDATE mesh_node_state SET updated_at = '2001-01-01' WHERE node_id = ANY(%s)", [keys])
    while storage.node_states.mark_lost(older_than=3600):
        pass
    storage.messages.send(message(f"stale-{wave}"), receivers=keys, key="commands")
    assert storage.nodes.count(lost=True) == len(nodes)


@pytest.mark.heavy
@pytest.mark.one_server
def test_replacement_leaves_no_failed_call_inherited_command_or_alert(storage, raw):
    raw.execute("CREATE TABLE tokens (node_id text PRIMARY KEY REFERENCES nodes ON DELETE CASCADE)")
    raw.execute("GRANT SELECT, INSERT ON tokens TO PUBLIC")
    with storage.begin() as uow:
        nodes = uow.nodes.add_many(Node(name=f"gw-{n}", ip_address="192.0.2.1") for n in range(SIZE + 3 * REPLACED))
        uow.repository(Token).add_many(Token(node_id=node.id) for node in nodes)

    async def main(threads):
        received = asyncio.Queue()
        stop = asyncio.Event()
        telemetry = Telemetry(MeterProvider([InMemoryMetricReader()]))
        async with AsyncMeshStorage.open(storage.url, telemetry=telemetry) as service, asyncio.TaskGroup() as devices:
            joining = nodes[:SIZE]
            running = []
            for wave in range(3):
                broken = nodes[SIZE + wave * REPLACED :][:REPLACED]
                await asyncio.to_thread(break_nodes, storage, raw, broken, wave)
                for joined in joining:
                    devices.create_task(run_device(service, joined, received, stop))
                running += [node.name for node in joining]
                receivers = [*running, *(node.id for node in broken)]
                await service.messages.send(message(wave), receivers=receivers)
                started = time.monotonic()
                joining = await asyncio.to_thread(list, threads.map(partial(replace, storage, nodes[0]), broken))
                print(f"replaced {len(joining)} nodes in {time.monotonic() - started:.1f} s")
                assert {await received.get() for _ in running} == {f"m-{wave}"}
            stop.set()
            service.end_long_polls()

    with ThreadPoolExecutor(8) as threads:
        asyncio.run(main(threads))
    assert storage.messages.deliveries().items == []
    assert storage.nodes.count(lost=True) == 0
    assert not next(storage.watch("node_states")).changes
