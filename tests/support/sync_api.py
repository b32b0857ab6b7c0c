"""The repositories are used by the role of a service, which may do no more than it needs."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from mesh_storage import MeshStorage, UnitOfWork
from mesh_storage.testing import Databases
from tests.support import roles


@pytest.fixture
def mesh_storage(mesh_storage_url: str, service: roles.Service) -> Iterator[MeshStorage]:
    """Yield a storage opened on a new database."""
    with MeshStorage.open(service.url(mesh_storage_url)) as opened:
        yield opened


@pytest.fixture(scope="module")
def shared(mesh_storage_databases: Databases) -> Iterator[MeshStorage]:
    """Yield a storage for all tests of a module, which leave nothing behind that others notice."""
    with mesh_storage_databases.fresh() as url, MeshStorage.open(url) as opened:
        yield opened


@pytest.fixture(scope="module")
def unchanged(unchanged_url: str, service: roles.Service) -> Iterator[MeshStorage]:
    """Yield a storage for all tests of a module that commit nothing."""
    with MeshStorage.open(service.url(unchanged_url)) as opened:
        yield opened


@pytest.fixture
def uow(unchanged: MeshStorage) -> Iterator[UnitOfWork]:
    """Yield an open unit of work that nobody commits, on another database than that of `storage`."""
    with unchanged.unit_of_work() as unit:
        yield unit
