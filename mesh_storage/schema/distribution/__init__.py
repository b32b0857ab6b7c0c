"""The distribution of a database over the workers of Citus, carried out in steps that may be taken up again."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from contextlib import nullcontext
from dataclasses import dataclass

import psycopg

from mesh_storage.errors import ConfigurationError, ConflictError, translate
from mesh_storage.postgres.connect.target import Server
from mesh_storage.schema import deploy
from mesh_storage.schema.distribution import plan, preflight
from mesh_storage.schema.distribution.plan import COLUMNS, LOCAL, SEQUENTIAL, Catalog
from mesh_storage.schema.migrations import lock_timeouts, runner
from mesh_storage.schema.sql_helpers import Driver, column, execute, literals, numbers, translated, value
from mesh_storage.schema.triggers import library_tables as library_triggers
from mesh_storage.sync.bootstrap import opened, require_session
from mesh_storage.util.redaction import as_secret

__all__ = ["CHANGES", "COLUMNS", "LOCAL", "SEQUENTIAL", "Distribution", "check_on_one_server", "distribute"]

logger = logging.getLogger("mesh_storage")

CHANGES = (
    "the id of a message becomes unique for each receiver, and no longer among all messages",
    "a message can be sent to its to_node only, not to other receivers",
    "purge, enqueue and the removal of old messages wait for whoever has locked one of these, rather than pass it over",
    "the earlier Go service cannot write any more",
    "backups and restores are refused",
    "a snapshot and serializability hold on each worker, not over several",
    "there is no way back but to copy the rows into a new database, with the services stopped",
)
"""What is different afterwards; see Citus in docs/scaling.md."""

LOCK_TIMEOUT_S = 3
"""Seconds for which others may be held up by a step that waits for its locks."""
# "mesh_dis" as a number. It is tried, since a session that waits for it would hold up CREATE INDEX CONCURRENTLY.
_LOCK = f"SELECT pg_try_advisory_lock({int.from_bytes(b'mesh_dis')})"


@dataclass(frozen=True, slots=True)
class Distribution:
    """What there is to do to distribute a database."""

    steps: tuple[tuple[str, ...], ...]
    """The statements, in order; those of one step are one transaction. Empty if nothing is left to do."""
    lacking: tuple[str, ...]
    """What stands against them: what the servers lack, and what is in the database."""
    changes: tuple[str, ...]
    """What is different for a service once they are done."""

    @property
    def statements(self) -> tuple[str, ...]:
        """The statements of all steps."""
        return tuple(statement for step in self.steps for statement in step)


def distribute(url: str | None = None, *, apply: bool = True) -> Distribution:
    """Distribute what grows over the workers of Citus: the messages with their deliveries, and the node states.

    It goes step by step, beside other sessions, and does what is left to do: after a failure, call it again. Connect to
    the coordinator as the owner of the tables. Without a URL, the settings come from the environment; their timeouts
    are those of services, and do not apply. A step waits for at most 3 s for a lock that others then wait for, and is
    tried again for up to five minutes.

    Args:
        url: The URL of the database.
        apply: Whether to do it, rather than only to say what there is to do.

    Returns:
        What there was to do.

    Raises:
        ConfigurationError: The server lacks something, or the database holds what cannot be distributed; the message
            says all of it. Nothing was changed, except for a new index if somebody has sent to others meanwhile.
        ConflictError: Another process is distributing it.
        SchemaMismatchError: The schema is older or newer than this code requires, or missing, or one of its tables is.
        StorageTimeoutError: A step could not get its locks.
        UnavailableError: The database cannot be reached.
        MeshStorageError: A step failed, in one of these ways or another; the message has the statement and what
            PostgreSQL says. What was done before stays done.
    """
    url = as_secret(url)
    with opened(url) as server:
        return distribute_server(server, apply=apply)


def distribute_server(server: Server, *, apply: bool) -> Distribution:
    require_session(server)
    with translated(), runner.connect(server.connect) as connection:
        if apply and not value(connection, _LOCK):
            raise ConflictError("another process is distributing this database", retryable=True)
        catalog = Catalog(connection, deploy.locate_complete(connection))
        if not (steps := tuple(plan.steps_of(catalog))):
            return Distribution((), (), ())
        lacking = tuple(preflight.obstacles_of(catalog))
        if apply:
            _check_none(lacking)
            for step in steps:
                logger.info("distributing", extra={"event": "distribute", "statement": step[-1]})
                _carry_out(connection, step, catalog)
        return Distribution(steps, lacking, CHANGES)


def check_on_one_server(connection: Driver) -> None:
    """Raise if a backup or restore would not have all rows of one moment, or would not restore."""
    oids = numbers(oid for oid, method in (plan.methods_of(connection) or {}).items() if method == "h")
    query = f"SELECT oid::regclass::text FROM pg_class WHERE oid IN ({oids}) AND relname IN ({literals(*COLUMNS)})"
    if listed := ", ".join(column(connection, f"{query} ORDER BY 1")):
        raise ConfigurationError(
            f"{listed}: distributed by Citus, so no snapshot covers all rows; back up and restore the servers "
            "themselves, at a common restore point (citus_create_restore_point)"
        )
    if value(connection, f"SELECT {library_triggers.DISTRIBUTED}"):
        raise ConfigurationError(
            "mesh_messages: it is being distributed, and by now an id may stand for several messages; run: "
            "mesh-storage distribute, which does what is left"
        )


def _check_none(lacking: Iterable[str]) -> None:
    if said := "; ".join(lacking):
        raise ConfigurationError(f"this database cannot be distributed: {said}")


def _carry_out(connection: Driver, step: tuple[str, ...], catalog: Catalog) -> None:
    statement = step[0]

    def attempt() -> None:
        nonlocal statement
        lock_timeout = lock_timeouts.non_blocking_timeout_ms() / 1000 if plan.is_non_blocking(step) else LOCK_TIMEOUT_S
        execute(connection, f"SET lock_timeout = '{lock_timeout}s'")
        with connection.transaction() if len(step) > 1 else nullcontext():
            for statement in step:
                execute(connection, statement)
            if plan.swaps_key(
                step
            ):  # until it had its lock, somebody may have sent to others, whom purge would overlook
                _check_none(preflight.to_others(catalog))

    try:
        runner.retry_while_locked(attempt)
    except psycopg.Error as error:
        failure = translate(error)
        detail = f" ({error.diag.message_detail})" if error.diag.message_detail else ""
        raise type(failure)(
            f"{statement}: {failure}{detail}. Remove the cause, and distribute it again, which does what is left",
            sqlstate=failure.sqlstate,
        ) from error
