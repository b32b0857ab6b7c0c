"""Fixtures for a database with application tables, opened through the sync and async APIs."""

from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import psycopg
import pytest
from sqlalchemy import event
from sqlalchemy.orm import sessionmaker

from mesh_storage import MeshStorage, UnitOfWork, schema
from mesh_storage.testing import Databases
from tests.mapping.models import Own
from tests.support.app_migrations import migrate
from tests.support.both_apis import opener
from tests.support.pgbouncer import pgbouncer

VARIANTS = [pytest.param(side, marks=pytest.mark.variant) for side in ("PgBouncer", "asyncio by Session")]


def observed_sessions() -> sessionmaker[Any]:
    """Return a session maker with a no-op listener, which disables the repositories' fast path."""
    maker = sessionmaker()
    event.listen(maker, "do_orm_execute", lambda _: None)
    return maker


@pytest.fixture(scope="module")
def url(mesh_storage_databases: Databases) -> Iterator[str]:
    with mesh_storage_databases.fresh() as made:
        migrate(made, lambda op: Own.metadata.create_all(op.get_bind()), lambda op: schema.watch_table(op, "people"))
        yield made


@pytest.fixture(scope="module", params=["sync", "asyncio", "sync by Session", *VARIANTS])
def opened(request: pytest.FixtureRequest, url: str) -> Iterator[MeshStorage]:
    """Yield a storage; for the "by Session" parameters, a listener forces repository calls through a Session."""
    api, _, by_session = request.param.partition(" by ")
    is_pooled = api == "PgBouncer"
    with ExitStack() as stack:
        address = stack.enter_context(pgbouncer(url, sessions=20)) if is_pooled else url
        opens = stack.enter_context(opener("sync" if is_pooled else api))
        yield stack.enter_context(
            opens(address, transaction_pooling=is_pooled, session_class=observed_sessions() if by_session else None)
        )


@pytest.fixture
def raw(url: str) -> Iterator[psycopg.Connection[Any]]:
    with psycopg.connect(url, autocommit=True) as connection:
        yield connection


@pytest.fixture
def storage(opened: MeshStorage, raw: psycopg.Connection[Any]) -> MeshStorage:
    """Return a storage whose tables are empty."""
    for table in ("people", "teams", '"Runs of commands"', "nodes", "mesh", "mesh_messages", "mesh_node_state"):
        raw.execute(f"DELETE FROM {table}".encode())
    return opened


@pytest.fixture
def uow(storage: MeshStorage) -> Iterator[UnitOfWork]:
    with storage.unit_of_work() as unit:
        yield unit
