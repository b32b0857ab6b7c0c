"""The databases of tests: made from a template database on a temporary server, or one that is given."""

from __future__ import annotations

import itertools
import os
import re
import secrets
import time
from collections.abc import Callable, Generator
from contextlib import closing, contextmanager, suppress
from typing import Any, TypeAlias

import psycopg

from mesh_storage import schema
from mesh_storage.embedded.server import EmbeddedServer
from mesh_storage.errors import ConfigurationError, UnavailableError
from mesh_storage.postgres.connect.target import Server
from mesh_storage.postgres.connect.url import as_url, parse_url
from mesh_storage.schema import distribution
from mesh_storage.schema.sql_helpers import column, execute, quoted, rows, value
from mesh_storage.sync.postgres import engine

_NAMES = "mesh_storage_test_"
_NUMBER = re.compile("[0-9a-f]{12}")
_VACATING_TIMEOUT_S = 30.0
_ENDING_TIMEOUT_S = 1.0
_ONE_NODE = (
    "CREATE EXTENSION IF NOT EXISTS citus",
    "SELECT citus_set_coordinator_host('localhost', current_setting('port')::int)",
    "SELECT citus_set_node_property('localhost', current_setting('port')::int, 'shouldhaveshards', true)",
)
# One at a time, since Citus gives its replication slots the same names in every database. "mesh_tst" as a number.
_TURN = int.from_bytes(b"mesh_tst")
_MARKED = "SELECT (classid::bigint << 32) | objid::bigint FROM pg_locks WHERE locktype = 'advisory' AND objsubid = 1"
_OWNED = "SELECT datname FROM pg_database WHERE starts_with(datname, %s) AND pg_get_userbyid(datdba) = current_user"
_OTHERS = """
    SELECT pid, usename, application_name FROM pg_stat_activity
    WHERE datname = %s
    AND (coalesce(backend_type, 'client backend') = 'client backend' OR starts_with(backend_type, 'Citus'))
"""

Prepare: TypeAlias = Callable[[str], object]
"""Puts what a service's tests need into the database of a URL: its own tables, by its migrations, and rows."""


class Databases:
    """Creates databases on one server, from a template database that has the schema.

    As long as it is open, it holds an advisory lock on the number in the names of its databases. What a run without its
    lock has left, because it was killed, is dropped by the next one.
    """

    def __init__(self, connect: dict[str, Any], prepare: Prepare | None = None, *, distribute: bool = False) -> None:
        """Initialize with the arguments of a connection, and whether to distribute what has the schema by Citus."""
        self._connect = {"client_encoding": "UTF8", **connect}
        self._distributes = distribute
        self._admin = engine.connect(self._connect)
        # Random rather than a process id, since several machines may share a server.
        mark = secrets.randbits(48)
        self._prefix = f"{_NAMES}{mark:012x}"
        self._numbers = itertools.count(1)
        self._template = f"{self._prefix}_template"
        self._admin.execute("SET idle_session_timeout = 0")
        self._admin.execute("SELECT pg_advisory_lock(%s)", [mark])
        # Copying files is faster, but takes two checkpoints, which nobody else on a server of their own should notice.
        self._strategy = "FILE_COPY" if value(self._admin, "SHOW fsync") == "off" else "WAL_LOG"
        try:
            self._drop_stale()
            self._execute("CREATE DATABASE {} TEMPLATE template0 ENCODING 'UTF8'", self._template)
            schema.upgrade_server(Server({**self._connect, "dbname": self._template}))
            if distribute:
                self._distribute(self._template)
            if prepare is not None:
                prepare(self._url(self._template))
            self._vacate_template()
        except BaseException:
            with suppress(psycopg.Error):
                self.close()
            raise

    @contextmanager
    def fresh(self, *, with_schema: bool = True) -> Generator[str]:
        """Create a database for a block and yield its URL; drop it afterwards, even with sessions connected."""
        name = f"{self._prefix}_{next(self._numbers)}"
        template = self._template if with_schema else "template0"
        self._execute(f"CREATE DATABASE {{}} TEMPLATE {{}} STRATEGY {self._strategy}", name, template)
        try:
            if self._distributes:  # which a copy does not have of its template
                self._execute(f"ALTER DATABASE {{}} {distribution.SEQUENTIAL}", name)
            yield self._url(name)
        finally:
            # Without sessions, since FORCE looks only every 100 ms whether those that it has terminated are gone.
            self._end_sessions(name, timeout=_ENDING_TIMEOUT_S)
            self._execute("DROP DATABASE {} WITH (FORCE)", name)

    def _distribute(self, name: str) -> None:
        """Distribute a database over one server, which is its coordinator and its worker."""
        server = Server({**self._connect, "dbname": name})
        with engine.connect(server.connect) as connection:
            execute(connection, *_ONE_NODE)
        with self._admin.transaction():
            self._admin.execute("SELECT pg_advisory_xact_lock(%s)", [_TURN])
            distribution.distribute_server(server, apply=True)
        with engine.connect(server.connect) as connection:  # so that nothing is removed later, in each copy
            connection.execute("CALL citus_cleanup_orphaned_resources()")

    def close(self) -> None:
        """Drop the template database."""
        with self._admin:
            self._execute("DROP DATABASE IF EXISTS {} WITH (FORCE)", self._template)

    def _drop_stale(self) -> None:
        marks = column(self._admin, _MARKED)
        for name in column(self._admin, _OWNED, _NAMES):
            number = name.removeprefix(_NAMES).partition("_")[0]
            if _NUMBER.fullmatch(number) and int(number, 16) not in marks:
                with suppress(psycopg.Error):  # somebody who may not be disconnected uses it
                    self._execute("DROP DATABASE IF EXISTS {} WITH (FORCE)", name)

    def _vacate_template(self) -> None:
        """Keep monitors and the like out of the template, which cannot be copied while anybody is connected to it."""
        self._execute("ALTER DATABASE {} WITH ALLOW_CONNECTIONS false", self._template)
        if others := self._end_sessions(self._template, timeout=_VACATING_TIMEOUT_S):
            listed = ", ".join(f"{name!r} of {user}" for _, user, name in others)
            raise UnavailableError(f"the template database {self._template} stays in use by {listed}")

    def _end_sessions(self, database: str, *, timeout: float) -> list[tuple[int, str, str]]:
        """Terminate the sessions of a database, and return those that are still there after the timeout."""
        deadline = time.monotonic() + timeout
        while others := rows(self._admin, _OTHERS, database):
            if time.monotonic() > deadline:
                return others
            for pid, _, _ in others:
                with suppress(psycopg.errors.InsufficientPrivilege):
                    self._admin.execute("SELECT pg_terminate_backend(%s::int)", [pid])
            time.sleep(0.002)
        return []

    def _execute(self, statement: str, *names: str) -> None:
        execute(self._admin, statement.format(*map(quoted, names)))

    def _url(self, name: str) -> str:
        # Whoever opens it says the encoding, and not every driver knows this parameter.
        return as_url({key: self._connect[key] for key in self._connect if key != "client_encoding"} | {"dbname": name})


@contextmanager
def databases(prepare: Prepare | None = None) -> Generator[Databases]:
    """Yield the factory of databases, on a temporary server or the one of `MESH_STORAGE_TEST_URL`.

    `prepare(url)` is called once, for the template: each database with the schema then has what it has put there.
    """
    distribute = os.environ.get("MESH_STORAGE_TEST_DISTRIBUTE") == "1"
    with _server() as connect, closing(Databases(connect, prepare, distribute=distribute)) as factory:
        yield factory


@contextmanager
def _server() -> Generator[dict[str, Any]]:
    if url := os.environ.get("MESH_STORAGE_TEST_URL"):
        try:
            connect = parse_url(url)
        except ConfigurationError as error:
            raise ConfigurationError(f"MESH_STORAGE_TEST_URL: {error}") from None
        yield connect
    else:
        with closing(EmbeddedServer.temporary()) as server:
            yield {**server.connect_arguments, "dbname": "postgres"}
