"""One repository per aggregate."""

from mesh_storage.sync.repositories.changes import ChangeRepository
from mesh_storage.sync.repositories.infrastructure.meshes import MeshRepository
from mesh_storage.sync.repositories.infrastructure.nodes import NodeRepository
from mesh_storage.sync.repositories.infrastructure.routes import RouteRepository
from mesh_storage.sync.repositories.models import ModelRepository
from mesh_storage.sync.repositories.runtime.consensus_log import ConsensusLogRepository
from mesh_storage.sync.repositories.runtime.messages import MessageRepository
from mesh_storage.sync.repositories.runtime.node_states import NodeStateRepository
from mesh_storage.sync.repositories.runtime.routing_table import RoutingTableRepository
from mesh_storage.sync.repositories.runtime.runtime_config import RuntimeConfigRepository
from mesh_storage.sync.repositories.runtime.state import StateRepository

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
