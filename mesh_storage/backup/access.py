"""Restore the access rules of an archive, without giving any role more access than the backup or the target gives."""

from __future__ import annotations

import psycopg

from mesh_storage.backup import dump_script, overwriting
from mesh_storage.backup.dump_script import Entry
from mesh_storage.errors import ConflictError, InvalidInputError
from mesh_storage.schema.sql_helpers import Driver, execute, quoted, rows, value

KINDS = ("POLICY", "ROW SECURITY", "ACL")
"""The entries that restrict access. They come last, because a policy could block a migration or hide counted rows."""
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
        if entry.kind == "VIEW" or (is_routine and b" SECURITY DEFINER" in entry.sql):
            self._definers.append(entry)

    def apply(self, entry: Entry, *, is_new: bool) -> bool:
        """Run an entry of `KINDS`, and return whether it has created an object. `is_new` describes its subject."""
        if entry.kind == "POLICY":
            return self._create_policy(entry)
        if entry.kind == "ROW SECURITY":
            self._connection.execute(entry.sql)
        elif b" TO PUBLIC;" not in entry.sql and (is_new or (self._is_new_database and entry.name == "SCHEMA public")):
            for revocation in dump_script.REVOKE_FROM_PUBLIC.findall(entry.sql):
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
        if self._creates_roles:
            for role in dump_script.split_identifiers(roles):
                if not value(self._connection, "SELECT true FROM pg_roles WHERE rolname = %s", role):
                    execute(self._connection, f"CREATE ROLE {quoted(role)}")
        self._connection.execute(dump_script.SET_OWNER.sub(b"", entry.sql))
        return True

    def finish(self) -> None:
        execute(self._connection, *(f"ALTER TABLE {table} FORCE ROW LEVEL SECURITY" for table in self._forced))
        for entry in self._definers:
            if entry.owner != self._migrator:
                for statement in dump_script.SET_OWNER.finditer(entry.sql):
                    self._keep_owner(statement[0], None if entry.kind == "VIEW" else statement[1])

    def _keep_owner(self, statement: bytes, routine: bytes | None) -> None:
        """Keep a view or a routine from acting as the restoring role, which may have more privileges than its owner."""
        try:
            with self._connection.transaction():
                self._connection.execute(statement)
        except (psycopg.errors.UndefinedObject, psycopg.errors.InsufficientPrivilege):
            if routine:  # Nobody has a grant on a new view.
                self._connection.execute(b"REVOKE ALL ON %b FROM PUBLIC" % routine)
