"""A database that tests reuse, which takes a tenth of the time of creating a new database for each test."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import psycopg
import pytest
from psycopg.conninfo import conninfo_to_dict

from mesh_storage.models import Base
from mesh_storage.testing import Databases

_TABLES = [table.name for table in reversed(Base.metadata.sorted_tables)]
_ROWS = [name for name in _TABLES if name.startswith("mesh_") or name in ("mesh", "nodes", "routes")]
_EMPTY = "; ".join(f"DELETE FROM {name}" for name in [*_ROWS, "mesh_consensus_log_stale", "mesh_changes"])
# DDL leaves its transaction ID in one of these catalogs. ANALYZE and VACUUM, including autovacuum, are detected too,
# because their statistics and row estimates would affect later query plans.
_DEFINED = """
    SELECT max(id), (SELECT epoch FROM mesh_changes_epoch), (SELECT count(*) FROM pg_db_role_setting),
        (SELECT count(*) FROM pg_stats WHERE schemaname <> 'pg_catalog'),
        (SELECT (sum(relpages), sum(reltuples))::text FROM pg_class WHERE relnamespace = 'public'::regnamespace)
    FROM (
        SELECT max(xmin::text::bigint) AS id FROM pg_class
        UNION ALL SELECT max(xmin::text::bigint) FROM pg_attribute
        UNION ALL SELECT max(xmin::text::bigint) FROM pg_constraint
        UNION ALL SELECT max(xmin::text::bigint) FROM pg_proc
        UNION ALL SELECT max(xmin::text::bigint) FROM pg_trigger
    ) AS catalogs
"""
_SIZE = "SELECT sum(pg_relation_size(oid)) FROM pg_class WHERE relnamespace = 'public'::regnamespace"
_MAX_SIZE = 2 * 2**20
"""The size in bytes above which the database is recreated, because dead rows would slow down later tests."""


class EmptiedDatabase:
    """Lends one database to each test. It is emptied afterward, or recreated if the test changed more than rows."""

    def __init__(self, databases: Databases, prepare: Callable[[str], object]) -> None:
        self._databases = databases
        self._prepare = prepare
        self._made = ExitStack()
        self._url = ""
        self._defined: Any = None

    @contextmanager
    def lend(self) -> Generator[str]:
        """Yield the database URL for the duration of the block."""
        if not self._url:
            self._url = self._made.enter_context(self._databases.fresh())
            self._prepare(self._url)
            with psycopg.connect(self._url) as admin:
                self._defined = admin.execute(_DEFINED).fetchone()
        try:
            yield self._url
        finally:
            if not self._empty():
                self.close()

    def close(self) -> None:
        """Drop the database."""
        self._url = ""
        self._made.close()

    def _empty(self) -> bool:
        """Delete all rows, and return False if the database still differs from a fresh database."""
        self._databases._end_sessions(str(conninfo_to_dict(self._url)["dbname"]), timeout=1)
        try:
            with psycopg.connect(self._url) as admin:
                admin.execute(f"{_EMPTY}; SELECT pg_stat_force_next_flush()")
                admin.commit()
                # Without the reset, the changes of earlier tests make autovacuum analyze a table during a later test.
                # If the rows of that test are still uncommitted, the planner then takes the table to be empty.
                admin.execute("SELECT pg_stat_reset()")
                ((size,),) = admin.execute(_SIZE).fetchall()
                return size <= _MAX_SIZE and self._defined == admin.execute(_DEFINED).fetchone()
        except psycopg.Error:
            return False


@pytest.fixture
def mesh_storage_url(emptied_database: EmptiedDatabase) -> Iterator[str]:
    """Yield the URL of a reused database that is equivalent to a fresh database."""
    with emptied_database.lend() as url:
        yield url
