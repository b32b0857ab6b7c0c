"""The roles from the documentation, for the privilege tests."""

import os
import re
from collections.abc import Callable

from mesh_storage import schema
from tests.support.processes import ROOT
from tests.support.schema_helpers import Connection

BEFORE, COMMAND, PRINTED = re.findall(
    r"^```text\n((?:CREATE ROLE|mesh-storage roles|GRANT CONNECT).*?)^```",
    (ROOT / "docs" / "roles.md").read_text(),
    re.MULTILINE | re.DOTALL,
)
MIGRATOR, SERVICE, READER = ROLES = tuple(f"mesh_{role}_{os.getpid()}" for role in ("migrator", "service", "reader"))

As = Callable[[str], str]


def adapted(statements: str, database: str) -> str:
    """Rewrite documented statements to use this process's role names and the given database."""
    statements = re.sub(r"\bmesh_(migrator|service|reader)\b", rf"mesh_\1_{os.getpid()}", statements)
    return statements.replace("DATABASE mesh ", f"DATABASE {database} ")


def grant(log_in: As, *, apply: bool = True) -> tuple[str, ...]:
    """Grant the service and reader roles their privileges, as the migrator, and return the statements."""
    return schema.grants(log_in(MIGRATOR), service=SERVICE, reader=READER, apply=apply)


def privileges(admin: Connection, role: str) -> dict[str, set[str]]:
    """Return a role's privileges on each table and sequence."""
    found: dict[str, set[str]] = {}
    for name, privilege in admin.execute(
        """
        SELECT relname, privilege_type FROM pg_class, aclexplode(relacl) WHERE grantee = %(role)s::text::regrole
        UNION ALL
        SELECT relname, format('%%s (%%s)', privilege_type, attname) FROM pg_attribute
        JOIN pg_class ON pg_class.oid = attrelid, aclexplode(attacl) WHERE grantee = %(role)s::text::regrole
        """,
        {"role": role},
    ):
        found.setdefault(name, set()).add(privilege)
    return found
