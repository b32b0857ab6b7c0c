"""The ORM models and table definitions. Importing this package populates the metadata that Alembic compares."""

from mesh_storage.models import alembic_hooks
from mesh_storage.models.base import JSON, Base
from mesh_storage.models.constructor import quick_constructor
from mesh_storage.models.delivery_tables import DELIVERIES, LANES
from mesh_storage.models.hidden_attributes import hide_deferred
from mesh_storage.models.infrastructure import Mesh, Node, Route
from mesh_storage.models.inspection import LIBRARY_OBJECTS, table_of
from mesh_storage.models.labels import LabelsAttribute
from mesh_storage.models.raft_tables import ENTRIES, GROUPS, HARD_STATE
from mesh_storage.models.runtime import ConfigEntry, LogEntry, Message, NodeState, RoutingEntry, StateEntry

# SQLAlchemy normally configures the mappers when the first object is constructed or loaded. The library creates objects
# without that SQLAlchemy code, so it configures the mappers at import time.
Base.registry.configure()
for model in (Mesh, Node, Route, Message, StateEntry, NodeState, LogEntry, RoutingEntry, ConfigEntry):
    hide_deferred(model)
    type.__setattr__(model, "__init__", quick_constructor(model))
    LIBRARY_OBJECTS.update(table_of(model).columns, table_of(model).indexes, table_of(model).constraints)
    LIBRARY_OBJECTS.update(model.__mapper__.iterate_properties)
type.__setattr__(Node, "labels", LabelsAttribute(Node))
alembic_hooks.follow_alembic()

__all__ = [
    "DELIVERIES",
    "ENTRIES",
    "GROUPS",
    "HARD_STATE",
    "JSON",
    "LANES",
    "Base",
    "ConfigEntry",
    "LogEntry",
    "Mesh",
    "Message",
    "Node",
    "NodeState",
    "Route",
    "RoutingEntry",
    "StateEntry",
]
