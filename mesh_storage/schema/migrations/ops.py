"""Helpers for the library's revisions: locking with short timeouts, and concurrent index builds.

Three rules keep services running while their database is migrated:

- Locks that block other sessions are acquired with `lock`, one table at a time, and time out after `LOCK_TIMEOUT_MS`.
- Statements whose locks do not conflict with reads and writes run after `set_long_lock_timeout`.
- Statements that cannot run in a transaction run in `outside_transaction`, and are idempotent.
"""

import logging
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager, nullcontext, suppress
from itertools import chain, cycle, repeat
from typing import Any

import sqlalchemy.exc

from mesh_storage._adapters.alembic import get_options, is_offline, op
from mesh_storage.schema.migrations import frozen_sql, runner
from mesh_storage.schema.migrations.runner import OLD_TRANSACTION_S, InUseError
from mesh_storage.schema.privileges.api_roles import close_new_objects_sql
from mesh_storage.schema.privileges.auto_grant import granted_by_upgrade
from mesh_storage.schema.sql_helpers import column, execute, execute_script, oid_of, rows
from mesh_storage.schema.triggers.library_tables import DISTRIBUTED

logger = logging.getLogger("mesh_storage")
_REPAIRS = 100
_GRANTS = """
    SELECT concat('GRANT ', string_agg(privilege, ', ' ORDER BY privilege), ' ON ', id::regclass,
                  ' TO ', CASE grantee WHEN 0 THEN 'PUBLIC' ELSE quote_ident(pg_get_userbyid(grantee)) END,
                  CASE WHEN is_grantable THEN ' WITH GRANT OPTION' END)
    FROM (
        SELECT oid, relowner, privilege_type, is_grantable, grantee FROM pg_class, aclexplode(relacl)
        UNION ALL
        SELECT attrelid, relowner, format('%%s (%%I)', privilege_type, attname), is_grantable, grantee
        FROM pg_attribute JOIN pg_class ON pg_class.oid = attrelid AND NOT attisdropped, aclexplode(attacl)
    ) AS granted (id, owner, privilege, is_grantable, grantee)
    WHERE id = ANY(%s::text[]::regclass[]::oid[]) AND grantee <> owner
    AND (is_grantable OR concat(privilege, ' ON ', id::regclass, ' TO ', pg_get_userbyid(grantee)) <> ALL(%s))
    GROUP BY id, grantee, is_grantable ORDER BY 1
"""
_POLICIES = """
    SELECT format('DROP POLICY %%I ON %%s', polname, polrelid::regclass), concat(
        format('CREATE POLICY %%I ON %%s AS ', polname, polrelid::regclass),
        CASE WHEN polpermissive THEN 'PERMISSIVE' ELSE 'RESTRICTIVE' END, ' FOR ',
        CASE polcmd WHEN 'r' THEN 'SELECT' WHEN 'a' THEN 'INSERT' WHEN 'w' THEN 'UPDATE' WHEN 'd' THEN 'DELETE'
            ELSE 'ALL' END,
        ' TO ', (SELECT string_agg(CASE role WHEN 0 THEN 'PUBLIC' ELSE quote_ident(pg_get_userbyid(role)) END, ', ')
                 FROM unnest(polroles) AS role),
        ' USING (' || pg_get_expr(polqual, polrelid) || ')',
        ' WITH CHECK (' || pg_get_expr(polwithcheck, polrelid) || ')',
        format('; COMMENT ON POLICY %%I ON %%s IS %%L', polname, polrelid::regclass, obj_description(oid, 'pg_policy'))
    )
    FROM pg_policy WHERE polrelid = to_regclass(%s)
"""
_HOLDERS = """
    SELECT DISTINCT pid, application_name FROM pg_locks JOIN pg_stat_activity USING (pid)
    WHERE relation = %s::regclass AND granted AND pid <> pg_backend_pid() ORDER BY pid
"""
_OTHER_TRANSACTIONS = """
    SELECT pid, virtualtransaction, application_name, xact_start IS NOT NULL AS is_old
    FROM pg_stat_activity JOIN pg_locks USING (pid)
    WHERE datname = current_database() AND pid <> pg_backend_pid()
    AND locktype = 'virtualxid' AND mode = 'ExclusiveLock'
    AND usesysid IS NOT NULL AND coalesce(backend_type, 'client backend') = 'client backend'
    AND (backend_xmin IS NOT NULL OR backend_xid IS NOT NULL)
    AND coalesce(xact_start < now() - interval '{seconds} s', true)
    ORDER BY xact_start, pid
"""


def run_frozen(revision: str, part: str) -> None:
    """Execute one named part of a revision's file in alembic/sql, which holds the triggers as of that revision."""
    for statement in frozen_sql.read(revision, part):
        op.execute(statement)


def _query(query: str, *parameters: object) -> list[Any]:
    """Return the rows of a query, or an empty list in offline (`--sql`) mode."""
    return [] if is_offline() else rows(op.get_bind(), query, *parameters)


def is_distributed() -> bool:
    """Return whether Citus distributes the message and node state tables. Always False in offline (`--sql`) mode."""
    return _query(f"SELECT {DISTRIBUTED}") == [(True,)]


def lock(table: str, referring: str | None = None) -> None:
    """Lock one table exclusively until the next call to `lock` or the end of the revision.

    Services access the tables in any order. On a busy database, a migration can rarely lock two tables together: a
    service transaction may hold the second table while it waits for the first. Each table is therefore changed in a
    separate transaction. This function commits the revision's earlier work, so that work must be safe to repeat. A
    table that no longer exists is skipped.

    The first attempt uses a very short lock timeout, so other sessions are blocked only briefly. If the first attempt
    fails, the migration sleeps so that other transactions can finish instead of being blocked on one table after
    another. Each later attempt waits up to `LOCK_TIMEOUT_MS` for the transactions that use the table to end.

    Only a foreign key change needs the `referring` table to be locked at the same time. If a transaction holds one of
    the two tables and waits for the other, the migration releases its lock and immediately requests both locks again.
    Each attempt reverses the order in which the two tables are locked.

    Raises:
        InUseError: The transactions that use the table did not end in time.
        StorageTimeoutError: A prepared transaction holds a lock on the table, and must be committed or rolled back
            manually.
    """
    limits = chain([runner.FIRST_ATTEMPT_TIMEOUT_MS], repeat(runner.LOCK_TIMEOUT_MS))
    orders = cycle([(table,)] if referring is None else [(table, referring), (referring, table)])

    def attempt() -> None:
        tables = next(orders)
        limit_ms = next(limits)
        for _ in range(2 * (len(tables) - 1)):
            with suppress(InUseError):
                return _lock(tables, limit_ms)
        return _lock(tables, limit_ms)

    begin_with(attempt)


def begin_with(work: Callable[[], None]) -> None:
    """Commit the work done so far, and call `work` in a new transaction. Retry `work` until it acquires its locks."""
    op.execute(close_new_objects_sql())
    _end_transaction()

    def attempt() -> None:
        try:
            work()
        except InUseError, sqlalchemy.exc.DBAPIError:
            _end_transaction()  # Release the locks, so that no other session is blocked during the retry delay.
            raise

    if is_offline() or _in_callers_transaction():
        work()
    else:
        runner.retry_while_locked(attempt)


def _lock(tables: tuple[str, ...], limit_ms: int) -> None:
    offline = is_offline()
    oids: list[Any] = [] if offline else [oid_of(op.get_bind(), table) for table in tables]
    if not all(oids):
        return
    set_long_lock_timeout()
    table = tables[0]
    try:
        with nullcontext() if offline else op.get_bind().begin_nested():
            # First take a weaker lock, which conflicts with other migrations and vacuum. Waiting for the weaker lock
            # may take a long time, but does not block reads or writes.
            op.execute(f"LOCK TABLE {', '.join(tables)} IN SHARE UPDATE EXCLUSIVE MODE")
            for table, wait_ms in zip(tables, (limit_ms, limit_ms // 3), strict=False):
                op.execute(f"SET LOCAL lock_timeout TO '{wait_ms}ms'")
                op.execute(f"LOCK TABLE {table} IN ACCESS EXCLUSIVE MODE")
    except sqlalchemy.exc.DBAPIError as error:
        if not isinstance(error.orig, runner.IN_USE):
            raise
        runner.reject_prepared_transactions(op.get_bind(), oids)
        raise InUseError(
            f"could not lock {table}, because the transactions that use it did not end in time: {_holders(table)}"
        ) from error
    op.execute(f"SET LOCAL lock_timeout TO '{runner.LOCK_TIMEOUT_MS}ms'")


def _end_transaction() -> None:
    """Commit the work done so far and begin a new transaction. Do nothing inside a caller's transaction."""
    if not _in_callers_transaction():
        with op.get_context().autocommit_block():
            pass


@contextmanager
def without_policies(table: str) -> Generator[None]:
    """Drop a locked table's policies during the block: PostgreSQL cannot retype a column that a policy uses."""
    policies = _query(_POLICIES, table)
    for drop, _ in policies:
        execute(op.get_bind(), drop)
    yield
    for _, create in policies:
        execute_script(op.get_bind(), create)


def _holders(table: str) -> str:
    processes = ", ".join(_process(*holder) for holder in _query(_HOLDERS, table))
    return processes or "different transactions on each attempt"


def set_short_lock_timeout() -> None:
    """Set the short lock timeout for migrations, and disable the statement timeout.

    Both are set with SQL statements, so that scripts generated with `--sql` include them too.
    """
    op.execute(f"SET LOCAL lock_timeout TO '{runner.LOCK_TIMEOUT_MS}ms'")
    op.execute("SET LOCAL statement_timeout TO 0")


def set_long_lock_timeout() -> None:
    """Set a longer lock timeout, for statements that take at most SHARE UPDATE EXCLUSIVE and so block no service."""
    op.execute(f"SET LOCAL lock_timeout TO '{runner.NON_BLOCKING_TIMEOUT_S}s'")
    op.execute("SET LOCAL statement_timeout TO 0")


@contextmanager
def outside_transaction() -> Generator[None]:
    """Run the block in autocommit mode with a longer lock timeout, for statements that block no other session."""
    if _in_callers_transaction():
        yield
        return
    op.execute(close_new_objects_sql())
    with op.get_context().autocommit_block():
        op.execute(f"SET lock_timeout TO '{runner.NON_BLOCKING_TIMEOUT_S}s'")
        op.execute("SET statement_timeout TO 0")
        yield
        op.execute("RESET statement_timeout")
        op.execute("RESET lock_timeout")


def create_index(
    name: str,
    table: str,
    columns: str,
    *,
    using: str = "",
    storage: str = "",
    where: str = "",
    unique: bool = False,
    nulls_distinct: bool = True,
    repair: str = "",
) -> None:
    """Create an index concurrently. If an interrupted migration left an invalid index, rebuild it.

    Must be called inside `outside_transaction()`. For a unique index, `repair` is a statement that removes duplicates.
    That statement is repeated if a service inserts another duplicate during the build.

    Raises:
        InUseError: A long-running transaction would prevent the index build from finishing.
    """
    online = not is_offline()
    if _query("SELECT 1 FROM pg_index WHERE indexrelid = to_regclass(%s) AND indisvalid", name):
        return
    concurrently = "" if _in_callers_transaction() else "CONCURRENTLY "
    if online and concurrently:
        _await_old_transactions()
    target = f"{table} USING {using}" if using else table
    statement = f"CREATE {'UNIQUE ' if unique else ''}INDEX {concurrently}IF NOT EXISTS {name} ON {target} ({columns})"
    statement += "" if nulls_distinct else " NULLS NOT DISTINCT"
    statement += f" WITH ({storage})" if storage else ""
    statement += f" WHERE {where}" if where else ""
    for repairs_left in reversed(range(_REPAIRS if online and repair else 1)):
        drop_index(name)
        if repair:
            op.execute(repair)
        try:
            op.execute(statement)
        except sqlalchemy.exc.IntegrityError:
            if not repairs_left:
                raise
        else:
            return


def announce_lost_grants(*names: str) -> None:
    """Log the privileges that are lost when a downgrade drops the named tables.

    Log a warning for the privileges that the next upgrade will not grant again.
    """
    if is_offline():
        return
    existing = [name for name in names if oid_of(op.get_bind(), name)]
    lost = column(op.get_bind(), _GRANTS, existing, [*granted_by_upgrade(op.get_bind())])
    restored = [grant for grant in column(op.get_bind(), _GRANTS, existing, []) if grant not in lost]
    if restored:
        logger.info(
            "the downgrade drops tables and their privileges; the next upgrade grants these privileges again "
            "automatically",
            extra={"event": "downgrade", "grants": restored},
        )
    if lost:
        logger.warning(
            "the downgrade drops tables with their privileges; after the next upgrade, run: %s",
            "; ".join(lost),
            extra={"event": "downgrade", "grants": lost},
        )


def drop_index(name: str) -> None:
    """Drop an index concurrently. Must be called inside `outside_transaction()`."""
    op.execute(f"DROP INDEX {'' if _in_callers_transaction() else 'CONCURRENTLY '}IF EXISTS {name}")


def _in_callers_transaction() -> bool:
    return bool(get_options(op.get_context()).get("in_callers_transaction"))


def _await_old_transactions() -> None:
    """Raise an error if a long-running transaction would make a concurrent index build time out in its final phase.

    A role without `pg_monitor` can see other roles' transactions, but not their start times. Such a transaction is
    considered long-running if it is still open after `OLD_TRANSACTION_S` seconds.
    """
    deadline = time.monotonic() + OLD_TRANSACTION_S
    young: set[Any] | None = None
    while True:
        transactions = op.get_bind().exec_driver_sql(_OTHER_TRANSACTIONS.format(seconds=OLD_TRANSACTION_S)).fetchall()
        old = next((transaction for transaction in transactions if transaction.is_old), None)
        unknown = {transaction for transaction in transactions if not transaction.is_old}
        young = unknown if young is None else young & unknown
        if old is None and time.monotonic() > deadline:
            old = min(young, default=None)
        if old is not None:
            raise InUseError(
                "a long-running transaction blocks the concurrent index build: "
                f"{_process(old.pid, old.application_name)}"
            )
        if not young:
            return
        time.sleep(0.2)


def _process(pid: int, application_name: str) -> str:
    return f"server process {pid} ({application_name!r})"
