"""Apply the backup's `ALTER DATABASE` settings to the target, which may have another name."""

import re
from collections.abc import Generator, Mapping
from contextlib import contextmanager
from typing import Any

import psycopg

from mesh_storage._postgres.blocking import engine
from mesh_storage._postgres.connect import session_settings
from mesh_storage.backup import catalog, dump_script
from mesh_storage.backup.differences import Differences
from mesh_storage.backup.dump_script import Entry, Setting
from mesh_storage.backup.overwriting import UNCHANGED
from mesh_storage.errors import ConfigurationError, ConflictError
from mesh_storage.schema.sql_helpers import Driver, literals, quoted, rows, value

_AFFECTS_VALUES = re.compile(
    r"timezone|timezone_abbreviations|datestyle|intervalstyle|default_text_search_config|lc_(?!messages).*"
    r"|extra_float_digits|bytea_output|xmlbinary|gin_fuzzy_search_limit"
)
"""The settings of PostgreSQL on which the result of a check, a generated column or a materialized view may depend."""
_PRELOADED = {"session_preload_libraries": "", "local_preload_libraries": "$libdir/plugins/"}
"""The settings that load libraries into each session, with the directory of those libraries."""
_SWITCHES_ROLE = ("role", "session_authorization")
_PROTECTIVE = (
    *_SWITCHES_ROLE,
    *("row_security", "restrict_nonsystem_relation_kind"),
    *("default_transaction_read_only", "default_transaction_isolation"),
)
"""The settings without which a session could read or write what it could not before."""
_MONITORING = re.compile(
    r"auto_explain|pgaudit|pg_stat_\w+|pg_qualstats|pg_wait_sampling|pg_hint_plan|pg_store_plans|plpgsql(_check)?"
)
"""The modules that only observe statements or change their plans."""
_SECRET_NAME = re.compile(
    r"secret|pass|pwd|key|token|jwt|auth|bearer|cookie|cred|salt|pepper|seed|hmac|sign|crypt|cert|private|licen[cs]e"
    r"|conn|dsn|ur[il]|webhook"
)
_SECRET_VALUE = re.compile(
    r"://[^/\s]*:\S*@|(password|pwd|secret|token|key)\W?\s*[=:]|^(bearer|basic) |[a-z]{24}|(?=[\w+/-]*\d)[\w+/-]{20}",
    re.IGNORECASE,
)
"""Matches a URL or a connection string with a password, an authorization header and a long random token."""
_BLOCKS_MIGRATIONS = (*_SWITCHES_ROLE, "default_transaction_read_only")
_IN_BACKUP = "`pg_restore --create --schema-only --file=- BACKUP/dump` prints"
_THIS_DATABASE = "FROM pg_database WHERE datname = current_database()"
_OWN_SETTINGS = f"""
    SELECT coalesce((SELECT rolname::text FROM pg_roles WHERE oid = setrole), ''), lower(split_part(setting, '=', 1)),
        substr(setting, strpos(setting, '=') + 1)
    FROM pg_db_role_setting, unnest(setconfig) AS setting WHERE setdatabase = (SELECT oid {_THIS_DATABASE})
"""
_SERVER_DEFAULT = """
    SELECT reset_val FROM pg_settings WHERE lower(name) = %s AND source NOT IN ('client', 'user', 'database user')
"""
_PROPERTIES = {"CONNECTION LIMIT": ("datconnlimit", "-1"), "IS_TEMPLATE": ("datistemplate", "false")}
"""The column in `pg_database` and the default of each property that pg_dump writes."""
_LOCALE = {
    "ENCODING": ("encoding",),
    "LOCALE": ("datcollate", "datctype"),
    "LC_COLLATE": ("datcollate",),
    "LC_CTYPE": ("datctype",),
    "ICU_LOCALE": ("datlocale",),
    "BUILTIN_LOCALE": ("datlocale",),
}
_EXACT_OPTIONS = {"ICU_RULES": "daticurules", "TABLESPACE": "tablespace"}
# PostgreSQL 16 has added `daticurules`, and 17 has renamed `daticulocale`.
_DESCRIBE_DATABASE = f"""
    SELECT jsonb_build_object('datlocale', to_jsonb(pg_database) -> 'daticulocale') || to_jsonb(pg_database)
        || jsonb_build_object('encoding', pg_encoding_to_char(encoding), 'owner', pg_get_userbyid(datdba))
        || jsonb_build_object('tablespace', (SELECT spcname FROM pg_tablespace WHERE oid = dattablespace))
    {_THIS_DATABASE}
"""


class DatabaseSettings:
    """The settings of one restore. Only an empty database stores them, as other applications may use any other one."""

    def __init__(
        self,
        connection: Driver,
        connect: Mapping[str, Any],
        differences: Differences,
        *,
        is_empty: bool,
        is_trial: bool,
        may_skip: bool,
    ) -> None:
        self._connection = connection
        self._connect = connect
        """The arguments for another connection to the target."""
        self._differences = differences
        self._is_empty = is_empty
        self._is_trial = is_trial
        self._may_skip = may_skip
        self._restorer: str = value(connection, "SELECT session_user::text")
        self._assignments: dict[str, bytes] = {}
        """The statements that give this session the settings on which values depend."""
        self.unusable: list[str] = []
        """The settings of PostgreSQL on which values depend, and that this session has rejected."""
        self.may_block_migrations = False
        """Whether a stored setting could keep a new session from upgrading the schema."""

    def compare_database(self, entry: Entry) -> None:
        """Report the properties that only the creator of the database could have chosen."""
        if not self._is_empty or self._is_trial:
            return
        current = value(self._connection, _DESCRIBE_DATABASE)
        for option, wanted in dump_script.read_database_options(entry).items():
            if option in _EXACT_OPTIONS:
                differs = (current.get(_EXACT_OPTIONS[option]) or "") != wanted
            else:
                locales = {_normalize_locale(current[name]) for name in _LOCALE.get(option, ())}
                differs = bool(locales - {_normalize_locale(wanted)})
            if differs:
                self._differences.add(f"the database was not created with {option} = '{wanted}', unlike the backup's")
        for statement in entry.list_owner_statements():
            if entry.owner != current["owner"]:
                self._differences.add(f"the database does not belong to {entry.owner}", self._format(statement))

    def store(self, entry: Entry) -> None:
        """Store the settings for which the target has no value of its own, or raise if an essential one fails."""
        own = {(role, name): text for role, name, text in rows(self._connection, _OWN_SETTINGS)}
        refused: dict[str, str] = {}
        for setting in dump_script.read_settings(entry):
            own_value = own.get((setting.role, setting.name))
            if self._applies_to_session(setting):
                # The role's value takes precedence. pg_dump writes it after that of the database.
                self._note_assignment(setting, own.get((self._restorer, setting.name), own_value))
            if self._is_trial:
                continue
            if own_value is not None:
                if own_value.replace('"', "") != ", ".join(setting.values).replace('"', ""):
                    self._differences.add(f"the database keeps its own value of {setting.description}")
            elif reason := self._store_setting(setting):
                self._report(setting, reason)
                if self._is_empty and self._is_essential(setting):
                    refused[setting.description] = reason
        if refused and not self._may_skip:
            reasons = ", or ".join(dict.fromkeys(refused.values()))
            raise ConfigurationError(
                f"the restore cannot store these settings of the backup's database here: {', '.join(refused)}; "
                f"{UNCHANGED}. In each case, {reasons}. Without them, values could change or a role could get more "
                f"access, so first give the database a value for each, with statements like those that {_IN_BACKUP}. "
                "To continue without them, restore with skip_settings=True (--skip-settings)"
            )
        if not self._is_trial:
            self._store_properties(entry)

    def apply_to_session(self) -> None:
        """Set what values depend on. A text search configuration is rejected until the restore has created it."""
        self.unusable = []
        for name, assignment in self._assignments.items():
            if catalog.attempt(self._connection, assignment) is not None and "." not in name:
                self.unusable.append(name)

    def report_unusable(self) -> None:
        if self.unusable and not self._is_trial:
            self._differences.add(f"the rows were loaded without {', '.join(self.unusable)}, which this server rejects")

    @contextmanager
    def explain_errors(self) -> Generator[None]:
        """Blame a rejected setting for rows that do not load, such as amounts of money in another currency's format."""
        try:
            yield
        except ConflictError as error:
            if not self.unusable or not (error.sqlstate or "").startswith(("22", "23")):
                raise
            message = f"this server rejects the backup's value of {', '.join(self.unusable)}, which may be why {error}"
            raise ConfigurationError(message, sqlstate=error.sqlstate) from error

    def _applies_to_session(self, setting: Setting) -> bool:
        return setting.role in ("", self._restorer)

    def _note_assignment(self, setting: Setting, own_value: str | None) -> None:
        if not _affects_values(setting.name):
            return
        if own_value is None:
            self._assignments[setting.name] = setting.assignment
        elif setting.name in session_settings.REQUIRED:  # The library's connection options hide the database's value.
            self._assignments[setting.name] = f"SET {setting.name} TO {literals(own_value)}".encode()

    def _store_setting(self, setting: Setting) -> str | None:
        """Store a setting, or return the reason why it was left out."""
        if setting.role and not self._has_role(setting.role):
            return "that role does not exist"
        if setting.name in _SWITCHES_ROLE and setting.values != ["none"] and not self._has_role(setting.values[0]):
            # The server would store it, and then let each session keep the privileges of its login role.
            return f"the role {setting.values[0]} does not exist"
        # The server would store a missing library, and then refuse every connection to the database.
        if self._is_empty and setting.name in _PRELOADED and (library := self._find_missing_library(setting)):
            return f"this server lacks the library {library}"
        reason = self._alter_database(setting.statement)
        if reason is None and setting.name in _BLOCKS_MIGRATIONS:
            self.may_block_migrations = True
        return reason

    def _find_missing_library(self, setting: Setting) -> str | None:
        """Load the libraries in another session, because they would stay active in this one and might mask values."""
        with engine.connect(self._connect) as probe:
            for library in filter(None, setting.values):
                path = library if "/" in library else _PRELOADED[setting.name] + library
                if isinstance(catalog.attempt(probe, f"LOAD {literals(path)}"), psycopg.errors.UndefinedFile):
                    return library
        return None

    def _store_properties(self, entry: Entry) -> None:
        for match in dump_script.DATABASE_PROPERTY.finditer(entry.sql):
            name = match["name"].decode()
            column, default = _PROPERTIES[name]
            current = value(self._connection, f"SELECT {column}::text {_THIS_DATABASE}")
            if current == match["value"].decode():
                continue
            reason = self._alter_database(match[0]) if current == default else "the database has its own"
            if reason is None:
                self.may_block_migrations = True
            else:
                self._differences.add(f"the {name} of the database was left out ({reason})", self._format(match[0]))

    def _alter_database(self, statement: bytes) -> str | None:
        """Run a statement on the target, or return the reason why it was left out, which never quotes a value."""
        if not self._is_empty:
            return "other applications may be using the database"
        error = catalog.attempt(self._connection, dump_script.rename_database(statement, self._connection.info.dbname))
        if error is None:
            return None
        if isinstance(error, psycopg.errors.InsufficientPrivilege):
            return "this role may not set it"
        if isinstance(error, psycopg.errors.UndefinedObject):
            return "this server does not have it"
        return f"this server rejects it with SQLSTATE {error.sqlstate}"

    def _is_essential(self, setting: Setting) -> bool:
        """Return whether the absence of a setting could change the restored values or widen access."""
        if setting.role and not self._has_role(setting.role):
            return False
        if [value(self._connection, _SERVER_DEFAULT, setting.name)] == setting.values:
            return False
        if setting.name in _PRELOADED:  # A library may mask values or refuse statements.
            return not all(_MONITORING.fullmatch(library.rpartition("/")[2]) for library in setting.values if library)
        if setting.name in _PROTECTIVE or _is_custom(setting.name):
            return True
        return self._applies_to_session(setting) and _affects_values(setting.name)

    def _has_role(self, role: str) -> bool:
        return value(self._connection, "SELECT to_regrole(%s)", quoted(role)) is not None

    def _report(self, setting: Setting, reason: str) -> None:
        description = f"the setting {setting.description} was left out ({reason})"
        statement = setting.statement
        if _is_secret(setting):  # The output of a command often ends up in the log of a job.
            description += f", and {_IN_BACKUP} its secret value"
            statement = statement.removesuffix(setting.assignment) + setting.assignment.partition(b" TO ")[0]
            statement += b" TO <value>;"
        self._differences.add(description, self._format(statement), may_be_secret=_is_custom(setting.name))

    def _format(self, statement: bytes) -> str:
        info = self._connection.info
        return dump_script.rename_database(statement, info.dbname).decode(info.encoding, errors="replace")


def _is_custom(name: str) -> bool:
    """Return whether a setting belongs to the application, or to an extension that may affect results."""
    module, dot, _ = name.partition(".")
    return bool(dot) and not _MONITORING.fullmatch(module)


def _is_secret(setting: Setting) -> bool:
    if "." not in setting.name:  # None of PostgreSQL's own settings for a database holds a secret.
        return False
    return bool(_SECRET_NAME.search(setting.name)) or any(_SECRET_VALUE.search(text) for text in setting.values)


def _affects_values(name: str) -> bool:
    return _is_custom(name) or _AFFECTS_VALUES.fullmatch(name) is not None


def _normalize_locale(name: str | None) -> str:
    """Make `en_US.UTF-8` equal to `en_US.utf8`."""
    return (name or "").lower().replace("-", "")
