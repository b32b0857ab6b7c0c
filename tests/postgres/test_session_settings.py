"""Tests that unusual role, database or server defaults for any parameter do not change the library's behavior."""

import inspect
import json
from datetime import UTC, datetime, timedelta
from urllib.parse import quote

import psycopg
import pytest
from psycopg.pq import ConnStatus
from sqlalchemy import text

from mesh_storage import (
    CompactedError,
    ConfigurationError,
    InvalidInputError,
    MeshStorage,
    MeshStorageError,
    Message,
    UnavailableError,
    schema,
)
from mesh_storage._postgres.connect import session_settings
from mesh_storage.testing import Databases
from tests.postgres.conftest import Admin, setting
from tests.repositories import test_streams_and_batches
from tests.support.both_apis import Open, opener
from tests.support.pgbouncer import pgbouncer

# The library sets these in each session or transaction (mesh_storage/_postgres/connect/session_settings.py).
SAID = {
    "DateStyle": "German, YMD",
    "IntervalStyle": "sql_standard",
    "application_name": "preset",
    "array_nulls": "off",
    "client_encoding": "LATIN1",
    "client_min_messages": "error",
    "default_transaction_deferrable": "on",
    "default_transaction_isolation": "serializable",
    "exit_on_error": "on",
    "extra_float_digits": "-15",
    "idle_in_transaction_session_timeout": "1ms",
    "lock_timeout": "1ms",
    "standard_conforming_strings": "off",
    "statement_timeout": "1ms",
}
# The library checks these when it opens a storage, or sets them only during migrations.
ASKED = {
    "default_table_access_method": "heap",
    "session_replication_role": "local",
    "synchronous_commit": "off",
}
# The operator controls these: the location of the tables, the time zone, write access, and a session's resource limits.
OPERATORS = {
    "TimeZone": "Asia/Tokyo",
    "default_transaction_read_only": "off",
    "idle_session_timeout": "1min",
    "restrict_nonsystem_relation_kind": "view, foreign-table",
    "row_security": "off",
    "search_path": "pg_catalog, public",
    "temp_file_limit": "1GB",
    "transaction_timeout": "1min",
}
# These are harmless: the library's SQL does not depend on them, or they affect only plans, speed, logs, statistics and
# where new objects are stored. `preset_the_others` picks a value for each parameter that is not listed here.
HARMLESS = {
    "createrole_self_grant": "set, inherit",
    "default_text_search_config": "pg_catalog.simple",
    "log_statement_stats": "off",  # This cannot be enabled together with the per-stage statistics.
    "plan_cache_mode": "force_generic_plan",
    "plpgsql.extra_errors": "all",
    "plpgsql.extra_warnings": "all",
    "session_preload_libraries": "plpgsql",
    "timezone_abbreviations": "India",
    "wal_consistency_checking": "all",
}
LISTS = ("DateStyle", "restrict_nonsystem_relation_kind", "search_path", "createrole_self_grant")
"""The parameters whose values are written as lists."""

BYTES, TEXT = b"\\x41\\\0'\xff", "\\n'\\\\\u00e9"
FLOATS = [0.1 + 0.2, 1.5e-7]
VALUES = {
    "timestamptz": datetime(2026, 2, 3, 4, 5, 6, 789_001, tzinfo=UTC),
    "interval": -timedelta(days=1, seconds=2),
    "float8": 0.1 + 0.2,
    "bytea": BYTES,
    "text": TEXT,
    "text[]": [None, "NULL", TEXT],
    "jsonb": {"text": TEXT, "floats": FLOATS},
}
"""A value of each type that must survive a round trip through a session."""


def preset(admin: Admin, parameters: dict[str, str]) -> None:
    """Set database-level defaults for the given parameters, skipping any that the server does not support."""
    admin.execute("LOAD 'plpgsql'")
    known = {name for (name,) in admin.execute("SELECT name FROM pg_settings")}
    if admin.info.server_version >= 190_000:
        known.remove("standard_conforming_strings")  # It can no longer be turned off.
    for name, value in parameters.items():
        if name in known:
            values = ", ".join(f"'{each}'" for each in (value.split(", ") if name in LISTS else [value]))
            admin.execute(f"ALTER DATABASE {admin.info.dbname} SET {name} TO {values}".encode())


def unusual(kind: str, usual: str, options: list[str] | None, smallest: str | None, largest: str | None) -> str | None:
    """Return a non-default value for a parameter. For a number, use the smallest allowed non-negative value."""
    if kind == "bool":
        return "off" if usual == "on" else "on"
    if kind == "enum":
        return next((each for each in reversed(options or []) if each != usual), None)
    low = max(float(smallest or 0), 0)
    return f"{low if low != float(usual) else min(low + 1, float(largest or 0)):g}"


def preset_the_others(admin: Admin) -> None:
    """Set unusual defaults for all non-string parameters that are not listed above."""
    admin.execute("LOAD 'plpgsql'")
    others = admin.execute(
        "SELECT name, vartype, boot_val, enumvals, min_val, max_val FROM pg_settings"
        " WHERE context IN ('user', 'superuser') AND vartype <> 'string' AND name <> ALL (%s)"
        r" AND name !~ '^transaction_' AND (name !~ '\.' OR name ~ '^plpgsql\.')",
        [[*SAID, *ASKED, *OPERATORS, *HARMLESS]],
    ).fetchall()
    assert len(others) > 100
    values = {name: unusual(*facts) for name, *facts in others}
    preset(admin, {name: value for name, value in values.items() if value is not None})


def check(storage: MeshStorage) -> None:
    """Exercise the repository contract tests, a SQLAlchemy session and the storage's own methods."""
    for name, test in vars(test_streams_and_batches).items():
        if name.startswith("test_") and [*inspect.signature(test).parameters] == ["uow"]:
            with storage.unit_of_work(isolation="read committed") as uow:
                test(uow)
    with storage.begin(timeout=60, isolation="read committed") as uow:
        for kind, value in VALUES.items():
            given = json.dumps(value) if kind == "jsonb" else value
            assert uow.session.execute(text(f"SELECT CAST(:given AS {kind})"), {"given": given}).scalar_one() == value
        for key in ("first", "second"):
            uow.messages.send(Message(id=key, from_node="a", to_node="b", content=BYTES), key="k")
        entry = uow.state.put(TEXT, BYTES, ttl=timedelta(days=1))
        assert (entry.value, entry.expires_at.utcoffset()) == (BYTES, timedelta(0))
        uow.runtime_config.put("k", {"text": TEXT, "floats": FLOATS})
        uow.routing_table.replace_all({"one": 1})
    with storage.begin() as one, storage.begin(isolation="read committed") as other:
        assert other.state.find("seen after the commit") is None
        one.state.put("seen after the commit", b"")
        one.commit()
        assert other.state.find("seen after the commit") is not None
    for key in ("first", "second"):
        with storage.begin() as uow:
            [delivery] = uow.messages.claim("b")
            assert (delivery.message.id, delivery.message.content) == (key, BYTES)
            uow.messages.ack([delivery])
    batch = next(iter(storage.watch("state", "runtime_config", "routing_table")))
    assert {change.aggregate: change.key for change in batch.changes} == {
        "state": "seen after the commit",
        "runtime_config": "k",
        "routing_table": "one",
    }
    assert storage.maintain() is not None
    health = storage.health()
    assert (health.ok, health.missing_privileges, health.error) == (True, (), None)


def test_unusual_database_defaults_do_not_change_api_behavior(opens: Open, mesh_storage_url: str, admin: Admin) -> None:
    preset(admin, SAID | ASKED | OPERATORS | HARMLESS)
    preset_the_others(admin)
    with opens(mesh_storage_url) as storage:
        check(storage)


def test_unusual_database_defaults_do_not_change_behavior_behind_pgbouncer(mesh_storage_url: str, admin: Admin) -> None:
    # Omit the 1 ms timeouts, which would apply to SQLAlchemy's initial queries.
    preset(admin, {name: value for name, value in SAID.items() if value != "1ms"})
    with (
        pgbouncer(mesh_storage_url, sessions=3) as url,
        opener("sync") as opens,
        opens(url, transaction_pooling=True) as storage,
    ):
        check(storage)


def test_migrations_create_heap_tables_regardless_of_default_access_method(mesh_storage_databases: Databases) -> None:
    with mesh_storage_databases.fresh(with_schema=False) as url, psycopg.connect(url, autocommit=True) as admin:
        admin.execute("CREATE ACCESS METHOD columnar TYPE TABLE HANDLER heap_tableam_handler")
        preset(admin, SAID | {"default_table_access_method": "columnar"})
        schema.upgrade(url)
        kinds = admin.execute(
            "SELECT DISTINCT amname FROM pg_class JOIN pg_am ON pg_am.oid = relam"
            " WHERE relkind = 'r' AND relnamespace = 'public'::regnamespace"
        )
        assert kinds.fetchall() == [("heap",)]


def test_session_options_in_url_override_library_defaults(opens: Open, mesh_storage_url: str) -> None:
    given = {"extra_float_digits": "3", "client_min_messages": "debug1", "synchronous_commit": "local"}
    options = session_settings.as_options(given | {"default_transaction_isolation": "repeatable read"})
    with opens(f"{mesh_storage_url}&options={quote(options)}") as storage:
        with storage.begin() as uow:
            assert {name: setting(uow, name) for name in given} == given
            assert setting(uow, "transaction_isolation") == "repeatable read"
        with storage.begin() as uow:
            assert uow.routing_table.all() == {}
            # At this isolation level, rows of concurrent transactions would be left behind.
            with pytest.raises(InvalidInputError, match="repeatable read"):
                uow.routing_table.replace_all({})
            uow.rollback()
        with storage.begin(isolation="read committed") as uow:
            assert setting(uow, "transaction_isolation") == "read committed"


def test_url_cannot_raise_client_min_messages_above_warning(mesh_storage_url: str) -> None:
    """The library relies on a warning to detect a commit that no standby confirmed."""
    url = f"{mesh_storage_url}&options=--client-min-messages%3DError"
    with MeshStorage.open(url) as storage, storage.begin() as uow:
        assert setting(uow, "client_min_messages") == "warning"


def test_open_rejects_session_replication_role_replica_as_database_default(mesh_storage_url: str, admin: Admin) -> None:
    preset(admin, {"session_replication_role": "replica"})
    with pytest.raises(ConfigurationError, match="session_replication_role"):
        MeshStorage.open(mesh_storage_url)
    with MeshStorage.open(f"{mesh_storage_url}&options=-csession_replication_role%3Dreplica") as storage:
        assert storage.health().ok


def test_repair_commits_durably_regardless_of_database_defaults(
    storage: MeshStorage, mesh_storage_url: str, admin: Admin
) -> None:
    with storage.begin() as uow:
        cursor = uow.changes.cursor()
    preset(admin, {"session_replication_role": "replica", "synchronous_commit": "off"})
    admin.execute("CREATE TABLE seen (synchronous_commit text)")
    note = "BEGIN INSERT INTO seen VALUES (current_setting('synchronous_commit')); RETURN NULL; END"
    admin.execute(f"CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS $$ {note} $$")
    admin.execute("CREATE TRIGGER note BEFORE TRUNCATE ON mesh_changes EXECUTE FUNCTION note()")
    schema.repair(mesh_storage_url)
    assert admin.execute("SELECT * FROM seen").fetchall() == [("on",)]
    with storage.begin() as uow, pytest.raises(CompactedError):
        uow.changes.since(cursor, ["state"])


def test_repair_reports_read_only_database(mesh_storage_url: str, admin: Admin) -> None:
    preset(admin, {"default_transaction_read_only": "on"})
    with pytest.raises(UnavailableError, match="the server is read-only"):
        schema.repair(mesh_storage_url)


@pytest.mark.timing
def test_timeout_takes_precedence_over_longer_database_transaction_timeout(mesh_storage_url: str, admin: Admin) -> None:
    if admin.info.server_version < 170_000:
        pytest.skip("this PostgreSQL has no transaction_timeout")
    preset(admin, {"transaction_timeout": "20s"})
    with (
        MeshStorage.open(mesh_storage_url) as storage,
        pytest.raises(MeshStorageError),
        storage.begin(timeout=0.1) as uow,
    ):
        uow.state.put("k", b"")
        hanging = uow._transaction.connection.pgconn  # Use libpq directly, so that no client-side deadline applies.
        hanging.exec_(b"SELECT pg_sleep(10)")
        assert hanging.status == ConnStatus.BAD  # The database's own limit would have let the statement finish.
