"""Calls whose types a checker must infer, and invalid calls that it must reject. See test_types.py."""
# ruff: noqa: B018, ARG005 - they are never run

import asyncio
from collections.abc import AsyncGenerator
from contextlib import AbstractAsyncContextManager
from datetime import datetime, timedelta
from decimal import Decimal
from typing import Any, assert_type

from pydantic import SecretStr
from sqlalchemy import ForeignKey, Select, select
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Mapped, mapped_column, relationship
from sqlmodel import SQLModel, col

from mesh_storage import (
    ConfigEntry,
    Delivery,
    Health,
    LogEntry,
    Mesh,
    Message,
    Node,
    NodeState,
    NotFoundError,
    Page,
    Route,
    RoutingEntry,
    Settings,
    StateEntry,
    UnitOfWork,
)
from mesh_storage.aio import (
    AsyncCached,
    AsyncLease,
    AsyncMeshStorage,
    AsyncMirror,
    AsyncModelRepository,
    AsyncNodeRepository,
    AsyncUnitOfWork,
)
from mesh_storage.models import Base
from mesh_storage.testing import MeshFactory, NodeFactory


async def handle(uow: AsyncUnitOfWork, delivery: Delivery) -> None:
    assert_type(await uow.state.put("k", delivery.message.content), StateEntry)


async def of_the_storage(storage: AsyncMeshStorage) -> None:
    assert_type(await AsyncMeshStorage.open("memory:"), AsyncMeshStorage)
    async with AsyncMeshStorage.open() as entered:
        assert_type(entered, AsyncMeshStorage)
    assert_type(await storage.health(), Health)
    assert_type(await storage.run(lambda uow: uow.messages.count()), int)
    assert_type(await storage.run(lambda uow: uow.nodes.find("n"), isolation="serializable"), Node | None)
    await storage.run(lambda uow: 5)  # wrong: not awaited
    await storage.run(5)  # wrong
    unit: AbstractAsyncContextManager[AsyncUnitOfWork] = storage.unit_of_work(read_only=True)
    async with storage.begin(timeout=1.0) as uow, unit, uow.savepoint():
        assert_type(uow, AsyncUnitOfWork)
    with storage.begin():  # wrong: not awaited
        pass
    storage.begin(isolation="chaos")  # wrong
    storage.begin(durability="eternal")  # wrong
    async with storage.lease("leader", b"node-a", ttl=10.0, wait=timedelta(seconds=30)) as lease:
        assert_type(lease, AsyncLease)
        assert_type((lease.held, lease.token), tuple[bool, int])
        async with storage.begin(lease=lease) as uow:
            assert_type(uow, AsyncUnitOfWork)
        storage.begin(lease="leader")  # wrong
    async with storage.mirror("routing_table", prefix="a") as mirror:
        assert_type(mirror, AsyncMirror)
        assert_type((mirror.age, await mirror.wait(5)), tuple[float, bool])
        assert_type(mirror["a"], Any)
    async with storage.cached("redis://cache", max_age=30, poll=0.1) as cached:
        assert_type(cached, AsyncCached)
        assert_type(await cached.meshes.get("m"), Mesh)
        assert_type(await cached.nodes.get_by_name("n"), Node)
        assert_type(await cached.state.find("k"), StateEntry | None)
    assert_type(await storage.consume("b", handle, batch=10, stop=asyncio.Event()), None)
    async with storage.begin(position=True) as uow:
        await uow.state.put("k", b"v")
    assert_type(uow.position, str)
    assert_type(await storage.position(), str)
    async with storage.begin(read_only=True, replica=True, after=uow.position, max_lag=timedelta(seconds=1)) as reading:
        assert_type(reading, AsyncUnitOfWork)
    assert_type([each.lag for each in (await storage.health()).replicas], list[timedelta | None])


async def of_the_unit_of_work(uow: AsyncUnitOfWork) -> None:
    assert_type(uow.session, AsyncSession)
    uow.no_such_repository  # wrong
    assert_type(await uow.meshes.add(Mesh(name="m")), Mesh)
    assert_type(await uow.meshes.add_many([Mesh(name="m")]), list[Mesh])
    assert_type(await uow.meshes.admits("m", "key"), bool)
    assert_type(await uow.nodes.get("n"), Node)
    assert_type(await uow.nodes.find("n"), Node | None)
    (await uow.nodes.find("n")).name  # wrong
    assert_type(await uow.nodes.page(status="STATUS_PENDING"), Page[Node])
    assert_type((await uow.nodes.page()).items[0].port, int | None)
    assert_type((await uow.nodes.page()).next, str | None)
    assert_type(await uow.routes.between("a", "b"), list[Route])
    assert_type(await uow.messages.store(Message(id="m", from_node="a", to_node="b", content=b"")), Message)
    await uow.messages.store(Node(name="n", ip_address="i"))  # wrong
    uow.messages.get("m").content  # wrong: not awaited
    await uow.messages.page(100)  # wrong
    assert_type(await uow.messages.send(Message(id="m", from_node="a", to_node="b", content=b""), key="k"), Message)
    assert_type(await uow.messages.claim("b", limit=5, lease=timedelta(seconds=5)), list[Delivery])
    assert_type((await uow.messages.dead("b")).items[0].reason, str | None)
    assert_type(await uow.state.put("k", b"v"), StateEntry)
    await uow.state.put("k", "text")  # wrong
    assert_type((await uow.state.get("k")).value, bytes)
    await uow.state.get(5)  # wrong
    assert_type(await uow.node_states.merge("n", {"load": 1}), NodeState)
    assert_type(await uow.consensus_log.append(1, 1, {}), LogEntry)
    await uow.consensus_log.append(1, "1", {})  # wrong
    assert_type(await uow.routing_table.all(), dict[str, Any])
    assert_type(await uow.runtime_config.put("k", 5), ConfigEntry)
    assert_type(uow.messages.stream(since=5), AsyncGenerator[Message])
    await uow.messages.stream()  # wrong: not awaited
    async for node, state in uow.nodes.with_state():
        assert_type(node, Node)
        assert_type(state, NodeState | None)
    for _ in uow.messages.stream():  # wrong: not awaited
        pass


async def of_the_factories(uow: AsyncUnitOfWork) -> None:
    assert_type(NodeFactory.build(name="n"), Node)
    assert_type(NodeFactory.build_batch(2), list[Node])
    assert_type(await NodeFactory.create(uow=uow, name="n"), Node)
    NodeFactory.create(name="n")  # wrong
    NodeFactory.create(uow=uow).name  # wrong: not awaited
    assert_type(await MeshFactory.create_batch(2, uow=uow), list[Mesh])


class Alert(Base):
    """An application model with SQLAlchemy's constructor, in which database-generated values are optional."""

    __tablename__ = "alerts"

    id: Mapped[int] = mapped_column(primary_key=True)
    node_id: Mapped[str] = mapped_column(ForeignKey("nodes.node_id"))
    node: Mapped[Node] = relationship()


def of_the_models(now: datetime) -> None:
    Mesh(name="m", description=None, allow_join=True, status="STATUS_CONNECTED", public_key="", created=now)
    Mesh()  # wrong
    node = Node(id="n", name="n", ip_address="i", port=1, region_id="r", platform="p", version="1", updated=now)
    Node(nme="n", name="n", ip_address="i")  # wrong
    Node(name="n")  # wrong
    Node(ip_address="i")  # wrong
    Node(name="n", ip_address="i", port="8443")  # wrong
    Node("n", "i")  # wrong
    route = Route(source_node_id="a", target_node_id="b", latency_ms=Decimal(1), cost=1, source=node, target=node)
    Route(source_node_id="a", target_node_id="b", latency_ms=5, bandwidth_mbps=0.5).latency_ms = 7
    Route(source_node_id="a", target_node_id="b", latency_ms="5")  # wrong
    Route(source_node_id="a")  # wrong
    Message(id="m", from_node="a", to_node="b", content=b"", timestamp=1)
    Message(id="m", from_node="a", content=b"")  # wrong
    Message(id="m", from_node="a", to_node="b", content="text")  # wrong
    StateEntry(key="k", value=b"")
    StateEntry(key="k")  # wrong
    NodeState(node_id="n", state={"load": [1, None]})
    NodeState(node_id="n")  # wrong
    LogEntry(term=1, index=1, entry="e")
    LogEntry(term=1, index=1)  # wrong
    RoutingEntry(destination="d", route=None)
    RoutingEntry(destination="d")  # wrong
    ConfigEntry(key="k", value=5)
    ConfigEntry(key="k")  # wrong
    assert_type(route.latency_ms, Decimal | None)
    assert_type(route.source, Node)
    assert_type(node.routes_out, list[Route])
    assert_type(node.state, NodeState | None)
    assert_type({node: node.id}, dict[Node, str])
    assert_type(select(Node).join(Node.routes_out), Select[Node])
    assert_type(Alert(node=node).node, Node)


def of_own_models(uow: UnitOfWork, alert: Alert, node: Node) -> None:
    alerts = uow.repository(Alert)
    assert_type(alerts.get(1), Alert)
    assert_type(alerts.find(Alert.node.has(Node.port == 1)), Alert | None)
    assert_type(alerts.page(order_by=(Alert.id.desc(), Alert.id), load=[Alert.node]).items, list[Alert])
    assert_type(alerts.put_many([alert], by=[Alert.id]), list[Alert])
    assert_type(uow.nodes.page(Node.port == 8443, order_by=Node.created.desc()).items, list[Node])
    alerts.add(node)  # wrong
    uow.repository(alert)  # wrong


class Hero(SQLModel, table=True):
    name: str
    age: int | None
    mentor: Hero | None
    pupils: list[Hero]


def of_sqlmodel(uow: UnitOfWork, hero: Hero) -> None:
    heroes = uow.repository(Hero)
    assert_type(heroes.list(Hero.name == "a", order_by=Hero.age, load=[Hero.mentor, Hero.pupils], offset=1), list[Hero])
    assert_type(heroes.first(col(Hero.age) > 1, order_by=(col(Hero.age).desc(), Hero.name, "age")), Hero | None)
    assert_type(heroes.update_many(Hero.name != "a", values={Hero.age: None}), int)
    heroes.delete(heroes.put(hero, by=[Hero.name]), cascade=True)
    heroes.list("name = 'a'")  # wrong
    uow.routes.for_node("n", direction="up")  # wrong


def of_the_settings() -> None:
    assert_type(Settings(pool_size=3, url=SecretStr("memory:"), port="5432,5433").pool_size, int)
    Settings(pool_sze=3)  # wrong
    Settings(pool_size="three")  # wrong


def of_an_error(error: NotFoundError) -> None:
    assert_type(error.entity, str)
    assert_type(error.retryable, bool)
    assert_type(error.sqlstate, str | None)


def duration_settings() -> None:
    settings = Settings(lock_timeout=timedelta(seconds=3), replica_timeout=timedelta(seconds=1), pool_timeout=2)
    assert_type(settings.lock_timeout, float)
    Settings(lock_timeout="3 s")  # wrong


class Alerts(AsyncModelRepository[Alert]):
    async def newest(self) -> Alert | None:
        assert_type(self.session, AsyncSession)
        return await self.first(order_by="-id")


class Gateways(AsyncNodeRepository[Node]):
    async def count_lost(self) -> int:
        return await self.count(lost=True)


async def of_own_repositories(storage: AsyncMeshStorage, uow: AsyncUnitOfWork) -> None:
    assert_type(await uow.repository(Alerts).newest(), Alert | None)
    assert_type(await storage.repository(Gateways).count_lost(), int)
    assert_type(await storage.repository(Alerts).patch(1, {"text": ""}, if_version=2), Alert)
    assert_type((await uow.repository(Gateways).page(total=True)).total, int | None)
    await uow.repository(Alerts).count_lost()  # wrong
