"""Replace linked nodes while a fleet runs. Set FLEET_NODES=5000 for a realistic size."""

import asyncio
import os
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from sqlalchemy import ForeignKey, orm

from mesh_storage import Node, Route, Telemetry
from mesh_storage.aio import AsyncMeshStorage
from tests.support.helpers import message

SIZE = int(os.environ.get("FLEET_NODES", "400"))
REPLACED = SIZE // 10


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
    with storage.begin() as uow:
        Base.metadata.create_all(uow.session.connection())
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
                for node in joining:
                    devices.create_task(run_device(service, node, received, stop))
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
