"""Helpers that isolate a test's database, either with the library's operations or with policies of its own."""

import os
from contextlib import closing, contextmanager

import psycopg
from alembic.migration import MigrationContext
from alembic.operations import Operations

from mesh_storage import Mesh, Message, Route, schema
from tests.schema.alembic_environment import engine_of
from tests.support.helpers import listening, node
from tests.support.schema_helpers import acting_as as url_of_role
from tests.support.schema_helpers import execute, new_role, rows
from tests.tenants.conftest import acting_as, set_local

TABLES = (
    "mesh",
    "nodes",
    "routes",
    "mesh_node_state",
    "mesh_state",
    "mesh_routing_table",
    "mesh_messages",
    "mesh_deliveries",
    "mesh_delivery_lanes",
    "mesh_outcomes",
)
CURRENT = "nullif(current_setting('app.tenant', true), '')"


@contextmanager
def revision(url):
    """Yield Alembic's `op` in a transaction."""
    with engine_of(url).begin() as connection:
        yield Operations(MigrationContext.configure(connection))


def isolate(url, *tables, owner=None):
    with revision(url) as op:
        schema.isolate_tenants(op, owner)
        for table in tables:
            schema.isolate_table(op, table, owner)


def add_own_policies(url, *tables, column="tenant", kind="text"):
    """Isolate the tables as an application did before the library had operations for it."""
    for table in (*TABLES, *tables):
        execute(
            url,
            f"""
            ALTER TABLE {table} ADD {column} {kind} NOT NULL DEFAULT {CURRENT}::{kind}, ENABLE ROW LEVEL SECURITY;
            CREATE POLICY own ON {table} USING ({column} = {CURRENT}::{kind})
            """,
        )


@contextmanager
def service_of(url):
    """Yield the URL of a role that may read and write all present and future tables of the public schema."""
    rights = (
        "GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO",
        "ALTER DEFAULT PRIVILEGES GRANT SELECT, INSERT, UPDATE, DELETE ON TABLES TO",
        "ALTER DEFAULT PRIVILEGES GRANT USAGE ON SEQUENCES TO",
        "ALTER DEFAULT PRIVILEGES GRANT USAGE ON SCHEMAS TO",
    )
    with new_role(url, *rights, name=f"isolated_service_{os.getpid()}") as role:
        yield url_of_role(url, role)


@contextmanager
def with_listener(open_storage, url, **settings):
    with open_storage(url, **settings) as storage, listening("begin", set_local):
        yield storage


@contextmanager
def transaction_of(url, tenant):
    with closing(psycopg.connect(url)) as connection:  # Its own block would leave it open after a failed commit.
        connection.execute("SELECT set_config('app.tenant', %s, true)", [tenant])
        yield connection
        connection.commit()


def run_as(url, tenant, statement):
    """Commit a statement as a tenant, and return its rows."""
    with transaction_of(url, tenant) as connection:
        cursor = connection.execute(statement)
        return cursor.fetchall() if cursor.description else None


def populate(storage, tenant):
    """Give a tenant rows in all isolated tables of the library, and return its node `gw`."""
    with acting_as(tenant):
        mesh = storage.meshes.add(Mesh(name=tenant))
        gateway, peer = storage.nodes.add_many([node("gw", mesh_id=mesh.id), node("peer", mesh_id=mesh.id)])
        storage.routes.add(Route(source_node_id=gateway.id, target_node_id=peer.id))
        storage.node_states.put(gateway.id, {})
        storage.routing_table.put(gateway.id, peer.id)
        storage.state.put(f"{tenant}/key", b"")
        for number in range(3):
            message = Message(id=f"{tenant}/{number}", from_node="api", to_node=gateway.id, content=b"")
            storage.messages.send(message, key="upgrade")
        storage.messages.ack(storage.messages.claim(gateway.id), result=b"done")
    return gateway


def dump(url, tenant, *tables):
    """Return all rows of a tenant by table."""
    query = "SELECT t::text FROM {} AS t WHERE tenant::text = '{}' ORDER BY 1"
    return {table: rows(url, query.format(table, tenant)) for table in (*TABLES, *tables)}
