"""Session parameters that the library sets so that role, database and server defaults cannot change its behavior.

PostgreSQL allows defaults for about 200 parameters. tests/postgres/test_session_settings.py assigns each parameter to
one of these groups:

- Parameters that this module sets, in the connection options or, behind a pooler, with each BEGIN.
- The isolation level and read-only mode, which are set by the BEGIN statement (transaction/options.py). The default
  level is read when a storage is opened, and applies only to the application's units of work.
- Parameters that are checked when a storage is opened, because only some of their values are unsafe (`UNSAFE`).
- Parameters that are left to the operator. `search_path` selects the tables, `TimeZone` applies to the application's
  SQL, and `default_transaction_read_only` makes the server reject writes. Timeouts such as `transaction_timeout` and
  `idle_session_timeout` cause self-explanatory errors.
- Harmless parameters, which affect only performance, the storage location of new tables, or server logging.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Any

from mesh_storage.errors import ConfigurationError

DEFAULTS = {
    # Warnings must reach the client, because the server uses a warning to report a commit that has not reached a
    # standby.
    "client_min_messages": "notice",
}
"""Default session parameters. `PGOPTIONS` can override these parameters and the default timeouts."""
REQUIRED = {
    "datestyle": "ISO",
    "intervalstyle": "postgres",
    "array_nulls": "on",
    "extra_float_digits": "1",
    "standard_conforming_strings": "on",
    "exit_on_error": "off",
}
"""Session parameters that psycopg and the library's SQL rely on.

The parameters fix the format of values, and ensure that an error does not end the session.
"""
OF_SESSIONS = {"default_transaction_deferrable": "off"}
"""Defaults for statements that run without BEGIN. `PGOPTIONS` may override these defaults."""
READ_COMMITTED = r" -c default_transaction_isolation=read\ committed"
"""The last of the connection options. It protects the library's statements that run without BEGIN."""
OF_TRANSACTIONS = {"client_encoding": "UTF8", "transaction_deferrable": "off"}
"""Parameters that are set in each transaction only when the connection goes through a transaction pooler."""
UNSAFE = """
    SELECT name FROM pg_settings WHERE source NOT IN ('client', 'session') AND (
        name = 'session_replication_role' AND setting = 'replica'
        OR name = 'synchronous_commit' AND setting = 'off' AND current_setting('fsync') = 'on'
    )
"""
"""Query for server parameters whose configured defaults are unsafe.

A default is unsafe if it disables foreign keys, or lets a commit return before the WAL is flushed. All values of
`synchronous_commit` except `off` wait for the local flush, and differ only in how they wait for standbys.
`synchronous_commit` is not reported if `fsync` is off, because such a server has no durable commits anyway.
"""
OF_MIGRATIONS = """
    SELECT set_config(name, CASE setting WHEN 'replica' THEN 'origin' WHEN 'off' THEN 'on' ELSE '0' END, false)
    FROM pg_settings WHERE name = 'transaction_timeout'
        OR name = 'session_replication_role' AND setting = 'replica' OR name = 'synchronous_commit' AND setting = 'off'
"""
"""Statement that configures a session for a migration, backup or restore.

The statement disables `transaction_timeout`, and enables triggers and durable commits. The parameters cannot be passed
as connection options, because not every server version supports `transaction_timeout` and not every role may set
`session_replication_role`.
"""

OPTIONS_ARRIVED = "SELECT source = 'client' FROM pg_settings WHERE name = 'array_nulls'"
"""Query that checks whether the connection options reached the server.

A connection pooler may be configured to drop the options.
"""

CURRENT = "SELECT name, current_setting(name, true) FROM unnest(%s::text[]) AS name"
_TIMEOUTS = ("statement_timeout", "lock_timeout", "idle_in_transaction_session_timeout")
_ADDED_LATER = {"synchronous_commit": "on", "plan_cache_mode": "force_custom_plan"}

_OPTION = re.compile(r"(?:-c\s*|--)([^\s=]+)\s*=\s*((?:\\.|\S)*)")


def as_options(parameters: dict[str, str]) -> str:
    return " ".join(f"-c {name}={value.replace(' ', chr(92) + ' ')}" for name, value in parameters.items())


def in_options(options: str) -> dict[str, str]:
    """Return the server parameters that a libpq `options` string sets, keyed by lowercase name."""
    return {
        name.replace("-", "_").casefold(): re.sub(r"\\(.)", r"\1", value) for name, value in _OPTION.findall(options)
    }


def of_user(options: str) -> dict[str, str]:
    """Return the parameters of a connection's `options` that the library has not set itself."""
    own = {*_TIMEOUTS, *DEFAULTS, *REQUIRED, *OF_SESSIONS}
    given = in_options(options.replace(READ_COMMITTED, ""))
    return {name: value for name, value in given.items() if name not in own and _ADDED_LATER.get(name) != value}


def check_applied(requested: Mapping[str, str], current: Iterable[Any]) -> None:
    """Raise unless the rows of `CURRENT` have the requested values."""
    if dropped := [name for name, value in current if value != requested[name]]:
        raise ConfigurationError(
            f"a pooler ignores the connection options {', '.join(dropped)} of the URL, PGOPTIONS or the service file; "
            "log in as a role that has them (ALTER ROLE ... SET), set them in a listener, or connect directly"
        )


def for_proxy(options: str) -> list[str]:
    """Return the words of an `options` string that tell a proxy which server to use, such as Neon's `endpoint=ID`."""
    return [word for word in _OPTION.sub("", options).split() if re.fullmatch(r"\w+=\S+", word)]


def with_warnings(options: str) -> str:
    """Return the `options` string, adjusted if necessary so that `client_min_messages` does not hide warnings."""
    hide = in_options(options).get("client_min_messages", "").casefold() == "error"
    return f"{options} -c client_min_messages=warning" if hide else options
