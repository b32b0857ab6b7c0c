"""The servers of a benchmark, and a scratch database for each run."""

import tempfile
import time
import uuid
from collections.abc import Generator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode

import psycopg
from psycopg.conninfo import conninfo_to_dict
from psycopg.pq import PGconn, Ping

from benchmarks.harness import processes
from benchmarks.harness.latency_proxy import HOST, latency_proxy
from mesh_storage._postgres.embedded.server import EmbeddedServer
from tools.citus_cluster import TIMEOUT_S, ClusterError, LocalCluster, citus_database, local_cluster, url_on

_SHARDS_ON_WORKER = """
    SELECT logicalrelid::text, count(*) FILTER (WHERE (nodename, nodeport) = (%s, %s))
    FROM pg_dist_shard JOIN pg_dist_shard_placement USING (shardid)
    WHERE shardminvalue IS NOT NULL GROUP BY 1 ORDER BY 1
"""


class BundledServer:
    """A bundled server with durable commits, which listens on a Unix socket."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._server = EmbeddedServer.open(path)

    @property
    def url(self) -> str:
        """A plain URL. Clients with an `embedded:` URL would keep the server from stopping."""
        return _format_url(
            "postgres", {name: self._server.connect_arguments[name] for name in ("host", "port", "user")}
        )

    @property
    def pids(self) -> list[int]:
        """The process id of the only postmaster."""
        return [int((self._path / "data" / "postmaster.pid").read_text().split()[0])]

    @property
    def log(self) -> Path:
        """The server's log file."""
        return self._path / "server.log"

    def restart(self) -> None:
        """Stop the server, which ends all sessions, and start it again."""
        url = self.url
        self._server.close()
        self._server = EmbeddedServer.open(self._path)
        if self.url != url:
            raise RuntimeError("the server's socket moved during the restart: set TMPDIR to a shorter path")

    def close(self) -> None:
        """Stop the server."""
        self._server.close()


class CitusServers:
    """A coordinator and its workers with durable commits, which listen on TCP ports."""

    def __init__(self, cluster: LocalCluster) -> None:
        self.url = cluster.url
        self._servers = [cluster.coordinator, *cluster.workers]

    @property
    def pids(self) -> list[int]:
        """The process ids of the postmasters, starting with the coordinator's."""
        return [server.pid for server in self._servers]

    def reserve_first_worker(self) -> None:
        """Take the first worker out of the empty cluster, so that it can join during the run."""
        with psycopg.connect(self.url, autocommit=True) as connection:
            connection.execute("SELECT citus_remove_node(%s, %s)", self._servers[1].address)

    def start_rebalance(self) -> None:
        """Add the reserved worker, and start moving shards to it in the background."""
        with psycopg.connect(self.url, autocommit=True) as connection:
            connection.execute("SELECT citus_add_node(%s, %s)", self._servers[1].address)
            connection.execute("SELECT citus_rebalance_start()")

    def verify_rebalance(self) -> str:
        """Check that the rebalance has finished and moved shards of every table, and return a summary."""
        with psycopg.connect(self.url) as connection:
            jobs = connection.execute("SELECT state, finished_at - started_at, details FROM citus_rebalance_status()")
            state, duration, details = jobs.fetchone() or ("not started", None, None)
            moved = dict[str, int](connection.execute(_SHARDS_ON_WORKER, self._servers[1].address).fetchall())
        if state != "finished" or not duration:
            raise ClusterError(f"the rebalance is {state}: raise --seconds, unless a move has failed: {details}")
        if not moved or not all(moved.values()):
            raise ClusterError(f"the new worker did not get shards of every table: {moved}")
        return f"the rebalance took {duration.total_seconds():.0f} s, and moved these shards: {moved}"

    def kill_last_worker(self) -> None:
        """Send SIGKILL to all processes of the last worker."""
        worker = self._servers[-1]
        processes.kill(worker.pid)
        worker.kill()  # This reaps the postmaster, which would otherwise keep its lock file valid.

    def start_last_worker(self) -> None:
        """Start the killed worker, and wait for its crash recovery."""
        worker = self._servers[-1]
        worker.start()  # This can return early, because the killed postmaster's lock file still says "ready".
        deadline = time.monotonic() + TIMEOUT_S
        while PGconn.ping(url_on(self.url, worker.address).encode()) != Ping.OK:
            if time.monotonic() > deadline:
                raise ClusterError(f"the worker did not restart: {worker.log.read_text()}")
            time.sleep(0.05)


LocalServers = BundledServer | CitusServers


@contextmanager
def start_citus(workers: int, *, shards: int = 32) -> Generator[CitusServers]:
    """Start a cluster. For 0 workers, start a plain server of the same PostgreSQL build."""
    # With the default interval, each shard move waits 5 s for its replication to start.
    parameters = {"citus.shard_count": str(shards), "wal_retrieve_retry_interval": "200ms"}
    with local_cluster(workers, parameters=parameters) as cluster:
        if not workers:
            _unload_citus(cluster)
        yield CitusServers(cluster)


def _unload_citus(cluster: LocalCluster) -> None:
    """Restart the coordinator without Citus' hooks and logical WAL, whose cost would flatter the clusters."""
    with psycopg.connect(cluster.url, autocommit=True) as connection:
        connection.execute("DROP EXTENSION citus CASCADE")
        connection.execute("DROP EXTENSION IF EXISTS citus_columnar")
        ((path,),) = connection.execute("SHOW config_file")
    with Path(path).open("a") as configuration:
        configuration.write("shared_preload_libraries = ''\nwal_level = replica\n")
    cluster.coordinator.kill()
    cluster.coordinator.start()


@contextmanager
def start_server() -> Generator[BundledServer]:
    """Start a server, and remove its data afterwards."""
    with tempfile.TemporaryDirectory(prefix="fleet-") as name:
        Path(name).chmod(0o711)  # Under root, the socket would otherwise be elsewhere, and move at each restart.
        with closing(BundledServer(Path(name, "db"))) as server:
            yield server


@contextmanager
def add_latency(url: str, round_trip_ms: float) -> Generator[str]:
    """Yield a URL that reaches a bundled server's database through a delaying proxy."""
    given = conninfo_to_dict(url)
    with latency_proxy(f"{given['host']}/.s.PGSQL.{given['port']}", round_trip_ms / 2000) as port:
        yield _format_url(str(given["dbname"]), {"host": HOST, "port": port, "user": given["user"]})


def count_workers(url: str) -> int:
    """Return the number of Citus workers that are registered in the database at `url`."""
    with psycopg.connect(url) as connection:
        if not connection.execute("SELECT 1 FROM pg_extension WHERE extname = 'citus'").fetchall():
            return 0
        return connection.execute("SELECT DISTINCT groupid FROM pg_dist_node WHERE groupid <> 0").rowcount


@contextmanager
def create_database(url: str, *, distributed: bool = False) -> Generator[str]:
    """Yield the URL of a new database on the server or cluster at `url`, and drop only that database afterwards."""
    name = f"fleet_benchmark_{uuid.uuid4().hex}"
    if distributed:
        with citus_database(url, name) as created:
            yield created
        return
    arguments = conninfo_to_dict(url)
    arguments.pop("dbname", None)
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute(f"CREATE DATABASE {name} TEMPLATE template0 ENCODING 'UTF8'")
    try:
        yield _format_url(name, arguments)
    finally:
        with psycopg.connect(url, autocommit=True) as connection:
            connection.execute(f"DROP DATABASE {name} WITH (FORCE)")


def _format_url(database: str, arguments: dict[str, Any]) -> str:
    return f"postgresql:///{database}?{urlencode(arguments, quote_via=quote)}"
