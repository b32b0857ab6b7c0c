"""The unit of work: all repositories in one transaction."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from typing import Any, Generic, TypeVar, overload

from sqlalchemy.ext.asyncio import AsyncSession

from mesh_storage.aio.concurrency import for_caller, uninterrupted
from mesh_storage.aio.instrumented_repository import AsyncInstrumentedRepository
from mesh_storage.aio.postgres.savepoint import savepoint
from mesh_storage.aio.postgres.session import session_of
from mesh_storage.aio.postgres.transaction import AsyncTransaction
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
from mesh_storage.aio.repositories.maintenance import AsyncMaintenance
from mesh_storage.aio.repositories.nodes import AsyncNodeModelRepository
from mesh_storage.errors import InvalidInputError, MeshStorageError
from mesh_storage.models import Mesh, Node, Route
from mesh_storage.models.type_variables import MeshT, NodeT, RouteT
from mesh_storage.orm.model_info import M, model_of
from mesh_storage.postgres.observer_protocols import UnitOfWorkObserver

T = TypeVar("T")

_REPOSITORIES: dict[type, Any] = {
    Mesh: AsyncMeshRepository,
    Node: AsyncNodeModelRepository,
    Route: AsyncRouteRepository,
}


class _OnFirstUse(Generic[T]):
    """A repository of a unit of work, which is made when it is first used."""

    def __init__(self, make: Callable[[AsyncTransaction], T]) -> None:
        self._make = make

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, uow: Any, owner: type) -> T:
        if uow is None:
            return self  # type: ignore[return-value]
        repository: Any = self._make(uow._transaction)  # noqa: SLF001 - a part of it
        if uow._telemetry is not None:  # noqa: SLF001 - a part of it
            repository = AsyncInstrumentedRepository(repository, self._name, uow._telemetry)  # noqa: SLF001 - a part of it
        setattr(uow, self._name, repository)
        return repository  # type: ignore[no-any-return]


class AsyncUnitOfWork:
    """All repositories in one transaction, which is rolled back unless `commit()` is called.

    Not safe for concurrent use: it belongs to one thread or task. After `commit()` or `rollback()`, a new transaction
    begins. Loaded aggregates stay readable after it ends; to change an infrastructure aggregate, modify it and call
    `update()`.
    """

    meshes: _OnFirstUse[AsyncMeshRepository[Mesh]] = _OnFirstUse(AsyncMeshRepository)
    """The repository of meshes."""
    nodes: _OnFirstUse[AsyncNodeRepository[Node]] = _OnFirstUse(AsyncNodeRepository)
    """The repository of nodes."""
    routes: _OnFirstUse[AsyncRouteRepository[Route]] = _OnFirstUse(AsyncRouteRepository)
    """The repository of configured routes between nodes."""
    messages = _OnFirstUse(AsyncMessageRepository)
    """The repository of messages."""
    state = _OnFirstUse(AsyncStateRepository)
    """The repository of the shared state."""
    node_states = _OnFirstUse(AsyncNodeStateRepository)
    """The repository of the runtime states of nodes."""
    consensus_log = _OnFirstUse(AsyncConsensusLogRepository)
    """The repository of the consensus log."""
    routing_table = _OnFirstUse(AsyncRoutingTableRepository)
    """The repository of the routing table."""
    runtime_config = _OnFirstUse(AsyncRuntimeConfigRepository)
    """The repository of the runtime configuration."""
    changes = _OnFirstUse(AsyncChangeRepository)
    """What changed since a cursor, whoever wrote."""
    maintenance = _OnFirstUse(AsyncMaintenance)
    """The steps of `maintain`."""
    _session: AsyncSession | None = None

    def __init__(self, transaction: AsyncTransaction, telemetry: UnitOfWorkObserver | None) -> None:
        self._transaction = transaction
        self._telemetry = telemetry

    @overload
    def repository(self, model: type[MeshT]) -> AsyncMeshRepository[MeshT]: ...
    @overload
    def repository(self, model: type[NodeT]) -> AsyncNodeRepository[NodeT]: ...
    @overload
    def repository(self, model: type[RouteT]) -> AsyncRouteRepository[RouteT]: ...
    @overload
    def repository(self, model: type[M]) -> AsyncModelRepository[M]: ...
    def repository(self, model: type[M]) -> AsyncModelRepository[M]:
        """Return the repository of any mapped class.

        For `Mesh`, `Node`, `Route` and their subclasses, it has the methods of `meshes`, `nodes` or `routes`.

        Raises:
            InvalidInputError: `model` is not a mapped class.
        """
        known = model_of(model)
        kind = _REPOSITORIES.get(known.mapper.base_mapper.class_, AsyncModelRepository)
        repository: Any = kind(self._transaction, known)
        if self._telemetry is not None:
            repository = AsyncInstrumentedRepository(repository, known.table.name, self._telemetry)
        return repository  # type: ignore[no-any-return]

    @property
    def session(self) -> AsyncSession:
        """The SQLAlchemy session of this transaction, for anything the repositories do not cover.

        `commit()` of the unit of work flushes it; its own `commit()` only flushes, and its `rollback()` rolls back
        everything. Within the block it raises SQLAlchemy's errors; one that leaves the block is translated.
        Session-level state of the server (SET, advisory locks, temporary tables, LISTEN) is discarded at the end of the
        unit of work.
        """
        if self._session is None:
            session = session_of(self._transaction)
            session.is_exposed, self._session = True, for_caller(session)
        return self._session

    @property
    def position(self) -> str:
        """Where the last commit is, for `after` of units of work on replicas, also of other processes.

        Raises:
            MeshStorageError: Nothing was committed, `position=True` was not given, or the connection was lost right
                after the commit; `storage.position()` is after it too.
        """
        if self._transaction.position is None:
            raise MeshStorageError(
                "no position is known: it takes position=True and a commit, and the server must have told it after "
                "that; ask storage.position(), which is after the commit too"
            )
        return self._transaction.position

    async def commit(self) -> None:
        """Commit everything since the last commit atomically.

        Raises:
            MeshStorageError: An earlier call failed and its error was caught; everything was rolled back.
            ConflictError: The lease it is under is no longer held, and everything was rolled back; see `holder`.
            UnavailableError: The connection was lost; if that was during the commit, its outcome is unknown
                (`.committed` is `unknown`).
            StorageTimeoutError: The timeout expired; if `.committed` is `locally`, the synchronous standby may lack the
                transaction.
        """
        try:
            await (self._transaction.commit() if self._transaction.options.fence is None else self._commit_fenced())
        except BaseException as error:
            if self._telemetry is not None:
                self._telemetry.note_commit(error)
            raise
        if self._telemetry is not None:
            self._telemetry.note_commit(None)

    async def rollback(self) -> None:
        """Roll back everything since the last commit."""
        self._transaction.check_may_end()
        await uninterrupted(self._transaction, self._transaction.rollback)

    def savepoint(self) -> AbstractAsyncContextManager[None]:
        """Roll back only the changes of the block if it raises, so that the unit of work can continue."""
        return savepoint(self._transaction)

    async def _commit_fenced(self) -> None:
        """Commit under a lease, and say who holds it if that is why the server refuses."""
        transaction, fence = self._transaction, self._transaction.options.fence
        assert fence is not None, "there is a lease"
        await transaction.prepare_commit()  # whose errors are not about the lease
        try:
            await transaction.commit()
        except InvalidInputError as error:
            await transaction.rollback()
            conflict = fence.conflict(await AsyncStateRepository(transaction).find(fence.name))
            if conflict is None:  # it is about a value, as a deferred constraint may be
                raise
            raise conflict from error
