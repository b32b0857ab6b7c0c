"""Read-only repositories that are served from the Redis cache."""

from collections.abc import Callable
from types import EllipsisType
from typing import Any, Self, cast

from mesh_storage._features.cache.change_tracker import CachedRead
from mesh_storage._features.cache.encoding import Encoding
from mesh_storage._features.changes.types import WATCHABLE
from mesh_storage._features.kv.sql import key_range
from mesh_storage._features.nodes.filters import RouteDirection, check_direction, check_mesh_id
from mesh_storage._mapping import validation
from mesh_storage._mapping.pagination import MAX_ROWS
from mesh_storage.aio._features.cache.reader import AsyncReader
from mesh_storage.aio._postgres.transaction import AsyncTransaction
from mesh_storage.aio.repositories import (
    AsyncMeshRepository,
    AsyncNodeRepository,
    AsyncRouteRepository,
    AsyncRoutingTableRepository,
    AsyncRuntimeConfigRepository,
    AsyncStateRepository,
)
from mesh_storage.errors import NotFoundError
from mesh_storage.models import JSON, ConfigEntry, Mesh, Node, Route, RoutingEntry, StateEntry
from mesh_storage.models.base import Base


class AsyncCachedRepository[M: Base]:
    """Reads one model through the cache, with the same results and errors as the uncached repository."""

    def __init__(self, reader: AsyncReader, name: str, repository: Callable[[AsyncTransaction], Any]) -> None:
        self._reader = reader
        self._name = name
        self._repository = repository
        self._aggregate = WATCHABLE[name]
        self._encoding: Encoding[M] = Encoding(self._aggregate)

    async def find(self, key: str) -> M | None:
        """Return the object with this key, or None."""
        self._aggregate.check_key.one(key)
        entities = await self._read("find", key)
        return entities[0] if entities else None

    async def get(self, key: str) -> M:
        """Return the object with this key.

        Raises:
            NotFoundError: No object has this key.
        """
        entity = await self.find(key)
        if entity is None:
            raise NotFoundError(self._aggregate.name, key)
        return entity

    async def _get_by_name(self, name: str, *mesh_id: str | None) -> M:
        entities = await self._read("get_by_name", validation.text("name", name, 255), *mesh_id)
        if not entities:
            raise NotFoundError(self._aggregate.name, name, by_name=True)
        return entities[0]

    async def _read(self, call: str, *arguments: str | None) -> list[M]:
        """Call a repository method through the cache, and return its result as a list of objects."""
        return await self._reader.read(CachedRead(self._name, call, arguments), self._encoding, self._load)

    async def _load(self, transaction: AsyncTransaction, read: CachedRead) -> list[M]:
        repository = self._repository(transaction)
        # Load whole entries rather than only their values, because the cache needs their expiry times.
        if read.call == "all":
            return [entry async for entry in repository.stream(*read.arguments, batch_size=MAX_ROWS)]
        try:
            result: Any = await getattr(repository, read.call)(*read.arguments)
        except NotFoundError:
            return []
        return [] if result is None else cast("list[M]", result) if isinstance(result, list) else [result]


class AsyncCachedMeshes(AsyncCachedRepository[Mesh]):
    """Cached read access to meshes."""

    async def get_by_name(self, name: str) -> Mesh:
        """Return the mesh with this name.

        Raises:
            NotFoundError: No mesh has this name.
        """
        return await self._get_by_name(name)


class AsyncCachedNodes(AsyncCachedRepository[Node]):
    """Cached read access to nodes."""

    async def get_by_name(self, name: str, mesh_id: str | EllipsisType | None = ...) -> Node:
        """Return the node with this name in the given mesh, or in no mesh if `mesh_id` is None.

        Raises:
            NotFoundError: No node has this name.
            ConflictError: `mesh_id` is omitted, and several nodes have this name.
        """
        return await self._get_by_name(name, *check_mesh_id(mesh_id).values())


class AsyncCachedRoutes(AsyncCachedRepository[Route]):
    """Cached read access to routes."""

    async def between(self, a: str, b: str) -> list[Route]:
        """Return the routes from node `a` to node `b`, including bidirectional ones from `b` to `a`, in id order."""
        return await self._read("between", validation.text("a", a, 255), validation.text("b", b, 255))

    async def for_node(self, node_id: str, *, direction: RouteDirection = "out") -> list[Route]:
        """Return the routes that start at a node (`"out"`), end there (`"in"`) or do either (`"both"`), in id order.

        The node's bidirectional routes are always included.
        """
        return await self._read("for_node", validation.text("node_id", node_id, 255), check_direction(direction))

    async def _load(self, transaction: AsyncTransaction, read: CachedRead) -> list[Route]:
        if read.call != "for_node":
            return await super()._load(transaction, read)
        node_id, direction = read.arguments
        routes: list[Route] = await self._repository(transaction).for_node(node_id, direction=direction)
        return routes


class AsyncCachedRuntimeConfig(AsyncCachedRepository[ConfigEntry]):
    """Cached read access to the runtime configuration."""

    async def value(self, key: str, default: Any = ...) -> JSON:
        """Return the value of this key, or `default` if the key does not exist.

        Raises:
            NotFoundError: The key does not exist and no default was given.
        """
        entry = await self.find(key)
        if entry is not None:
            return entry.value
        if default is ...:
            raise NotFoundError(self._aggregate.name, key)
        return default

    async def all(self, prefix: str = "") -> dict[str, JSON]:
        """Return a dict of all keys that start with `prefix` and their values, in key order."""
        key_range(prefix)
        return {entry.key: entry.value for entry in await self._read("all", prefix)}


class AsyncCachedRoutingTable(AsyncCachedRepository[RoutingEntry]):
    """Cached read access to the routing table."""

    async def all(self, prefix: str = "") -> dict[str, JSON]:
        """Return a dict of the routes whose destination starts with `prefix`, in destination order."""
        key_range(prefix)
        return {entry.destination: entry.route for entry in await self._read("all", prefix)}


class AsyncCached:
    """Read-only repositories in Redis, which work like the uncached ones but may lag."""

    def __init__(self, reader: AsyncReader) -> None:
        self._reader = reader
        self.meshes = AsyncCachedMeshes(reader, "meshes", AsyncMeshRepository)
        """The cached repository of meshes."""
        self.nodes = AsyncCachedNodes(reader, "nodes", AsyncNodeRepository)
        """The cached repository of nodes."""
        self.routes = AsyncCachedRoutes(reader, "routes", AsyncRouteRepository)
        """The cached repository of configured routes between nodes."""
        self.state: AsyncCachedRepository[StateEntry] = AsyncCachedRepository(reader, "state", AsyncStateRepository)
        """The cached repository of shared state."""
        self.runtime_config = AsyncCachedRuntimeConfig(reader, "runtime_config", AsyncRuntimeConfigRepository)
        """The cached repository of runtime configuration."""
        self.routing_table = AsyncCachedRoutingTable(reader, "routing_table", AsyncRoutingTableRepository)
        """The cached repository of routing table entries."""

    @property
    def closed(self) -> bool:
        """Whether the cache has been closed."""
        return self._reader.closed

    async def close(self) -> None:
        """Close the cache, so that later reads raise `ClosedError`."""
        await self._reader.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()
