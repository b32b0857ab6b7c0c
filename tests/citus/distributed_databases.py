"""A pytest plugin that distributes the databases of all tests across the workers of a Citus cluster."""

import time
from collections.abc import Generator, Iterator
from contextlib import contextmanager

import psycopg
import pytest

from mesh_storage import schema
from mesh_storage.schema.distribution import SEQUENTIAL
from tests.citus.cluster import Cluster, sql, unique
from tools.citus_cluster import citus_database

_END_SESSIONS = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = %s"


class DistributedDatabases:
    """Replaces `Databases`, and copies a distributed template database on every server.

    A copy is a complete Citus database, because Citus' metadata does not contain the database's name.
    """

    def __init__(self, template: Cluster) -> None:
        self._template = template
        self._execute(f"ALTER DATABASE {template.name} ALLOW_CONNECTIONS false")
        self._end_sessions(template.name, timeout=30)

    @contextmanager
    def fresh(self, *, with_schema: bool = True) -> Generator[str]:
        if not with_schema:
            with citus_database(self._template.admin_url) as url:
                yield url
            return
        name = unique()
        try:
            self._execute(f"CREATE DATABASE {name} TEMPLATE {self._template.name} STRATEGY FILE_COPY")
            self._execute(f"ALTER DATABASE {name} {SEQUENTIAL}")
            yield self._template.url(database=name)
        finally:
            try:
                self._drop(name)
            except psycopg.errors.ObjectInUse:  # FORCE ends only the sessions that exist when it begins.
                self._drop(name)

    def _drop(self, name: str) -> None:
        self._end_sessions(name, timeout=1)
        self._execute(f"DROP DATABASE IF EXISTS {name} WITH (FORCE)")

    def _end_sessions(self, database: str, *, timeout: float) -> None:
        deadline = time.monotonic() + timeout
        for admin in self._connect_to_each():
            while admin.execute(_END_SESSIONS, [database]).rowcount and time.monotonic() < deadline:
                time.sleep(0.002)

    def _execute(self, statement: str) -> None:
        for admin in self._connect_to_each():
            admin.execute(statement)

    def _connect_to_each(self) -> Iterator[psycopg.Connection]:
        """Yield a new connection to each server, because a test may have restarted a worker."""
        options = "-c citus.enable_ddl_propagation=off"
        for host, port in self._template.servers:
            with psycopg.connect(
                self._template.admin_url, host=host, port=port, autocommit=True, options=options
            ) as admin:
                yield admin


@pytest.fixture(scope="session")
def mesh_storage_databases(new_cluster) -> Iterator[DistributedDatabases]:
    with new_cluster() as template:
        schema.upgrade(template.url())
        schema.distribute(template.url())
        sql(template.url(), "CALL citus_cleanup_orphaned_resources()")
        yield DistributedDatabases(template)
