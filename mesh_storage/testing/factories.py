"""Model factories that build objects in memory or store them through a sync or async unit of work."""

from __future__ import annotations

import inspect
from collections.abc import Coroutine, Generator
from typing import TYPE_CHECKING, Any, TypeAlias, TypeVar, overload

import factory

from mesh_storage.models import (
    ConfigEntry,
    LogEntry,
    Mesh,
    Message,
    Node,
    NodeState,
    Route,
    RoutingEntry,
    StateEntry,
)
from mesh_storage.models.base import new_id
from mesh_storage.sync.unit_of_work import UnitOfWork

if TYPE_CHECKING:  # `mesh_storage.aio` requires the optional `async` extra.
    from typing_extensions import TypeIs

    from mesh_storage.aio import AsyncUnitOfWork

M = TypeVar("M")

Steps: TypeAlias = Generator[Any, Any, Any]
"""A generator that yields sync or async repository calls and receives the result of each call."""


class AggregateFactory(factory.Factory[M]):
    """Base class for model factories. `build()` returns an object in memory, and `create(uow=uow)` also stores it.

    With an `AsyncUnitOfWork`, `create` and `create_batch` must be awaited.
    """

    @overload
    @classmethod
    def create(cls, *, uow: UnitOfWork, **attributes: Any) -> M: ...
    @overload
    @classmethod
    def create(cls, *, uow: AsyncUnitOfWork, **attributes: Any) -> Coroutine[Any, Any, M]: ...
    @classmethod
    def create(cls, *, uow: UnitOfWork | AsyncUnitOfWork, **attributes: Any) -> M | Coroutine[Any, Any, M]:
        """Build an object and store it through the unit of work."""
        stored: M | Coroutine[Any, Any, M] = super().create(uow=uow, **attributes)
        return stored

    @overload
    @classmethod
    def create_batch(cls, size: int, *, uow: UnitOfWork, **attributes: Any) -> list[M]: ...
    @overload
    @classmethod
    def create_batch(cls, size: int, *, uow: AsyncUnitOfWork, **attributes: Any) -> Coroutine[Any, Any, list[M]]: ...
    @classmethod
    def create_batch(
        cls, size: int, *, uow: UnitOfWork | AsyncUnitOfWork, **attributes: Any
    ) -> list[M] | Coroutine[Any, Any, list[M]]:
        """Build `size` objects and store them through the unit of work."""
        if _is_async(uow):
            return cls._create_sequentially(size, uow, attributes)
        return [cls.create(uow=uow, **attributes) for _ in range(size)]

    @classmethod
    async def _create_sequentially(cls, size: int, uow: AsyncUnitOfWork, attributes: dict[str, Any]) -> list[M]:
        return [await cls.create(uow=uow, **attributes) for _ in range(size)]

    @classmethod
    def _create(
        cls, model_class: type[M], *args: Any, uow: UnitOfWork | AsyncUnitOfWork, **kwargs: Any
    ) -> M | Coroutine[Any, Any, M]:
        steps = cls.store(uow, model_class(*args, **kwargs))
        stored: M | Coroutine[Any, Any, M] = _run_steps_async(steps) if _is_async(uow) else _run_steps(steps)
        return stored

    @classmethod
    def _build(cls, model_class: type[M], *args: Any, uow: object = None, **kwargs: Any) -> M:
        del uow
        return model_class(*args, **kwargs)

    @classmethod
    def store(cls, uow: Any, entity: M) -> Steps:
        """Store an object through its repository. Subclasses implement this as a generator of repository calls."""
        raise NotImplementedError


def _is_async(uow: UnitOfWork | AsyncUnitOfWork) -> TypeIs[AsyncUnitOfWork]:
    return inspect.iscoroutinefunction(uow.commit)


def _run_steps(steps: Steps) -> Any:
    result = None
    try:
        while True:
            result = steps.send(result)
    except StopIteration as end:
        return end.value


async def _run_steps_async(steps: Steps) -> Any:
    result = None
    try:
        while True:
            result = await steps.send(result)
    except StopIteration as end:
        return end.value


class MeshFactory(AggregateFactory[Mesh]):
    """Builds `Mesh` objects."""

    class Meta:
        model = Mesh

    name = factory.Sequence(lambda n: f"mesh-{n}")
    description = "a mesh"
    allow_join = True

    @classmethod
    def store(cls, uow: Any, entity: Mesh) -> Steps:
        """Store the mesh with `uow.meshes.add`."""
        return (yield uow.meshes.add(entity))


class NodeFactory(AggregateFactory[Node]):
    """Builds `Node` objects."""

    class Meta:
        model = Node

    name = factory.Sequence(lambda n: f"node-{n}")
    ip_address = factory.Sequence(lambda n: f"10.{n >> 16 & 255}.{n >> 8 & 255}.{n & 255}")
    port = 8443

    @classmethod
    def store(cls, uow: Any, entity: Node) -> Steps:
        """Store the node with `uow.nodes.add`."""
        return (yield uow.nodes.add(entity))


class RouteFactory(AggregateFactory[Route]):
    """Builds `Route` objects. `create` also creates the source and target nodes if they do not exist."""

    class Meta:
        model = Route

    source_node_id = factory.LazyFunction(lambda: new_id("node"))
    target_node_id = factory.LazyFunction(lambda: new_id("node"))
    bidirectional = True
    latency_ms = 10
    bandwidth_mbps = 1000
    cost = 100

    @classmethod
    def store(cls, uow: Any, entity: Route) -> Steps:
        """Store the route with `uow.routes.add`, first adding its source and target nodes if they do not exist."""
        for node_id in (entity.source_node_id, entity.target_node_id):
            if (yield uow.nodes.find(node_id)) is None:
                yield uow.nodes.add(NodeFactory.build(id=node_id))
        return (yield uow.routes.add(entity))


class MessageFactory(AggregateFactory[Message]):
    """Builds `Message` objects."""

    class Meta:
        model = Message

    id = factory.LazyFunction(lambda: new_id("msg"))
    from_node = "node-a"
    to_node = "node-b"
    content = factory.Sequence(lambda n: f"message {n}".encode())
    timestamp = factory.Sequence(lambda n: 1_700_000_000 + n)

    @classmethod
    def store(cls, uow: Any, entity: Message) -> Steps:
        """Store the message with `uow.messages.store`."""
        return (yield uow.messages.store(entity))


class StateEntryFactory(AggregateFactory[StateEntry]):
    """Builds `StateEntry` objects for the shared key-value state."""

    class Meta:
        model = StateEntry

    key = factory.Sequence(lambda n: f"key-{n}")
    value = factory.Sequence(lambda n: f"value {n}".encode())

    @classmethod
    def store(cls, uow: Any, entity: StateEntry) -> Steps:
        """Store the entry with `uow.state.put`."""
        return (yield uow.state.put(entity.key, entity.value))


class NodeStateFactory(AggregateFactory[NodeState]):
    """Builds `NodeState` objects."""

    class Meta:
        model = NodeState

    node_id = factory.LazyFunction(lambda: new_id("node"))
    state = factory.Sequence(lambda n: {"status": "active", "connections": n})

    @classmethod
    def store(cls, uow: Any, entity: NodeState) -> Steps:
        """Store the node state with `uow.node_states.put`."""
        return (yield uow.node_states.put(entity.node_id, entity.state))


class LogEntryFactory(AggregateFactory[LogEntry]):
    """Builds consensus log entries with indexes starting at 1. `create` appends the entry to the end of the log."""

    class Meta:
        model = LogEntry

    term = 1
    index = factory.Sequence(lambda n: n + 1)
    entry = factory.LazyAttribute(lambda entry: {"command": "set", "key": f"key-{entry.index}"})

    @classmethod
    def store(cls, uow: Any, entity: LogEntry) -> Steps:
        """Append the entry to the end of the consensus log, ignoring the entry's own index."""
        last_index = yield uow.consensus_log.last_index()
        return (yield uow.consensus_log.append(entity.term, last_index + 1, entity.entry))


class RoutingEntryFactory(AggregateFactory[RoutingEntry]):
    """Builds `RoutingEntry` objects for the routing table."""

    class Meta:
        model = RoutingEntry

    destination = factory.Sequence(lambda n: f"destination-{n}")
    route = factory.LazyFunction(lambda: {"next_hop": "node-a", "latency_ms": 10})

    @classmethod
    def store(cls, uow: Any, entity: RoutingEntry) -> Steps:
        """Store the routing entry with `uow.routing_table.put`."""
        return (yield uow.routing_table.put(entity.destination, entity.route))


class ConfigEntryFactory(AggregateFactory[ConfigEntry]):
    """Builds `ConfigEntry` objects for the runtime configuration."""

    class Meta:
        model = ConfigEntry

    key = factory.Sequence(lambda n: f"setting.{n}")
    value = factory.Sequence(lambda n: n)

    @classmethod
    def store(cls, uow: Any, entity: ConfigEntry) -> Steps:
        """Store the configuration entry with `uow.runtime_config.put`."""
        return (yield uow.runtime_config.put(entity.key, entity.value))
