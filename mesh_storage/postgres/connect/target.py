"""How to connect to a server."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

from mesh_storage.settings import Settings

if TYPE_CHECKING:  # imported on demand
    from mesh_storage.embedded.server import EmbeddedServer


@dataclass(frozen=True)
class Server:
    """How to connect to a database, and the bundled server behind it, if any."""

    connect: dict[str, Any] = field(repr=False)  # contains the password
    """The arguments of `psycopg.connect`."""
    embedded: EmbeddedServer | None = None
    local_parameters: str | None = None
    """The SET LOCAL statements for each transaction, if a pooler in transaction mode leaves no session to keep
    parameters."""

    replicas: tuple[Server, ...] = ()
    """The servers of `replica_url`, each with one host."""
    replicas_in_order: bool = False
    """Whether they are tried in this order, instead of a random one."""

    @property
    def kind(self) -> str:
        """`server` or `embedded`."""
        return "server" if self.embedded is None else "embedded"

    @property
    def address(self) -> str:
        """The hosts with their ports, and the database; without the login."""
        hosts = str(self.connect.get("host") or self.connect.get("hostaddr") or "").split(",")
        ports = str(self.connect.get("port") or "").split(",")
        if len(ports) == 1:
            ports *= len(hosts)
        places = ",".join(f"{host}:{port}" if port else host for host, port in zip(hosts, ports, strict=True))
        return "/".join(filter(None, [places, self.connect.get("dbname")])) or "libpq's default place"

    def with_synchronous_commit(self) -> Server:
        """Return it with commits that wait for the disk and the synchronous standby, unless they are relaxed."""
        if self.local_parameters is not None:
            return replace(self, local_parameters=f"{self.local_parameters}; SET LOCAL synchronous_commit = on")
        options = f"{self.connect['options']} -c synchronous_commit=on"
        return replace(self, connect={**self.connect, "options": options})

    def close(self) -> None:
        """Stop the bundled server, if there is one, unless others use it."""
        if self.embedded is not None:
            self.embedded.close()


def replica_settings(settings: Settings) -> Settings:
    """Return the settings of the pool of a replica."""
    return settings.model_copy(update={"pool_size": settings.replica_pool_size})
