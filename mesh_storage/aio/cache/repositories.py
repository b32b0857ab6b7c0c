"""The read-only repositories whose answers come from Redis."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Generic, Self, cast

from mesh_storage.aio.cache.reader import AsyncReader
from mesh_storage.aio.postgres.transaction import AsyncTransaction
from mesh_storage.aio.repositories import (
    AsyncMeshRepository,
    AsyncNodeRepository,
    AsyncRouteRepository,
    AsyncRoutingTableRepository,
    AsyncRuntimeConfigRepository,
    AsyncStateRepository,
)
from mesh_storage.cache.change_tracker import CachedRead
from mesh_storage.cache.encoding import Encoding
from mesh_storage.changefeed.types import AGGREGATES
from mesh_storage.errors import NotFoundError
from mesh_storage.kv.prefix_range import key_range
from mesh_storage.models import JSON, ConfigEntry, Mesh, Node, Route, RoutingEntry, StateEntry
from mesh_storage.tables import validation
from mesh_storage.tables.pagination import MAX_ROWS
from mesh_storage.tables.row_loader import M


class AsyncCachedRepository(Generic[M]):
    """One kind of aggregate, read through the cache; results and errors are those of the repository."""

    def __init__(self, reader: AsyncReader, name: str, repository: Callable[[AsyncTransaction], Any]) -> None:
        self._reader = reader
        self._name = name
        self._repository = repository
        self._aggregate = AGGREGATES[name]
        self._encoding: Encoding[M] = Encoding(self._aggregate)

    async def find(self, key: str) -> M | None:
        """Return the aggregate with this key, or None."""
        self._aggregate.check_key.one(key)
        entities = await self._read("find", key)
        return entities[0] if entities else None

    async def get(self, key: str) -> M:
        """Return the aggregate with this key.

        Raises:
            NotFoundError: There is none.
        """
        entity = await self.find(key)
        if entity is None:
            raise NotFoundError(self._aggregate.name, key)
        return entity

    async def _get_by_name(self, name: str, *mesh_id: str) -> M:
        entities = await self._read("get_by_name", validation.text("name", name, 255), *mesh_id)
        if not entities:
            raise NotFoundError(self._aggregate.name, name, by_name=True)
        return entities[0]

    async def _read(self, call: str, *arguments: str) -> list[M]:
        """Return the aggregates that a method of the repository answers with, however many, through the cache."""
        return await self._reader.read(CachedRead(self._name, call, arguments), self._encoding, self._load)

    async def _load(self, transaction: AsyncTransaction, read: CachedRead) -> list[M]:
        repository = self._repository(transaction)
        if read.call == "all":  # whole entries, whose expiry counts as long as they are cached
            return [entry async for entry in repository.stream(*read.arguments, batch_size=MAX_ROWS)]
        try:
            answer: Any = await getattr(repository, read.call)(*read.arguments)
        except NotFoundError:
            return []
        return [] if answer is None else cast("list[M]", answer) if isinstance(answer, list) else [answer]


class AsyncCachedMeshes(AsyncCachedRepository[Mesh]):
    """The meshes, read through the cache."""

    async def get_by_name(self, name: str) -> Mesh:
        """Return the mesh with this name.

        Raises:
            NotFoundError: There is none.
        """
        return await self._get_by_name(name)


class AsyncCachedNodes(AsyncCachedRepository[Node]):
    """The nodes, read through the cache."""

    async def get_by_name(self, name: str, mesh_id: str | None = None) -> Node:
        """Return the node with this name in a mesh or, without one, the only node with this name.

        Raises:
            NotFoundError: There is none.
        """
        mesh = [] if mesh_id is None else [validation.text("mesh_id", mesh_id)]
        return await self._get_by_name(name, *mesh)


class AsyncCachedRoutes(AsyncCachedRepository[Route]):
    """The routes, read through the cache."""

    async def between(self, a: str, b: str) -> list[Route]:
        """Return the routes from node `a` to node `b`, including bidirectional ones from `b` to `a`, in id order."""
        return await self._read("between", validation.text("a", a, 255), validation.text("b", b, 255))

    async def for_node(self, node_id: str) -> list[Route]:
        """Return the routes that start at a node, and the bidirectional ones that end there, in id order."""
        return await self._read("for_node", validation.text("node_id", node_id, 255))


class AsyncCachedRuntimeConfig(AsyncCachedRepository[ConfigEntry]):
    """The runtime configuration, read through the cache."""

    async def value(self, key: str, default: Any = ...) -> JSON:
        """Return the value of this key, or `default` if there is none.

        Raises:
            NotFoundError: There is none, and no default was given.
        """
        entry = await self.find(key)
        if entry is not None:
            return entry.value
        if default is ...:
            raise NotFoundError(self._aggregate.name, key)
        return default

    async def all(self, prefix: str = "") -> dict[str, JSON]:
        """Return the values of all keys that start with `prefix`, by key, in key order."""
        key_range(prefix)
        return {entry.key: entry.value for entry in await self._read("all", prefix)}


class AsyncCachedRoutingTable(AsyncCachedRepository[RoutingEntry]):
    """The routing table, read through the cache."""

    async def all(self) -> dict[str, JSON]:
        """Return the whole table as a dict of routes by destination, in destination order."""
        return {entry.destination: entry.route for entry in await self._read("all")}


class AsyncCached:
    """The repositories of a storage, to be read through a cache in Redis; see `MeshStorage.cached`."""

    def __init__(self, reader: AsyncReader) -> None:
        self._reader = reader
        self.meshes = AsyncCachedMeshes(reader, "meshes", AsyncMeshRepository)
        """The meshes."""
        self.nodes = AsyncCachedNodes(reader, "nodes", AsyncNodeRepository)
        """The nodes."""
        self.routes = AsyncCachedRoutes(reader, "routes", AsyncRouteRepository)
        """The configured routes between nodes."""
        self.state: AsyncCachedRepository[StateEntry] = AsyncCachedRepository(reader, "state", AsyncStateRepository)
        """The shared state."""
        self.runtime_config = AsyncCachedRuntimeConfig(reader, "runtime_config", AsyncRuntimeConfigRepository)
        """The runtime configuration."""
        self.routing_table = AsyncCachedRoutingTable(reader, "routing_table", AsyncRoutingTableRepository)
        """The routing table."""

    @property
    def closed(self) -> bool:
        """Whether it was closed."""
        return self._reader.closed

    async def close(self) -> None:
        """Close the connections to Redis, and look no more at what has changed; reads raise `ClosedError`."""
        await self._reader.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()
