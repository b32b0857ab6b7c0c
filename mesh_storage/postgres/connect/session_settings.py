"""What we set in each session, so that no preset of a role, a database or a server changes what a call means.

PostgreSQL lets them preset some 200 parameters. Each is one of these, and
tests/postgres/test_session_settings.py has them all:

- said here, with the options of a connection, or behind a pooler with each BEGIN;
- said in the statement that begins a transaction: its isolation, and that it only reads (transaction_options.py);
- asked for at the opening of a storage, since only some values are wrong: `UNSAFE`;
- left to the operator: `search_path` says which tables are meant, and `default_transaction_read_only` makes a server
  refuse writes; a limit such as `transaction_timeout` or `idle_session_timeout` ends in an error that says so;
- harmless: it changes how fast a statement is, where a new table is stored, or what the server logs.
"""

from __future__ import annotations

import re

from mesh_storage.postgres.transaction.options import Isolation

DEFAULTS = {
    "timezone": "UTC",
    "client_min_messages": "notice",  # a warning says that a commit is on no standby
}
"""What `PGOPTIONS` may replace, with the limits of the settings."""
REQUIRED = {
    "datestyle": "ISO",
    "intervalstyle": "postgres",
    "array_nulls": "on",
    "extra_float_digits": "1",
    "standard_conforming_strings": "on",
    "exit_on_error": "off",
}
"""What psycopg and our SQL rely on: how values are written and read, and that an error ends no session."""
OF_SESSIONS = {"default_transaction_isolation": "read committed", "default_transaction_deferrable": "off"}
"""What holds for a statement without a BEGIN; `PGOPTIONS` may replace it too."""
OF_TRANSACTIONS = {"client_encoding": "UTF8", "transaction_deferrable": "off"}
"""What each transaction must say itself behind a pooler, and no other."""
UNSAFE = """
    SELECT name FROM pg_settings WHERE source NOT IN ('client', 'session') AND (
        name = 'session_replication_role' AND setting = 'replica'
        OR name = 'synchronous_commit' AND setting = 'off' AND current_setting('fsync') = 'on'
    )
"""
"""Returns which of these is preset to a wrong value: without foreign keys, or to commits that do not wait for the disk.

All other values of `synchronous_commit` wait for it, and differ in what a standby must have done. A server without
`fsync` has no durable commits.
"""
OF_MIGRATIONS = """
    SELECT set_config(name, CASE setting WHEN 'replica' THEN 'origin' WHEN 'off' THEN 'on' ELSE '0' END, false)
    FROM pg_settings WHERE name = 'transaction_timeout'
        OR name = 'session_replication_role' AND setting = 'replica' OR name = 'synchronous_commit' AND setting = 'off'
"""
"""Says what migrations, backups and restores need besides: they may take long, triggers fire, and commits last.

It is no option of their connections, since not every server knows the first, nor may every role say the second.
"""

OPTIONS_ARRIVED = "SELECT source = 'client' FROM pg_settings WHERE name = 'array_nulls'"
"""Returns whether a session has what is said here: a pooler may have been told to ignore it."""

_OPTION = re.compile(r"(?:-c\s*|--)([A-Za-z_.-]+)\s*=\s*((?:\\.|\S)*)")
_WITH_SNAPSHOT: dict[str, Isolation] = {"repeatable read": "repeatable read", "serializable": "serializable"}


def as_options(parameters: dict[str, str]) -> str:
    return " ".join(f"-c {name}={value.replace(' ', chr(92) + ' ')}" for name, value in parameters.items())


def in_options(options: str) -> dict[str, str]:
    """Return the parameters that options of a connection set, by their names in lower case."""
    return {
        name.replace("-", "_").casefold(): re.sub(r"\\(.)", r"\1", value) for name, value in _OPTION.findall(options)
    }


def with_warnings(options: str) -> str:
    """Return options that hide no warnings, but otherwise the same."""
    hide = in_options(options).get("client_min_messages", "").casefold() == "error"
    return f"{options} -c client_min_messages=warning" if hide else options


def for_standby(options: str) -> str:
    """Return options with which a standby can read: it refuses 'serializable', so a snapshot is the nearest."""
    refused = isolation(options) == "serializable"
    return f"{options} {as_options({'default_transaction_isolation': 'repeatable read'})}" if refused else options


def isolation(options: str) -> Isolation | None:
    """Return the isolation level that options give to transactions, if it is not the usual one."""
    return _WITH_SNAPSHOT.get(in_options(options).get("default_transaction_isolation", "").casefold())
