"""Restore the row-level security and the policies of the tables that a restore creates."""

from __future__ import annotations

import logging
import re
from collections.abc import Collection
from dataclasses import dataclass

import psycopg

from mesh_storage.errors import InvalidInputError
from mesh_storage.schema.sql_helpers import Driver, column, execute

logger = logging.getLogger("mesh_storage")

_NAME = r'(?:"[^"]*"|[^\s";])+'
_CREATE_POLICY = re.compile(rf"^CREATE POLICY {_NAME} ON ({_NAME})( AS RESTRICTIVE)?", re.MULTILINE)
_ALTER_TABLE = re.compile(rf"^ALTER TABLE (?:ONLY )?({_NAME}) (ENABLE|FORCE) ROW LEVEL SECURITY;$", re.MULTILINE)
_UNPROTECTED = """
    SELECT name FROM unnest(%s::text[]) AS name JOIN pg_class ON oid = to_regclass(name)
    WHERE NOT relrowsecurity ORDER BY name
"""


@dataclass(frozen=True, slots=True)
class _Policy:
    label: str
    """The names of the table and the policy, as the archive lists them."""
    table: str
    is_restrictive: bool
    statement: bytes
    """The SQL, in the encoding of the archive."""


class RowSecurity:
    """The row-level security in an archive.

    It is applied last, because a policy could block a migration, or hide rows from the role that counts them.
    """

    def __init__(self) -> None:
        self._policies: list[_Policy] = []
        self._settings: list[tuple[str, str]] = []
        """Pairs of a qualified table name and either ENABLE or FORCE."""

    @property
    def is_used(self) -> bool:
        return bool(self._policies or self._settings)

    def add_settings(self, entry: bytes) -> None:
        """Record whether an archive entry enables or forces row-level security."""
        self._settings += _ALTER_TABLE.findall(entry.decode(errors="replace"))

    def add_policy(self, label: str, entry: bytes) -> None:
        match = _CREATE_POLICY.search(entry.decode(errors="replace"))
        if match is None:
            raise InvalidInputError(f"the format of the policy {label} in the backup is unknown", field="path")
        self._policies.append(_Policy(label, table=match[1], is_restrictive=bool(match[2]), statement=entry))

    def apply(self, connection: Driver, new_tables: Collection[str]) -> None:
        """Protect the new tables, and warn about existing tables that are protected only in the backup."""
        for table, setting in self._settings:
            if table in new_tables:
                execute(connection, f"ALTER TABLE {table} {setting} ROW LEVEL SECURITY")
        _create_policies(connection, [policy for policy in self._policies if policy.table in new_tables])
        enabled = [table for table, setting in self._settings if setting == "ENABLE"]
        if unprotected := column(connection, _UNPROTECTED, enabled):
            logger.warning(
                "these existing tables lack the row-level security that they have in the backup, so all their rows "
                "are visible: %s; enable it, or restore into a database without tables",
                ", ".join(unprotected),
                extra={"event": "restore", "left_out": unprotected},
            )


def _create_policies(connection: Driver, policies: list[_Policy]) -> None:
    """Create the policies, and skip those that need something that the database lacks, such as a role or function.

    Without a permissive policy, roles see fewer of the table's rows. Without a restrictive one they would see more, so
    the table's permissive policies are then skipped too.
    """
    closed_tables = set[str]()
    for policy in sorted(policies, key=lambda policy: not policy.is_restrictive):
        if policy.table in closed_tables and not policy.is_restrictive:
            _warn_skipped(policy, "a restrictive policy of its table was skipped")
            continue
        try:
            with connection.transaction():
                connection.execute(policy.statement)
        except (psycopg.ProgrammingError, psycopg.DataError) as error:
            _warn_skipped(policy, error.diag.message_primary)
            if policy.is_restrictive:
                closed_tables.add(policy.table)


def _warn_skipped(policy: _Policy, cause: str | None) -> None:
    logger.warning(
        "policy skipped: %s (%s); create it before you grant access",
        policy.label,
        cause,
        extra={"event": "restore", "policy": policy.label},
    )
