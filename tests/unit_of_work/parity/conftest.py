"""A database with the sample rows, opened through both APIs and through a plain Session."""

from contextlib import contextmanager

import psycopg
import pytest
from sqlalchemy.orm import Session

from tests.schema.alembic_environment import engine_of
from tests.support.app_migrations import migrate
from tests.support.both_apis import opener
from tests.unit_of_work.parity.models import SAMPLE, Base, create_tables

CLEAR = "; ".join(f"DELETE FROM {table.name}" for table in reversed(Base.metadata.sorted_tables))


@pytest.fixture(scope="module")
def url(mesh_storage_databases):
    with mesh_storage_databases.fresh() as made:
        migrate(made, create_tables)
        yield made


@pytest.fixture
def raw(url):
    """Yield the connection of another writer, after restoring the sample rows."""
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute(f"{CLEAR}; DELETE FROM nodes; {SAMPLE}")
        yield connection


@pytest.fixture
def read(raw):
    """Return a function that returns the first column of a query."""
    return lambda query: [row[0] for row in raw.execute(query)]


@pytest.fixture(scope="module")
def storages(url):
    with opener("asyncio") as open_async, opener("sync") as open_sync, open_async(url) as aio, open_sync(url) as sync:
        yield {"sync": sync, "asyncio": aio}


@pytest.fixture(params=["sync", "asyncio"])
def storage(request, storages, raw):  # noqa: ARG001 - it restores the rows
    return storages[request.param]


def run_in(uow, work):
    """Call a function with the sync Session of a unit of work of either API."""
    return uow.session.run_sync(work) if hasattr(uow.session, "run_sync") else work(uow.session)


@pytest.fixture(params=["sync", "asyncio", "plain"])
def in_session(request, storages, url, raw):  # noqa: ARG001 - as above
    """Return a decorator that calls a function with `uow.session` or with a default Session, and then commits."""

    def run(work):
        if request.param == "plain":
            with Session(engine_of(url)) as session:
                work(session)
                session.commit()
        else:
            with storages[request.param].begin() as uow:
                run_in(uow, work)

    return run


@pytest.fixture(params=["direct", "unit of work"])
def calling(request, storage):
    """Return a context manager for the repository of a model, which commits unless its block raises."""

    @contextmanager
    def open_repository(model):
        if request.param == "direct":
            yield storage.repository(model)
        else:
            with storage.begin() as uow:
                yield uow.repository(model)

    return open_repository
