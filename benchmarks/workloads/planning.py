"""Units of work that the planner settings could slow down, directly and behind PgBouncer."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from functools import partial
from urllib.parse import quote, urlencode

import psycopg
from pydantic import SecretStr
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from benchmarks.harness.comparison import Baseline, Benchmark, Workload
from benchmarks.harness.database import Database
from mesh_storage import MeshStorage, Node, Settings, schema
from tests.support import pgbouncer

_TENANTS = 300
_PAGE = 20


class _Base(DeclarativeBase):
    pass


class Ticket(_Base):
    """An application model."""

    __tablename__ = "tickets"

    id: Mapped[int] = mapped_column(primary_key=True)


@contextmanager
def _connect(database: Database, user: str, *, is_pooled: bool) -> Generator[tuple[MeshStorage, str]]:
    """Yield a storage for a role, and its URL."""
    arguments = database.connect_arguments
    address = urlencode({"host": arguments["host"], "port": arguments["port"], "user": user}, quote_via=quote)
    url = f"postgresql:///{arguments['dbname']}?{address}"
    with ExitStack() as stack:
        if is_pooled:
            url = stack.enter_context(pgbouncer.pgbouncer(url, sessions=2))
        settings = Settings(url=SecretStr(url), transaction_pooling=is_pooled)
        yield stack.enter_context(MeshStorage.open(settings=settings)), url


@contextmanager
def _mixed(database: Database, *, is_pooled: bool) -> Generator[Benchmark]:
    """Compare four reads, of which the first is from an application's table, with four from the library's tables."""
    with database.connection(autocommit=True) as admin:
        admin.execute("CREATE TABLE tickets (id int PRIMARY KEY); INSERT INTO tickets VALUES (1)")
        node = database.storage.nodes.add(Node(name="gw", ip_address="192.0.2.1"))
        with _connect(database, database.connect_arguments["user"], is_pooled=is_pooled) as (storage, _):

            def read(calls: int, *, is_mixed: bool) -> None:
                for _ in range(calls):
                    with storage.begin() as uow:
                        assert uow.repository(Ticket).get(1) if is_mixed else uow.nodes.get(node.id)
                        assert uow.nodes.get(node.id)
                        assert uow.state.get("key-1")
                        assert uow.node_states.get("node-1")

            baseline = Baseline("library repositories", partial(read, is_mixed=False))
            yield Benchmark(partial(read, is_mixed=True), [baseline])
        admin.execute("DROP TABLE tickets; TRUNCATE nodes CASCADE")


@contextmanager
def _tenant_page(database: Database, *, is_pooled: bool) -> Generator[Benchmark]:
    """Read the page of a tenant that has a small share of the nodes."""
    count = min(database.rows, _TENANTS * _PAGE)
    database.storage.nodes.add_many(Node(name=str(number), ip_address="192.0.2.1") for number in range(count))
    with database.connection(autocommit=True) as admin:
        admin.execute(f"""
            CREATE ROLE tenant LOGIN;
            ALTER TABLE nodes ADD tenant text, ENABLE ROW LEVEL SECURITY;
            UPDATE nodes SET tenant = CASE WHEN node_name::int % {count // _PAGE} = 0 THEN 'tenant' ELSE node_name END;
            CREATE INDEX ON nodes (tenant);
            CREATE POLICY own ON nodes USING (tenant = current_user::text COLLATE "default");
            ANALYZE nodes
        """)
        schema.grants(database.url, service="tenant", apply=True)
        with (
            _connect(database, "tenant", is_pooled=is_pooled) as (storage, url),
            psycopg.connect(url, prepare_threshold=None if is_pooled else 0) as connection,
        ):

            def ours(calls: int) -> None:
                for _ in range(calls):
                    with storage.begin() as uow:
                        assert len(uow.nodes.page(limit=_PAGE).items) == _PAGE

            def theirs(calls: int) -> None:
                for _ in range(calls):
                    rows = connection.execute("SELECT * FROM nodes ORDER BY node_id LIMIT %s", [_PAGE + 1]).fetchall()
                    assert len(rows) == _PAGE
                    connection.commit()

            yield Benchmark(ours, [Baseline("psycopg", theirs)])
        admin.execute("""
            ALTER TABLE nodes DROP tenant CASCADE, DISABLE ROW LEVEL SECURITY;
            DROP OWNED BY tenant; DROP ROLE tenant; TRUNCATE nodes CASCADE
        """)


WORKLOADS = [
    Workload(f"{name}{', PgBouncer' * is_pooled}", partial(benchmark, is_pooled=is_pooled), calls=500, quick_calls=10)
    for is_pooled in ((False, True) if pgbouncer.PROGRAM else (False,))
    for name, benchmark in (("mixed unit of work", _mixed), ("a tenant's page of 20", _tenant_page))
]
