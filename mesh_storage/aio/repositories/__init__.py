"""The repositories of the async API, one module per repository, and their base classes."""

from mesh_storage.aio.repositories.changes import AsyncChangeRepository
from mesh_storage.aio.repositories.consensus_log import AsyncConsensusLogRepository
from mesh_storage.aio.repositories.meshes import AsyncMeshRepository
from mesh_storage.aio.repositories.messages import AsyncMessageRepository
from mesh_storage.aio.repositories.model import AsyncModelRepository
from mesh_storage.aio.repositories.node_states import AsyncNodeStateRepository
from mesh_storage.aio.repositories.nodes import AsyncNodeRepository
from mesh_storage.aio.repositories.routes import AsyncRouteRepository
from mesh_storage.aio.repositories.routing_table import AsyncRoutingTableRepository
from mesh_storage.aio.repositories.runtime_config import AsyncRuntimeConfigRepository
from mesh_storage.aio.repositories.state import AsyncStateRepository

__all__ = [
    "AsyncChangeRepository",
    "AsyncConsensusLogRepository",
    "AsyncMeshRepository",
    "AsyncMessageRepository",
    "AsyncModelRepository",
    "AsyncNodeRepository",
    "AsyncNodeStateRepository",
    "AsyncRouteRepository",
    "AsyncRoutingTableRepository",
    "AsyncRuntimeConfigRepository",
    "AsyncStateRepository",
]
