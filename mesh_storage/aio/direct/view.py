"""The repositories of a storage, and views of a storage with other options."""

from __future__ import annotations

from operator import attrgetter, methodcaller
from typing import Any, Generic, TypeVar, cast, overload

from mesh_storage.aio.direct.call import Target
from mesh_storage.aio.direct.executor import AsyncCallExecutor
from mesh_storage.aio.direct.proxy import proxy_class
from mesh_storage.aio.lease import AsyncLease
from mesh_storage.aio.repositories import (
    AsyncChangeRepository,
    AsyncConsensusLogRepository,
    AsyncMeshRepository,
    AsyncMessageRepository,
    AsyncModelRepository,
    AsyncNodeRepository,
    AsyncNodeStateRepository,
    AsyncRouteRepository,
    AsyncRoutingTableRepository,
    AsyncRuntimeConfigRepository,
    AsyncStateRepository,
)
from mesh_storage.aio.unit_of_work import repository_class
from mesh_storage.models import Mesh, Node, Route
from mesh_storage.models.type_variables import MeshT, NodeT, RouteT
from mesh_storage.orm.model_info import M, model_of
from mesh_storage.postgres.transaction.options import Durability
from mesh_storage.util.durations import Duration

T = TypeVar("T")

_UNCHANGED: Any = ...


class _Repository(Generic[T]):
    """A descriptor that returns a proxy with the type of the repository.

    The proxy is not cached on the storage, because that reference cycle would keep a dropped storage's server running.
    """

    def __init__(self, repository: type[T]) -> None:
        self._kind: type = repository
        self._proxy_class = proxy_class(cast("type", repository))

    def __set_name__(self, owner: type, name: str) -> None:
        self._target = Target(name, None, attrgetter(name), self._kind)

    def __get__(self, view: Any, owner: type) -> T:
        if view is None:
            return self  # type: ignore[return-value]
        proxy: Any = self._proxy_class(view._storage or view, view._executor, self._target)  # noqa: SLF001 - part of the view
        return proxy  # type: ignore[no-any-return]


class AsyncStorageView:
    """Repositories whose calls each run in a separate transaction, which is committed when the call returns.

    Every storage is such a view, and `with_options` returns further views. Threads or tasks may share a view.
    """

    meshes: _Repository[AsyncMeshRepository[Mesh]] = _Repository(AsyncMeshRepository)
    """The repository of meshes."""
    nodes: _Repository[AsyncNodeRepository[Node]] = _Repository(AsyncNodeRepository)
    """The repository of nodes."""
    routes: _Repository[AsyncRouteRepository[Route]] = _Repository(AsyncRouteRepository)
    """The repository of configured routes between nodes."""
    messages = _Repository(AsyncMessageRepository)
    """The repository of messages."""
    state = _Repository(AsyncStateRepository)
    """The repository of the shared state."""
    node_states = _Repository(AsyncNodeStateRepository)
    """The repository of node states."""
    consensus_log = _Repository(AsyncConsensusLogRepository)
    """The repository of the consensus log."""
    routing_table = _Repository(AsyncRoutingTableRepository)
    """The repository of the routing table."""
    runtime_config = _Repository(AsyncRuntimeConfigRepository)
    """The repository of the runtime configuration."""
    changes = _Repository(AsyncChangeRepository)
    """The changes since a cursor."""

    def __init__(self, executor: AsyncCallExecutor, storage: object = None) -> None:
        """Do not call this constructor directly. Use a storage's `with_options`."""
        self._executor = executor
        self._storage = storage  # A storage passes None, so that it does not refer to itself.

    @overload
    def repository(self, model: type[MeshT]) -> AsyncMeshRepository[MeshT]: ...
    @overload
    def repository(self, model: type[NodeT]) -> AsyncNodeRepository[NodeT]: ...
    @overload
    def repository(self, model: type[RouteT]) -> AsyncRouteRepository[RouteT]: ...
    @overload
    def repository(self, model: type[M]) -> AsyncModelRepository[M]: ...
    def repository(self, model: type[M]) -> AsyncModelRepository[M]:
        """Return the repository of any mapped class, for direct calls.

        Raises:
            InvalidInputError: `model` is not a mapped class.
        """
        known = model_of(model)
        kind: type = repository_class(known)
        target = Target(known.table.name, known, methodcaller("repository", model), kind)
        proxy: Any = proxy_class(kind)(self._storage or self, self._executor, target)
        return proxy  # type: ignore[no-any-return]

    def with_options(
        self,
        *,
        timeout: Duration | None = _UNCHANGED,
        durability: Durability = _UNCHANGED,
        replica: bool = _UNCHANGED,
        max_lag: Duration | None = _UNCHANGED,
        lease: AsyncLease | None = _UNCHANGED,
        within: Duration | None = _UNCHANGED,
    ) -> AsyncStorageView:
        """Return a view with the same repositories, whose direct calls use these options.

        A view shares the storage's connections, and does not need to be closed. An option that you omit keeps its
        current value.

        Args:
            timeout: The time limit for each attempt of a call, including the wait for a connection.
            durability: With "relaxed", a write does not wait for the disk, so a server crash may lose the write.
            replica: Whether to read from a replica. A view with `replica=True` rejects writes.
            max_lag: The maximum replication lag of a replica read.
            lease: A lease that must be held when a write commits. Reads do not check the lease.
            within: How long to keep retrying a call, for example through a failover. A write whose outcome is unknown
                is repeated only if it is idempotent.

        Raises:
            InvalidInputError: An option is invalid.
        """
        given: dict[str, Any] = {
            "timeout": timeout,
            "durability": durability,
            "replica": replica,
            "max_lag": max_lag,
            "lease": lease,
            "within": within,
        }
        current = self._executor
        options = current.options._replace(**{name: value for name, value in given.items() if value is not _UNCHANGED})
        return AsyncStorageView(AsyncCallExecutor(current.shared, options), self._storage or self)
