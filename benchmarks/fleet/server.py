"""The server of a benchmark, and a scratch database for each run."""

from __future__ import annotations

import tempfile
import uuid
from collections.abc import Generator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode

import psycopg
from psycopg.conninfo import conninfo_to_dict

from benchmarks import processes
from mesh_storage.embedded.server import EmbeddedServer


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

    def read_cpu(self) -> float:
        """Return the CPU seconds that the server has used since it last started."""
        return processes.cpu(int((self._path / "data" / "postmaster.pid").read_text().split()[0]))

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


@contextmanager
def start_server() -> Generator[BundledServer]:
    """Start a server, and remove its data afterwards."""
    with tempfile.TemporaryDirectory(prefix="fleet-") as name, closing(BundledServer(Path(name, "db"))) as server:
        yield server


@contextmanager
def create_database(url: str) -> Generator[str]:
    """Yield the URL of a new database on the server at `url`, and drop only that database afterwards."""
    name = f"fleet_benchmark_{uuid.uuid4().hex}"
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
