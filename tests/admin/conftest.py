"""A database with the tables of an admin API, opened through the sync and async APIs."""

import psycopg
import pytest

from tests.admin.models import Admin
from tests.mapping.conftest import observed_sessions
from tests.support.app_migrations import migrate
from tests.support.both_apis import opener


@pytest.fixture(scope="package")
def url(mesh_storage_databases):
    with mesh_storage_databases.fresh() as made:
        migrate(made, lambda op: Admin.metadata.create_all(op.get_bind()))
        yield made


@pytest.fixture
def raw(url):
    """Yield a plain connection to the database, whose tables are empty."""
    with psycopg.connect(url, autocommit=True) as connection:
        own = [table.name for table in reversed(Admin.metadata.sorted_tables)]
        for table in (*own, "nodes", "mesh_messages", "mesh_node_state", "mesh_state"):
            connection.execute(f"DELETE FROM {table}".encode())
        yield connection


@pytest.fixture(scope="module", params=["sync", "asyncio", "sync by Session"])
def opened(request, url):
    api, _, by_session = request.param.partition(" by ")
    with opener(api) as opens, opens(url, session_class=observed_sessions() if by_session else None) as storage:
        yield storage


@pytest.fixture
def storage(opened, raw):  # noqa: ARG001 - it empties the tables
    return opened


@pytest.fixture(params=["direct", "unit of work"])
def repositories(request, storage):
    """Yield a storage, or a unit of work that is never committed."""
    if request.param == "direct":
        yield storage
    else:
        with storage.unit_of_work() as uow:
            yield uow
            uow.rollback()
