"""Both sides offer the same, and neither needs what only the other one does."""

from __future__ import annotations

import inspect
import os
import subprocess
import sys
from typing import Any

import pytest

from mesh_storage import aio
from mesh_storage.sync import repositories
from mesh_storage.sync.cache import cached

pytestmark = pytest.mark.slow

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


def test_the_asyncio_side_exports_a_twin_of_each_class() -> None:
    expected = {
        f"Async{name}" for name in [*repositories.__all__, "Cached", "Lease", "MeshStorage", "Mirror", "UnitOfWork"]
    }
    assert set(aio.__all__) == expected


@pytest.mark.parametrize("name", ORIGINALS)
def test_what_is_cached_has_the_signatures_of_its_repository(name: str) -> None:
    original = getattr(repositories, ORIGINALS[name])
    found = methods(getattr(cached, name))
    assert found
    for method, parameters in found.items():
        expected = dict(inspect.signature(getattr(original, method)).parameters)
        expected.pop("load", None)  # a cache has no relationships
        assert parameters == [(each.name, each.kind, each.default) for each in expected.values()], method


# Imports


def python(code: str) -> subprocess.CompletedProcess[str]:
    # What measures coverage would import greenlet itself.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("COV")}
    return subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False, env=environment)


def test_the_sync_side_imports_neither_the_async_side_nor_greenlet() -> None:
    ran = python(
        "import sys, mesh_storage, mesh_storage.schema\n"
        "unwanted = ('mesh_storage.aio', 'greenlet', 'sqlalchemy.ext.asyncio')\n"
        "print([name for name in sys.modules if name.startswith(unwanted)])"
    )
    assert (ran.returncode, ran.stdout.strip()) == (0, "[]"), ran.stderr


def test_without_greenlet_the_sync_side_works_and_the_async_side_names_the_extra() -> None:
    ran = python(
        "import sys\n"
        "sys.modules['greenlet'] = None\n"
        "import mesh_storage\n"
        "print(mesh_storage.MeshStorage.__name__)\n"
        "import mesh_storage.aio"
    )
    assert ran.stdout.strip() == "MeshStorage"
    assert ran.returncode == 1
    assert ran.stderr.strip().splitlines()[-1].startswith("ImportError: ")
    assert "mesh-storage[async]" in ran.stderr.strip().splitlines()[-1]
