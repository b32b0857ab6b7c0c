"""A database that tests reuse, which takes half the time of creating a new database for each test."""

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
DELETE_ROWS = "; ".join(f"DELETE FROM {name}" for name in [*_ROWS, "mesh_consensus_log_stale", "mesh_changes"])
_CATALOGS = ["pg_class", "pg_attribute", "pg_constraint", "pg_proc", "pg_trigger", "pg_statistic"]
_CATALOG_WRITES = " + ".join(
    f"pg_stat_get_tuples_{kind}('{name}'::regclass)"
    for name in _CATALOGS
    for kind in ("inserted", "updated", "deleted")
)
# The counters reveal DDL much faster than a scan of the catalogs, and a session reports them before it ends. ANALYZE
# and VACUUM, including autovacuum, are detected too, because their estimates would affect later query plans.
_STATE = f"""
    SELECT sum(pg_relation_size(oid)), {_CATALOG_WRITES}, sum(relpages), sum(reltuples), max(xmin::text),
        (SELECT epoch FROM mesh_changes_epoch), (SELECT count(*) FROM pg_db_role_setting),
        (SELECT datconnlimit FROM pg_database WHERE datname = current_database())
    FROM pg_class WHERE relnamespace = 'public'::regnamespace
"""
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
            _, _, *self._defined = self._reset()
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
        try:
            size, catalog_writes, *defined = self._reset()
        except psycopg.Error:
            return False
        return size <= _MAX_SIZE and not catalog_writes and defined == self._defined

    def _reset(self) -> tuple[Any, ...]:
        """Delete all rows, and return the row of `_STATE`."""
        self._databases._end_sessions(str(conninfo_to_dict(self._url)["dbname"]), timeout=1)
        with psycopg.connect(self._url, autocommit=True) as admin:
            admin.execute(f"{DELETE_ROWS}; SELECT pg_stat_force_next_flush()")
            (state,) = admin.execute(_STATE).fetchall()
            # Without the reset, the changes of earlier tests make autovacuum analyze a table during a later test.
            # If the rows of that test are still uncommitted, the planner then takes the table to be empty.
            admin.execute("SELECT pg_stat_reset()")
        return state


@pytest.fixture
def mesh_storage_url(emptied_database: EmptiedDatabase) -> Iterator[str]:
    """Yield the URL of a reused database that is equivalent to a fresh database."""
    with emptied_database.lend() as url:
        yield url
