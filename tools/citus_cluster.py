"""Run a temporary Citus cluster on this machine, and create Citus databases in that cluster or in a given one."""

import os
import secrets
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Generator, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, LiteralString

import psycopg
from psycopg.sql import SQL, Composed, Identifier
from sqlalchemy import make_url

from tools.test_matrix import account, is_ready

type Address = tuple[str, int]

HOST = "127.0.0.1"
TIMEOUT_S = 60
WHERE = (
    "usr/lib/postgresql/*/bin",
    "usr/pgsql-*/bin",
    "opt/homebrew/opt/postgresql@*/bin",
    "usr/local/opt/postgresql@*/bin",
)
"""The library's own search is not used, because the benchmarks also run this module with earlier releases."""
PARAMETERS = {
    "listen_addresses": HOST,
    "unix_socket_directories": "",
    "shared_preload_libraries": "citus",
    "log_lock_waits": "on",
    "wal_level": "logical",
    "max_connections": "300",
    "max_worker_processes": "32",
    "citus.node_conninfo": "sslmode=disable",
    "citus.local_hostname": HOST,
}
LOGS: dict[Address, Path] = {}
"""The log file of each server that this process has started. It is removed with its cluster."""
_NODES = "SELECT nodename, nodeport FROM pg_dist_node WHERE noderole = 'primary' ORDER BY groupid"


class ClusterError(Exception):
    """Citus is not installed, or a cluster cannot be used."""


class LocalServer:
    """A PostgreSQL server with Citus that runs as a child of this process."""

    _process: subprocess.Popen[bytes]

    def __init__(self, programs: Path, data: Path, port: int, parameters: Mapping[str, str]) -> None:
        self.address = (HOST, port)
        self.log = data.with_suffix(".log")
        self.environment: dict[str, str] = {}
        """Additional environment variables, which apply from the next start."""
        self._programs = programs
        self._data = data
        self._parameters = {**PARAMETERS, "port": str(port), **parameters}

    @property
    def pid(self) -> int:
        """The postmaster's process ID, which changes when the server restarts."""
        return self._process.pid

    def create(self) -> None:
        """Create the data directory."""
        options = ["--username=postgres", "--auth=trust", "--encoding=UTF8", "--no-locale", "--no-sync"]
        if self._spawn("initdb", *options).wait():
            raise ClusterError(f"initdb failed: {self.log.read_text()}")
        # Only recent minor versions of PostgreSQL have this parameter.
        if self._spawn("postgres", "-C", "output_plugin_libraries").wait() == 0:
            self._parameters["output_plugin_libraries"] = "pgoutput,citus"
        self._configure(self._parameters)

    def start(self) -> None:
        """Start the server, or restart it after `kill`, and wait until it accepts connections."""
        self._process = self._spawn("postgres")
        LOGS[self.address] = self.log
        deadline = time.monotonic() + TIMEOUT_S
        while not is_ready(self._data):
            if self._process.poll() is not None or time.monotonic() > deadline:
                self.kill()
                raise ClusterError(f"the server did not start: {self.log.read_text()}")
            time.sleep(0.05)

    def kill(self) -> None:
        """Abort all of the server's processes without a checkpoint, so that the next start runs crash recovery."""
        self._process.send_signal(signal.SIGQUIT)
        self._process.wait(TIMEOUT_S)

    @contextmanager
    def frozen(self) -> Generator[None]:
        """Suspend all of the server's processes during the block. Connections stay open, but get no answer."""
        with ExitStack() as stack:
            # The postmaster is suspended first, so that it starts no process after they have been listed.
            stack.enter_context(_suspended(self.pid))
            for child in subprocess.check_output(["pgrep", "-P", str(self.pid)]).split():
                with suppress(ProcessLookupError):
                    stack.enter_context(_suspended(int(child)))
            yield

    def back_up(self) -> None:
        """Take the server's one base backup. A replication slot keeps all later WAL for `restore`."""
        source = url_on("postgresql://postgres@/postgres", self.address)
        options = [f"--dbname={source}", "--checkpoint=fast", "--no-sync", "--create-slot", "--slot=backup"]
        if self._spawn("pg_basebackup", *options, data=self._data.with_suffix(".backup")).wait():
            raise ClusterError(f"pg_basebackup failed: {self.log.read_text()}")

    def create_standby(self) -> LocalServer:
        """Copy this server to a new standby on a free port, which the caller starts."""
        port = _find_free_port()
        standby = LocalServer(self._programs, self._data.with_name(f"standby-{port}"), port, {})
        source = url_on("postgresql://postgres@/postgres", self.address)
        if standby._spawn("pg_basebackup", f"--dbname={source}", "--checkpoint=fast", "--no-sync", "-R").wait():
            raise ClusterError(f"pg_basebackup failed: {standby.log.read_text()}")
        standby._configure({"port": str(port), "wal_retrieve_retry_interval": "100"})
        return standby

    def fail_over(self, standby: LocalServer) -> None:
        """Kill this server, and promote the data of a stopped standby at its address."""
        self.kill()
        self._data = standby._data
        (self._data / "postgresql.auto.conf").write_text(f"port = {self.address[1]}")
        self.start()
        _execute(url_on("postgresql://postgres@/postgres", self.address), "SELECT pg_promote()")

    def restore(self, restore_point: str) -> None:
        """Replace a killed server's data with its backup, recover it to a named restore point, and start it."""
        abandoned = self._data.rename(self._data.with_suffix(".abandoned"))
        self._data.with_suffix(".backup").rename(self._data)
        self._configure(
            {
                "restore_command": f'cp "{abandoned}/pg_wal/%f" "%p"',
                "recovery_target_name": restore_point,
                "recovery_target_action": "promote",
                "hot_standby": "off",  # Otherwise, the server would be ready before the recovery has ended.
            }
        )
        (self._data / "recovery.signal").touch()
        self.start()

    def _configure(self, parameters: Mapping[str, str]) -> None:
        with (self._data / "postgresql.conf").open("a") as configuration:
            configuration.writelines(f"{name} = '{value}'\n" for name, value in parameters.items())

    def _spawn(self, program: str, *options: str, data: Path | None = None) -> subprocess.Popen[bytes]:
        user, group = account()
        with self.log.open("ab") as log:
            return subprocess.Popen(
                [self._programs / program, *options, "-D", data or self._data],
                user=user,
                group=group,
                extra_groups=None if user is None else [],
                cwd="/",
                env={**os.environ, **self.environment},
                stdout=log,
                stderr=log,
            )


@dataclass(frozen=True)
class LocalCluster:
    """A running coordinator and its workers."""

    url: str
    """A superuser's URL of a coordinator database in which the workers are registered."""
    coordinator: LocalServer
    workers: list[LocalServer]


def find_citus() -> Path:
    """Return the binary directory of a PostgreSQL installation that includes Citus."""
    candidates = list(dict.fromkeys(_list_installations()))
    for programs in candidates:
        if (programs / "initdb").exists() and _has_citus(programs):
            return programs
    searched = ", ".join(str(programs) for programs in candidates) or "PATH"
    raise ClusterError(
        f"no PostgreSQL server with Citus was found in {searched}. Install Citus (https://docs.citusdata.com) and set "
        "CITUS_BIN to the directory of that server's initdb, or set CITUS_URL to a superuser's URL of a coordinator"
    )


@contextmanager
def local_cluster(
    workers: int = 2, *, parameters: Mapping[str, str] | None = None, first_port: int | None = None
) -> Generator[LocalCluster]:
    """Run a coordinator and its workers during the block, on consecutive ports from `first_port` or on free ports.

    Every local user can connect as any role without a password. `parameters` apply to all servers.
    """
    programs = find_citus()
    with tempfile.TemporaryDirectory(prefix="mesh_storage-citus-") as home, ExitStack() as stack:
        user, group = account()
        if user is not None and group is not None:
            os.chown(home, user, group)
        servers = []
        for number in range(workers + 1):
            port = _find_free_port() if first_port is None else first_port + number
            server = LocalServer(programs, Path(home, str(number)), port, parameters or {})
            server.create()
            server.start()
            stack.callback(server.kill)
            servers.append(server)
        url = url_on("postgresql://postgres@/postgres", servers[0].address)
        _register(url, [server.address for server in servers])
        yield LocalCluster(url, servers[0], servers[1:])


@contextmanager
def citus_database(url: str, name: str | None = None, *, workers: int | None = None) -> Generator[str]:
    """Create an empty Citus database on the servers of the cluster at `url`, yield its URL, and drop it afterwards.

    If `workers` is given, the database uses only that many of the cluster's workers.
    """
    name = name or f"mesh_storage_citus_{secrets.token_hex(6)}"
    servers = list_servers(url)[: None if workers is None else workers + 1]
    with ExitStack() as stack:
        for server in reversed(servers):  # The coordinator's database is dropped first, which ends its connections.
            _execute(url_on(url, server), SQL("CREATE DATABASE {}").format(Identifier(name)))
            stack.callback(_execute, url_on(url, server), SQL("DROP DATABASE {} WITH (FORCE)").format(Identifier(name)))
        created = make_url(url).set(database=name).render_as_string(hide_password=False)
        _register(created, servers)
        yield created


def list_servers(url: str) -> list[Address]:
    """Return the addresses of the coordinator and then of the workers."""
    try:
        if not _execute(url, "SELECT 1 FROM pg_dist_node WHERE groupid = 0"):
            raise ClusterError("the coordinator is not registered; run: SELECT citus_set_coordinator_host(...)")
        return _execute(url, _NODES)
    except psycopg.errors.UndefinedTable:
        raise ClusterError("the database does not use Citus; run on every server: CREATE EXTENSION citus") from None
    except psycopg.Error as error:
        raise ClusterError(f"cannot connect to the coordinator: {error}") from None


def url_on(url: str, server: Address) -> str:
    """Return the URL of the same database and role on another server."""
    host, port = server
    return make_url(url).set(host=host, port=port).render_as_string(hide_password=False)


def _register(url: str, servers: list[Address]) -> None:
    for server in servers:
        _execute(url_on(url, server), "CREATE EXTENSION citus")
    coordinator, *workers = servers
    _execute(url, "SELECT citus_set_coordinator_host(%s, %s)", *coordinator)
    for worker in workers:
        _execute(url, "SELECT citus_add_node(%s, %s)", *worker)


def _execute(url: str, statement: LiteralString | Composed, *parameters: object) -> list[Any]:
    with psycopg.connect(url, autocommit=True) as connection:
        cursor = connection.execute(statement, parameters or None)
        return cursor.fetchall() if cursor.description else []


def _list_installations() -> Iterator[Path]:
    if given := os.environ.get("CITUS_BIN"):
        yield Path(given).absolute()
        return
    if initdb := shutil.which("initdb"):
        yield Path(initdb).resolve().parent
    if (pg_config := shutil.which("pg_config")) and (programs := _ask_pg_config(Path(pg_config), "--bindir")):
        yield programs
    for pattern in WHERE:
        yield from sorted(Path("/").glob(pattern), reverse=True)


def _has_citus(programs: Path) -> bool:
    libraries = _ask_pg_config(programs / "pg_config", "--pkglibdir") or programs.parent / "lib"
    return any(libraries.glob("citus.*"))


def _ask_pg_config(pg_config: Path, option: str) -> Path | None:
    try:
        return Path(subprocess.check_output([pg_config, option], text=True, stderr=subprocess.DEVNULL).strip())
    except OSError, subprocess.CalledProcessError:
        return None


def _find_free_port() -> int:
    with socket.create_server((HOST, 0)) as listener:
        return int(listener.getsockname()[1])


@contextmanager
def _suspended(pid: int) -> Generator[None]:
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)
