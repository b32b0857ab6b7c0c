"""A database whose tables are isolated, and a storage that takes its tenant from `TENANT`."""

from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial

import pytest
from alembic.migration import MigrationContext
from alembic.operations import Operations
from sqlalchemy import NullPool, create_engine, make_url
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from mesh_storage import models, schema
from tests.support import roles
from tests.support.both_apis import opener

TENANT = ContextVar("tenant")
RECIPE = "nullif(current_setting('app.tenant', true), '')"
RECIPE_TABLES = (
    *("mesh", "nodes", "routes", "mesh_node_state", "mesh_state", "mesh_routing_table", "sites"),
    *("mesh_messages", "mesh_deliveries", "mesh_delivery_lanes", "mesh_outcomes"),
)


class Base(DeclarativeBase):
    pass


class Site(Base):
    __tablename__ = "sites"

    name: Mapped[str] = mapped_column(primary_key=True)
    floors: Mapped[int] = mapped_column(default=1)
    tenant: Mapped[str] = models.tenant_column()


class Token(Base):
    """A table that all tenants share."""

    __tablename__ = "tokens"

    digest: Mapped[str] = mapped_column(primary_key=True)
    owner: Mapped[str]


@contextmanager
def migrating(url):
    """Yield Alembic's `op` for one revision."""
    engine = create_engine(make_url(url).set(drivername="postgresql+psycopg"), poolclass=NullPool)
    with engine.begin() as connection:
        yield Operations(MigrationContext.configure(connection))


def create_tables(op):
    Base.metadata.create_all(op.get_bind())
    op.execute(f"GRANT ALL ON sites, tokens TO {roles.NAME}")


def isolate(op):
    schema.isolate_tenants(op)
    schema.isolate_table(op, "sites")


def follow_recipe(op):
    """Add the columns and policies that applications wrote themselves for 0.12."""
    for table in RECIPE_TABLES:
        op.execute(f"ALTER TABLE {table} ADD IF NOT EXISTS tenant text NOT NULL DEFAULT {RECIPE}")
        op.execute(f"ALTER TABLE {table} ENABLE ROW LEVEL SECURITY")
        op.execute(f"CREATE POLICY own ON {table} USING (tenant = {RECIPE})")


def as_tenant(name, call, *args, **kwargs):
    with TENANT.set(name):
        return call(*args, **kwargs)


def calling(name, call, *args, **kwargs):
    """Return a function that makes a call as a tenant."""
    return partial(as_tenant, name, call, *args, **kwargs)


@pytest.fixture
def isolation():
    return isolate


with_both_policies = pytest.mark.parametrize("isolation", [isolate, follow_recipe])


@pytest.fixture
def service_url(mesh_storage_url, service, isolation):
    with migrating(mesh_storage_url) as op:
        create_tables(op)
        isolation(op)
    return service.url(mesh_storage_url)


@pytest.fixture(params=["sync", "asyncio"])
def open_storage(request):
    with opener(request.param) as opens:
        yield partial(opens, tenant=TENANT)


only_sync = pytest.mark.parametrize("open_storage", ["sync"], indirect=True)


@pytest.fixture
def storage(open_storage, service_url):
    with open_storage(service_url, pool_size=2) as opened:
        yield opened
