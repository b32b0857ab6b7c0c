"""Support for a service's own tests: pytest fixtures for a fresh, real database per test, and factories of aggregates.

Put `pytest_plugins = ["mesh_storage.testing"]` into the top-level `conftest.py`. Then `mesh_storage` is an open storage
and `mesh_storage_url` the URL of its database. A service with tables of its own overrides `mesh_storage_prepare`. The
databases are created from a template database on a temporary server in RAM, or on the server of `MESH_STORAGE_TEST_URL`
(as a role with CREATEDB). With `MESH_STORAGE_TEST_DISTRIBUTE=1`, each is distributed on this server alone, which must
have Citus (as a superuser).
"""

from __future__ import annotations

from collections.abc import Iterator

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
    """Return what is called with the URL of the template of all databases; a service's tests override it."""
    return None


class _Template:
    """How the template of all databases is prepared.

    It is no parameter of the next fixture, which some test suites import without the one above.
    """

    prepare: Prepare | None = None


@pytest.fixture(scope="session", autouse=True)
def _mesh_storage_template(mesh_storage_prepare: Prepare | None) -> None:
    _Template.prepare = mesh_storage_prepare


@pytest.fixture(scope="session")
def mesh_storage_databases() -> Iterator[Databases]:
    """Yield the factory of databases, for the whole test session."""
    with databases(_Template.prepare) as factory:
        yield factory


@pytest.fixture
def mesh_storage_url(mesh_storage_databases: Databases) -> Iterator[str]:
    """Yield the URL of a new database that has the schema."""
    with mesh_storage_databases.fresh() as url:
        yield url


@pytest.fixture
def mesh_storage(mesh_storage_url: str) -> Iterator[MeshStorage]:
    """Yield a storage opened on a new database."""
    with MeshStorage.open(mesh_storage_url) as storage:
        yield storage
