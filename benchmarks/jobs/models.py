"""The application's models that the jobs use, and the rows that they start with."""

import json
from collections.abc import Mapping
from typing import Any

import psycopg
from sqlalchemy import ForeignKey
from sqlalchemy.dialects.postgresql import JSONB
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, relationship

from benchmarks.jobs.service_models import TENANT


class Base(DeclarativeBase):
    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str] = mapped_column(unique=True)
    size: Mapped[int] = mapped_column(default=0)


class Item(Base):
    __tablename__ = "items"


class Document(Base):
    __tablename__ = "documents"

    body: Mapped[dict[str, Any]] = mapped_column(JSONB)


class Account(Base):
    __tablename__ = "accounts"

    version: Mapped[int] = mapped_column()
    __mapper_args__ = {"version_id_col": version}  # noqa: RUF012


class Order(Base):
    __tablename__ = "orders"

    lines: Mapped[list[Line]] = relationship(cascade="all, delete-orphan")


class Line(Base):
    __tablename__ = "lines"

    order_id: Mapped[int] = mapped_column(ForeignKey("orders.id"), index=True)


LINES_PER_ORDER = 20
INVOICES_PER_CUSTOMER = 3
COMMANDS = 500
"""The number of seeded messages that have one result each. Any further results belong to `BROADCAST`."""
BROADCAST = f"m{COMMANDS + 1}"
NAMES = [f"n{number}" for number in range(1, 201)]
"""The names of the first 200 rows of a seeded table."""


def _format_uuid(number: str) -> str:
    return f"lpad(to_hex({number}), 32, '0')::uuid"


_BODY = json.dumps({"tags": ["a", "b", "c"], "owner": {"name": "ada", "floor": 3}, "ports": [22, 80, 443], "up": True})
_SEEDS = {
    "items": "(name, size) SELECT 'n' || n, 0",
    "documents": f"(name, size, body) SELECT 'n' || n, 0, '{_BODY}'",
    "accounts": "(name, size, version) SELECT 'n' || n, 0, 1",
    "orders": "(name, size) SELECT 'n' || n, 0",
    "lines": f"(name, size, order_id) SELECT 'n' || n, 0, (n - 1) / {LINES_PER_ORDER} + 1",
    "nodes": "(node_id, node_name, ip_address) SELECT 'node_' || lpad(n::text, 26, '0'), 'n' || n, '10.0.0.1'",
    "customers": f"""
        (id, name, email, plan, region, credit)
        SELECT {_format_uuid("n")}, 'n' || n, n || '@example.com', 'PAID', n % 2, 1
    """,
    "invoices": f"""
        (customer_id, amount)
        SELECT {_format_uuid(f"(n - 1) / {INVOICES_PER_CUSTOMER} + 1")}, n % {INVOICES_PER_CUSTOMER} + 1
    """,
    **dict.fromkeys(["tickets", "contracts", "audits"], "(name, size) SELECT 'n' || n, 0"),
    "notes": "(name, size, deleted_at) SELECT 'n' || n, 0, CASE WHEN n % 50 = 0 THEN timestamptz 'epoch' END",
    "assets": "(name, size, kind, ports) SELECT 'n' || n, 0, 'router', 8",
    "profiles": """(name, size, options) SELECT 'n' || n, 0, '{"theme": "dark", "tags": ["a", "b"]}'""",
    "projects": f"(name, size, tenant) SELECT 'n' || n, 0, '{TENANT}'",
    "mesh_messages": """
        (id, from_node, to_node, content, queued) SELECT 'm' || n, 'api', 'gw', '{"action": "reboot", "delay": 5}', true
    """,
    "mesh_outcomes": f"""
        SELECT 'm' || least(n, {COMMANDS + 1}), CASE WHEN n > {COMMANDS} THEN 'gw-' || n ELSE 'gw' END, 'done', 1,
            now() + n * interval '1 ms', 'ok'
    """,
}
"""The columns and values of each table's row number `n`."""
_GENERATED_COLUMNS = [
    "id",
    "node_id",
    "version",
    "created",
    "updated",
    "created_at",
    "updated_at",
    "timestamp",
    "settled_at",
]
"""The columns whose values differ between equal runs."""


def format_node_id(number: int) -> str:
    """Return the id of a seeded node."""
    return f"node_{number:026}"


def build[M: Base](model: type[M], count: int, start: int = 1) -> list[M]:
    """Return new objects, with the names that seeded rows have from the number `start` on."""
    numbers = range(start, start + count)
    if model is Document:
        return [model(name=f"n{n}", size=1, body={"tags": ["a", "b"], "owner": {"name": "ada"}}) for n in numbers]
    return [model(name=f"n{n}", size=1) for n in numbers]


def seed_tables(connection: psycopg.Connection[Any], rows: Mapping[str, int]) -> None:
    """Empty all tables, and fill those in `rows` with that many rows."""
    connection.execute(f"TRUNCATE {', '.join(_SEEDS)} RESTART IDENTITY CASCADE")
    for table, count in rows.items():
        connection.execute(f"INSERT INTO {table} {_SEEDS[table]} FROM generate_series(1, {count}) AS n")
        connection.execute(f"ANALYZE {table}")


def digest_tables(connection: psycopg.Connection[Any]) -> dict[str, int | None]:
    """Return a checksum of each table's rows, without their generated columns."""
    digests = {}
    for table in _SEEDS:
        query = f"SELECT sum(hashtext((to_jsonb(stored) - %s::text[])::text)) FROM {table} AS stored"
        ((digest,),) = connection.execute(query, [_GENERATED_COLUMNS])
        digests[table] = digest
    return digests
