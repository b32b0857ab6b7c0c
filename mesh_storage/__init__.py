"""The public API of mesh_storage, the data layer of a distributed mesh service."""

from typing import TYPE_CHECKING

from mesh_storage import pickle_compat
from mesh_storage.version import __version__ as __version__

if TYPE_CHECKING:
    from mesh_storage.backup.arguments import Progress, Report
    from mesh_storage.backup.manifest import Manifest
    from mesh_storage.changefeed.types import Batch, Change, Watchable
    from mesh_storage.errors import (
        AlreadyExistsError,
        ClosedError,
        Committed,
        CompactedError,
        ConfigurationError,
        ConflictError,
        InvalidInputError,
        MeshStorageError,
        MissingReferenceError,
        NotFoundError,
        SchemaMismatchError,
        SerializationError,
        StorageTimeoutError,
        UnavailableError,
    )
    from mesh_storage.health import Health, ReplicaHealth
    from mesh_storage.messaging.consumer_options import Stop
    from mesh_storage.messaging.sql.outcomes import Result
    from mesh_storage.messaging.types import Backlog, Claims, Delivery, State
    from mesh_storage.models import (
        JSON,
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
    from mesh_storage.nodes.filters import NodeOrder
    from mesh_storage.nodes.route_directions import RouteDirection
    from mesh_storage.nodes.selectors import Selector
    from mesh_storage.orm.criteria_cache import Criterion
    from mesh_storage.orm.keyset import OrderBy
    from mesh_storage.orm.model_info import ForUpdate
    from mesh_storage.orm.session_class import SessionClass
    from mesh_storage.postgres.transaction.options import Durability, Isolation
    from mesh_storage.raft.types import HardState, Snapshot
    from mesh_storage.retention_sql import Maintained
    from mesh_storage.settings import Settings, SslMode
    from mesh_storage.sync.cache.repositories import (
        Cached,
        CachedMeshes,
        CachedNodes,
        CachedRepository,
        CachedRoutes,
        CachedRoutingTable,
        CachedRuntimeConfig,
    )
    from mesh_storage.sync.direct.view import StorageView
    from mesh_storage.sync.lease import Lease
    from mesh_storage.sync.mirror import Mirror
    from mesh_storage.sync.repositories import (
        ChangeRepository,
        ConsensusLogRepository,
        MeshRepository,
        MessageRepository,
        ModelRepository,
        NodeRepository,
        NodeStateRepository,
        RouteRepository,
        RoutingTableRepository,
        RuntimeConfigRepository,
        StateRepository,
    )
    from mesh_storage.sync.repositories.model import Load
    from mesh_storage.sync.storage import MeshStorage
    from mesh_storage.sync.unit_of_work import UnitOfWork
    from mesh_storage.tables.pagination import Page
    from mesh_storage.telemetry import Telemetry
    from mesh_storage.util.durations import Duration

pickle_compat.register_former_modules()

__all__ = [
    "JSON",
    "AlreadyExistsError",
    "Backlog",
    "Batch",
    "Cached",
    "CachedMeshes",
    "CachedNodes",
    "CachedRepository",
    "CachedRoutes",
    "CachedRoutingTable",
    "CachedRuntimeConfig",
    "Change",
    "ChangeRepository",
    "Claims",
    "ClosedError",
    "Committed",
    "CompactedError",
    "ConfigEntry",
    "ConfigurationError",
    "ConflictError",
    "ConsensusLogRepository",
    "Criterion",
    "Delivery",
    "Durability",
    "Duration",
    "ForUpdate",
    "HardState",
    "Health",
    "InvalidInputError",
    "Isolation",
    "Lease",
    "Load",
    "LogEntry",
    "Maintained",
    "Manifest",
    "Mesh",
    "MeshRepository",
    "MeshStorage",
    "MeshStorageError",
    "Message",
    "MessageRepository",
    "Mirror",
    "MissingReferenceError",
    "ModelRepository",
    "Node",
    "NodeOrder",
    "NodeRepository",
    "NodeState",
    "NodeStateRepository",
    "NotFoundError",
    "OrderBy",
    "Page",
    "Progress",
    "ReplicaHealth",
    "Report",
    "Result",
    "Route",
    "RouteDirection",
    "RouteRepository",
    "RoutingEntry",
    "RoutingTableRepository",
    "RuntimeConfigRepository",
    "SchemaMismatchError",
    "Selector",
    "SerializationError",
    "SessionClass",
    "Settings",
    "Snapshot",
    "SslMode",
    "State",
    "StateEntry",
    "StateRepository",
    "Stop",
    "StorageTimeoutError",
    "StorageView",
    "Telemetry",
    "UnavailableError",
    "UnitOfWork",
    "Watchable",
]

if not TYPE_CHECKING:  # A type checker that saw a module-level `__getattr__` would accept any attribute name.
    _MODULES = ("errors", "models", "settings", "health", "telemetry", "schema")
    _OF = {
        "Backlog": "messaging.types",
        "Batch": "changefeed.types",
        "Cached": "sync.cache.repositories",
        "CachedMeshes": "sync.cache.repositories",
        "CachedNodes": "sync.cache.repositories",
        "CachedRepository": "sync.cache.repositories",
        "CachedRoutes": "sync.cache.repositories",
        "CachedRoutingTable": "sync.cache.repositories",
        "CachedRuntimeConfig": "sync.cache.repositories",
        "Change": "changefeed.types",
        "ChangeRepository": "sync.repositories",
        "Claims": "messaging.types",
        "Committed": "errors",
        "ConsensusLogRepository": "sync.repositories",
        "Criterion": "orm.criteria_cache",
        "Delivery": "messaging.types",
        "Durability": "postgres.transaction.options",
        "Duration": "util.durations",
        "ForUpdate": "orm.model_info",
        "HardState": "raft.types",
        "Isolation": "postgres.transaction.options",
        "RouteDirection": "nodes.route_directions",
        "Lease": "sync.lease",
        "Load": "sync.repositories.model",
        "Maintained": "retention_sql",
        "Manifest": "backup.manifest",
        "MeshRepository": "sync.repositories",
        "MeshStorage": "sync.storage",
        "MessageRepository": "sync.repositories",
        "Mirror": "sync.mirror",
        "ModelRepository": "sync.repositories",
        "NodeOrder": "nodes.filters",
        "Selector": "nodes.selectors",
        "NodeRepository": "sync.repositories",
        "NodeStateRepository": "sync.repositories",
        "OrderBy": "orm.keyset",
        "Page": "tables.pagination",
        "Progress": "backup.arguments",
        "Report": "backup.arguments",
        "Result": "messaging.sql.outcomes",
        "RouteRepository": "sync.repositories",
        "RoutingTableRepository": "sync.repositories",
        "RuntimeConfigRepository": "sync.repositories",
        "SessionClass": "orm.session_class",
        "Snapshot": "raft.types",
        "SslMode": "settings",
        "State": "messaging.types",
        "StateRepository": "sync.repositories",
        "Stop": "messaging.consumer_options",
        "StorageView": "sync.direct.view",
        "UnitOfWork": "sync.unit_of_work",
        "Watchable": "changefeed.types",
    }

    def __getattr__(name: str) -> object:
        """Import a public name lazily on first access, so that `mesh-storage --help` starts quickly."""
        from importlib import import_module

        if name in (*_MODULES, "asgi"):
            return import_module(f"{__name__}.{name}")
        if name in __all__:
            for module in [_OF[name]] if name in _OF else _MODULES:
                exported = vars(import_module(f"{__name__}.{module}"))
                if name in exported:
                    globals()[name] = exported[name]
                    return exported[name]
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

    def __dir__() -> list[str]:
        """List the public names, including those that have not been imported yet."""
        return sorted({*globals(), *__all__})
