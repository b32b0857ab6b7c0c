"""The sync and async APIs offer the same classes, and the sync API does not need the async dependencies."""

import inspect
import re
from typing import Any

import pytest

from mesh_storage import aio
from mesh_storage.sync import repositories
from mesh_storage.sync._features.cache import repositories as cached
from tests.support.processes import python

ORIGINALS = {
    "CachedRepository": "StateRepository",
    "CachedMeshes": "MeshRepository",
    "CachedNodes": "NodeRepository",
    "CachedRoutes": "RouteRepository",
    "CachedRuntimeConfig": "RuntimeConfigRepository",
    "CachedRoutingTable": "RoutingTableRepository",
}


def methods(class_: type) -> dict[str, list[tuple[str, Any, Any]]]:
    return {
        name: [(each.name, each.kind, each.default) for each in inspect.signature(member).parameters.values()]
        for name, member in vars(class_).items()
        if inspect.isfunction(member) and not name.startswith("_")
    }


def test_aio_package_exports_async_version_of_every_sync_class() -> None:
    expected = {
        f"Async{name}"
        for name in [*repositories.__all__, "Cached", "Lease", "MeshStorage", "Mirror", "StorageView", "UnitOfWork"]
    }
    assert set(aio.__all__) == expected | {
        f"Async{name}" for name in [*ORIGINALS, "CachedRepository", "DeliveryIterator", "Opening"]
    }


@pytest.mark.parametrize("name", ORIGINALS)
def test_cached_repository_methods_match_signatures_of_original_repository(name: str) -> None:
    original = getattr(repositories, ORIGINALS[name])
    found = methods(getattr(cached, name))
    assert found
    for method, parameters in found.items():
        expected = dict(inspect.signature(getattr(original, method)).parameters)
        expected.pop("load", None)  # The cache does not load relationships.
        assert parameters == [(each.name, each.kind, each.default) for each in expected.values()], method


# Imports


@pytest.mark.heavy
def test_sync_api_imports_neither_aio_package_nor_greenlet() -> None:
    imported = python(
        "import sys, mesh_storage.schema\n"
        "from mesh_storage import MeshStorage\n"
        "assert 'mesh_storage.sync.storage' in sys.modules\n"
        "unwanted = ('mesh_storage.aio', 'greenlet', 'sqlalchemy.ext.asyncio')\n"
        "print([name for name in sys.modules if name.startswith(unwanted)])"
    )
    assert imported == "[]"


@pytest.mark.heavy
def test_importing_aio_without_greenlet_suggests_async_extra() -> None:
    code = """
import sys
sys.modules["greenlet"] = None
from mesh_storage import MeshStorage
try:
    import mesh_storage.aio
except ImportError as error:
    print(repr(error))
"""
    assert re.fullmatch(r"ImportError\(.*mesh-storage\[async].*", python(code))
