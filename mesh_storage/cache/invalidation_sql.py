"""Moments in the history of a database, and the statement that reads which keys changed since one.

A moment is numbered by how many transactions had finished. Of two snapshots of one history, one sees all that the
other sees and perhaps more (PostgreSQL's source, access/transam/README, "Interlocking Transaction Begin, Transaction
End, and Snapshots"), so this number puts them in order, and two with the same number see the same. Every commit raises
it. A history ends when the database is restored, copied or fails over, and also when its server is started or recovers
from a crash, since ids of transactions may then be given anew.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from typing import NamedTuple

from mesh_storage.changefeed.cursor import DATABASE, as_number, select_unseen
from mesh_storage.changefeed.log_format import EXPIRY, WATCHED
from mesh_storage.changefeed.types import AGGREGATES
from mesh_storage.errors import ConfigurationError
from mesh_storage.postgres.statement import Row, Statement

_MOST = 10_000
"""The number of changes that are read at most; if there are more, none is."""

_AGGREGATES = {EXPIRY[table]: WATCHED[table][0] for table in EXPIRY}
"""The names of the aggregates whose expiry alone changed, by what the log says."""
# Not those of a service's own tables, which are in no cache: however many, they make room for no other.
_CACHED = " OR ".join(f"aggregate = '{name}'" for name in (*AGGREGATES, *_AGGREGATES))


class SnapshotPosition(NamedTuple):
    """Where a snapshot is in the history of a database."""

    history: str
    number: int


class ChangedKeys(NamedTuple):
    """What changed in all aggregates since a snapshot, as of the moment of another one."""

    moment: SnapshotPosition
    snapshot: str
    """The text of the `pg_snapshot` of the moment, for the next time."""
    now: datetime
    """The database's clock."""
    keys: frozenset[tuple[str, str]] | None
    """The names of repositories and the keys that changed; None if that is not known, or too much."""


_UNSEEN = select_unseen("aggregate, key", "(SELECT snapshot FROM given)", f"({_CACHED})", limit=f"LIMIT {_MOST + 1}")
CHANGED_KEYS = Statement(
    f"""
    WITH given AS MATERIALIZED (SELECT CAST(:snapshot AS pg_snapshot) AS snapshot), log AS MATERIALIZED ({_UNSEEN}),
    moment AS MATERIALIZED (
        SELECT CASE WHEN NOT pg_is_in_recovery() THEN md5(concat(
                epoch, '/', {DATABASE}, '/', substr(pg_walfile_name(pg_current_wal_insert_lsn()), 1, 8), '/',
                extract(epoch FROM pg_postmaster_start_time()), '/', pg_last_wal_replay_lsn()
            )) END AS history,
            {as_number("pg_snapshot_xmax(pg_current_snapshot())")}
                - (SELECT count(*) FROM pg_snapshot_xip(pg_current_snapshot())) AS position,
            CAST(pg_current_snapshot() AS text) AS snapshot,
            clock_timestamp() AS now,
            coalesce(
                {as_number("pg_snapshot_xmin((SELECT snapshot FROM given))")} >= coalesce(compacted, 0), false
            ) AS kept
        FROM (SELECT) AS always LEFT JOIN mesh_changes_epoch ON true
    )
    SELECT moment.*, log.aggregate, log.key FROM moment LEFT JOIN log ON true
    """,
)
"""Returns the rows for `read_changes`, since a snapshot or, if that is NULL, only of the moment."""


def read_changes(rows: Sequence[Row], since: str | None) -> ChangedKeys:
    """Return the changed keys of the rows of `CHANGED_KEYS`, since a history or None."""
    history, number, snapshot, now, kept, *_ = rows[0]
    if history is None:
        raise ConfigurationError(
            "a standby does not know which transactions are running: a cache needs the primary, "
            "with target_session_attrs=read-write in the URL if it names several hosts"
        )
    changed = None
    if kept and history == since and len(rows) <= _MOST:
        logged: list[tuple[str, str]] = [row[5:] for row in rows if row[5] is not None]
        changed = frozenset((_AGGREGATES.get(aggregate, aggregate), key) for aggregate, key in logged)
    return ChangedKeys(SnapshotPosition(history, number), snapshot, now, changed)
