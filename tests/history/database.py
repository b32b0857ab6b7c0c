"""Build a database with a history, and connect to it as the service role."""

from contextlib import ExitStack, contextmanager
from typing import NamedTuple

import psycopg

from tests.history import histories, skewed
from tests.history.background import fill, list_tables
from tests.history.case import Rows
from tests.history.meter import Meter
from tests.support.helpers import listening, opened
from tests.support.pgbouncer import pgbouncer

_TIMEOUT_S = 2
UNTIL_GENERIC = 7
"""The server considers a generic plan from the sixth execution."""
_TENANT = "nullif(current_setting('app.tenant', true), '')"
_TENANT_TABLES = (
    *("mesh", "nodes", "routes", "mesh_node_state", "mesh_state"),
    *("mesh_messages", "mesh_deliveries", "mesh_delivery_lanes", "mesh_outcomes"),
)


class Database(NamedTuple):
    meter: Meter
    rows: Rows
    row_counts: dict[str, int]


@contextmanager
def open_database(databases, service, *, history, variant, size, cases):
    with ExitStack() as stack:
        owner_url = stack.enter_context(databases.fresh())
        url = service.url(owner_url)
        admin = stack.enter_context(psycopg.connect(owner_url, autocommit=True))
        # Foreign key checks would make filling the tables quadratic under some histories.
        admin.execute("SET session_replication_role = replica; SET jit = off")
        tables = list_tables(admin)
        for table in tables:
            admin.execute(f"ALTER TABLE {table} SET (autovacuum_enabled = false)")
        if "tenant" in variant:
            _add_policies(admin)
            select_tenant = "SELECT set_config('app.tenant', 'red', true)"
            stack.enter_context(listening("begin", lambda connection: connection.exec_driver_sql(select_tenant)))
        if variant == "generic":  # Most cases run too few times for the server to consider their generic plans.
            admin.execute(f'ALTER DATABASE "{admin.info.dbname}" SET plan_cache_mode = force_generic_plan')
        is_pooled = variant == "pgbouncer"
        if is_pooled:
            url = stack.enter_context(pgbouncer(url, sessions=1))
        histories.HISTORIES[history](admin)
        storage = opened(url, pool_size=1, statement_timeout=_TIMEOUT_S, transaction_pooling=is_pooled)
        meter = Meter(stack.enter_context(storage), admin, variant)
        if history == "prepared_while_small":
            _prepare_while_small(admin, meter, cases)
        fill(admin, size)
        if variant == "skewed":
            skewed.add_skew(admin, size)
        if variant.startswith("small_tenant"):
            _add_other_tenants(admin, has_index=variant.endswith("with_index"))
        if history == "accurate":
            histories.analyze(admin)
        counts = {table: admin.execute(f"SELECT count(*) FROM {table}").fetchone()[0] for table in tables}
        yield Database(meter, Rows(size), counts)


def _add_policies(admin):
    """Follow docs/tenants.md."""
    admin.execute("SET app.tenant = 'red'")
    for table in _TENANT_TABLES:
        admin.execute(f"""
            ALTER TABLE {table} ADD tenant text NOT NULL DEFAULT {_TENANT};
            CREATE INDEX ON {table} (tenant COLLATE "C");
            ALTER TABLE {table} ENABLE ROW LEVEL SECURITY;
            CREATE POLICY own ON {table} USING (tenant = {_TENANT})
        """)


def _add_other_tenants(admin, *, has_index):
    """Leave one row in a hundred to the tenant."""
    for table in _TENANT_TABLES:
        admin.execute(f"UPDATE {table} SET tenant = hashtext(ctid::text) % 50 WHERE hashtext(ctid::text) % 100 <> 0")
        if has_index:
            admin.execute(f"CREATE INDEX ON {table} (tenant)")
        admin.execute(f"VACUUM FULL {table}")


def _prepare_while_small(admin, meter, cases):
    fill(admin, histories.TINY)
    histories.analyze(admin)
    rows = Rows(histories.TINY)
    for case in cases:
        if case.kind != "owner":  # TRUNCATE would invalidate the plans.
            for _ in range(UNTIL_GENERIC):
                meter.measure(case, rows)
    histories.delete_rows(admin)
