"""Locks on all tables at once, beside units of work that use the tables in any order.

Whoever holds one lock and waits for the next may meet a deadlock, so this waits only while it holds none that others
wait for: for the table that it missed last, and takes the others if they are free soon after.

Under steady traffic in different orders there is no such moment. Then the tables get gates: sessions that wait for one
table each, behind which units of work queue up when they begin. Those that have begun are let through: they wait for a
gate, the gate for us, and we for them, and the server breaks such a circle by changing the order of a queue, in which
nobody fails (PostgreSQL's source, storage/lmgr/README). It looks for circles `deadlock_timeout` after a wait began.
"""

from __future__ import annotations

import math
import time
from collections.abc import Generator, Iterable, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

import psycopg

from mesh_storage.backup import catalog
from mesh_storage.errors import StorageTimeoutError, UnavailableError
from mesh_storage.schema.migrations.runner import IN_USE
from mesh_storage.schema.sql_helpers import Driver, value
from mesh_storage.sync.postgres import engine

_EXCLUSIVE = "ACCESS EXCLUSIVE"
_LOCK_TIMEOUT_S = 0.3
"""Seconds for which an attempt holds others up, and for which they go on before the next."""
_ATTEMPTS = 3
"""Attempts that only find other tables in use, before there are gates."""
_GATED_S = 8.0
"""Seconds for which gates hold others up."""
_AT_ONCE_MS = 1
"""Milliseconds to wait for what is free: NOWAIT would refuse it behind a gate."""
_MILLISECONDS = "SELECT setting::int FROM pg_settings WHERE name = %s"
# Whoever may set it (a superuser, or by GRANT SET ON PARAMETER) lets the others through sooner.
_LOOK_SOON = """
    SELECT set_config('deadlock_timeout', '20ms', true) WHERE has_parameter_privilege('deadlock_timeout', 'SET')
"""
_HOLDERS = """
    SELECT string_agg(format('server process %%s (%%L)', pid, application_name), ', ' ORDER BY pid)
    FROM pg_stat_activity WHERE pid <> pg_backend_pid()
    AND pid IN (SELECT pid FROM pg_locks WHERE granted AND relation = to_regclass(%s))
"""


def take(connection: Driver, connect: Mapping[str, Any], tables: Sequence[str]) -> None:
    """Lock tables exclusively to the end of the transaction, within `lock_timeout`; gates connect by `connect`."""
    limit: int = value(connection, _MILLISECONDS, "lock_timeout")
    end = time.monotonic() + (limit / 1000 or math.inf)
    # Only another exclusive lock conflicts with it, and it is what the gates will wait for.
    _lock(connection, ", ".join(tables), "ACCESS SHARE", end)
    order, crowded = [*tables], 0
    while (missed := _try(connection, order, end)) is not None:
        if time.monotonic() > end:
            table = missed.removeprefix("ONLY ")
            holders = value(connection, _HOLDERS, table) or "others each time"
            raise StorageTimeoutError(
                f"the table {table} was in use for longer than lock_timeout ({limit / 1000:g} s), by {holders}; "
                "nothing was changed"
            )
        crowded += missed != order[0]
        order.sort(key=missed.__ne__)
        if crowded == _ATTEMPTS:
            crowded = 0
            with _gates(connect, order):
                if _let_through(connection, order, min(end, time.monotonic() + _GATED_S)):
                    break
        time.sleep(_LOCK_TIMEOUT_S)
    connection.execute(f"SET LOCAL lock_timeout = {limit}".encode())


def _try(connection: Driver, order: Sequence[str], end: float) -> str | None:
    """Wait for the first table, and lock all if the others are free soon after; return one that was not."""
    first, *others = order
    missed: str | None = first
    with suppress(*IN_USE), connection.transaction():
        # This holds up no unit of work, and the server ends an autovacuum that is in its way.
        _lock(connection, first, "SHARE UPDATE EXCLUSIVE", end)
        _lock(connection, first, _EXCLUSIVE, time.monotonic() + _LOCK_TIMEOUT_S)
        soon = time.monotonic() + _LOCK_TIMEOUT_S
        while (missed := _take_free(connection, others)) is not None:
            if time.monotonic() > soon:
                raise psycopg.errors.LockNotAvailable
    return missed


def _take_free(connection: Driver, tables: Iterable[str]) -> str | None:
    """Lock all tables if they are free; return one that is not."""
    each = None
    with suppress(*IN_USE), connection.transaction():
        for each in tables:
            _lock(connection, each, _EXCLUSIVE, 0)
        return None
    return each


def _let_through(connection: Driver, tables: Sequence[str], end: float) -> bool:
    """Wait behind gates for those who use the tables, and lock all; return whether they ended in time."""
    value(connection, _LOOK_SOON)
    looked: float = value(connection, _MILLISECONDS, "deadlock_timeout") / 1000
    while _take_free(connection, tables) is not None:
        if time.monotonic() > end:
            return False
        for table in tables:
            with suppress(*IN_USE), connection.transaction(force_rollback=True):
                _lock(connection, table, _EXCLUSIVE, min(end, time.monotonic() + 2 * looked))
    return True


@contextmanager
def _gates(connect: Mapping[str, Any], tables: Iterable[str]) -> Generator[None]:
    """Let a session wait for each table during the block, or for some, if the server takes no more sessions."""
    limit = f"SET LOCAL lock_timeout = '{2 * _GATED_S}s'"
    with ExitStack() as stack:
        with suppress(UnavailableError):
            for table in tables:
                gate = engine.connect(connect)
                stack.callback(gate.close)
                catalog.set_up(gate)
                gate.pgconn.send_query(f"BEGIN; {limit}; LOCK TABLE {table} IN {_EXCLUSIVE} MODE".encode())
                stack.callback(gate.cancel_safe, timeout=_LOCK_TIMEOUT_S)
        yield


def _lock(connection: Driver, tables: str, mode: str, end: float) -> None:
    left = 0 if end == math.inf else max(_AT_ONCE_MS, round((end - time.monotonic()) * 1000))
    connection.execute(f"SET LOCAL lock_timeout = {left}; LOCK TABLE {tables} IN {mode} MODE".encode())
