"""The repositories of the sync API, generated from `aio/repositories/`."""

from mesh_storage.sync.repositories.changes import ChangeRepository
from mesh_storage.sync.repositories.consensus_log import ConsensusLogRepository
from mesh_storage.sync.repositories.meshes import MeshRepository
from mesh_storage.sync.repositories.messages import MessageRepository
from mesh_storage.sync.repositories.model import ModelRepository
from mesh_storage.sync.repositories.node_states import NodeStateRepository
from mesh_storage.sync.repositories.nodes import NodeRepository
from mesh_storage.sync.repositories.routes import RouteRepository
from mesh_storage.sync.repositories.routing_table import RoutingTableRepository
from mesh_storage.sync.repositories.runtime_config import RuntimeConfigRepository
from mesh_storage.sync.repositories.state import StateRepository

__all__ = [
    "ChangeRepository",
    "ConsensusLogRepository",
    "MeshRepository",
    "MessageRepository",
    "ModelRepository",
    "NodeRepository",
    "NodeStateRepository",
    "RouteRepository",
    "RoutingTableRepository",
    "RuntimeConfigRepository",
    "StateRepository",
]
