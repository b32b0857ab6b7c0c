"""Query and compare positions in the write-ahead log (WAL).

A position consists of the cluster identifier, the timeline and the LSN (PostgreSQL manual, "Timelines" and "WAL
Internals"). The timeline is needed because the same LSN refers to different data on timelines that diverged before that
LSN.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from mesh_storage._postgres.statement import Row, Statement
from mesh_storage.errors import InvalidInputError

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


def parse_position(text: object) -> WalPosition:
    match = _TEXT.fullmatch(text) if isinstance(text, str) else None
    if match is None or str(position := WalPosition(*map(int, match.groups()))) != text:
        raise InvalidInputError(
            "after must be a position returned by storage.position() or uow.position", field="after"
        )
    return position
