"""Storages of either API, and a look at the server that goes by none of them."""

from __future__ import annotations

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
    """Yield what opens a storage of either API, behind the names of the sync one."""
    with opener(request.param) as given:
        yield given


@pytest.fixture
def admin(mesh_storage_url: str) -> Iterator[Admin]:
    with psycopg.connect(mesh_storage_url, autocommit=True) as connection:
        yield connection


def sessions(admin: Admin) -> set[int]:
    """Return the backends of the others that are connected to the database."""
    rows = admin.execute(
        "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"
        " AND backend_type = 'client backend'"
    )
    return {pid for (pid,) in rows}


def backend(uow: UnitOfWork) -> int:
    return int(uow.session.execute(text("SELECT pg_backend_pid()")).scalar_one())


def setting(uow: UnitOfWork, name: str) -> str:
    """Return a setting of PostgreSQL as a unit of work has it."""
    return str(uow.session.execute(text("SELECT current_setting(:name)"), {"name": name}).scalar_one())
