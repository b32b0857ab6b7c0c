"""Build span and metric attributes from the connection settings and from errors."""

from __future__ import annotations

from opentelemetry.util.types import AttributeValue

from mesh_storage._postgres.connect import session_settings
from mesh_storage._postgres.connect.target import Server

_DEFAULT_PORT = "5432"

Attributes = dict[str, AttributeValue]


def describe_database(server: Server) -> Attributes:
    """Return the attributes that identify a database, using only the connection settings."""
    attributes: Attributes = {"db.system.name": "postgresql"}
    if server.connect.get("dbname"):
        path = session_settings.in_options(str(server.connect.get("options") or "")).get("search_path", "")
        schema = path.partition(",")[0].strip(' "')  # Include the schema to distinguish tenants that share a database.
        attributes["db.namespace"] = ".".join(filter(None, (str(server.connect["dbname"]), schema)))
    hosts = str(server.connect.get("host") or server.connect.get("hostaddr") or "").split(",")
    if not all(hosts):
        return attributes
    ports = [port or _DEFAULT_PORT for port in str(server.connect.get("port") or "").split(",")]
    if len(ports) == 1:
        ports *= len(hosts)
    if len(set(ports)) > 1:
        bracketed = [f"[{host}]" if ":" in host else host for host in hosts]
        hosts = [f"{address}:{port}" for address, port in zip(bracketed, ports, strict=True)]
    elif ports[0] != _DEFAULT_PORT:
        attributes["server.port"] = int(ports[0])
    attributes["server.address"] = ",".join(hosts)
    return attributes


def describe_pool(database: Attributes) -> Attributes:
    """Return the pool name attribute, in the format that the semantic conventions suggest for unnamed pools."""
    address = ":".join(str(database[name]) for name in ("server.address", "server.port") if name in database)
    name = "/".join(filter(None, [address, str(database.get("db.namespace", ""))]))
    return {"db.client.connection.pool.name": name or "postgresql"}


def describe_failure(error: BaseException) -> Attributes:
    """Return an error's class and SQLSTATE as attributes. The message is omitted because it may contain a key."""
    attributes: Attributes = {"error.type": type(error).__qualname__}
    sqlstate = getattr(error, "sqlstate", None)
    if isinstance(sqlstate, str):
        attributes["db.response.status_code"] = sqlstate
    return attributes
