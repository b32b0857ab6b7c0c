"""Test support for applications: pytest fixtures that give each test a new PostgreSQL database, and model factories.

Add `pytest_plugins = ["mesh_storage.testing"]` to the top-level `conftest.py`. The `mesh_storage` fixture is then an
open storage, and the `mesh_storage_url` fixture is the URL of its database. An application that has its own tables
overrides the `mesh_storage_prepare` fixture to create them.

The databases are copied from a template database on a temporary server in RAM. To use an existing server, set
`MESH_STORAGE_TEST_URL` to a URL whose role has CREATEDB. With `MESH_STORAGE_TEST_DISTRIBUTE=1`, each database is
distributed as a single-node Citus cluster, which requires Citus on the server and a superuser role.
"""

from __future__ import annotations

from collections.abc import Iterator
from importlib.util import find_spec

from mesh_storage.util.extras import describe_extra

if find_spec("pytest") is None or find_spec("factory") is None:
    raise ModuleNotFoundError(f"mesh_storage.testing needs {describe_extra('testing')}")

import pytest

from mesh_storage import MeshStorage
from mesh_storage.testing.factories import (
    AggregateFactory,
    ConfigEntryFactory,
    LogEntryFactory,
    MeshFactory,
    MessageFactory,
    NodeFactory,
    NodeStateFactory,
    RouteFactory,
    RoutingEntryFactory,
    StateEntryFactory,
)
from mesh_storage.testing.fresh_databases import Databases, Prepare, databases

__all__ = [
    "AggregateFactory",
    "ConfigEntryFactory",
    "Databases",
    "LogEntryFactory",
    "MeshFactory",
    "MessageFactory",
    "NodeFactory",
    "NodeStateFactory",
    "Prepare",
    "RouteFactory",
    "RoutingEntryFactory",
    "StateEntryFactory",
    "databases",
    "mesh_storage",
    "mesh_storage_databases",
    "mesh_storage_prepare",
    "mesh_storage_url",
]


@pytest.fixture(scope="session")
def mesh_storage_prepare() -> Prepare | None:
    """Override this fixture to return a function that prepares the template database, given its URL."""
    return None


class _Template:
    """Holds the function that prepares the template database.

    `mesh_storage_databases` does not depend on `mesh_storage_prepare` directly, because some test suites import only
    `mesh_storage_databases`.
    """

    prepare: Prepare | None = None


@pytest.fixture(scope="session", autouse=True)
def _mesh_storage_template(mesh_storage_prepare: Prepare | None) -> None:
    _Template.prepare = mesh_storage_prepare


@pytest.fixture(scope="session")
def mesh_storage_databases() -> Iterator[Databases]:
    """Yield the `Databases` object that creates test databases for the whole test session."""
    with databases(_Template.prepare) as factory:
        yield factory


@pytest.fixture
def mesh_storage_url(mesh_storage_databases: Databases) -> Iterator[str]:
    """Yield the URL of a new database with the library's schema deployed."""
    with mesh_storage_databases.fresh() as url:
        yield url


@pytest.fixture
def mesh_storage(mesh_storage_url: str) -> Iterator[MeshStorage]:
    """Yield a storage opened on a new database."""
    with MeshStorage.open(mesh_storage_url) as storage:
        yield storage
