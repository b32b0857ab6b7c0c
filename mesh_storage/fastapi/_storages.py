"""Find an application's storage. It may be of either API, but the async one needs an extra and is not imported."""

import inspect
from collections.abc import Callable
from typing import Any
from weakref import WeakSet

from fastapi.requests import HTTPConnection

from mesh_storage.errors import ConfigurationError, InvalidInputError
from mesh_storage.fastapi._sync_blocks import finish_in_thread
from mesh_storage.sync.storage import MeshStorage
lazy from mesh_storage.aio import AsyncMeshStorage

type Storage = MeshStorage | AsyncMeshStorage

LIFESPAN_STORAGES: WeakSet[Storage] = WeakSet()
"""The storages that were passed to `lifespan`."""
_NO_LIFESPAN = (
    "this application has no storage, because its lifespan has not run; pass lifespan=lifespan(storage) to FastAPI, "
    "and use a TestClient in a with block. For a mounted application, set app.state.mesh_storage"
)


def get_pool(storage: Storage) -> Any:
    """Return a storage's pool, and reject anything else, such as a view or an `open()` that was not awaited."""
    if (pool := getattr(storage, "_pool", None)) is None:
        raise InvalidInputError(
            f"storage must be a MeshStorage or an AsyncMeshStorage, not {type(storage).__name__}; pass the result of "
            "open(lazy=True)",
            field="storage",
        )
    return pool


async def call_storage(storage: Storage, method: Callable[..., object], *args: object) -> None:
    """Call a method of either API without blocking the event loop."""
    if isinstance(storage, MeshStorage):
        await finish_in_thread(method, *args)
    elif inspect.isawaitable(result := method(*args)):
        await result


async def get_storage(connection: HTTPConnection) -> Any:
    """Return the storage of the application's `lifespan`. Use it as `Annotated[MeshStorage, Depends(get_storage)]`.

    Raises:
        ConfigurationError: That lifespan has not run.
    """
    storage = await find_storage(connection)
    if isinstance(storage, _NoStorage):
        raise ConfigurationError(_NO_LIFESPAN)
    return storage


def choose_storage(connection: HTTPConnection, given: Storage | None, found: Any) -> Any:
    """Return the storage of `unit_of_work(given)`. `found` is the result of `get_storage` or of its override.

    Raises:
        ConfigurationError: The override is no storage, or it is unclear whether it replaces `given`.
    """
    if given is not None and (
        isinstance(found, _NoStorage) or found is given or not _is_of_lifespan(connection, given)
    ):
        return given
    if not hasattr(found, "_pool"):
        raise ConfigurationError(
            f"the override of get_storage must return a MeshStorage or an AsyncMeshStorage, not {type(found).__name__}"
        )
    return found


def _is_of_lifespan(connection: HTTPConnection, storage: Storage) -> bool:
    """Return whether `get_storage` stands for this storage, and not for that of another database."""
    if (started := getattr(connection.app.state, "mesh_storage", None)) is not None:
        return started is storage
    # A test that overrides the storage often skips the lifespan. One that wraps ours has then not even created it.
    if not LIFESPAN_STORAGES:
        raise ConfigurationError(
            "get_storage is overridden, but your lifespan has not run, so it is unknown whether the override replaces "
            "the storage of unit_of_work(storage); use unit_of_work() instead, or override that dependency too"
        )
    return storage in LIFESPAN_STORAGES


class _NoStorage:
    """Raises the error of `get_storage` when it is used. FastAPI may pass it on as the cached result of that."""

    def __getattr__(self, name: str) -> Any:
        raise ConfigurationError(_NO_LIFESPAN)


class _FindStorage:
    """Like `get_storage`, but does not raise. The two are equal, so they share an override and its cached result."""

    async def __call__(self, connection: HTTPConnection) -> Any:
        return getattr(connection.app.state, "mesh_storage", None) or _NoStorage()

    def __eq__(self, other: object) -> bool:
        return other is self or other is get_storage

    def __hash__(self) -> int:
        return hash(get_storage)


find_storage = _FindStorage()
