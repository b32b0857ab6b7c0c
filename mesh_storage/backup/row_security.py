"""Restore the row-level security and the policies of the tables that a restore creates."""

from __future__ import annotations

import logging
from collections.abc import Collection
from dataclasses import dataclass

import psycopg

from mesh_storage.backup.dump_script import CREATE_POLICY, SET_ROW_SECURITY, Entry
from mesh_storage.errors import InvalidInputError
from mesh_storage.schema.sql_helpers import Driver, column, execute

logger = logging.getLogger("mesh_storage")

_UNPROTECTED = """
    SELECT name FROM unnest(%s::text[]) AS name JOIN pg_class ON oid = to_regclass(name)
    WHERE NOT relrowsecurity ORDER BY name
"""


@dataclass(frozen=True, slots=True)
class _Policy:
    entry: Entry
    """The definition, whose name consists of the names of the table and the policy."""
    table: str
    is_restrictive: bool

    def reads(self, table: str) -> bool:
        """Return whether the policy names another table."""
        return table != self.table and self.entry.mentions(table)


class RowSecurity:
    """The row-level security in an archive.

    It is applied last, because a policy could block a migration, or hide rows from the role that counts them.
    """

    def __init__(self) -> None:
        self._policies: list[_Policy] = []
        self._settings: list[list[str]] = []
        """Pairs of a qualified table name and either ENABLE or FORCE."""

    @property
    def is_used(self) -> bool:
        return bool(self._policies or self._settings)

    def record(self, entry: Entry) -> None:
        """Record an archive entry if it creates a policy, or enables or forces row-level security."""
        if entry.kind in ("TABLE", "ROW SECURITY"):  # pg_dump writes FORCE as part of the table's definition.
            self._settings += entry.find(SET_ROW_SECURITY)
        elif entry.kind == "POLICY":
            if not (found := entry.find(CREATE_POLICY)):
                raise InvalidInputError(f"the format of the policy {entry.name} in the backup is unknown", field="path")
            table, restrictive = found[0]
            self._policies.append(_Policy(entry, table, is_restrictive=bool(restrictive)))

    def apply(self, connection: Driver, new_tables: Collection[str], library_tables: Collection[str]) -> None:
        """Protect the new tables, and warn about existing tables that are protected only in the backup."""
        for table, setting in self._settings:
            if table in new_tables:
                execute(connection, f"ALTER TABLE {table} {setting} ROW LEVEL SECURITY")
        _create_policies(
            connection, [policy for policy in self._policies if policy.table in new_tables], library_tables
        )
        enabled = [table for table, setting in self._settings if setting == "ENABLE"]
        if unprotected := column(connection, _UNPROTECTED, enabled):
            logger.warning(
                "these existing tables lack the row-level security that they have in the backup, so all their rows "
                "are visible: %s; enable it, or restore into a database without tables",
                ", ".join(unprotected),
                extra={"event": "restore", "left_out": unprotected},
            )


def _create_policies(connection: Driver, policies: list[_Policy], library_tables: Collection[str]) -> None:
    """Create the policies, except those that the database rejects and those that could then expose rows."""
    skipped = {policy: cause for policy in policies if (cause := _try_policy(connection, policy))}
    # A backup has everything that an application table's policy needs, except roles. A missing role alone is no reason
    # to close other tables.
    pending = [policy for policy in skipped if policy.is_restrictive or policy.table in library_tables]
    while pending:
        missing = pending.pop()
        for policy in policies:
            loses_restriction = missing.is_restrictive and policy.table == missing.table and not policy.is_restrictive
            # Hidden rows widen a policy that reads them with NOT IN or NOT EXISTS.
            if policy not in skipped and (loses_restriction or policy.reads(missing.table)):
                skipped[policy] = f"it could expose rows without the policy {missing.entry.name}"
                pending.append(policy)
    for policy in policies:
        if policy in skipped:
            logger.warning(
                "policy skipped: %s (%s); create it before you grant access",
                policy.entry.name,
                skipped[policy],
                extra={"event": "restore", "policy": policy.entry.name},
            )
        else:
            connection.execute(policy.entry.sql)


def _try_policy(connection: Driver, policy: _Policy) -> str | None:
    """Return the reason why the policy cannot be created, such as a missing role or function, or None if it can."""
    try:
        with connection.transaction(force_rollback=True):
            connection.execute(policy.entry.sql)
    except (psycopg.ProgrammingError, psycopg.DataError) as error:
        return error.diag.message_primary
    return None
