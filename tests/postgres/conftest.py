"""Fixtures for sync and async storages, and for a direct admin connection to the server."""

from collections.abc import Iterator
from typing import Any

import psycopg
import pytest
from sqlalchemy import text

from mesh_storage import UnitOfWork
from tests.support.both_apis import Open, opener

Admin = psycopg.Connection[tuple[Any, ...]]


@pytest.fixture(params=["sync", "asyncio"])
def opens(request: pytest.FixtureRequest) -> Iterator[Open]:
    """Yield a function that opens a sync or async storage behind the sync interface."""
    with opener(request.param) as given:
        yield given


@pytest.fixture
def admin(mesh_storage_url: str) -> Iterator[Admin]:
    with psycopg.connect(mesh_storage_url, autocommit=True) as connection:
        yield connection


def sessions(admin: Admin) -> set[int]:
    """Return the backend PIDs of the other client sessions in the database."""
    rows = admin.execute(
        "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"
        " AND backend_type = 'client backend'"
    )
    return {pid for (pid,) in rows}


def backend(uow: UnitOfWork) -> int:
    return int(uow.session.execute(text("SELECT pg_backend_pid()")).scalar_one())


def setting(uow: UnitOfWork, name: str) -> str:
    """Return the value of a PostgreSQL setting inside a unit of work."""
    return str(uow.session.execute(text("SELECT current_setting(:name)"), {"name": name}).scalar_one())
