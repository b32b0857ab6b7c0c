"""The result of a health check."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta

from mesh_storage import schema
from mesh_storage.errors import FREEZE, ConfigurationError, MeshStorageError, UnavailableError
from mesh_storage.postgres.replication.wal import ServerState
from mesh_storage.postgres.statement import Statement
from mesh_storage.schema.repairing import BROKEN

TIMEOUT_S = 1.5
"""Timeout of a health check in seconds; with the grace period for an unresponsive server, it takes at most 2."""

_WARNED = 37_000_000
"""PostgreSQL warns in its log from here on (manual, "Preventing Transaction ID Wraparound Failures")."""
DISK_FULL = "53100"

# Where an index is in the order of a collation, whose version the server has recorded and now has another one of.
_CHANGED = """
    ARRAY(
        SELECT CASE WHEN id = 'pg_catalog."default"'::regcollation THEN 'DATABASE ' || quote_ident(current_database())
            ELSE 'COLLATION ' || id::regcollation END
        FROM (SELECT DISTINCT unnest(indcollation) AS id FROM pg_index WHERE indrelid >= 16384) AS used
        JOIN pg_collation ON pg_collation.oid = id JOIN pg_database ON datname = current_database()
        WHERE CASE WHEN id = 'pg_catalog."default"'::regcollation
            THEN datcollversion <> pg_database_collation_actual_version(pg_database.oid)
            ELSE collversion <> pg_collation_actual_version(id) END
        ORDER BY 1
    )
"""
FACTS = Statement(
    f"""
    SELECT pg_is_in_recovery() OR current_setting('default_transaction_read_only') = 'on',
        EXISTS (SELECT FROM pg_extension WHERE extname = 'citus'),
        -- the last 3,000,000 before a wraparound are kept for those who have to prevent it
        (SELECT greatest(0, 2147483647 - 3000000 - greatest(max(age(datfrozenxid)), max(mxid_age(datminmxid))))
            FROM pg_database),
        {BROKEN},
        {_CHANGED}
    """,  # noqa: S608 - our own text
)
"""Returns whether the server refuses writes, whether it has Citus, `transactions_left`, what is `broken`, and
`changed_collations`."""
ROOM = Statement("SELECT pg_export_snapshot()")
"""Fails if a disk of the server is full: it writes a small file of its own, which is gone with the statement."""
# An argument is evaluated before the call, so the limit for connecting to a worker is set by then.
WORKERS = Statement(
    """
    SELECT concat(nodename, ':', nodeport) FROM run_command_on_workers(
        'SELECT ' || length(set_config('citus.node_connection_timeout', '1s', true))
    ) WHERE NOT success ORDER BY 1
    """,
)
"""Asks each worker of Citus, and returns those that do not answer."""


@dataclass(frozen=True, slots=True)
class ReplicaHealth:
    """How a replica is, and how far it is behind the primary."""

    address: str
    """The host with its port, and the database."""
    connected: bool
    """Whether it answered."""
    lag_bytes: int | None
    """How many bytes of the primary's write-ahead log it has not replayed; None if one of the two did not answer, or it
    is not known to follow the primary since the last failover."""
    lag: timedelta | None
    """How long ago the last transaction that it has replayed was committed, or 0 if nothing is left to replay; None if
    unknown. By the clock of the primary alone."""
    error: MeshStorageError | None = None
    """Why it did not answer, or cannot be used."""


@dataclass(frozen=True, slots=True)
class Health:
    """The result of a health check."""

    connected: bool
    """Whether a connection was acquired and a query succeeded."""
    writable: bool
    """Whether the server accepts writes: it is neither a standby nor read-only, no disk of it is full, and it has
    transactions left."""
    round_trip_ms: float | None
    """Duration of the query in milliseconds; None if not connected."""
    revision: str | None
    """The schema revision of the database; None if unknown or if there is no schema."""
    head: str
    """The schema revision of this version of mesh_storage, which it requires, or a later one that it can work on."""
    pool_size: int
    """Maximum number of connections."""
    pool_in_use: int
    """Number of connections in use when the check began; if it is the maximum, others must wait."""
    error: MeshStorageError | None = None
    """Why the connection failed, why the revision is unknown, or that a disk of the server is full."""
    missing_privileges: tuple[str, ...] = ()
    """The privileges that a service needs on the tables of its units of work and this role lacks, as in
    `INSERT, UPDATE ON nodes`."""
    silent_workers: tuple[str, ...] = ()
    """The workers of a distributed database that do not answer the coordinator, as in `worker-1:5432`."""
    replicas: tuple[ReplicaHealth, ...] = ()
    """The replicas of `replica_url`; the primary answers in their place, so they do not count for `ok`."""

    transactions_left: int | None = None
    """How many more transactions may write before the server refuses it, to protect itself from wraparound; None if not
    connected. With 37,000,000 or fewer, PostgreSQL warns of it, and so does `advice`."""
    broken: tuple[str, ...] = ()
    """What is missing or disabled of what versions, the order of deliveries and the log of changes rely on, as in
    `trigger mesh_state_log on mesh_state`; `mesh-storage repair` puts it right."""
    oldest_release: str | None = None
    """The `head` of the oldest release that can work on the schema of the database; None if unknown."""
    changed_collations: tuple[str, ...] = ()
    """Whose order of text another version of the server's libraries has changed since indexes were built by it, as in
    `DATABASE mesh`: what is stored may not be found, and be stored twice."""

    @property
    def advice(self) -> tuple[str, ...]:
        """What an operator has to do, with the reason: of a full disk, a coming wraparound, and what is out of order.

        What is said there need not have stopped anything yet, so `ok` may be true beside it.
        """
        advice: list[str] = []
        if self.error is not None and self.error.sqlstate == DISK_FULL:
            advice.append(str(self.error))
        if self.transactions_left is not None and self.transactions_left <= _WARNED:
            when = f"after {self.transactions_left:,} more transactions" if self.transactions_left > 0 else "now"
            advice.append(f"the server refuses writes {when}, to protect itself from wraparound: {FREEZE}")
        if self.broken:
            advice.append(
                f"missing or disabled: {', '.join(self.broken)}; so versions may fall, deliveries stand still and "
                "changes stay unseen. Run, as the owner of the tables: mesh-storage repair"
            )
        if self.changed_collations:
            refresh = (f"ALTER {each} REFRESH" for each in self.changed_collations)
            statements = (
                f"{each} COLLATION VERSION" if " DATABASE " in each else f"{each} VERSION" for each in refresh
            )
            advice.append(
                "the server sorts text in another way than when indexes were built, as after an update of its image, "
                "so names may not be found, and be stored twice. Run, as the owner of the database: REINDEX DATABASE "
                f"CONCURRENTLY, with its name, which tells of duplicates to remove; then {'; '.join(statements)}"
            )
        return tuple(advice)

    @property
    def ok(self) -> bool:
        """Whether the database is connected, writable, and has a schema that fits, and this role may read its tables.

        Nothing must be `broken`, no collation of an index changed, and of a distributed database, all workers answer.

        Privileges to write are not required, since a role may be one that only reads: see `missing_privileges`.
        """
        readable = not any(lacking.startswith("SELECT") for lacking in self.missing_privileges)
        fits = schema.fits(self.revision, self.oldest_release) and not self.silent_workers
        sound = not self.broken and not self.changed_collations
        return self.connected and self.writable and fits and readable and sound


def of_replica(address: str, answer: ServerState | MeshStorageError, primary: ServerState | None) -> ReplicaHealth:
    """Return the health of a replica from its answer, and from that of the primary, if there was one."""
    if isinstance(answer, MeshStorageError):
        return ReplicaHealth(address, connected=False, lag_bytes=None, lag=None, error=answer)
    error: MeshStorageError | None = None
    if not answer.standby:
        error = UnavailableError("it is no standby: it was promoted, or is the primary itself")
    elif primary is not None and (
        answer.position.system != primary.position.system or answer.database != primary.database
    ):
        error = ConfigurationError("invalid setting 'replica_url': it leads to another database than that of the URL")
    elif primary is not None and answer.position.timeline > primary.position.timeline:
        error = UnavailableError("it follows a timeline that the primary does not have")
    if error is not None or primary is None or primary.flushed is None:
        return ReplicaHealth(address, connected=True, lag_bytes=None, lag=None, error=error)
    if answer.position.timeline < primary.position.timeline:  # the same byte of another timeline says nothing
        return ReplicaHealth(address, connected=True, lag_bytes=None, lag=None)
    missing = max(0, primary.flushed - answer.position.lsn)
    lag = timedelta(0) if not missing else None
    if missing and isinstance(primary.clock, datetime) and isinstance(answer.clock, datetime):
        lag = max(timedelta(0), primary.clock - answer.clock)
    return ReplicaHealth(address, connected=True, lag_bytes=missing, lag=lag)
