"""Give the objects of a restore their owners, grants and policies, without giving any role more access than it had.

A recovery must also work on a server that lacks the backup's roles. The restoring role then owns the objects, unless
that would let them show rows that were hidden. Whatever is left out for this reason is reported by name.
"""

import re
from collections.abc import Generator
from contextlib import contextmanager, suppress

import psycopg

from mesh_storage.backup import catalog, dump_script
from mesh_storage.backup.differences import Differences
from mesh_storage.backup.dump_script import Entry
from mesh_storage.backup.overwriting import UNCHANGED
from mesh_storage.errors import ConfigurationError, ConflictError, InvalidInputError
from mesh_storage.schema.privileges.api_roles import API_ROLES
from mesh_storage.schema.sql_helpers import Driver, quoted, rows, value
from mesh_storage.schema.table_lookup import PREFIX

_INVOKER = re.compile(rb"(?m)^CREATE VIEW .* WITH \(.*security_invoker='?(on|true|1)\b")
_DEFAULTS_OF_ROLE = re.compile(rb'^(ALTER DEFAULT PRIVILEGES) FOR ROLE (?:"(?:[^"]|"")*"|\w+)')
_POOLER_ROLE = "pgbouncer"
_NOT_GRANTED_OR_REVOKED = ("01006", "01007")
"""The server only warns a role that does not own the object."""
_REFUSALS = (
    psycopg.ProgrammingError,
    psycopg.errors.InvalidGrantOperation,
    psycopg.errors.InvalidParameterValue,
    psycopg.errors.FeatureNotSupported,
)
"""The errors for a missing role, object or privilege, and for a sequence whose table has not received its owner."""
_IS_EXEMPT = "SELECT rolsuper OR rolbypassrls FROM pg_roles WHERE rolname = current_user"
_IS_SUPERUSER = "SELECT rolsuper FROM pg_roles WHERE rolname = %s"
_MAY_LEND_SCHEMA = """
    SELECT pg_has_role(nspowner, 'USAGE') AND NOT has_schema_privilege(r.oid, n.oid, 'CREATE')
    FROM pg_namespace AS n, pg_roles AS r WHERE nspname = %(namespace)s AND rolname = %(owner)s
"""
_PROTECTED = """
    SELECT format('%I.%I', nspname, relname), EXISTS (SELECT FROM pg_policy WHERE polrelid = c.oid AND polpermissive)
    FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = relnamespace WHERE relrowsecurity
"""
# The restore closes new objects to API roles, and every role may use a new function or type anyway.
_DEFAULT_PRIVILEGES = f"""
    SELECT DISTINCT defaclobjtype::text, nspname::text, coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC')
    FROM pg_default_acl LEFT JOIN pg_namespace ON pg_namespace.oid = defaclnamespace, aclexplode(defaclacl)
    WHERE pg_get_userbyid(defaclrole) = current_user AND grantee <> defaclrole AND grantee NOT IN ({API_ROLES})
    AND NOT (grantee = 0 AND defaclobjtype IN ('f', 'T')) ORDER BY 1, 2, 3
"""
_KINDS_OF_DEFAULTS = {
    "r": ("tables and views", ("TABLE", "VIEW", "MATERIALIZED VIEW", "FOREIGN TABLE")),
    "S": ("sequences", ("SEQUENCE",)),
    "f": ("functions", ("FUNCTION", "PROCEDURE", "AGGREGATE")),
    "T": ("types", ("TYPE", "DOMAIN")),
    "n": ("schemas", ("SCHEMA",)),
    "L": ("large objects", ("BLOB", "BLOB METADATA")),
}
"""The description and the kinds of entries for each `defaclobjtype`."""


class AccessRules:
    """The owners, grants and row-level security of one restore."""

    def __init__(self, connection: Driver, namespace: str, differences: Differences, *, keeps_migrator: bool) -> None:
        """Without `keeps_migrator`, the restoring role takes the migrator's place even if that role exists."""
        self._connection = connection
        self._namespace = namespace
        self._differences = differences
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
        self._default_privileges = rows(connection, _DEFAULT_PRIVILEGES)
        """The target's grants on each new object of the restoring role, without those that the backup adds."""

    def note_entry(self, entry: Entry) -> None:
        if entry.kind == "TABLE":
            self._tables[entry.id] = entry
        if (entry.kind, entry.namespace, entry.name) == ("TABLE", self._namespace, "nodes"):
            self._migrator = entry.owner
        if entry.kind == "ROW SECURITY":
            self._secured += [self._tables[table] for table in entry.dependencies if table in self._tables]

    def note_created(self, entry: Entry) -> None:
        self._unowned.append(entry)
        for object_type, namespace, grantee in self._default_privileges:
            objects, kinds = _KINDS_OF_DEFAULTS.get(object_type, ("", ()))
            if entry.kind in kinds and namespace in (None, entry.namespace):
                self._differences.add(f"this database's default privileges have opened the new {objects} to {grantee}")

    def admits_policy(self, entry: Entry) -> bool:
        """Return False for a permissive policy of a table whose own ones decide who has access, like its grants."""
        if not (found := entry.find(dump_script.CREATE_POLICY)):
            raise InvalidInputError(f"the format of the policy {entry.name} in the backup is unknown", field="path")
        table, restrictive = found[0]
        if table not in self._protected or restrictive:
            return True
        if self._protected[table]:
            self._differences.add(f"{entry.description} was left out, because {table} keeps its own permissive ones")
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
            for statement in entry.list_owner_statements():
                replacement = f"objects of {entry.owner} now belong to {restorer}"
                if entry.owner == self._migrator and not self._keeps_migrator and not self._needs_owner(entry):
                    self._differences.add(f"{replacement}, because the backup's format lacks some of their owners")
                    continue
                if (error := self._change_owner(entry, statement)) is None:
                    continue
                if self._needs_owner(entry):
                    if self._omit_pooler_function(entry, statement):
                        continue
                    raise ConfigurationError(
                        f"{entry.description} must keep its owner {entry.owner}, or it could expose rows: PostgreSQL "
                        f"reports {error.diag.message_primary!r}; {UNCHANGED}. Create that role, and restore as a "
                        "member of it or as a superuser, or let an administrator create that object first",
                        sqlstate=error.sqlstate,
                    ) from error
                self._replaced_owners.add(entry.owner)
                self._differences.add(f"{replacement}, because the role is missing, or this one cannot act for it")

    def _omit_pooler_function(self, entry: Entry, owner_statement: bytes) -> bool:
        """Drop a function with which PgBouncer authenticates clients, unless another object depends on it."""
        if (entry.kind, entry.owner) != ("FUNCTION", _POOLER_ROLE):
            return False
        function = owner_statement.removeprefix(b"ALTER ").rpartition(b" OWNER TO ")[0]
        if catalog.attempt(self._connection, b"DROP " + function) is not None:
            return False
        self._differences.add(
            f"{entry.description} was left out (it must belong to {entry.owner}, for which this role cannot act)",
            self._decode(dump_script.remove_comments(entry.sql)),
            may_be_secret=True,
        )
        return True

    def _change_owner(self, entry: Entry, statement: bytes) -> psycopg.Error | None:
        """Hand an object to its owner, who needs CREATE on its schema for that, unless a superuser does it."""
        error = self._try(entry, statement)
        if not isinstance(error, psycopg.errors.InsufficientPrivilege):
            return error
        if not value(self._connection, _MAY_LEND_SCHEMA, owner=entry.owner, namespace=entry.namespace):
            return error
        # The schema's grants come later, and may not include this privilege.
        privilege = f"CREATE ON SCHEMA {quoted(entry.namespace)}".encode(self._connection.info.encoding)
        owner = quoted(entry.owner).encode(self._connection.info.encoding)
        return self._try(
            entry, b"GRANT %b TO %b; %b REVOKE %b FROM %b" % (privilege, owner, statement, privilege, owner)
        )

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
        for match in dump_script.PRIVILEGE_STATEMENT.finditer(entry.sql):
            statement = match["statement"]
            if only_closing and not statement.endswith(b" FROM PUBLIC;"):
                continue
            if match["grantor"] and self._grant_as(match["grantor"], statement):
                continue
            is_replaced = entry.owner == self._migrator and entry.owner in self._replaced_owners
            error = self._try(entry, _DEFAULTS_OF_ROLE.sub(rb"\1", statement) if is_replaced else statement)
            if isinstance(error, psycopg.errors.UndefinedObject):
                self._differences.add(f"some privileges were left out, because the {error.diag.message_primary}")
            elif error is not None:
                reason = f"PostgreSQL reports {error.diag.message_primary!r}"
                self._differences.add(f"a privilege on {entry.name} was left out ({reason})", self._decode(statement))
            elif match["grantor"]:
                grantor = self._decode(match["grantor"])
                self._differences.add(
                    f"a privilege on {entry.name} was granted by its owner instead of {grantor}, so a revocation from "
                    "that role does not cascade to it"
                )

    def _grant_as(self, grantor: bytes, statement: bytes) -> bool:
        """Grant as the role that has passed on its own privilege. Unlike pg_restore, this needs no superuser."""
        role: str = value(self._connection, "SELECT current_setting('role')")
        with suppress(*_REFUSALS), self._connection.transaction(), self._note_refusals() as refusals:
            self._connection.execute(b"SET LOCAL ROLE %b; %b" % (grantor, statement))
            value(self._connection, "SELECT set_config('role', %s, true)", role)
            return not refusals
        return False

    def _try(self, entry: Entry, statement: bytes) -> psycopg.Error | None:
        """Execute a statement, and return its error if a role, an object or a privilege is missing."""
        try:
            with self._connection.transaction(), self._note_refusals() as refusals:
                self._connection.execute(statement)
        except _REFUSALS as error:
            return error
        if refusals:
            self._differences.add(f"the privileges on {entry.name} were left out, as only its owner can change them")
        return None

    @contextmanager
    def _note_refusals(self) -> Generator[list[str]]:
        """Yield a list that gets the SQLSTATE of each warning that a privilege was not changed."""
        refusals: list[str] = []

        def note_warning(notice: psycopg.errors.Diagnostic) -> None:
            if notice.sqlstate is not None and notice.sqlstate in _NOT_GRANTED_OR_REVOKED:
                refusals.append(notice.sqlstate)

        self._connection.add_notice_handler(note_warning)
        try:
            yield refusals
        finally:
            self._connection.remove_notice_handler(note_warning)

    def _decode(self, sql: bytes) -> str:
        return sql.decode(self._connection.info.encoding, errors="replace")


def _acts_as_owner(entry: Entry) -> bool:
    if entry.kind in ("FUNCTION", "PROCEDURE"):
        return b" SECURITY DEFINER" in entry.sql
    return entry.kind in ("VIEW", "MATERIALIZED VIEW") and not _INVOKER.search(entry.sql)
