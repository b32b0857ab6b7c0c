"""Fixtures for an empty database, a database of the legacy Go service, and the documented roles."""

from collections.abc import Iterator

import psycopg
import pytest
from sqlalchemy import Column, ForeignKey, Table, Text

from mesh_storage import schema
from mesh_storage.models import Base
from mesh_storage.testing import Databases
from tests.schema import legacy
from tests.schema.documented_roles import BEFORE, MIGRATOR, ROLES, As, adapted
from tests.support.schema_helpers import Connection, as_user


@pytest.fixture
def url(mesh_storage_databases: Databases) -> Iterator[str]:
    """Yield the URL of an empty database."""
    with mesh_storage_databases.fresh(with_schema=False) as made:
        yield made


@pytest.fixture
def legacy_url(url: str) -> str:
    """Return the URL of a legacy Go service database that contains edge-case rows."""
    with psycopg.connect(url) as connection:
        legacy.create(connection)
        legacy.fill(connection)
    return url


@pytest.fixture
def alerts() -> Iterator[Table]:
    """Yield an application table that is declared on the library's `Base`."""
    model = Table("alerts", Base.metadata, Column("node_id", Text, ForeignKey("nodes.node_id"), primary_key=True))
    yield model
    Base.metadata.remove(model)


@pytest.fixture
def admin(url: str) -> Iterator[Connection]:
    """Create the roles, and yield a superuser connection."""
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute(adapted(BEFORE, connection.info.dbname).encode())
        for role in ROLES:
            connection.execute(f"ALTER ROLE {role} PASSWORD 'hush'".encode())
        yield connection
        for role in ROLES:
            connection.execute(f"DROP OWNED BY {role} CASCADE; DROP ROLE {role}".encode())


@pytest.fixture
def log_in(url: str, admin: Connection) -> As:
    """Create the tables as the migrator, and return a function that maps a role to its URL."""
    del admin
    made = {role: as_user(url, role) for role in ROLES}
    schema.upgrade(made[MIGRATOR])
    return made.__getitem__
