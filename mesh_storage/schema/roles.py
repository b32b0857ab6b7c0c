"""The grants for the roles of a service, of a reader and of maintenance: as statements, or carried out."""

from __future__ import annotations

import logging
from collections.abc import Iterable

from mesh_storage.errors import InvalidInputError
from mesh_storage.models import Base
from mesh_storage.models.table_names import FORMER_VERSION_TABLE
from mesh_storage.postgres.connect.target import Server
from mesh_storage.schema import deploy
from mesh_storage.schema.privileges import app_tables
from mesh_storage.schema.privileges import required as required_privileges
from mesh_storage.schema.privileges.diff import Relations, Role
from mesh_storage.schema.sql_helpers import Driver, execute, translated
from mesh_storage.schema.table_lookup import locate
from mesh_storage.sync.bootstrap import opened, require_session
from mesh_storage.sync.postgres import engine
from mesh_storage.util.redaction import as_secret

logger = logging.getLogger("mesh_storage")

_LONGEST_NAME_BYTES = 63
_EVERYBODY = ("public", "none")
"""No names of roles, not even in quotes (PostgreSQL's gram.y, RoleSpec)."""


def grants(
    url: str | None = None,
    *,
    service: str | None = None,
    reader: str | None = None,
    maintainer: str | None = None,
    tables: Iterable[str] = (),
    apply: bool = False,
) -> tuple[str, ...]:
    """Return the statements that give roles what they need and nothing else, and with `apply`, carry them out.

    The service may do all that this library does but migrate; the reader may read all tables, and take backups. They
    keep it in later versions. On tables of the service's own, which are on `models.Base` or named here, the service may
    read and write all rows, and the reader reads them; `run_migrations` gives them the same on later ones. Tables of
    others are left alone. Connect as the owner of the tables. Without a URL, the settings come from the environment.

    Args:
        url: The URL of the database.
        service: The name of the role of a service.
        reader: The name of a role that only reads.
        maintainer: The name of the role that runs `maintain`, if it is not that of the service.
        tables: The names of tables of the service's own that are not on `models.Base` in this process.
        apply: Whether to carry them out, in one transaction.

    Raises:
        ConfigurationError: A role or table does not exist, a role owns the tables, or lacks something that is not for
            this one to grant.
        InvalidInputError: No role is named, or a name is invalid.
        SchemaMismatchError: The schema is older or newer than this code requires, or missing.
        UnavailableError: The database cannot be reached.
    """
    url = as_secret(url)
    with opened(url) as server:
        return grants_on(server, service, reader, maintainer, tables, apply=apply)


def grants_on(
    server: Server,
    service: str | None,
    reader: str | None,
    maintainer: str | None,
    tables: Iterable[str],
    *,
    apply: bool,
) -> tuple[str, ...]:
    maintainer = service if maintainer is None else maintainer
    named = {"service": service, "reader": reader, "maintainer": maintainer}
    names = list(dict.fromkeys(_checked(field, name) for field, name in named.items() if name is not None))
    if not names:
        raise InvalidInputError("name the role of a service, of a reader, or of maintenance", field="service")
    if service is not None and service == reader:
        raise InvalidInputError("a service and a reader need roles of their own", field="reader")
    kinds = (
        (required_privileges.SERVICE, service),
        (required_privileges.READER, reader),
        (required_privileges.MAINTAINER, maintainer),
    )
    require_session(server)
    with translated(), engine.connect(server.connect) as connection:
        location = locate(connection)
        deploy.check(location.revision)
        relations = Relations.find(connection, location.namespace, app_tables.names_in(Base.metadata), [*tables])
        roles: list[Role] = []
        for name in names:
            needed = required_privileges.together(*(kind for kind, holder in kinds if holder == name))
            roles.append(Role(connection, relations, name, needed, writes={reader: False, service: True}.get(name)))
        statements = tuple(statement for role in roles for statement in role.statements())
        if apply:
            _apply(connection, names, roles, statements)
            if service is not None and not relations.of_service.tables:
                _warn_of_unnamed_tables(connection, service)
    return statements


def _apply(connection: Driver, names: list[str], roles: list[Role], statements: tuple[str, ...]) -> None:
    left = [statement for role in roles for statement in role.left_by_default()]
    with connection.transaction():
        execute(connection, *statements)
        for role in roles:
            role.check_granted()
    logger.info("granted", extra={"event": "grant", "roles": names})
    if revoked := [statement for statement in statements if "REVOKE" in statement]:
        logger.warning(
            "taken back what was granted before: %s. Name a service's own tables by --table, and the role that runs "
            "maintain by --maintainer",
            "; ".join(revoked),
            extra={"event": "grant", "revoked": revoked},
        )
    if left:
        logger.warning(
            "default privileges of an earlier version have given more, which stays, since these may be tables of the "
            "service's own. If they are not, run: %s",
            "; ".join(left),
            extra={"event": "grant", "left": left},
        )


def _warn_of_unnamed_tables(connection: Driver, service: str) -> None:
    """Log that there are migrations of the service's own, but nobody has said on which tables it needs something."""
    for _, name, oid, _ in app_tables.named(connection, [FORMER_VERSION_TABLE]):
        if required_privileges.missing(connection, {name: oid}, {name: ("SELECT",)}, service):
            logger.warning(
                "%s was granted nothing on tables of the service's own, whose revision is in %s: name them by --table",
                service,
                name,
                extra={"event": "grant", "roles": [service]},
            )


def _checked(field: str, name: object) -> str:
    if (
        not isinstance(name, str)
        or not 0 < len(name.encode(errors="replace")) <= _LONGEST_NAME_BYTES
        or not name.isprintable()
        or name in _EVERYBODY
    ):
        raise InvalidInputError(f"{field} must be the name of a role, of 1 to {_LONGEST_NAME_BYTES} bytes", field=field)
    return name
