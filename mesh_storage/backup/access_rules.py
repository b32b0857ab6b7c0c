"""Give the objects of a restore their owners, grants and policies, without giving any role more access than it had.

A recovery must also work on a server that lacks the backup's roles. The restoring role then owns the objects, unless
that would let them show rows that were hidden. Whatever is left out for this reason is logged by name.
"""

import logging
import re

import psycopg

from mesh_storage.backup import dump_script
from mesh_storage.backup.dump_script import Entry
from mesh_storage.backup.overwriting import UNCHANGED
from mesh_storage.errors import ConfigurationError, ConflictError, InvalidInputError
from mesh_storage.schema.sql_helpers import Driver, rows, value
from mesh_storage.schema.table_lookup import PREFIX

logger = logging.getLogger("mesh_storage")

_INVOKER = re.compile(rb"(?m)^CREATE VIEW .* WITH \(.*security_invoker='?(on|true|1)\b")
_DEFAULTS_OF_ROLE = re.compile(rb'^(ALTER DEFAULT PRIVILEGES) FOR ROLE (?:"(?:[^"]|"")*"|\w+)')
_NOT_GRANTED_OR_REVOKED = ("01006", "01007")
"""The server only warns a role that does not own the object."""
_IS_EXEMPT = "SELECT rolsuper OR rolbypassrls FROM pg_roles WHERE rolname = current_user"
_IS_SUPERUSER = "SELECT rolsuper FROM pg_roles WHERE rolname = %s"
_PROTECTED = """
    SELECT format('%I.%I', nspname, relname), EXISTS (SELECT FROM pg_policy WHERE polrelid = c.oid AND polpermissive)
    FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = relnamespace WHERE relrowsecurity
"""


class AccessRules:
    """The owners, grants and row-level security of one restore."""

    def __init__(self, connection: Driver, namespace: str, *, keeps_migrator: bool) -> None:
        """Without `keeps_migrator`, the restoring role takes the migrator's place even if that role exists."""
        self._connection = connection
        self._namespace = namespace
        self._keeps_migrator = keeps_migrator
        self._protected: dict[str, bool] = dict(rows(connection, _PROTECTED))
        """The tables that have row-level security before the restore, and whether a policy admits anyone to them."""
        self._tables: dict[int, Entry] = {}
        self._secured: list[Entry] = []
        """The tables that have row-level security in the backup."""
        self._unowned: list[Entry] = []
        """The new objects that still belong to the restoring role."""
        self._migrator = ""
        """The owner of the library's tables in the backup."""
        self._replaced_owners = set[str]()
        self._omitted = set[str]()

    def note_entry(self, entry: Entry) -> None:
        if entry.kind == "TABLE":
            self._tables[entry.id] = entry
        if (entry.kind, entry.namespace, entry.name) == ("TABLE", self._namespace, "nodes"):
            self._migrator = entry.owner
        if entry.kind == "ROW SECURITY":
            self._secured += [self._tables[table] for table in entry.dependencies if table in self._tables]

    def note_created(self, entry: Entry) -> None:
        self._unowned.append(entry)

    def note_omitted(self, described: str) -> None:
        self._omitted.add(described)

    def admits_policy(self, entry: Entry) -> bool:
        """Return False for a permissive policy of a table whose own ones decide who has access, like its grants."""
        if not (found := entry.find(dump_script.CREATE_POLICY)):
            raise InvalidInputError(f"the format of the policy {entry.name} in the backup is unknown", field="path")
        table, restrictive = found[0]
        if table not in self._protected or restrictive:
            return True
        if self._protected[table]:
            return False
        raise ConflictError(
            f"no policy admits anyone to {table}, and the restore would open it with the backup's policy "
            f"{entry.name}; {UNCHANGED}. Create the table's policies first, or disable its row-level security to get "
            "those of the backup"
        )

    def force_row_security(self) -> None:
        """Force row-level security on the existing tables too. It is part of a table's definition."""
        for table in self._tables.values():
            for statement in dump_script.FORCE_ROW_SECURITY.finditer(table.sql):
                self._connection.execute(statement[0])

    def assign_owners(self) -> None:
        """Give the new objects their owners, or raise if the restoring role cannot safely take an owner's place."""
        restorer: str = value(self._connection, "SELECT current_user::text")
        entries = [entry for entry in self._unowned if entry.owner != restorer]
        self._unowned = []
        for entry in entries:
            if entry.owner == self._migrator and not self._keeps_migrator and not self._needs_owner(entry):
                continue
            for statement in entry.list_owner_statements():
                if (error := self._try(entry, statement)) is None:
                    continue
                if self._needs_owner(entry):
                    raise ConfigurationError(
                        f"{entry.description} must keep its owner {entry.owner}, or it could expose rows: PostgreSQL "
                        f"reports {error.diag.message_primary!r}; {UNCHANGED}. Create that role, and restore as a "
                        "member of it or as a superuser",
                        sqlstate=error.sqlstate,
                    ) from error
                self._replaced_owners.add(entry.owner)
                self._omitted.add(f"the ownership by {entry.owner}")

    def _needs_owner(self, entry: Entry) -> bool:
        """Return whether an object could show more rows if the restoring role owned it."""
        if entry.owner == self._migrator:
            # The migrator has seen all rows of its own tables, unless their row-level security is forced.
            was_restricted = any(
                table.owner != self._migrator or table.find(dump_script.FORCE_ROW_SECURITY) for table in self._secured
            )
            is_of_library = entry.kind == "FUNCTION" and entry.name.startswith(PREFIX)
            is_risky = _acts_as_owner(entry) and not is_of_library and was_restricted
            return is_risky and bool(value(self._connection, _IS_EXEMPT))
        if entry.kind == "TABLE":  # Policies do not apply to a view or a function that comes to own their table.
            return entry in self._secured
        return _acts_as_owner(entry) and not value(self._connection, _IS_SUPERUSER, entry.owner)

    def grant(self, entry: Entry, *, only_closing: bool) -> None:
        """Run the grants and revocations of an entry, or with `only_closing`, its revocations from PUBLIC."""
        if only_closing and b" TO PUBLIC;" in entry.sql:  # The revocation may be part of a narrower grant.
            return
        for statement in dump_script.PRIVILEGE_STATEMENT.findall(entry.sql):
            if only_closing and not statement.endswith(b" FROM PUBLIC;"):
                continue
            is_replaced = entry.owner == self._migrator and entry.owner in self._replaced_owners
            error = self._try(entry, _DEFAULTS_OF_ROLE.sub(rb"\1", statement) if is_replaced else statement)
            if isinstance(error, psycopg.errors.UndefinedObject):
                self._omitted.add(f"some privileges, because the {error.diag.message_primary}")
            elif error is not None:
                self._omitted.add(f"privileges on {entry.name}, because of {error.diag.message_primary!r}")

    def warn_about_omissions(self) -> None:
        if omitted := sorted(self._omitted):
            logger.warning(
                "the restore has left out %s; an administrator should check whether these are already as needed",
                "; ".join(omitted),
                extra={"event": "restore", "left_out": omitted},
            )

    def _try(self, entry: Entry, statement: bytes) -> psycopg.Error | None:
        """Execute a statement, and return its error if a role, an object or a privilege is missing."""

        def note_warning(notice: psycopg.errors.Diagnostic) -> None:
            if notice.sqlstate in _NOT_GRANTED_OR_REVOKED:
                self._omitted.add(f"the privileges on {entry.name}, which only its owner can change")

        self._connection.add_notice_handler(note_warning)
        try:
            with self._connection.transaction():
                self._connection.execute(statement)
        except (psycopg.ProgrammingError, psycopg.errors.InvalidGrantOperation) as error:
            return error
        finally:
            self._connection.remove_notice_handler(note_warning)
        return None


def _acts_as_owner(entry: Entry) -> bool:
    if entry.kind in ("FUNCTION", "PROCEDURE"):
        return b" SECURITY DEFINER" in entry.sql
    return entry.kind in ("VIEW", "MATERIALIZED VIEW") and not _INVOKER.search(entry.sql)
