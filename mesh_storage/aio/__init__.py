"""The async API, with the same names, parameters, results and errors as the sync API.

All code that performs I/O for a storage is written here; `sync/` is generated from it.
"""

from importlib.util import find_spec

from mesh_storage.util.extras import describe_extra

if find_spec("greenlet") is None:
    raise ImportError(f"mesh_storage.aio needs {describe_extra('async')}")

from mesh_storage.aio.blocking_calls import AsyncOpening
from mesh_storage.aio.cache.repositories import (
    AsyncCached,
    AsyncCachedMeshes,
    AsyncCachedNodes,
    AsyncCachedRepository,
    AsyncCachedRoutes,
    AsyncCachedRoutingTable,
    AsyncCachedRuntimeConfig,
)
from mesh_storage.aio.direct.view import AsyncStorageView
from mesh_storage.aio.lease import AsyncLease
from mesh_storage.aio.mirror import AsyncMirror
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
from mesh_storage.aio.storage import AsyncMeshStorage
from mesh_storage.aio.unit_of_work import AsyncUnitOfWork

__all__ = [
    "AsyncCached",
    "AsyncCachedMeshes",
    "AsyncCachedNodes",
    "AsyncCachedRepository",
    "AsyncCachedRoutes",
    "AsyncCachedRoutingTable",
    "AsyncCachedRuntimeConfig",
    "AsyncChangeRepository",
    "AsyncConsensusLogRepository",
    "AsyncLease",
    "AsyncMeshRepository",
    "AsyncMeshStorage",
    "AsyncMessageRepository",
    "AsyncMirror",
    "AsyncModelRepository",
    "AsyncNodeRepository",
    "AsyncNodeStateRepository",
    "AsyncOpening",
    "AsyncRouteRepository",
    "AsyncRoutingTableRepository",
    "AsyncRuntimeConfigRepository",
    "AsyncStateRepository",
    "AsyncStorageView",
    "AsyncUnitOfWork",
]
