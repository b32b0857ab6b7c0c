"""Compare the cost of writing to a watched application table with the cost of writing to a library table.

The benchmark measures the server's CPU time, which is least affected by other load on the machine.
"""

from collections.abc import Callable

import psycopg
import sqlalchemy
from alembic.migration import MigrationContext
from alembic.operations import Operations

from benchmarks.harness import processes
from benchmarks.harness.database import Database
from benchmarks.harness.measurement import Measurement
from mesh_storage import schema

_LIBRARY_TABLE = "mesh_routing_table"
_APP_TABLE = "own_routes"
_UPDATE = "UPDATE {} SET route = '{{}}' WHERE destination = %s"
_INSERT = "INSERT INTO {} (destination, route) SELECT 'own-' || n, '{{\"cost\": 1}}' FROM generate_series(1, %s) AS n"
_CALLS = 5_000
_QUICK_ROWS = 2_000
_ROUNDS = 5


def update(database: Database) -> Measurement:
    """Measure the cost of single-row updates in an application table, relative to a library table."""

    def work(cursor: psycopg.Cursor[tuple[object, ...]], table: str) -> None:
        for number in range(_CALLS):
            cursor.execute(_UPDATE.format(table).encode(), [f"dest-{number % database.rows + 1}"])

    return Measurement("watched tables: updating watched rows, against a library table", _ratio(database, work), "x")


def insert(database: Database) -> Measurement:
    """Measure the cost of a multi-row INSERT into an application table, relative to a library table."""
    rows = 50_000 if database.rows > _QUICK_ROWS else 10 * _QUICK_ROWS

    def work(cursor: psycopg.Cursor[tuple[object, ...]], table: str) -> None:
        cursor.execute(_INSERT.format(table).encode(), [rows])

    return Measurement("watched tables: inserting watched rows, against a library table", _ratio(database, work), "x")


def _ratio(database: Database, work: Callable[[psycopg.Cursor[tuple[object, ...]], str], None]) -> float:
    """Run `work` alternately on an application table and an identical library table, and return the CPU ratio."""
    _make(database)
    best = dict.fromkeys((_LIBRARY_TABLE, _APP_TABLE), float("inf"))
    with database.connection() as connection, connection.cursor() as cursor:
        for _ in range(_ROUNDS):
            for table in best:
                started = processes.cpu(connection.info.backend_pid)
                work(cursor, table)
                best[table] = min(best[table], processes.cpu(connection.info.backend_pid) - started)
                connection.rollback()
        cursor.execute(f"DROP TABLE {_APP_TABLE}".encode())
    return best[_APP_TABLE] / best[_LIBRARY_TABLE]


def _make(database: Database) -> None:
    engine = sqlalchemy.create_engine("postgresql+psycopg://", connect_args=database.connect_arguments)
    with engine.begin() as connection:
        connection.exec_driver_sql(f"CREATE TABLE {_APP_TABLE} (LIKE {_LIBRARY_TABLE} INCLUDING ALL)")
        connection.exec_driver_sql(f"INSERT INTO {_APP_TABLE} SELECT * FROM {_LIBRARY_TABLE}")
        schema.watch_table(Operations(MigrationContext.configure(connection)), _APP_TABLE)
    engine.dispose()


MEASUREMENTS: dict[str, Callable[[Database], Measurement]] = {
    "watched tables: update": update,
    "watched tables: insert": insert,
}
