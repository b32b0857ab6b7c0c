"""Change feed cursors, which record a watcher's position in the history of one database.

A cursor consists of a PostgreSQL snapshot (PostgreSQL manual, "Transaction ID and Snapshot Information") and values
that identify the database and its timeline.

After a crash, the server reuses transaction ids that it had not yet written to disk. An example is the id of a
transaction that rolled back just before the crash. A cursor therefore covers only transaction ids up to the latest id
that is known to be on disk.

A dump that is restored over its database, or into another schema of it, has the same epoch. A cursor therefore also
identifies the tables. A cursor in the format without that identity keeps its format as it advances, so that the
previous release can share it during a rolling upgrade. It is valid only if the change log's table already existed at
its position.

A cursor for application tables or subclasses of the models ends with their checksums (see `table_states.py`).

`pg_dump` copies the stored transaction ids to a server on which they mean nothing. No transaction stores an id above
its own, so such an id is recognized by comparing it with its row's `xmin`, even after the new server has passed it. A
copied id below `xmin` is harmless, because it precedes every cursor of the new database.
"""

import re
from collections.abc import Collection, Iterable
from datetime import datetime
from functools import lru_cache
from typing import NamedTuple

from mesh_storage._features.changes.table_states import (
    ALL_DESCRIPTIONS,
    PATTERN,
    TableState,
    decode_state,
    read_descriptions,
)
from mesh_storage._features.changes.types import WATCHABLE, WATCHED
from mesh_storage._postgres.statement import Row, Statement
from mesh_storage.errors import CompactedError, ConfigurationError, InvalidInputError

BEGINNING = "0"
"""The cursor that precedes all changes. Passing it is equivalent to passing None."""

_CURSOR = re.compile(
    r"([0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12})(?:-([0-9a-f]{1,16}))?\.([0-9A-F]{8})\.(\d{1,20}:\d{1,20}:[\d,]*)"
    rf"((?:\.{PATTERN})*)"
)
_MAX_LENGTH = 2**18
"""The maximum length of a cursor string. A cursor that lists 10,000 running transactions needs only about half of this
limit."""
_FIRST_XID = 3
_XID_LIMIT = 2**63
_XIDS = 2**32
"""The number of distinct 32-bit transaction ids. A multiple of this number is never a valid transaction id."""


class Cursor(NamedTuple):
    """A position in the history of one database."""

    epoch: str
    timeline: str
    """The WAL timeline. After a failover, the same transaction id may refer to a different transaction."""
    xmin: int
    xmax: int
    running: tuple[int, ...]
    tables: str | None = None
    """The value of `TABLES`, or None in the format that does not identify the tables."""
    states: tuple[TableState, ...] = ()
    library_states: tuple[TableState, ...] = ()
    """The states of the library's own tables, which only a running watch keeps. They are not in the cursor string,
    because a stored cursor must survive the library's migrations."""
    now: datetime | None = None
    """The database's time. This field is not included in the cursor string."""
    ahead: tuple[int, int] | None = None
    """A pending `xmax` and the WAL position (LSN) that it depends on. The next cursor may use the pending `xmax` once
    the WAL has been flushed up to that LSN. This field is not included in the cursor string."""

    @property
    def snapshot(self) -> str:
        """The snapshot in the text format of `pg_snapshot`."""
        return f"{self.xmin}:{self.xmax}:{','.join(map(str, self.running))}"

    def covers(self, xid: int) -> bool:
        """Return whether a transaction had ended at this position."""
        return xid < self.xmax and xid not in self.running

    def __str__(self) -> str:
        history = self.epoch if self.tables is None else f"{self.epoch}-{self.tables}"
        return ".".join([history, self.timeline, self.snapshot, *map(str, self.states)])


def decode(field: str, cursor: object) -> Cursor | None:
    """Parse a cursor string. Return None for the position that precedes all changes."""
    if cursor is None or cursor == BEGINNING:
        return None
    is_text = isinstance(cursor, str) and len(cursor) <= _MAX_LENGTH and cursor.isascii()
    match = _CURSOR.fullmatch(str(cursor)) if is_text else None
    decoded = _read(*match.groups()) if match else None
    if decoded is None or str(decoded) != cursor or not _is_snapshot(decoded):
        raise InvalidInputError(f"{field} must be None, a Batch.cursor or the result of changes.cursor()", field=field)
    return decoded


def _is_snapshot(cursor: Cursor) -> bool:
    """Return whether the cursor's snapshot is valid, using the same checks as PostgreSQL."""
    if not 0 < cursor.xmin <= cursor.xmax < _XID_LIMIT or not cursor.xmin % _XIDS or not cursor.xmax % _XIDS:
        return False
    running = cursor.running
    return not running or (
        list(running) == sorted(set(running)) and running[0] >= cursor.xmin and running[-1] < cursor.xmax
    )


def _read(epoch: str, tables: str | None, timeline: str, snapshot: str, states: str = "") -> Cursor:
    xmin, xmax, running = snapshot.split(":")
    xids = tuple(int(xid) for xid in running.split(",") if xid)
    return Cursor(epoch, timeline, int(xmin), int(xmax), xids, tables, tuple(map(decode_state, states.split(".")[1:])))


def find_earliest(cursors: Collection[Cursor]) -> Cursor:
    """Return a position that covers only the transactions that all cursors cover."""
    first = min(cursors, key=lambda cursor: cursor.xmax)
    running = {xid for cursor in cursors for xid in cursor.running if xid < first.xmax}
    return first._replace(xmin=min(cursor.xmin for cursor in cursors), running=tuple(sorted(running)))


def cursor_of(row: Row, since: Cursor | None = None) -> Cursor:
    """Build a cursor from a `CURSOR` result row, and check that it can follow the cursor `since`.

    Raises:
        CompactedError: The changes after `since` are no longer retained, or `since` belongs to a different database
            history.
        ConfigurationError: The server is a standby.
    """
    answer = CursorRow(*row)
    if answer.timeline is None:
        raise ConfigurationError(
            "a standby does not know which transactions are running: watch the primary, "
            "with target_session_attrs=read-write in the URL if it names several hosts"
        )
    tables = None if since is not None and since.tables is None else answer.tables
    now = _read(answer.epoch, tables, answer.timeline, answer.snapshot)
    if since is not None and (
        (since.epoch, since.tables, since.timeline) != (now.epoch, now.tables, now.timeline)
        or (tables is None and _predates(since, answer.created, now))
        or (since.xmin < answer.compacted and not since.covers(answer.compacted_by))
        or since.xmax > now.xmax
    ):
        raise CompactedError
    running = set(now.running)
    if answer.own_xid is not None:
        # A PostgreSQL snapshot does not list the current transaction as running, so add that transaction to the list.
        # Otherwise, a watcher that resumes from this cursor would miss any writes that the transaction makes later.
        running.add(answer.own_xid)
    xmax = min(now.xmax, _on_disk(answer, now, since))
    descriptions = read_descriptions(answer.descriptions)
    return now._replace(
        xmin=min(now.xmin, xmax),
        xmax=xmax,
        running=tuple(sorted(xid for xid in running if xid < xmax)),
        states=tuple(table.state for table in descriptions if not table.is_of_library),
        library_states=tuple(table.state for table in descriptions if table.is_of_library),
        now=answer.now,
        ahead=(now.xmax, answer.inserted),
    )


def _predates(since: Cursor, created: int, now: Cursor) -> bool:
    """Return whether the transaction that created the change log ended between two cursors.

    A cursor at the first transaction id says nothing about its age, but has seen no change that could be undone.
    """
    return since.xmax > _FIRST_XID and now.covers(created) and not since.covers(created)


def _on_disk(answer: CursorRow, now: Cursor, since: Cursor | None) -> int:
    """Return a safe upper bound (`xmax`) for the transaction ids of a new cursor.

    The bound is above every transaction id that the cursor must cover. No id below the bound can be reused after a
    crash. The latest visible change is known to be on disk, because a transaction becomes visible only after its commit
    is flushed (unless it commits asynchronously).
    """
    if answer.flushed >= answer.inserted:
        return now.xmax
    known = [_FIRST_XID, min(answer.compacted, answer.compacted_by + 1)]
    if now.covers(answer.created):
        known.append(answer.created + 1)
    if answer.latest is not None:
        known.append(answer.latest + 1)
    if since is not None:
        known.append(since.xmax)
        if since.ahead is not None:
            xmax, inserted = since.ahead
            if answer.flushed >= inserted:
                known.append(xmax)
    return max(known)


class CursorRow(NamedTuple):
    """The result row from which `cursor_of` builds a cursor."""

    epoch: str
    timeline: str | None
    compacted: int
    """The transaction id below which the log was deleted."""
    compacted_by: int
    """The transaction that stored `compacted`. A cursor that covers it has missed none of the deleted changes."""
    snapshot: str
    own_xid: int | None
    written: bool
    inserted: int
    flushed: int
    latest: int | None
    tables: str
    created: int
    """The transaction that created the change log's table."""
    now: datetime
    descriptions: str
    """The lines that `read_descriptions` parses."""


def select_cursor(latest: str, descriptions: str, asked: Iterable[str] = ()) -> str:
    """Return the SQL that selects a `CursorRow`. `latest` is the SQL for the transaction id of the latest change.

    The `written` column reports whether the current transaction has logged a change to a library table or to a table in
    `asked`. Changes to node states count only if `asked` includes them. A heartbeat from a lost node is logged, but is
    irrelevant to watchers of other tables.
    """
    names = ", ".join(f"'{name}'" for name in sorted({*WATCHABLE} - {"node_states"} | {*asked}))
    return f"""
        SELECT CAST(CAST(md5(concat(epoch, {DATABASE})) AS uuid) AS text) AS epoch,
            CASE WHEN NOT pg_is_in_recovery() THEN substr(pg_walfile_name(pg_current_wal_insert_lsn()), 1, 8)
            END AS timeline,
            coalesce(compacted, 0) AS compacted,
            coalesce({COMPACTED_BY}, 0) AS compacted_by,
            CAST(pg_current_snapshot() AS text) AS snapshot,
            {as_number("pg_current_xact_id_if_assigned()")} AS own,
            EXISTS (
                SELECT FROM mesh_changes
                WHERE xid = {as_number("pg_current_xact_id_if_assigned()")} AND aggregate IN ({names}) AND {IS_LOCAL}
            ) AS written,
            CASE WHEN NOT pg_is_in_recovery() THEN {_lsn("insert")} END AS inserted,
            CASE WHEN NOT pg_is_in_recovery() THEN {_lsn("flush")} END AS flushed,
            {latest} AS latest,
            {TABLES} AS tables,
            (
                SELECT {select_writer("pg_attribute")} FROM pg_attribute
                WHERE attrelid = CAST('mesh_changes' AS regclass) AND attnum = -1
            ) AS created,
            statement_timestamp() AS now,
            {descriptions} AS descriptions
        FROM (SELECT) AS always LEFT JOIN mesh_changes_epoch ON true
    """


# The epoch alone cannot identify a database, because a copy of the database has the same epoch. The copy assigns its
# own transaction IDs, so a cursor from the original is not valid there.
DATABASE = """
    (SELECT system_identifier FROM pg_control_system()), '/',
    (SELECT oid FROM pg_database WHERE datname = current_database())
"""
"""The SQL expressions that together identify a database uniquely."""
_WATCHED_OIDS = ", ".join(f"CAST('{table}' AS regclass)" for table in (*WATCHED, "mesh_changes_epoch"))
# pg_restore creates a table before it loads the rows, and its primary key afterwards. A reader that has seen the table
# in between must start again too.
TABLES = f"""(
    SELECT to_hex(CAST(coalesce(sum(CAST(oid AS bigint)), 0) AS bigint)) FROM pg_constraint
    WHERE conrelid = ANY(CAST(ARRAY[{_WATCHED_OIDS}] AS oid[])) AND contype = 'p'
)"""
"""The SQL expression that tells the watched tables from their copies in the same database."""


def select_unseen(columns: str, snapshot: str, wanted: str, *, order: str = "", limit: str = "") -> str:
    """Return the SQL that selects the change log rows that are visible now but were not visible in `snapshot`.

    Two kinds of transactions can have written such rows. Transactions that started after the snapshot are found by a
    range scan of the index on `xid`. Transactions that were running when the snapshot was taken are looked up
    individually in the same index. Transactions that are still running are not looked up, because they may have written
    many rows.
    """
    wanted = f"{wanted} AND {IS_LOCAL}"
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


def select_writer(table: str) -> str:
    """Return the SQL for the 64-bit id of the transaction that wrote a row.

    `xmin` has only 32 bits. The result is too large for a row that is billions of transactions old, which is safe. The
    margin allows for the current transaction, which may be newer than its snapshot.
    """
    bound = f"(SELECT {NEXT_XID} + {_XIDS // 4})"
    return f"({bound} - (({bound} - {as_number(f'{table}.xmin')}) & {_XIDS - 1}))"


@lru_cache
def omit_xmin(statement: Statement) -> Statement:
    """Return a statement for a role with only column privileges. It takes every stored id for one of this server."""
    for table in ("mesh_changes", "mesh_changes_epoch"):
        statement = statement.replace(select_writer(table), str(2**62))
    return statement


HIDES_XMIN = """
    SELECT NOT bool_and(has_column_privilege(to_regclass(name), 'xmin', 'SELECT'))
    FROM unnest(ARRAY['mesh_changes', 'mesh_changes_epoch']) AS name
"""
NEXT_XID = as_number("pg_snapshot_xmax(pg_current_snapshot())")
COMPACTED_BY = select_writer("mesh_changes_epoch")
IS_LOCAL = f"mesh_changes.xid <= {select_writer('mesh_changes')}"
"""A SQL condition that excludes the change log rows that came from a server with higher transaction ids."""
_XID_ASSIGNED = f"xid < {NEXT_XID}"
"""A SQL condition that ends an index scan before most of those rows."""
LATEST = f"(SELECT xid FROM mesh_changes WHERE {_XID_ASSIGNED} AND {IS_LOCAL} ORDER BY xid DESC LIMIT 1)"
# Search only the changes that are older than every running transaction. A running transaction may have added many
# invisible entries at the end of the index, and skipping them would be slow.
LATEST_READ = f"""greatest(
    (SELECT max(xid) FROM log),
    (SELECT xid FROM mesh_changes WHERE xid < {as_number("pg_snapshot_xmin(pg_current_snapshot())")} AND {IS_LOCAL}
        ORDER BY xid DESC LIMIT 1)
)"""
CURSOR = Statement(select_cursor(LATEST, ALL_DESCRIPTIONS))
"""Returns the row from which `cursor_of` builds a cursor."""
