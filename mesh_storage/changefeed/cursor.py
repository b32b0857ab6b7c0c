"""Cursors: where in the history of one database a watcher is.

A cursor is a snapshot of PostgreSQL (manual, 9.27, "Transaction ID and Snapshot Information"), with what tells this
history from all others.

A server that crashes forgets the ids of transactions that it had not written to disk, for example of one that was just
rolled back, and gives them to others. So a cursor sees only ids below the latest one that is known to be on disk.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import NamedTuple

from mesh_storage.changefeed.types import AGGREGATES
from mesh_storage.errors import CompactedError, ConfigurationError, InvalidInputError
from mesh_storage.postgres.statement import Row, Statement

BEGINNING = "0"
"""The cursor from before everything, the same as none."""

_CURSOR = re.compile(r"([0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12})\.([0-9A-F]{8})\.(\d{1,20}:\d{1,20}:[\d,]*)")
_LONGEST = 2**18
"""Longer than any cursor: even 10,000 running transactions take half of it."""
_FIRST_XID = 3
_XID_LIMIT = 2**63
_XIDS = 2**32
"""The number of transaction ids before they begin anew, with a zero that is none."""


class Cursor(NamedTuple):
    """A moment in the history of one database."""

    epoch: str
    timeline: str
    """That of the write-ahead log: after a failover, transaction ids may mean other transactions."""
    xmin: int
    xmax: int
    running: tuple[int, ...]
    ahead: tuple[int, int] | None = None
    """Where `xmax` may go as soon as the write-ahead log is on disk up to a position; not part of the text."""

    @property
    def snapshot(self) -> str:
        """The text of the `pg_snapshot`."""
        return f"{self.xmin}:{self.xmax}:{','.join(map(str, self.running))}"

    def __str__(self) -> str:
        return f"{self.epoch}.{self.timeline}.{self.snapshot}"


def decode(field: str, cursor: object) -> Cursor | None:
    """Return the cursor of a text; None is before everything."""
    if cursor is None or cursor == BEGINNING:
        return None
    is_text = isinstance(cursor, str) and len(cursor) <= _LONGEST and cursor.isascii()
    match = _CURSOR.fullmatch(str(cursor)) if is_text else None
    decoded = _read(*match.groups()) if match else None
    if decoded is None or str(decoded) != cursor or not _is_snapshot(decoded):
        raise InvalidInputError(f"{field} must be None or the cursor of a batch", field=field)
    return decoded


def _is_snapshot(cursor: Cursor) -> bool:
    """Return whether PostgreSQL accepts the snapshot, of which it checks the same."""
    if not 0 < cursor.xmin <= cursor.xmax < _XID_LIMIT or not cursor.xmin % _XIDS or not cursor.xmax % _XIDS:
        return False
    running = cursor.running
    return not running or (
        list(running) == sorted(set(running)) and running[0] >= cursor.xmin and running[-1] < cursor.xmax
    )


def _read(epoch: str, timeline: str, snapshot: str) -> Cursor:
    xmin, xmax, running = snapshot.split(":")
    return Cursor(epoch, timeline, int(xmin), int(xmax), tuple(int(xid) for xid in running.split(",") if xid))


def cursor_of(row: Row, since: Cursor | None = None) -> Cursor:
    """Return the cursor of a row of `CURSOR`, if it can follow an earlier one.

    Raises:
        CompactedError: The changes since the earlier cursor are no longer kept, or it is from another history.
        ConfigurationError: The server is a standby.
    """
    answer = CursorRow(*row)
    if answer.timeline is None:
        raise ConfigurationError(
            "a standby does not know which transactions are running: watch the primary, "
            "with target_session_attrs=read-write in the URL if it names several hosts"
        )
    now = _read(answer.epoch, answer.timeline, answer.snapshot)
    if since is not None and (
        (since.epoch, since.timeline) != (now.epoch, now.timeline)
        or since.xmin < answer.compacted
        or since.xmax > now.xmax
    ):
        raise CompactedError
    running = set(now.running)
    if answer.own_xid is not None:
        # A snapshot counts its own transaction as finished, but what that writes from now on comes later.
        running.add(answer.own_xid)
    xmax = min(now.xmax, _on_disk(answer, now, since))
    return now._replace(
        xmin=min(now.xmin, xmax),
        xmax=xmax,
        running=tuple(sorted(xid for xid in running if xid < xmax)),
        ahead=(now.xmax, answer.inserted),
    )


def _on_disk(answer: CursorRow, now: Cursor, since: Cursor | None) -> int:
    """Return an id that is above all that the cursor must have seen, and below which none is ever used anew.

    The latest change is on disk, since others see a transaction only when its commit is (unless it is asynchronous).
    """
    if answer.flushed >= answer.inserted:
        return now.xmax
    known = [_FIRST_XID, answer.compacted]
    if answer.latest is not None:
        known.append(answer.latest + 1)
    if since is not None:
        known.append(since.xmax)
        if since.ahead is not None and answer.flushed >= since.ahead[1]:
            known.append(since.ahead[0])
    return max(known)


class CursorRow(NamedTuple):
    """The row from which `cursor_of` makes a cursor."""

    epoch: str
    timeline: str | None
    compacted: int
    snapshot: str
    own_xid: int | None
    written: bool
    inserted: int
    flushed: int
    latest: int | None


def select_cursor(latest: str, asked: Iterable[str] = ()) -> str:
    """Return the SQL of a `CursorRow`, with the expression for the id of the latest change, for who asks for these.

    What the transaction itself has written is a matter of the changes that the log calls so. A heartbeat that brings a
    lost node back is a change for nobody else.
    """
    names = ", ".join(f"'{name}'" for name in sorted({*AGGREGATES} - {"node_states"} | {*asked}))
    return f"""
        SELECT CAST(CAST(md5(concat(epoch, {DATABASE})) AS uuid) AS text) AS epoch,
            CASE WHEN NOT pg_is_in_recovery() THEN substr(pg_walfile_name(pg_current_wal_insert_lsn()), 1, 8)
            END AS timeline,
            coalesce(compacted, 0) AS compacted,
            CAST(pg_current_snapshot() AS text) AS snapshot,
            {as_number("pg_current_xact_id_if_assigned()")} AS own,
            EXISTS (
                SELECT FROM mesh_changes
                WHERE xid = {as_number("pg_current_xact_id_if_assigned()")} AND aggregate IN ({names})
            ) AS written,
            CASE WHEN NOT pg_is_in_recovery() THEN {_lsn("insert")} END AS inserted,
            CASE WHEN NOT pg_is_in_recovery() THEN {_lsn("flush")} END AS flushed,
            {latest} AS latest
        FROM (SELECT) AS always LEFT JOIN mesh_changes_epoch ON true
    """


# A copy of the database has the epoch of the original, but transaction ids of its own.
DATABASE = """
    (SELECT system_identifier FROM pg_control_system()), '/',
    (SELECT oid FROM pg_database WHERE datname = current_database())
"""
"""What is listed in SQL to tell one database from all others."""


def select_unseen(columns: str, snapshot: str, wanted: str, *, order: str = "", limit: str = "") -> str:
    """Return the SQL of the changes in the log that a snapshot did not see, and that of the statement sees.

    These are of the transactions that began after it, by the index on `xid`, and of those that were running then, one
    by one by the same index. Of those that are still running, nothing is even looked for: it may be much.
    """
    return f"""
        (SELECT {columns} FROM mesh_changes
            WHERE xid >= {as_number(f"pg_snapshot_xmax({snapshot})")} AND {_XID_ASSIGNED} AND {wanted} {order} {limit})
        UNION ALL
        SELECT finished.* FROM pg_snapshot_xip({snapshot}) AS running (xid), LATERAL (
            SELECT {columns} FROM mesh_changes WHERE xid = {as_number("running.xid")} AND {wanted} {order} {limit}
        ) AS finished WHERE pg_visible_in_snapshot(running.xid, pg_current_snapshot()) {limit}
    """


def as_number(xid: str) -> str:
    return f"CAST(CAST({xid} AS text) AS bigint)"


def _lsn(kind: str) -> str:
    return f"CAST(pg_wal_lsn_diff(pg_current_wal_{kind}_lsn(), '0/0') AS bigint)"


_XID_ASSIGNED = f"xid < {as_number('pg_snapshot_xmax(pg_current_snapshot())')}"
"""The condition that leaves out changes that somebody has copied from another database, with ids yet to come here."""
LATEST = f"(SELECT xid FROM mesh_changes WHERE {_XID_ASSIGNED} ORDER BY xid DESC LIMIT 1)"
# Not the end of the index, where the many changes of a transaction that is still running may be.
LATEST_READ = f"""greatest(
    (SELECT max(xid) FROM log),
    (SELECT xid FROM mesh_changes WHERE xid < {as_number("pg_snapshot_xmin(pg_current_snapshot())")}
        ORDER BY xid DESC LIMIT 1)
)"""
CURSOR = Statement(select_cursor(LATEST))
"""Returns the row from which `cursor_of` makes a cursor."""
