"""Restore the access rules of an archive, without giving any role more access than the backup or the target gives."""

from __future__ import annotations

import re
from contextlib import suppress

import psycopg

from mesh_storage.backup import dump_script, overwriting
from mesh_storage.backup.dump_script import Entry
from mesh_storage.errors import ConfigurationError, ConflictError, InvalidInputError
from mesh_storage.schema.sql_helpers import Driver, execute, quoted, rows, value

ACCESS_KINDS = ("POLICY", "ROW SECURITY", "ACL")
"""The entries that restrict access. They come last, because a policy could block a migration or hide counted rows."""
_INVOKER = re.compile(rb"(?m)^CREATE VIEW .* WITH \(.*security_invoker='?(on|true|1)\b")
_IS_EXEMPT = "SELECT rolsuper OR rolbypassrls FROM pg_roles WHERE rolname = %s"
_IS_SUPERUSER = "SELECT rolsuper FROM pg_roles WHERE rolname = %s"
_PROTECTED = """
    SELECT format('%I.%I', nspname, relname), EXISTS (SELECT FROM pg_policy WHERE polrelid = c.oid AND polpermissive)
    FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = relnamespace WHERE relrowsecurity
"""


class AccessRules:
    """The row-level security, the revocations from PUBLIC, and the owners that an archive's objects act as."""

    def __init__(self, connection: Driver, namespace: str, *, creates_roles: bool) -> None:
        self._connection = connection
        self._namespace = namespace
        self._creates_roles = creates_roles
        self._protected: dict[str, bool] = dict(rows(connection, _PROTECTED))
        """The tables that have row-level security before the restore, and whether a policy admits anyone to them."""
        self._forced: list[str] = []
        self._definers: list[Entry] = []
        """The new views and routines that act as their owner."""
        self._new_tables: list[Entry] = []
        self._secured = set[int]()
        """The entries of the tables that have row-level security in the backup."""
        self._migrator = ""
        """The owner of the library's tables in the backup, whose place the restoring role takes."""
        self._is_new_database = False

    def note_table(self, entry: Entry) -> None:
        self._forced += [table for (table,) in entry.find(dump_script.FORCE_ROW_SECURITY)]
        if (entry.namespace, entry.name) == (self._namespace, "nodes"):
            self._migrator = entry.owner

    def note_new(self, entry: Entry) -> None:
        self._is_new_database |= (entry.kind, entry.namespace, entry.name) == ("TABLE", self._namespace, "nodes")
        is_routine = entry.kind in ("FUNCTION", "PROCEDURE")
        is_view = entry.kind in ("VIEW", "MATERIALIZED VIEW") and not _INVOKER.search(entry.sql)
        if is_view or (is_routine and b" SECURITY DEFINER" in entry.sql):
            self._definers.append(entry)
        elif entry.kind == "TABLE":
            self._new_tables.append(entry)

    def apply(self, entry: Entry, *, is_new: bool) -> bool:
        """Run an entry of `ACCESS_KINDS`, and return whether it has created an object. `is_new` describes its subject."""
        if entry.kind == "POLICY":
            return self._create_policy(entry)
        if entry.kind == "ROW SECURITY":
            self._connection.execute(entry.sql)
            self._secured.update(entry.dependencies)
        elif b" TO PUBLIC;" not in entry.sql and (is_new or self._is_new_database):
            # In a new database, this includes the schema `public` and the functions of the server, if the role may.
            for revocation in dump_script.REVOKE_FROM_PUBLIC.findall(entry.sql):
                with suppress(*() if is_new else (psycopg.ProgrammingError,)), self._connection.transaction():
                    self._connection.execute(revocation)
        return False

    def _create_policy(self, entry: Entry) -> bool:
        if not (found := entry.find(dump_script.CREATE_POLICY)):
            raise InvalidInputError(f"the format of the policy {entry.name} in the backup is unknown", field="path")
        table, restrictive, roles = found[0]
        if table in self._protected and not restrictive:
            if self._protected[table]:  # Like its grants, the table's own permissive policies decide who has access.
                return False
            raise ConflictError(
                f"no policy admits anyone to {table}, and the restore would open it with the backup's policy "
                f"{entry.name}; {overwriting.UNCHANGED}. Create the table's policies first, or disable its row-level "
                "security to get those of the backup"
            )
        for role in dump_script.split_identifiers(roles):
            self._provide_role(role)
        self._connection.execute(dump_script.SET_OWNER.sub(b"", entry.sql))
        return True

    def _provide_role(self, role: str) -> None:
        if self._creates_roles and value(self._connection, _IS_EXEMPT, role) is None:
            execute(self._connection, f"CREATE ROLE {quoted(role)}")

    def finish(self) -> set[int]:
        """Force row-level security, assign the owners that matter, and return the ids of their entries."""
        connection = self._connection
        execute(connection, *(f"ALTER TABLE {table} FORCE ROW LEVEL SECURITY" for table in self._forced))
        restorer: str = value(connection, "SELECT current_user::text")
        # The restoring role replaces the migrator, unless it would pass policies that have applied to the migrator.
        replaced = (
            {restorer} if self._forced and value(connection, _IS_EXEMPT, restorer) else {restorer, self._migrator}
        )
        entries = [
            entry
            for entry in self._definers
            if entry.owner not in replaced and not value(connection, _IS_SUPERUSER, entry.owner)
        ]
        if self._definers:  # Policies do not apply to a definer that comes to own their table.
            secured = (table for table in self._new_tables if table.id in self._secured)
            entries += [table for table in secured if table.owner not in (restorer, self._migrator)]
        for entry in entries:
            self._keep_owner(entry)
        return {entry.id for entry in entries}

    def _keep_owner(self, entry: Entry) -> None:
        self._provide_role(entry.owner)
        try:
            for statement in dump_script.SET_OWNER.finditer(entry.sql):
                self._connection.execute(statement[0])
        except (psycopg.errors.UndefinedObject, psycopg.errors.InsufficientPrivilege) as error:
            raise ConfigurationError(
                f"{entry.description} must keep its owner {entry.owner}, or it could expose rows: PostgreSQL reports "
                f"{error.diag.message_primary!r}; {overwriting.UNCHANGED}. Create that role, and restore as a member "
                "of it or as a superuser",
                sqlstate=error.sqlstate,
            ) from error
