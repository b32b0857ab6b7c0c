"""A lifespan, a unit of work for each request and error responses for FastAPI. See docs/fastapi.md."""

from importlib.util import find_spec

from mesh_storage._util.extras import describe_extra

if find_spec("fastapi") is None:
    raise ModuleNotFoundError(f"mesh_storage.fastapi needs {describe_extra('fastapi')}")

from mesh_storage.fastapi._dependency import unit_of_work
from mesh_storage.fastapi._lifespan import lifespan
from mesh_storage.fastapi._responses import handle_errors
from mesh_storage.fastapi._storages import get_storage

__all__ = ["get_storage", "handle_errors", "lifespan", "unit_of_work"]
