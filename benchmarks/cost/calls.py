"""The calls that are counted, and the rows that they need."""

import itertools
import json
from collections.abc import Callable
from datetime import datetime
from functools import cache, partial
from typing import Any

from sqlalchemy import MetaData, func
from sqlalchemy.orm import Mapped, mapped_column

from mesh_storage import MeshStorage, Message, Node
from mesh_storage.models import Base

Call = Callable[[], Any]

CONTENT = b"x" * 129
DOCUMENT = {"status": "active", "load": 0.42, "peers": ["node-7", "node-12"]}
NODE = "node_" + "1".zfill(26)
ROWS = 2000
FILL = f"""
    CREATE TABLE devices (
        id serial PRIMARY KEY, name text NOT NULL UNIQUE, ip_address text NOT NULL, region text,
        platform text NOT NULL DEFAULT 'linux', port int NOT NULL DEFAULT 8443, status text NOT NULL DEFAULT 'new',
        created timestamptz NOT NULL DEFAULT now(), version int NOT NULL DEFAULT 1
    );
    CREATE TEMP TABLE numbers AS SELECT generate_series(1, {ROWS}) AS n;
    INSERT INTO devices (name, ip_address) SELECT n, '192.0.2.1' FROM numbers;
    INSERT INTO nodes (node_id, node_name, ip_address) SELECT 'node_' || lpad(n::text, 26, '0'), n, 'gw' FROM numbers;
    INSERT INTO mesh_messages (id, from_node, to_node, content, queued) SELECT n, 'a', 'b', 'x', true FROM numbers;
    INSERT INTO mesh_deliveries (message_id, receiver, available_at) SELECT n, 'b', now() FROM numbers;
    INSERT INTO mesh_state (key, value) SELECT n, 'x' FROM numbers;
    INSERT INTO mesh_routing_table (destination, route) SELECT n, '{json.dumps(DOCUMENT)}' FROM numbers;
    INSERT INTO mesh_consensus_log (term, index, entry) SELECT 1, n, '{json.dumps(DOCUMENT)}' FROM numbers;
    ANALYZE
"""
new_name = map("new-{}".format, itertools.count(10**6)).__next__


@cache
def _declare_device() -> Any:
    """Declare the application's model. Importing this module must not add a mapper to the library's registry."""

    class Device(Base):
        __tablename__ = "devices"
        metadata = MetaData()

        id: Mapped[int] = mapped_column(primary_key=True)
        name: Mapped[str] = mapped_column(unique=True)
        ip_address: Mapped[str]
        region: Mapped[str | None]
        platform: Mapped[str] = mapped_column(default="linux")
        port: Mapped[int] = mapped_column(default=8443)
        status: Mapped[str] = mapped_column(default="new")
        created: Mapped[datetime] = mapped_column(server_default=func.now())
        version: Mapped[int] = mapped_column()
        __mapper_args__ = {"version_id_col": version}  # noqa: RUF012

    return Device


def _run(storage: Any, work: Callable[[Any], Any], *, read_only: bool = False) -> None:
    with storage.begin(read_only=read_only) as uow:
        work(uow)


async def _run_async(storage: Any, work: Callable[[Any], Any], *, read_only: bool = False) -> None:
    async with storage.begin(read_only=read_only) as uow:
        await work(uow)


def _update(uow: Any) -> None:
    node = uow.nodes.get(NODE)
    node.port += 1
    uow.nodes.update(node)


async def _update_async(uow: Any) -> None:
    node = await uow.nodes.get(NODE)
    node.port += 1
    await uow.nodes.update(node)


def _settle(storage: Any) -> None:
    (delivery,) = storage.messages.claim("b")
    storage.messages.ack([delivery])


async def _settle_async(storage: Any) -> None:
    (delivery,) = await storage.messages.claim("b")
    await storage.messages.ack([delivery])


def build_calls(storage: Any) -> dict[str, Call]:
    """Return the calls of a sync or an async storage, by name."""
    is_sync = isinstance(storage, MeshStorage)
    device = _declare_device()
    new_index = itertools.count(ROWS + 1).__next__

    def unit(work: Callable[[Any], Any], *, read_only: bool = False) -> Call:
        run: Any = _run if is_sync else _run_async
        return lambda: run(storage, work, read_only=read_only)

    def store(uow: Any) -> Any:
        return uow.messages.store(Message(id=new_name(), from_node="a", to_node="c", content=CONTENT))

    def page(uow: Any) -> Any:
        criteria = device.status == "new", device.port > 0, device.platform == "linux"
        return uow.repository(device).page(*criteria, order_by=device.name, limit=50)

    def build(model: Any, count: int) -> list[Any]:
        return [model(name=new_name(), ip_address="192.0.2.1") for _ in range(count)]

    return {
        "get message": unit(lambda uow: uow.messages.get("1"), read_only=True),
        "store message": unit(store),
        "get state": unit(lambda uow: uow.state.get("1"), read_only=True),
        "put state": unit(lambda uow: uow.state.put("2", CONTENT)),
        "heartbeat (direct)": lambda: storage.node_states.put(NODE, DOCUMENT),
        "append log entry": unit(lambda uow: uow.consensus_log.append(1, new_index(), DOCUMENT)),
        "read 100 log entries": unit(lambda uow: uow.consensus_log.range(1, 100), read_only=True),
        "look up route": unit(lambda uow: uow.routing_table.get("1"), read_only=True),
        "get node": unit(lambda uow: uow.nodes.get(NODE), read_only=True),
        "get and update node": unit(_update if is_sync else _update_async),
        "claim and ack (direct)": partial(_settle if is_sync else _settle_async, storage),
        "page of 50 devices": unit(page, read_only=True),
        "add 100 nodes": unit(lambda uow: uow.nodes.add_many(build(Node, 100))),
        "add 1,000 nodes": unit(lambda uow: uow.nodes.add_many(build(Node, 1000))),
        "add 1,000 devices": unit(lambda uow: uow.repository(device).add_many(build(device, 1000))),
    }
