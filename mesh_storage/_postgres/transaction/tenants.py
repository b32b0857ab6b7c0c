"""The tenant of a transaction: its name, the commands that select it, and the variable that supplies it."""

from functools import lru_cache
from typing import NamedTuple
from uuid import UUID

from psycopg import sql

from mesh_storage.errors import InvalidInputError

type TenantName = str | int | UUID
"""The types that can name a tenant. The database stores the value as text."""

SERVICE_NAME = "mesh_storage"
"""The reserved tenant, which owns the leases and the schedules that were created outside a tenant."""
UNSELECTED = "no tenant is selected"
"""The name of a setting that never exists. A policy reads it to raise an error, whose message then has this text."""


class Tenant(NamedTuple):
    """A value of `app.tenant`. Both commands end with their transaction, so no connection keeps the value."""

    name: str
    """The empty string means no tenant."""
    in_block: bytes
    """Selects the tenant after BEGIN. SET LOCAL takes no snapshot."""
    in_pipeline: bytes
    """Selects the tenant for a statement without BEGIN, where SET LOCAL would cause a warning."""


def build_tenant(name: str) -> Tenant:
    return _build(name) if name else NO_TENANT


@lru_cache(10_000)
def _build(name: str) -> Tenant:
    literal = sql.Literal(name).as_bytes(None)
    return Tenant(name, b"SET LOCAL app.tenant = %b" % literal, b"SELECT set_config('app.tenant', %b, true)" % literal)


NO_TENANT = _build("")
SERVICE = _build(SERVICE_NAME)


def to_tenant_name(value: object, field: str = "tenant") -> str:
    """Return the text of a tenant, which is empty for no tenant."""
    match value:
        case None:
            return ""
        case str():
            name = str.__str__(value)  # `str` would give "Color.RED" for a member of `class Color(str, Enum)`.
        case int() if not isinstance(value, bool):
            name = str(int(value))
        case UUID():
            name = str(value)
        case _:
            raise InvalidInputError(
                f"{field} must be a string, an integer or a UUID, not {type(value).__name__}", field=field
            )
    if name == SERVICE_NAME:
        raise InvalidInputError(f"the tenant {name!r} is reserved for the service; choose another name", field=field)
    if not name.isprintable():
        raise InvalidInputError(f"{field} must contain only printable characters", field=field)
    return name
