"""Dedicated PostgreSQL test servers that can be killed, frozen, restarted, copied and promoted."""

import os
import random
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Generator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from datetime import datetime
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode

import psycopg
import pytest

from tests.support.platforms import IS_POSIX
from tests.support.process_reaper import guarded
from tests.support.processes import children, eventually, is_running
from tools.test_matrix import account

PASSWORD = "p@ss word'\\"  # noqa: S105 - only for temporary test servers
RAM = Path("/dev/shm")  # noqa: S108 - a private directory is created in it
_STANDBY = "standby"


class PostgresServer:
    """A server with its own directory and password authentication."""

    def __init__(self, programs: Path, home: Path, *options: str, port: int = 5432) -> None:
        self.port = port
        self._programs = programs
        self._home = home
        self._options = options
        self._process: subprocess.Popen[bytes] | None = None
        self._account: dict[str, Any] = {}
        user, group = account()
        if user is not None:
            os.chown(home, user, group)
            self._account = {"user": user, "group": group, "extra_groups": []}

    @property
    def data(self) -> Path:
        """The data directory."""
        return self._home / "data"

    @property
    def connect(self) -> dict[str, Any]:
        """The connection arguments for a superuser on the Unix-domain socket."""
        here = {"host": str(self._home), "port": self.port}
        return {**here, "user": "postgres", "password": PASSWORD, "dbname": "postgres"}

    @property
    def url(self) -> str:
        """The superuser URL, for a server that listens on 127.0.0.1."""
        return f"postgresql://postgres:{quote(PASSWORD, '')}@127.0.0.1:{self.port}/postgres"

    def create(self) -> None:
        """Initialize the data directory."""
        secret = self._home / "password"
        secret.write_text(PASSWORD)
        secret.chmod(0o644)
        login = ["--username=postgres", "--auth=scram-sha-256", f"--pwfile={secret}"]
        self._run("initdb", "-D", self.data, *login, "--encoding=UTF8", "--no-locale", "--no-sync")

    def wear(self, left: int) -> None:
        """Advance the transaction ID so that `left` transactions (or up to 1,000 more) remain before writes fail.

        The server must be stopped, after its first start. An unreadable table keeps vacuum from fixing the wraparound.
        """
        xid = 2**31 - 3_000_000 + 700 - left
        self._run("pg_resetwal", "-D", self.data, "-x", xid)
        segment = self.data / "pg_xact" / f"{xid // (32 * 32_768):04X}"
        segment.write_bytes(bytes(32 * 8192))
        segment.chmod(0o666)

    def copy(self, primary: PostgresServer, name: str) -> None:
        """Initialize the data directory as a standby of `primary`, with `name` as its application name."""
        source = f"host={primary.connect['host']} port={primary.port} user=postgres application_name={name}"
        arguments = ["-D", self.data, "-d", source, "-R", "--checkpoint=fast", "--no-sync"]
        self._run("pg_basebackup", *arguments, env={"PGPASSWORD": PASSWORD})

    def start(self, *options: str) -> None:
        """Start the server and wait until it is ready."""
        arguments = ["-D", self.data, "-k", self._home, "-p", str(self.port), "-c", "fsync=off"]
        arguments += ["-c", "dynamic_shared_memory_type=mmap"]  # Otherwise a killed server leaves files in /dev/shm.
        with (self._home / "log").open("ab") as log:
            self._process = subprocess.Popen(
                [self._programs / "postgres", *arguments, *self._options, *options],
                cwd="/", stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True,
                **self._account,
            )  # fmt: skip
        deadline = time.monotonic() + 60
        while self._status() not in ("ready", "standby"):
            assert self._process.poll() is None, self.log()
            assert time.monotonic() < deadline, self.log()
            time.sleep(0.01)

    def stop(self, how: signal.Signals | None = None) -> None:
        """Signal the postmaster to stop (PostgreSQL manual, "Shutting Down the Server"), by default with SIGQUIT.

        SIGKILL goes to all its processes.
        """
        if how == signal.SIGKILL:
            self.freeze()  # Prevent the postmaster from forking new processes.
        pids = self.processes() if how == signal.SIGKILL else self.processes()[:1]
        for pid in pids:
            send(pid, how or signal.SIGQUIT)
        assert self._process is not None, "it has been started"
        self._process.wait(60)
        while any(map(is_running, pids)):  # The shared memory is in use until all processes have exited.
            time.sleep(0.01)

    def end(self) -> None:
        """Kill the server if it is still running, and free its shared memory."""
        if self._process is not None and self._process.poll() is None:
            self.stop(signal.SIGKILL)
        # A killed server leaves its System V shared memory segment behind, and macOS allows only 32 of them.
        with suppress(OSError, IndexError):
            segment = (self.data / "postmaster.pid").read_text().split("\n")[6].split()[1]
            subprocess.run(["ipcrm", "-m", segment], capture_output=True, check=False)

    def freeze(self) -> None:
        """Suspend all server processes, to simulate a paused machine."""
        send(self.processes()[0], signal.SIGSTOP)
        for pid in self.processes():
            send(pid, signal.SIGSTOP)

    def thaw(self) -> None:
        """Resume all server processes."""
        for pid in reversed(self.processes()):
            send(pid, signal.SIGCONT)

    def processes(self) -> list[int]:
        """Return the PIDs of the server, starting with the postmaster."""
        assert self._process is not None, "it has been started"
        return [self._process.pid, *children(self._process.pid)]

    def log(self) -> str:
        """Return the end of the server log."""
        return (self._home / "log").read_text(errors="replace")[-4000:]

    def _status(self) -> str:
        """Return the server status from postmaster.pid (see utils/pidfile.h in the PostgreSQL source)."""
        with suppress(OSError):
            lines = (self.data / "postmaster.pid").read_text().split("\n")
            if self._process is not None and lines[0] == str(self._process.pid):
                return "".join(lines[7:8]).strip()
        return ""

    def _run(self, program: str, *arguments: object, env: dict[str, str] | None = None) -> None:
        subprocess.run(
            [self._programs / program, *map(str, arguments)], check=True, cwd="/", stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL, env={**os.environ, **(env or {})}, **self._account,
        )  # fmt: skip


@contextmanager
def new_server(programs: Path, *options: str, port: int = 5432) -> Generator[PostgresServer]:
    """Yield an uninitialized server, in RAM if possible. The caller starts it, and it is killed when the block ends."""
    if not IS_POSIX:
        pytest.skip("needs Linux or macOS: a dedicated server")
    home = Path(tempfile.mkdtemp(prefix="mesh_storage-test-", dir=RAM if os.access(RAM, os.W_OK) else None))
    try:
        home.chmod(0o711)
        server = PostgresServer(programs, home, *options, port=port)
        with guarded(home):
            try:
                yield server
            finally:
                server.end()
    finally:
        shutil.rmtree(home, ignore_errors=True)


def unused_port() -> int:
    """Return a free port below the ephemeral range, so that no client gets it before the server binds it."""
    while True:
        port = random.randrange(15_000, 32_000)
        with suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return port


def send(pid: int, what: signal.Signals) -> None:
    """Send a signal to a process that may already have exited."""
    with suppress(ProcessLookupError):
        os.kill(pid, what)


class Cluster:
    """A primary with a synchronous standby. Until the promotion, every acknowledged commit is on the standby."""

    def __init__(self, primary: PostgresServer, standby: PostgresServer) -> None:
        self.primary = primary
        self.standby: PostgresServer | None = standby
        self._ports = primary.port, standby.port

    def start(self) -> None:
        """Create and start both servers."""
        assert self.standby is not None, "it has not been promoted"
        self.primary.create()
        self.primary.start()
        self.standby.copy(self.primary, _STANDBY)
        self.standby.start()
        self.restart(signal.SIGTERM)

    def restart(self, how: signal.Signals) -> None:
        """Restart the primary."""
        self.primary.stop(how)
        names = [] if self.standby is None else ["-c", f"synchronous_standby_names={_STANDBY}"]
        self.primary.start(*names)

    def promote(self) -> None:
        """Promote the standby. The old primary is either already dead, or frozen and then killed."""
        assert self.standby is not None, "it has not been promoted"
        old, self.primary, self.standby = self.primary, self.standby, None
        with self.session() as session:
            session.execute("SELECT pg_promote()")
        old.end()

    @contextmanager
    def session(self) -> Generator[psycopg.Connection[Any]]:
        """Yield a superuser connection to the primary."""
        with psycopg.connect(**self.primary.connect, autocommit=True) as connection:
            yield connection

    @property
    def url(self) -> str:
        """A multi-host URL that connects to whichever server accepts writes."""
        hosts = ",".join(f"127.0.0.1:{port}" for port in self._ports)
        parameters = urlencode({"target_session_attrs": "read-write"})
        return f"postgresql://postgres:{quote(PASSWORD, '')}@{hosts}/postgres?{parameters}"


SLOW_COMMIT_OPTIONS = [
    option
    for setting in ("log_min_messages=warning", "log_min_duration_statement=10", "fsync=on", "commit_siblings=0")
    for option in ("-c", setting)
]
"""Make a server log like one in production, and let `commit_delay` imitate a slow disk.

A server postpones a cancellation while it commits, but reports it if it then logs the COMMIT as a slow statement.
"""


def _options() -> list[str]:
    parameters = {
        "listen_addresses": "127.0.0.1",
        "wal_retrieve_retry_interval": "100ms",
        "log_min_messages": "fatal",
        "max_connections": "60",
    }
    return [option for name, value in parameters.items() for option in ("-c", f"{name}={value}")]


@contextmanager
def new_cluster(programs: Path, *more_options: str) -> Generator[Cluster]:
    """Yield a running primary and standby."""
    options = [*_options(), *more_options]
    with (
        new_server(programs, *options, port=unused_port()) as primary,
        new_server(programs, *options, port=unused_port()) as standby,
    ):
        cluster = Cluster(primary, standby)
        cluster.start()
        yield cluster


class Replication:
    """A primary and asynchronous standbys that can be stopped, paused, promoted or pointed at a new primary."""

    def __init__(self, primary: PostgresServer, standbys: list[PostgresServer]) -> None:
        self.primary = primary
        self.standbys = standbys

    def start(self) -> None:
        """Create and start all servers."""
        self.primary.create()
        self.primary.start()
        for number, standby in enumerate(self.standbys):
            standby.copy(self.primary, f"{_STANDBY}{number}")
            standby.start()

    def promote(self, standby: PostgresServer) -> None:
        """Promote a standby. The old primary is either dead or keeps running."""
        self.standbys.remove(standby)
        execute(standby, "SELECT pg_promote()")
        self.primary = standby

    def follow(self, standby: PostgresServer, upstream: PostgresServer | None = None) -> None:
        """Point a standby at another server, by default the current primary."""
        upstream = upstream or self.primary
        place = f"host={upstream.connect['host']} port={upstream.port} user=postgres"
        secret = PASSWORD.replace("\\", "\\\\").replace("'", "\\'")
        conninfo = f"{place} password='{secret}' application_name={_STANDBY}"
        reconfigure(standby.connect, f"ALTER SYSTEM SET primary_conninfo = '{conninfo.replace(chr(39), chr(39) * 2)}'")

    def url(self, *servers: PostgresServer, **parameters: str) -> str:
        """Return a URL for the given servers, by default the primary."""
        hosts = ",".join(f"127.0.0.1:{server.port}" for server in servers or [self.primary])
        query = f"?{urlencode(parameters)}" if parameters else ""
        return f"postgresql://postgres:{quote(PASSWORD, '')}@{hosts}/postgres{query}"

    def await_replay(self, *standbys: PostgresServer) -> None:
        """Wait until the standbys have replayed all WAL that the primary has flushed."""
        [(position,)] = execute(self.primary, "SELECT pg_current_wal_flush_lsn()::text")
        for standby in standbys or self.standbys:
            deadline = time.monotonic() + 30
            while execute(standby, f"SELECT pg_last_wal_replay_lsn() < '{position}'") != [(False,)]:
                assert time.monotonic() < deadline, standby.log()
                time.sleep(0.01)


def execute(server: PostgresServer, sql: str) -> list[tuple[Any, ...]]:
    """Execute a statement as a superuser, and return its rows."""
    with psycopg.connect(**server.connect, autocommit=True) as connection:
        cursor = connection.execute(sql.encode())
        return cursor.fetchall() if cursor.description else []


def reconfigure(connect: Mapping[str, Any], *changes: str) -> None:
    """Execute statements such as ALTER SYSTEM, reload the configuration files, and wait until they are in effect."""

    def read_load_time() -> datetime:
        # A new session inherits this time from the postmaster, which has signaled all older processes by then.
        with psycopg.connect(**connect) as session:
            return session.execute("SELECT pg_conf_load_time()").fetchall()[0][0]

    with psycopg.connect(**connect, autocommit=True) as admin:
        admin.execute("SET synchronous_commit = off")  # The synchronous standby may be absent.
        for change in changes:
            admin.execute(change.encode())
        before = read_load_time()
        admin.execute("SELECT pg_reload_conf()")
        assert eventually(lambda: read_load_time() != before), "the server did not reload its configuration"
        if any("synchronous_standby_names" in change for change in changes):
            # The checkpointer publishes whether commits wait for a standby. It looks for a reload before each
            # checkpoint, but may have been past that point for the first one.
            admin.execute("CHECKPOINT; CHECKPOINT")


@contextmanager
def new_replication(programs: Path, *options: str, standbys: int = 2) -> Generator[Replication]:
    """Yield a running primary and its standbys."""
    with ExitStack() as stack:
        servers = [
            stack.enter_context(new_server(programs, *_options(), *options, port=unused_port()))
            for _ in range(1 + standbys)
        ]
        replication = Replication(servers[0], servers[1:])
        replication.start()
        yield replication
