"""The public API of mesh_storage, the data layer of a distributed mesh service."""

from typing import TYPE_CHECKING

from mesh_storage import pickle_compat
from mesh_storage.version import __version__ as __version__

if TYPE_CHECKING:
    from mesh_storage.changefeed.types import Batch, Change
    from mesh_storage.errors import (
        AlreadyExistsError,
        ClosedError,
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
    from mesh_storage.messaging.sql.outcomes import Result
    from mesh_storage.messaging.types import Backlog, Delivery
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
    from mesh_storage.raft.types import HardState, Snapshot
    from mesh_storage.settings import Settings
    from mesh_storage.sync.cache.repositories import Cached
    from mesh_storage.sync.direct.view import StorageView
    from mesh_storage.sync.lease import Lease
    from mesh_storage.sync.mirror import Mirror
    from mesh_storage.sync.storage import MeshStorage
    from mesh_storage.sync.unit_of_work import UnitOfWork
    from mesh_storage.tables.pagination import Page
    from mesh_storage.telemetry import Telemetry

pickle_compat.register_former_modules()

__all__ = [
    "JSON",
    "AlreadyExistsError",
    "Backlog",
    "Batch",
    "Cached",
    "Change",
    "ClosedError",
    "CompactedError",
    "ConfigEntry",
    "ConfigurationError",
    "ConflictError",
    "Delivery",
    "HardState",
    "Health",
    "InvalidInputError",
    "Lease",
    "LogEntry",
    "Mesh",
    "MeshStorage",
    "MeshStorageError",
    "Message",
    "Mirror",
    "MissingReferenceError",
    "Node",
    "NodeState",
    "NotFoundError",
    "Page",
    "ReplicaHealth",
    "Result",
    "Route",
    "RoutingEntry",
    "SchemaMismatchError",
    "SerializationError",
    "Settings",
    "Snapshot",
    "StateEntry",
    "StorageTimeoutError",
    "StorageView",
    "Telemetry",
    "UnavailableError",
    "UnitOfWork",
]

if not TYPE_CHECKING:  # A type checker that saw a module-level `__getattr__` would accept any attribute name.
    _MODULES = ("errors", "models", "settings", "health", "telemetry", "schema")
    _OF = {
        "Backlog": "messaging.types",
        "Batch": "changefeed.types",
        "Cached": "sync.cache.repositories",
        "Change": "changefeed.types",
        "Delivery": "messaging.types",
        "HardState": "raft.types",
        "Lease": "sync.lease",
        "MeshStorage": "sync.storage",
        "Mirror": "sync.mirror",
        "Page": "tables.pagination",
        "Result": "messaging.sql.outcomes",
        "Snapshot": "raft.types",
        "StorageView": "sync.direct.view",
        "UnitOfWork": "sync.unit_of_work",
    }

    def __getattr__(name: str) -> object:
        """Import a public name lazily on first access, so that `mesh-storage --help` starts quickly."""
        from importlib import import_module

        if name in _MODULES:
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
