"""`mesh-storage health`, `maintain`, `verify-log` and `psql`."""

import argparse
import json
import os
import shutil
import signal
import subprocess
import time
from dataclasses import asdict, replace
from typing import NoReturn

from mesh_storage import schema
from mesh_storage._postgres.blocking import engine
from mesh_storage._postgres.connect.target import Server
from mesh_storage.backup import client_tools
from mesh_storage.cli.output import Answer, Exit, show
from mesh_storage.errors import (
    ConfigurationError,
    MeshStorageError,
    NotFoundError,
    SchemaMismatchError,
    StorageTimeoutError,
    UnavailableError,
)
from mesh_storage.health import ReplicaHealth
from mesh_storage.settings import Settings
from mesh_storage.sync.storage import MeshStorage


def exit_of(error: MeshStorageError) -> Exit:
    if isinstance(error, SchemaMismatchError):
        return Exit.SCHEMA_MISMATCH
    if isinstance(error, ConfigurationError):
        return Exit.CONFIGURATION
    return Exit.UNAVAILABLE if isinstance(error, UnavailableError | StorageTimeoutError) else Exit.FAILED


def _storage(server: Server, settings: Settings) -> MeshStorage:
    """Create a `MeshStorage` for a server that is already open.

    Unlike `open`, this function never deploys the schema. Closing the storage does not close the server.
    """
    return MeshStorage(settings, replace(server, embedded=None))


def check_health(options: argparse.Namespace, server: Server) -> Answer:
    with _storage(server, options.settings) as storage:
        health = storage.health(timeout=options.timeout)
    fields = {
        "ok": health.ok,
        "connected": health.connected,
        "writable": health.writable,
        "round_trip_ms": health.round_trip_ms,
        "revision": health.revision,
        "head": health.head,
        "oldest_release": health.oldest_release,
        "missing_privileges": health.missing_privileges,
        "silent_workers": health.silent_workers,
        "transactions_left": health.transactions_left,
        "broken": health.broken,
        "changed_collations": health.changed_collations,
        "advice": health.advice,
        "replicas": [_replica(replica) for replica in health.replicas],
        "error": None,
        "message": None,
    }
    missing_text = f"this role is missing privileges: {'; '.join(health.missing_privileges)} (see docs/roles.md)"
    error = health.error
    if error is None and not health.writable:
        out_of_xids = health.transactions_left is not None and health.transactions_left <= 0
        text = health.advice[0] if out_of_xids else "the database does not accept writes: it is a standby, or read-only"
        return Exit.UNHEALTHY, {**fields, "message": text}, text
    try:
        if error is not None:
            raise error
        schema.check(health.revision, health.oldest_release)
        if health.silent_workers:
            raise UnavailableError(f"Citus workers are not responding: {', '.join(health.silent_workers)}")
        if health.broken or health.changed_collations or (health.hidden_tables and not health.ok):
            raise ConfigurationError("; ".join(health.advice))
        if not health.ok:
            raise ConfigurationError(missing_text)
    except MeshStorageError as wrong:
        advice = "; for a distant server, raise --timeout" if isinstance(wrong, StorageTimeoutError) else ""
        text = f"{wrong}{advice}"
        return exit_of(wrong), {**fields, "error": type(wrong).__name__, "message": text}, text
    text = f"healthy: schema {health.revision}, responded in {health.round_trip_ms:.1f} ms"
    for replica in health.replicas:
        lag = "lag unknown" if replica.lag_bytes is None else f"{replica.lag_bytes} bytes behind"
        text += f"; replica {replica.address}: {replica.error or lag}"
    return Exit.OK, fields, "; ".join([text, *([missing_text] if health.missing_privileges else []), *health.advice])


def _replica(health: ReplicaHealth) -> dict[str, object]:
    return {
        "address": health.address,
        "connected": health.connected,
        "lag_bytes": health.lag_bytes,
        "lag_s": None if health.lag is None else health.lag.total_seconds(),
        "error": None if health.error is None else type(health.error).__name__,
    }


def maintain(options: argparse.Namespace, server: Server) -> Answer:
    """Run maintenance once, or repeatedly with `--every`.

    When repeating, log transient errors and timeouts and continue.
    """
    with _storage(server, options.settings) as storage:
        is_role_checked = False
        while True:
            try:
                if not is_role_checked:
                    _warn_of_hidden_rows(storage)
                    is_role_checked = True
                removed = storage.maintain(
                    changes_older_than=options.changes_older_than,
                    messages_older_than=options.messages_older_than,
                    results_older_than=options.results_older_than,
                )
            except MeshStorageError as error:
                if options.every is None or not (error.retryable or isinstance(error, StorageTimeoutError)):
                    raise
                show(f"mesh-storage: {error}", error=True)
            else:
                fields = asdict(removed)
                text = "removed: {expired:,} expired, {changes:,} changes, {messages:,} messages".format(**fields)
                if options.every is None:
                    return Exit.OK, fields, text
                show(json.dumps(fields) if options.json else text)
            time.sleep(options.every)


def _warn_of_hidden_rows(storage: MeshStorage) -> None:
    with storage.begin() as uow:
        if uow.maintenance.may_miss_rows():
            show(
                "mesh-storage: warning: row-level security limits maintenance to the rows that this role can see; "
                "run it once per tenant, or as the owner of the tables",
                error=True,
            )


def verify_log(options: argparse.Namespace, server: Server) -> Answer:
    with _storage(server, options.settings) as storage, storage.unit_of_work(read_only=True) as uow:
        names = uow.consensus_log.groups()
        if options.group is not None:
            if options.group not in names:
                raise NotFoundError("Raft group", options.group)
            names = [options.group]
        logs = {name: uow.consensus_log.group(name).verify() for name in names}
    wrong = [f"group {name!r}: {problem}" for name, broken in logs.items() for problem in broken]
    text = "\n".join(wrong) or f"no problems found in {len(logs)} Raft {'log' if len(logs) == 1 else 'logs'}"
    return Exit.FAILED if wrong else Exit.OK, {"broken": logs}, text


def run_psql(options: argparse.Namespace, server: Server) -> NoReturn:
    with engine.connect(server.connect) as connection:
        environment, public = client_tools.same_server(connection)
    program = shutil.which("psql") or client_tools.find_psql(beside=server)
    # Ignore Ctrl-C in this process, because psql also receives the signal and handles it.
    signal.signal(signal.SIGINT, lambda _number, _frame: None)
    # Pass the user's other environment variables to psql, such as the pager, the editor and variables for scripts.
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("PG")}
    command = [program, f"--dbname={public}", *options.arguments]
    raise SystemExit(subprocess.call(command, env=inherited | environment))
