"""Connection details for a database server."""

from dataclasses import dataclass, field, replace
from typing import Any

from mesh_storage.settings import Settings
lazy from mesh_storage._postgres.embedded.server import EmbeddedServer
lazy from mesh_storage._postgres.transaction.options import Isolation

type _Server = EmbeddedServer | None
"""A class evaluates the annotations of its fields, but not an alias, so the import stays lazy."""


@dataclass(frozen=True)
class Server:
    """The connection details for a database, and the bundled server that hosts it, if any."""

    connect: dict[str, Any] = field(repr=False)  # This field is excluded from `repr`, because it contains the password.
    """The arguments of `psycopg.connect`."""
    embedded: _Server = None
    local_parameters: str | None = None
    """SET LOCAL statements to run in each transaction when a transaction pooler prevents session-level parameters."""

    replicas: tuple[Server, ...] = ()
    """The replicas listed in `replica_url`, one per host."""
    replicas_in_order: bool = False
    """Whether the replicas are tried in the listed order instead of in random order."""
    is_replica: bool = False
    is_pending: bool = False
    """Whether this stands for a bundled server that has not been started yet."""
    is_distributed: bool = False
    """Whether the schema check found a database that is distributed with Citus."""
    isolation: Isolation | None = None
    """The default isolation level that the schema check found, if it is 'repeatable read' or 'serializable'."""
    hides_xmin: bool = False
    """Whether the schema check found that the role cannot read the system column `xmin` of the change log."""
    namespace: str = ""
    """The quoted name of the schema in which the schema check found the library's tables."""
    clock_offset: float = 0.0
    """The seconds by which the schema check found the server's clock to be ahead of this machine's."""

    def as_distributed(self) -> Server:
        """Return this server with the session parameters that Citus needs."""
        # Citus 13.2.2 leaks memory whenever a generic plan runs on a local shard: 70 KB for each `state.put`.
        return replace(self._with_parameter("plan_cache_mode", "force_custom_plan"), is_distributed=True)

    @property
    def kind(self) -> str:
        """The kind of server: `server` for an external server, or `embedded` for the bundled server."""
        return "server" if self.embedded is None and not self.is_pending else "embedded"

    @property
    def address(self) -> str:
        """The hosts, ports and database name, without credentials."""
        hosts = str(self.connect.get("host") or self.connect.get("hostaddr") or "").split(",")
        ports = str(self.connect.get("port") or "").split(",")
        if len(ports) == 1:
            ports *= len(hosts)
        elif hosts == [""]:  # The hosts come from PGHOST or a service file.
            hosts *= len(ports)
        endpoints = ",".join(f"{host}:{port}" if port else host for host, port in zip(hosts, ports, strict=True))
        return "/".join(filter(None, [endpoints, self.connect.get("dbname")])) or "libpq's default address"

    def with_synchronous_commit(self) -> Server:
        """Return a copy that sets `synchronous_commit = on`, so commits wait for the disk and any synchronous standby.

        A transaction can still request relaxed durability.
        """
        return self._with_parameter("synchronous_commit", "on")

    def _with_parameter(self, name: str, value: str) -> Server:
        if self.local_parameters is not None:
            return replace(self, local_parameters=f"{self.local_parameters}; SET LOCAL {name} = {value}")
        options = f"{self.connect['options']} -c {name}={value}"
        return replace(self, connect={**self.connect, "options": options})

    def close(self) -> None:
        """Stop the bundled server, if there is one, unless it is still in use elsewhere."""
        if self.embedded is not None:
            self.embedded.close()


def replica_settings(settings: Settings) -> Settings:
    return settings.model_copy(update={"pool_size": settings.replica_pool_size})
