"""A proxy that can stop forwarding bytes without closing connections, to simulate a network partition."""

import re
import select
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.parse import quote, urlencode

import pytest
from psycopg.conninfo import conninfo_to_dict

from tests.support.platforms import IS_POSIX

PORT = 6543


class Relay:
    """Forwards bytes between clients and the server. Connect to `url` to reach the database through the proxy."""

    def __init__(self, url: str, directory: Path) -> None:
        self._server = {name: str(value) for name, value in conninfo_to_dict(url).items()}
        user, password = (quote(self._server.get(name, ""), "") for name in ("user", "password"))
        here = urlencode({"host": directory, "port": PORT})
        self.url = f"postgresql://{user}:{password}@/{quote(self._server['dbname'], '')}?{here}"
        self._path = directory / f".s.PGSQL.{PORT}"
        self._passing = threading.Event()
        self._passing.set()
        self._listeners: list[socket.socket] = []
        self._stopped: set[socket.socket] = set()
        self._open: list[socket.socket] = []
        self._threads: list[threading.Thread] = []

    def start(self) -> None:
        """Start listening. Until then, connections are refused."""
        self._listener = socket.socket(socket.AF_UNIX)
        self._listener.bind(str(self._path))
        self._listener.listen(100)
        self._listeners.append(self._listener)
        self._run(self._accept, self._listener)

    def stop(self) -> None:
        """Shut down all connections, and refuse new connections."""
        # On macOS, `shutdown` fails on a listening socket, so only a connection ends the wait in `accept`.
        self._stopped.add(self._listener)
        with socket.socket(self._listener.family) as waker, suppress(OSError):
            waker.settimeout(1)
            waker.connect(self._listener.getsockname())
        self._path.unlink(missing_ok=True)
        for each in (self._listener, *self._open):
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
        self._passing.set()

    def cut(self) -> None:
        """Stop forwarding in both directions."""
        self._passing.clear()

    def mend(self) -> None:
        """Resume forwarding, including the data that arrived in the meantime."""
        self._passing.set()

    def close(self) -> None:
        """Wait for the threads to finish, then close the sockets."""
        for each in self._threads:
            each.join()
        for one in (*self._listeners, *self._open):
            one.close()

    def _accept(self, listener: socket.socket) -> None:
        with suppress(OSError):  # The listener was closed.
            while True:
                client, _ = listener.accept()
                if listener in self._stopped:
                    client.close()
                    listener.close()
                    return
                self._open.append(client)
                try:
                    server = self._connect()
                except ConnectionRefusedError, FileNotFoundError:  # The server is down.
                    client.close()
                    continue
                self._open.append(server)
                self._forward(client, server)

    def _forward(self, client: socket.socket, server: socket.socket) -> None:
        for one, other in ((client, server), (server, client)):
            self._run(self._copy, one, other)

    def _run(self, work: Callable[..., None], *sockets: socket.socket) -> None:
        self._threads.append(threading.Thread(target=work, args=sockets))
        self._threads[-1].start()

    def _connect(self) -> socket.socket:
        host, port = self._server["host"], int(self._server.get("port", 5432))
        if not host.startswith("/"):
            return socket.create_connection((host, port))
        server = socket.socket(socket.AF_UNIX)
        try:
            server.connect(f"{host}/.s.PGSQL.{port}")
        except OSError:
            server.close()
            raise
        return server

    def _copy(self, one: socket.socket, other: socket.socket) -> None:
        with suppress(OSError):
            while some := one.recv(65536):
                self._passing.wait()
                other.sendall(some)
        with suppress(OSError):
            other.shutdown(socket.SHUT_RDWR)


class SilencingRelay(Relay):
    """Can delay all data, and can let connections go silent: they then forward nothing, but stay open."""

    delay = 0.0
    accepted = 0

    def __init__(self, url: str, directory: Path) -> None:
        super().__init__(url, directory)
        self.silenced: set[socket.socket] = set()
        self._markers: list[bytes] = []

    def point_at(self, url: str) -> None:
        """Forward new connections to another server."""
        self._server = {name: str(value) for name, value in conninfo_to_dict(url).items()}

    def silence_next(self, marker: bytes) -> None:
        """Silence the next connection that sends these bytes."""
        self._markers.append(marker)

    def silence_all(self) -> None:
        """Silence the present connections, as a firewall does that has lost its state."""
        self.silenced.update(self._open.copy())

    def _forward(self, client: socket.socket, server: socket.socket) -> None:
        self.accepted += 1
        super()._forward(client, server)

    def _copy(self, one: socket.socket, other: socket.socket) -> None:
        with suppress(OSError):
            while data := one.recv(65536):
                if self._markers and self._markers[0] in data:
                    self._markers.clear()
                    self.silenced |= {one, other}
                time.sleep(self.delay)
                if one not in self.silenced:
                    other.sendall(data)
        with suppress(OSError):
            other.shutdown(socket.SHUT_RDWR)


class CommitRelay(Relay):
    """Disconnects a client at its COMMIT. Each fault in `faults` applies to one COMMIT, in order.

    With "reply", the server commits. With "commit", it gets nothing. With "late", it gets the COMMIT after `release`.
    """

    def __init__(self, url: str, directory: Path) -> None:
        super().__init__(url, directory)
        self.faults = deque[str | None]()
        self.count = 0
        self.meanwhile: Callable[[], object] = lambda: None
        """A function that runs before the client notices the fault."""
        self.release = threading.Event()
        self.late_replies: list[bytes] = []

    def point_at(self, url: str) -> None:
        self._server = {name: str(value) for name, value in conninfo_to_dict(url).items()}

    def stop(self) -> None:
        self.release.set()
        super().stop()

    def _forward(self, client: socket.socket, server: socket.socket) -> None:
        self._run(self._copy_both, client, server)

    def _copy_both(self, client: socket.socket, server: socket.socket) -> None:
        with suppress(OSError), client, server:
            while True:
                source, *_ = select.select([client, server], [], [])[0]
                if not (data := source.recv(65536)):
                    return
                if source is client and re.search(rb"\bCOMMIT\b", data) and (fault := self._take_fault()):
                    self._apply(fault, data, client, server)
                    return
                (server if source is client else client).sendall(data)

    def _take_fault(self) -> str | None:
        with suppress(IndexError):
            return self.faults.popleft()

    def _apply(self, fault: str, commit: bytes, client: socket.socket, server: socket.socket) -> None:
        self.count += 1
        if fault == "reply":
            server.sendall(commit)
            server.recv(65536)
        elif fault == "commit":
            server.shutdown(socket.SHUT_RDWR)
        self.meanwhile()
        client.shutdown(socket.SHUT_RDWR)
        if fault == "late":
            self.release.wait()
            server.sendall(commit)
            self.late_replies.append(server.recv(65536))


@contextmanager
def relayed(url: str, directory: Path, kind: type[Relay] = Relay) -> Generator[Relay]:
    """Yield a running proxy to the database at `url`."""
    if not IS_POSIX:
        pytest.skip("needs Linux or macOS: Unix-domain sockets")
    relay = kind(url, directory)
    relay.start()
    try:
        yield relay
    finally:
        relay.stop()
        relay.close()
