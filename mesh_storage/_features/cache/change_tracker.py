"""Track database changes in each process, to decide whether a cache entry is still valid.

Each process reads the list of changes directly from the database, not from Redis. Reads therefore stay correct even if
Redis is flushed, restarts with old data or loses writes, although they may be slower.
"""

import threading
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import NamedTuple

from mesh_storage._features.changes.cursor import COMPACTED_BY, DATABASE, TABLES, as_number, select_unseen
from mesh_storage._features.changes.types import EXPIRY, WATCHABLE, WATCHED
from mesh_storage._postgres.statement import Row, Statement
from mesh_storage._util.clock import now
from mesh_storage.errors import ConfigurationError

_MAX_KEYS = 100_000
"""Maximum number of changed keys to remember."""

# Snapshot positions, and the query for the keys that have changed since a snapshot. A snapshot's position is the
# number of transactions that had finished when it was taken. Within one history, a later snapshot sees everything
# that an earlier snapshot sees (PostgreSQL source, access/transam/README, "Interlocking Transaction Begin,
# Transaction End, and Snapshots"). Snapshots can therefore be ordered by position, and two snapshots with the same
# position see the same data. Every commit increases the position of later snapshots. In this module, a "history" is a
# period during which snapshot positions can be compared. A new history starts after a restore, copy, failover, server
# start or crash recovery, because transaction IDs may then be reused. Each schema and each role has its own
# history too, so that no caller reads an entry from other tables or with another role's privileges.
_MAX_CHANGES = 10_000
"""Maximum number of changes to read. If there are more changes, all keys are treated as changed."""

_AGGREGATES = {EXPIRY[table]: WATCHED[table] for table in EXPIRY}
"""Maps the name under which the change log records expiry time changes to the name of the affected repository."""
# Application tables are never cached. This condition excludes their changes, which then do not count toward the query's
# row limit.
_CACHED = " OR ".join(f"aggregate = '{name}'" for name in (*WATCHABLE, *_AGGREGATES))


class SnapshotPosition(NamedTuple):
    """Identifies a database snapshot by its history ID and the number of transactions that had finished."""

    history: str
    number: int


class ChangedKeys(NamedTuple):
    """The keys that changed between an earlier snapshot and the current snapshot."""

    moment: SnapshotPosition
    snapshot: str
    """The current `pg_snapshot` as text, to pass to the next query."""
    now: datetime
    """The database's current time."""
    keys: frozenset[tuple[str, str]] | None
    """The changed (repository name, key) pairs, or None if the changes are unknown or too numerous."""
    secured: list[str]
    """The repositories whose rows are filtered by row-level security for the current role."""


_UNSEEN = select_unseen(
    "aggregate, key", "(SELECT snapshot FROM given)", f"({_CACHED})", limit=f"LIMIT {_MAX_CHANGES + 1}"
)
_SECURED = ", ".join(
    f"CASE WHEN row_security_active(CAST('{aggregate.table.name}' AS regclass)) THEN '{name}' END"
    for name, aggregate in WATCHABLE.items()
    if name != "node_states"
)
CHANGED_KEYS = Statement(
    f"""
    WITH given AS MATERIALIZED (SELECT CAST(:snapshot AS pg_snapshot) AS snapshot), log AS MATERIALIZED ({_UNSEEN}),
    moment AS MATERIALIZED (
        SELECT CASE WHEN NOT pg_is_in_recovery() THEN md5(concat(
                epoch, '/', {DATABASE}, '/', substr(pg_walfile_name(pg_current_wal_insert_lsn()), 1, 8), '/',
                extract(epoch FROM pg_postmaster_start_time()), '/', pg_last_wal_replay_lsn(), '/', {TABLES}, '/',
                current_user
            )) END AS history,
            {as_number("pg_snapshot_xmax(pg_current_snapshot())")}
                - (SELECT count(*) FROM pg_snapshot_xip(pg_current_snapshot())) AS position,
            CAST(pg_current_snapshot() AS text) AS snapshot,
            clock_timestamp() AS now,
            coalesce(
                {as_number("pg_snapshot_xmin((SELECT snapshot FROM given))")} >= coalesce(compacted, 0)
                OR pg_visible_in_snapshot(CAST(CAST({COMPACTED_BY} AS text) AS xid8), (SELECT snapshot FROM given)),
                false
            ) AS kept,
            concat_ws(' ', {_SECURED}) AS secured
        FROM (SELECT) AS always LEFT JOIN mesh_changes_epoch ON true
    )
    SELECT moment.*, log.aggregate, log.key FROM moment LEFT JOIN log ON true
    """,
)
"""Query for the keys that have changed since `:snapshot`.

If `:snapshot` is NULL, the query returns information about the current snapshot but no keys.
"""


def read_changes(rows: Sequence[Row], since: str | None) -> ChangedKeys:
    """Build `ChangedKeys` from the result of the `CHANGED_KEYS` query.

    `since` is the history ID of the earlier snapshot, or None if there is no earlier snapshot.
    """
    history, number, snapshot, now, kept, secured, *_ = rows[0]
    if history is None:
        raise ConfigurationError(
            "a cache needs the primary, because a standby does not know which transactions are running; add "
            "target_session_attrs=read-write to the URL if it names several hosts"
        )
    changed = None
    if kept and history == since and len(rows) <= _MAX_CHANGES:
        logged: list[tuple[str, str]] = [(table, key) for *_, table, key in rows if table is not None]
        changed = frozenset((_AGGREGATES.get(table, table), key) for table, key in logged)
    return ChangedKeys(SnapshotPosition(history, number), snapshot, now, changed, secured.split())


class CachedRead(NamedTuple):
    """A read whose result can be cached: either a lookup by key or a listing.

    A cached listing is invalidated by any change to its table.
    """

    aggregate: str
    call: str
    arguments: tuple[str | None, ...]

    @property
    def key(self) -> str | None:
        """The key that is looked up, or None for a listing."""
        return self.arguments[0] if self.call == "find" else None


class _Lookup(NamedTuple):
    """The time at which the database was checked for changes."""

    asked: float
    clock: datetime
    """The database's clock, read at the client time `asked` or slightly later."""
    commit: object
    """Identifies the most recent commit made through this storage before the check for changes."""


class ChangeTracker:
    """Records which keys have changed and when the database was last checked. Thread-safe and non-blocking."""

    def __init__(self, kept: float) -> None:
        """Remember changes for at least `kept` seconds, which is the lifetime of cache entries."""
        self._kept = kept
        self._lock = threading.Lock()
        self._latest = _Lookup(float("-inf"), datetime.max.replace(tzinfo=UTC), None)
        self._snapshot: str | None = None
        self.moment = SnapshotPosition("", 0)
        """The position of the latest database snapshot whose changes the tracker has seen."""
        self._begin(self.moment)

    @property
    def since(self) -> tuple[str, str | None]:
        """The starting point of the next query for changes, as a history ID and a `pg_snapshot` string."""
        with self._lock:
            return self.moment.history, self._snapshot

    def is_current(self, commit: object, within: float) -> bool:
        """Return whether the tracker is up to date.

        The last check for changes must be at most `within` seconds old, and must have run after the storage's latest
        commit.
        """
        latest = self._latest
        return latest.commit is commit and now() - latest.asked <= within

    def distrust(self) -> None:
        """Treat all cache entries as possibly stale until the next check for changes.

        This method is called when a read has bypassed the tracker.
        """
        with self._lock:
            self._latest = self._latest._replace(commit=None)

    def update(self, changed: ChangedKeys, asked: float, commit: object) -> SnapshotPosition:
        """Apply the result of a query for changes, and return its snapshot position.

        `asked` is the client time of the query, from `now()`. `commit` identifies the storage's latest commit at that
        time. Query results may safely arrive out of order, because each result lists all changes since a snapshot that
        the tracker had already seen.
        """
        moment = changed.moment
        with self._lock:
            is_other_history = moment.history != self.moment.history
            overtaken = asked < self._latest.asked if is_other_history else moment.number < self.moment.number
            if overtaken and (is_other_history or changed.keys is None):
                return moment
            if is_other_history or changed.keys is None:
                self._begin(moment)
            for aggregate, key in changed.keys or ():
                self._keys[aggregate, key] = max(moment.number, self._keys.get((aggregate, key), 0))
                self._tables[aggregate] = max(moment.number, self._tables.get(aggregate, 0))
            if not overtaken:
                self.moment = moment
                self._snapshot = changed.snapshot
            if asked >= self._latest.asked:
                self._latest = _Lookup(asked, changed.now, commit)
            self._forget()
        return moment

    def is_still_true(self, read: CachedRead, moment: SnapshotPosition) -> bool:
        """Return whether a result that was read at the snapshot `moment` is unaffected by all known changes."""
        with self._lock:
            if read.key is None:
                changed = self._tables.get(read.aggregate, 0)
            else:
                changed = self._keys.get((read.aggregate, read.key), 0)
            history, number = self.moment
            return moment.history == history and max(self._floor, changed) <= moment.number <= number

    def seconds_until(self, expires_at: datetime) -> float:
        """Return a lower bound on the number of seconds until `expires_at`, according to the database's clock."""
        latest = self._latest
        # The database's current time is estimated as its last reported time plus the time elapsed since that query
        # started. Counting from the start of the query can only overestimate the database's time, so the result is a
        # lower bound.
        return (expires_at - latest.clock).total_seconds() - (now() - latest.asked)

    def _begin(self, moment: SnapshotPosition) -> None:
        """Invalidate all results that were read before the given snapshot, because the earlier changes are unknown."""
        self.moment = moment
        self._floor = self._next_floor = moment.number
        self._next_floor_at = now() + self._kept
        self._keys: dict[tuple[str, str], int] = {}
        self._tables: dict[str, int] = {}

    def _forget(self) -> None:
        """Discard old change records, and invalidate the cached results that were read before those changes."""
        if len(self._keys) > _MAX_KEYS:
            self._begin(self.moment)
        elif now() >= self._next_floor_at:
            self._floor, self._next_floor = self._next_floor, self.moment.number
            self._next_floor_at = now() + self._kept
            self._keys = {key: number for key, number in self._keys.items() if number > self._floor}
