"""Accept a storage of either API, without importing the async one, which needs an extra."""

from typing import Any

from fastapi.requests import HTTPConnection

from mesh_storage.errors import ConfigurationError, InvalidInputError
from mesh_storage.sync.storage import MeshStorage
lazy from mesh_storage.aio import AsyncMeshStorage

type Storage = MeshStorage | AsyncMeshStorage


def get_pool(storage: Storage) -> Any:
    """Return a storage's pool, and reject anything else, such as a view or an `open()` that was not awaited."""
    if (pool := getattr(storage, "_pool", None)) is None:
        raise InvalidInputError(
            f"storage must be a MeshStorage or an AsyncMeshStorage, not {type(storage).__name__}; pass the result of "
            "open(lazy=True)",
            field="storage",
        )
    return pool


async def get_storage(connection: HTTPConnection) -> Any:
    """Return the storage of the application's `lifespan`. Use it as `Annotated[MeshStorage, Depends(get_storage)]`.

    Raises:
        ConfigurationError: That lifespan has not run.
    """
    storage = getattr(connection.app.state, "mesh_storage", None)
    if storage is None:
        raise ConfigurationError(
            "this application has no storage, because its lifespan has not run; pass lifespan=lifespan(storage) to "
            "FastAPI, and use a TestClient in a with block. For a mounted application, set app.state.mesh_storage"
        )
    return storage
