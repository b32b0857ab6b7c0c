"""Decide whether a replica may serve a unit of work, by comparing positions in the write-ahead log (WAL).

A position consists of the cluster identifier, the timeline and the LSN (PostgreSQL manual, "Timelines" and "WAL
Internals"). The timeline is needed because the same LSN refers to different data on timelines that diverged before that
LSN.
"""

import math
import re
from typing import Literal, NamedTuple

from mesh_storage._postgres.error_translation import LOCK_NOT_AVAILABLE
from mesh_storage._postgres.statement import Row, Statement
from mesh_storage._postgres.transaction.options import TransactionOptions
from mesh_storage._util.arguments import DAY_S, Duration, check_seconds, flag_error
from mesh_storage._util.backoff import Backoff
from mesh_storage._util.clock import now
from mesh_storage.errors import (
    ConflictError,
    InvalidInputError,
    MeshStorageError,
    StorageTimeoutError,
    UnavailableError,
)

Reason = Literal["unreachable", "busy", "behind", "lagging", "promoted", "foreign", "unverified", "failed"]
"""The reason why a read was served by the primary instead of a replica. See docs/replicas.md for each value."""

FRESH_S = 1.0
"""Time in seconds after which a replica connection must be checked again to confirm that its server is a standby."""
_MAX_LAG_S = 36_525 * DAY_S
_MAX_POSITIONS = 100
_BACKOFF_RATIO = 10
"""The time it took to detect a replica's failure is multiplied by this factor to get the minimum backoff delay."""
_FAILED_WAIT_TTL_S = 5.0

_TEXT = re.compile(r"(-?[0-9]{1,20})/([0-9]{1,10})/([0-9]{1,20})")

# On a primary, use the WAL insert position instead of the flush position. An asynchronous commit is visible before it
# is flushed, so the flush position may not include it. When a WAL page is exactly full, the insert position points past
# the header of the next page. A standby does not count that header as replayed, so the query subtracts the header's
# size (access/xlog.c, XLogBytePosToRecPtr).
SERVER_STATE = Statement("""
    SELECT standby, system_identifier, database,
        CASE WHEN standby THEN replayed_timeline ELSE ('x' || substr(pg_walfile_name(lsn), 1, 8))::bit(32)::int END,
        (lsn - '0/0')::int8 - CASE
            WHEN standby THEN 0
            WHEN (pg_walfile_name_offset(lsn)).file_offset = 40 THEN 40
            WHEN (pg_walfile_name_offset(lsn)).file_offset % current_setting('wal_block_size')::int = 24 THEN 24
            ELSE 0
        END,
        CASE WHEN NOT standby THEN (pg_current_wal_flush_lsn() - '0/0')::int8 END,
        current_setting('synchronous_commit') <> 'off',
        CASE WHEN standby THEN pg_last_xact_replay_timestamp() ELSE clock_timestamp() END
    FROM (
        SELECT standby, system_identifier,
            (SELECT oid FROM pg_database WHERE datname = current_database())::int8 AS database,
            greatest(
                checkpoint.timeline_id, min_recovery_end_timeline, (SELECT received_tli FROM pg_stat_wal_receiver)
            ) AS replayed_timeline,
            CASE WHEN standby THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_insert_lsn() END AS lsn
        FROM (SELECT pg_is_in_recovery() AS standby OFFSET 0) AS role,
            pg_control_system(), pg_control_checkpoint() AS checkpoint, pg_control_recovery()
        OFFSET 0
    ) AS server
""")
"""Query for the fields of `ServerState`. The query reads the control file three times.

For a standby, the query returns the latest timeline that the standby is known to be on. A role without the privileges
of `pg_read_all_stats` cannot see the WAL receiver's timeline. Such a role sees a new timeline only after the standby's
next restartpoint.
"""
REPLAYED = Statement("SELECT pg_is_in_recovery(), (pg_last_wal_replay_lsn() - '0/0')::int8")
"""Query for a standby's recovery status and replay position. The query is as cheap as `SELECT 1`."""


class PrimaryPositions:
    """Timestamped samples of the primary's WAL position, used to estimate replication lag.

    If a replica has replayed up to a sampled WAL position, its data is no older than that sample. A replica cannot
    measure its own lag. The timestamp of a replica's last replayed transaction is misleading while the primary is idle.
    A replica's received WAL position is misleading while the replica is disconnected from the primary.
    """

    def __init__(self) -> None:
        self._kept: tuple[ServerState, ...] = ()  # The newest sample comes first.

    @property
    def newest(self) -> ServerState | None:
        kept = self._kept
        return kept[0] if kept else None

    def add(self, state: ServerState) -> None:
        """Add a sample of the primary's WAL position.

        Some older samples are discarded, so that old samples are spaced further apart than recent samples.
        """
        kept = [state]
        for sample in self._kept:
            if kept[-1].at - sample.at >= (state.at - sample.at) / 8:
                kept.append(sample)
        self._kept = tuple(kept[:_MAX_POSITIONS])

    def age(self, replica: ServerState) -> float:
        """Return an upper bound, in seconds, on the current age of a replica's data."""
        for sample in self._kept:
            if replica.has(sample.position):
                return now() - sample.at
        return math.inf


class ReplicaRequirements:
    """The replica-related arguments of `begin`."""

    # passed through
    def __init__(self, replica: bool, after: str | None, max_lag: Duration | None) -> None:  # noqa: FBT001
        self._replica = replica
        self._after = after
        self._max_lag = max_lag
        self.after: WalPosition | None = None
        """The WAL position that the replica must have replayed."""
        self.max_age = math.inf
        """The maximum age of the replica's data, in seconds."""

    def check(self, options: TransactionOptions) -> None:
        if not isinstance(self._replica, bool):
            raise flag_error("replica", self._replica)
        for name, value in (("after", self._after), ("max_lag", self._max_lag)):
            if value is not None and not self._replica:
                raise InvalidInputError(f"{name} requires replica=True", field=name)
        if not options.read_only:
            raise InvalidInputError("replica=True needs read_only=True", field="replica")
        if options.isolation == "serializable":
            raise InvalidInputError(
                "a replica cannot read at 'serializable'; use 'repeatable read', or the primary", field="isolation"
            )
        if options.position:
            raise InvalidInputError("position=True cannot be combined with replica=True", field="position")
        if self._after is not None:
            self.after = _parse_position(self._after)
        if self._max_lag is not None:
            self.max_age = check_seconds("max_lag", self._max_lag, _MAX_LAG_S)

    @property
    def needs_freshness(self) -> bool:
        """Whether the replica must have reached a WAL position or be within a maximum lag."""
        return self.after is not None or self.max_age < math.inf

    def reason_against(self, state: ServerState, positions: PrimaryPositions) -> Reason | None:
        primary = positions.newest
        if primary is None:
            return "unverified"
        if not state.standby:
            return "promoted"
        replayed = state.position
        written = primary.position
        is_other_database = (replayed.system, state.database) != (written.system, primary.database)
        if is_other_database or replayed.timeline > written.timeline:
            return "foreign"
        if self.after is not None and not state.has(self.after):
            return "behind"
        if self.max_age < math.inf and positions.age(state) > self.max_age:
            return "lagging"
        return None

    def is_of_another_cluster(self, positions: PrimaryPositions) -> bool:
        primary = positions.newest
        return self.after is not None and primary is not None and self.after.system != primary.position.system

    def is_met(self, primary: ServerState) -> bool:
        """Return whether the primary is known to have reached the WAL position given in `after`."""
        return self.after is None or primary.has(self.after)

    def can_serve(self, primary: ServerState) -> bool:
        """Return whether the server configured as the primary can serve the read.

        A result of False means that the server is a standby or an outdated former primary.

        Raises:
            InvalidInputError: The WAL position in `after` belongs to a different cluster.
            ConflictError: The commit at the WAL position in `after` has been lost.
        """
        if primary.standby and self.max_age < math.inf:
            return False
        if self.after is None or self.is_met(primary):
            return True
        if primary.position.system != self.after.system:
            raise InvalidInputError(
                "after is a position from another database cluster; if the database has moved, discard the position "
                "and take a new one with storage.position()",
                field="after",
            )
        if primary.standby or primary.position.timeline < self.after.timeline:
            return False
        raise ConflictError(
            "the commit at this position is lost, because of a failover or a crash soon after a relaxed commit"
        )


class FailedWait:
    """Remembers that a recent wait for a replica timed out.

    For a short time, callers that would wait no longer than the failed wait can skip the replica.
    """

    def __init__(self) -> None:
        self._seconds = 0.0
        self._until = 0.0

    def note(self, seconds: float) -> None:
        if not self.would_time_out(seconds):
            self._until = now() + _FAILED_WAIT_TTL_S
            self._seconds = seconds

    def would_time_out(self, seconds: float) -> bool:
        return seconds <= self._seconds and now() < self._until

    def forget(self) -> None:
        """Clear the recorded timeout, because the replica has responded or caught up."""
        self._seconds = 0.0


class ReplicaBackoff(Backoff):
    """Backoff for a failed replica.

    The delay grows with each failure. After the delay, a single unit of work tests whether the replica has recovered.
    """

    def __init__(self) -> None:
        super().__init__(first=0.5, longest=15.0)
        self._until = 0.0
        self._on_trial = False
        self.behind = FailedWait()
        """Remembers whether a recent wait for the replica to replay WAL timed out."""
        self.silent = FailedWait()
        """Remembers whether a unit of work with a short timeout recently got no response from the replica."""

    @property
    def is_backing_off(self) -> bool:
        return now() < self._until

    def may_try(self) -> bool:
        """Return whether the replica may be tried now.

        After a failure, only one unit of work at a time may probe it.
        """
        current_time = now()
        if current_time < self._until:
            return False
        if self._until:
            self._until = current_time + self.length
            self._on_trial = True
        return True

    def fail(self, seconds: float) -> None:
        """Start backing off from an unavailable or unusable replica.

        `seconds` is the time it took to detect the failure.
        """
        current_time = now()
        # Several units of work may report the same failure. Only the first report starts a backoff, and later reports
        # do not extend it.
        if current_time >= self._until or self._on_trial:
            self._until = current_time + self.next_pause(seconds * _BACKOFF_RATIO)
        self._on_trial = False

    def succeed(self) -> None:
        """Reset the backoff, because the replica is reachable."""
        if self._until:
            self._until = 0.0
            self.reset()
        self.silent.forget()


def is_of_replica(error: MeshStorageError) -> bool:
    """Return whether an error may be specific to the replica, so that the read could succeed on the primary."""
    if isinstance(error, StorageTimeoutError):
        return error.sqlstate == LOCK_NOT_AVAILABLE
    is_server_error = error.sqlstate is not None or isinstance(error, UnavailableError)
    return is_server_error and not isinstance(error, InvalidInputError)


class WalPosition(NamedTuple):
    """A position in the write-ahead log of a cluster."""

    system: int
    """The cluster's `system_identifier`, which its standbys share. It is negative for clusters created after 2037."""
    timeline: int
    lsn: int
    """The log sequence number, as a byte offset."""

    def __str__(self) -> str:
        return f"{self.system}/{self.timeline}/{self.lsn}"


class ServerState(NamedTuple):
    """A server's role and WAL position, as observed by one session."""

    standby: bool
    """Whether the server is in recovery, replaying the WAL of another server."""
    database: int
    """The OID of the session's database."""
    position: WalPosition
    """The replay position of a standby, or the insert position of a primary."""
    flushed: int | None
    """The LSN that a primary has flushed to disk, or None for a standby."""
    commits_wait: bool
    """Whether the session's commits wait for the WAL flush by default (`synchronous_commit` is not `off`)."""
    clock: object
    """The timestamp of a standby's last replayed transaction, or the current time on a primary."""
    at: float
    """The time (a `clock.now()` value) at which the full state was queried."""

    @property
    def committed(self) -> WalPosition:
        """A WAL position that includes all of this session's commits.

        If commits are synchronous, the WAL flush position is used. The flush position excludes WAL that other
        transactions have not yet flushed. Unflushed WAL may reach a standby late or be lost in a crash.
        """
        if self.flushed is None or not self.commits_wait:
            return self.position
        return self.position._replace(lsn=min(self.position.lsn, self.flushed))

    def on_timeline(self, known: int) -> ServerState:
        """Return a copy whose timeline is at least `known`, because a server never returns to an earlier timeline."""
        return self._replace(position=self.position._replace(timeline=max(self.position.timeline, known)))

    def has(self, position: WalPosition) -> bool:
        """Return whether the server has reached the given WAL position."""
        reached = self.position
        return (
            reached.system == position.system and reached.timeline >= position.timeline and reached.lsn >= position.lsn
        )


def server_state(row: Row, asked: float) -> ServerState:
    """Build a `ServerState` from a row returned by the `SERVER_STATE` query."""
    standby, system, database, timeline, lsn, flushed, commits_wait, clock = row
    return ServerState(
        standby, database, WalPosition(system, timeline or 0, lsn or 0), flushed, commits_wait, clock, asked
    )


def after_replay(before: ServerState, row: Row) -> ServerState:
    """Return a copy of `before`, updated with the result of the `REPLAYED` query."""
    standby, lsn = row
    return before._replace(standby=standby, position=before.position._replace(lsn=lsn or 0))


def _parse_position(text: object) -> WalPosition:
    match = _TEXT.fullmatch(text) if isinstance(text, str) else None
    if match is None or str(position := WalPosition(*map(int, match.groups()))) != text:
        raise InvalidInputError(
            "after must be a position returned by storage.position() or uow.position", field="after"
        )
    return position
