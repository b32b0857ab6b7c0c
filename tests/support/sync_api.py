"""Fixtures that use the sync API as the service role, which has only the privileges it needs."""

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
    """Yield a storage that is shared by the tests of a module. The tests must not affect each other."""
    with mesh_storage_databases.fresh() as url, MeshStorage.open(url) as opened:
        yield opened


@pytest.fixture(scope="module")
def unchanged(unchanged_url: str, service: roles.Service) -> Iterator[MeshStorage]:
    """Yield a storage that is shared by the tests of a module that commit nothing."""
    with MeshStorage.open(service.url(unchanged_url)) as opened:
        yield opened


@pytest.fixture
def uow(unchanged: MeshStorage) -> Iterator[UnitOfWork]:
    """Yield a unit of work that is never committed. It uses a different database than `storage`."""
    with unchanged.unit_of_work() as unit:
        yield unit
