"""Accept a storage of either API, without importing the async one, which needs an extra."""

from typing import Any

from mesh_storage.errors import InvalidInputError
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
