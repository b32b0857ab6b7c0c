"""A database with row-level security, and the ways in which applications select a tenant."""

import os
from contextlib import contextmanager
from contextvars import ContextVar

import pytest
from sqlalchemy import Connection, make_url, text
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from tests.support.both_apis import opener
from tests.support.helpers import listening

TENANT = ContextVar("tenant", default="")


class Base(DeclarativeBase):
    pass


class Invoice(Base):
    __tablename__ = "invoices"

    id: Mapped[int] = mapped_column(primary_key=True)
    tenant: Mapped[str]


@contextmanager
def acting_as(tenant):
    token = TENANT.set(tenant)
    try:
        yield
    finally:
        TENANT.reset(token)


def set_local(connection, *_):
    connection.execute(text("SELECT set_config('app.tenant', :tenant, true)"), {"tenant": TENANT.get()})


def on_cursor(cursor, *, is_local):
    cursor.execute("SELECT set_config('app.tenant', %s, %s)", [TENANT.get(), is_local])


def set_and_commit(dbapi_connection, *_):
    on_cursor(dbapi_connection.cursor(), is_local=False)
    dbapi_connection.commit()


def set_if_changed(dbapi_connection, record, _proxy):
    if record.info.get("tenant") != TENANT.get():
        set_and_commit(dbapi_connection)
        record.info["tenant"] = TENANT.get()


def through_connection(connection, _cursor, statement, *_):
    if "set_config" not in statement:
        set_local(connection)


RECIPES = {
    "begin": ("begin", set_local),
    "begin of Connection": ("begin", set_local, Connection),
    "checkout": ("checkout", set_and_commit),
    "checkout without commit": ("checkout", lambda connection, *_: on_cursor(connection.cursor(), is_local=False)),
    "checkout with cache": ("checkout", set_if_changed),
    "engine_connect": ("engine_connect", set_local),
    "cursor": ("before_cursor_execute", lambda _, cursor, *__: on_cursor(cursor, is_local=True)),
    "nested statement": ("before_cursor_execute", through_connection),
    "before_execute": ("before_execute", lambda given, *_: on_cursor(given.connection.cursor(), is_local=True)),
    "do_execute": ("do_execute", lambda cursor, *_: on_cursor(cursor, is_local=True)),
}


@pytest.fixture
def tenant_url(mesh_storage_url, raw):
    """Yield the URL of a role that sees only the invoices, state and deliveries of the tenant in `app.tenant`."""
    role = f"tenant_service_{os.getpid()}"
    raw.execute(f"""
        CREATE TABLE invoices (id int PRIMARY KEY, tenant text NOT NULL);
        INSERT INTO invoices VALUES (1, 'red'), (2, 'blue');
        CREATE ROLE {role} LOGIN PASSWORD 'hush';
        GRANT ALL ON ALL TABLES IN SCHEMA public TO {role};
        GRANT ALL ON ALL SEQUENCES IN SCHEMA public TO {role};
    """)
    for table, column in (("invoices", "tenant"), ("mesh_state", "key"), ("mesh_deliveries", "message_id")):
        raw.execute(f"""
            ALTER TABLE {table} ENABLE ROW LEVEL SECURITY;
            CREATE POLICY own ON {table} USING (split_part({column}, '/', 1) = current_setting('app.tenant', true))
        """)
    yield make_url(mesh_storage_url).set(username=role, password="hush").render_as_string(hide_password=False)  # noqa: S106
    raw.execute(f"DROP OWNED BY {role}; DROP ROLE {role}")


@pytest.fixture(params=["sync", "asyncio"])
def open_storage(request):
    with opener(request.param) as opens:
        yield opens


@pytest.fixture
def recipe():
    return "begin"


@pytest.fixture
def storage(open_storage, tenant_url, recipe):
    """Yield a storage whose listener was registered after its first call."""
    with open_storage(tenant_url, pool_size=2) as opened:
        opened.state.find("first")
        with listening(*RECIPES[recipe]):
            yield opened
