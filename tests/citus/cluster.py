"""A test database on a Citus cluster, with the separate roles that docs/roles.md describes."""

import os
import secrets
from collections.abc import Generator, Mapping
from contextlib import contextmanager

import psycopg
import pytest
from sqlalchemy import make_url

from mesh_storage import Message, schema
from tools.citus_cluster import Address, LocalServer, citus_database, list_servers, url_on

HAS_CLUSTER = bool(os.environ.get("CITUS_URL") or os.environ.get("CITUS_BIN"))
SHARDS_PER_WORKER = 2
_NAME_ON = """
    SELECT name FROM unnest(%s::varchar[]) AS name
    JOIN pg_dist_shard_placement ON shardid = get_shard_id_for_distribution_column(%s, name)
    WHERE (nodename, nodeport) = (%s, %s) LIMIT 1
"""


def sql(url, statement, *parameters):
    with psycopg.connect(url, autocommit=True) as connection:
        cursor = connection.execute(statement, parameters or None)
        return cursor.fetchall() if cursor.description else None


def unique() -> str:
    return f"t{secrets.token_hex(6)}"


def message(to_node: str, message_id: str | None = None) -> Message:
    return Message(id=message_id or unique(), from_node="api", to_node=to_node, content=b"reboot")


class Cluster:
    """One database on all servers of a cluster. A server is identified by its `(host, port)` pair."""

    def __init__(self, url: str, local: Mapping[Address, LocalServer]) -> None:
        self.name = unique()
        self.migrator = f"{self.name}_migrator"
        self.service = f"{self.name}_service"
        self.servers = list_servers(url)
        self.coordinator, *self.workers = self.servers
        self.admin_url = url
        self._local = local
        self._roles: list[str] = []

    @contextmanager
    def created(self) -> Generator[Cluster]:
        """Create the empty database and its roles for the duration of the block."""
        try:
            with citus_database(self.admin_url, self.name) as url:
                self.create_role("migrator")
                self.create_role("service")
                sql(url, f"GRANT CREATE ON SCHEMA public TO {self.migrator}")
                sql(url, f"ALTER DATABASE {self.name} SET citus.shard_count = {SHARDS_PER_WORKER * len(self.workers)}")
                sql(url, f"ALTER DATABASE {self.name} SET citus.multi_shard_modify_mode = 'sequential'")
                yield self
        finally:
            for role in self._roles:
                self.administer(self.coordinator, f"DROP ROLE {role}")
                for worker in self.workers:
                    self.administer(worker, f"DROP ROLE IF EXISTS {role}")

    def create_role(self, suffix: str) -> str:
        """Create a role that is dropped with the database, and return its name."""
        role = f"{self.name}_{suffix}"
        sql(self.url(), f"CREATE ROLE {role} LOGIN")
        self._roles.append(role)
        return role

    def deploy(self) -> None:
        """Create the tables, grant the service role its privileges, and distribute the tables."""
        url = self.url(username=self.migrator)
        schema.upgrade(url)
        schema.grants(url, service=self.service, apply=True)
        schema.distribute(url)

    def url(self, server: Address | None = None, **parts) -> str:
        """Return the database's URL, by default for a superuser on the coordinator."""
        url = make_url(url_on(self.admin_url, server or self.coordinator))
        return url.set(**{"database": self.name} | parts).render_as_string(hide_password=False)

    def administer(self, server: Address, statement: str, *parameters) -> None:
        """Run a statement on a server, from outside the test database."""
        sql(url_on(self.admin_url, server), statement, *parameters)

    def receiver_on(self, worker: Address) -> str:
        """Return a new receiver name whose messages are stored on this worker."""
        return self._name_on(worker, "mesh_messages")

    def node_on(self, worker: Address) -> str:
        """Return a new node id whose state is stored on this worker."""
        return self._name_on(worker, "mesh_node_state")

    @contextmanager
    def outage(self, worker: Address) -> Generator[None]:
        """End the connections to a worker's database, and refuse new ones during the block."""
        self.administer(worker, f"ALTER DATABASE {self.name} ALLOW_CONNECTIONS false")
        try:
            terminate = "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE datname = %s"
            self.administer(worker, terminate, self.name)
            yield
        finally:
            self.reconnect(worker)

    def reconnect(self, worker: Address) -> None:
        """End an outage."""
        self.administer(worker, f"ALTER DATABASE {self.name} ALLOW_CONNECTIONS true")

    def frozen(self, worker: Address):
        """Suspend a worker during the block."""
        return self._require_local(worker).frozen()

    @contextmanager
    def killed(self, worker: Address) -> Generator[None]:
        """Crash a worker, and restart it after the block."""
        server = self._require_local(worker)
        server.kill()
        try:
            yield
        finally:
            server.start()

    def _require_local(self, worker: Address) -> LocalServer:
        if worker not in self._local:
            pytest.skip("cannot signal the servers of the cluster at CITUS_URL")
        return self._local[worker]

    def _name_on(self, worker: Address, table: str) -> str:
        ((name,),) = sql(self.url(), _NAME_ON, [unique() for _ in range(200)], table, *worker)
        return name
