"""The statements that read what changed since a cursor, from the log of changes.

What the snapshot of the cursor did not see and that of a statement sees, is the batch of that statement: the
transactions that began after the cursor, by the index on `xid`, and those that were running then, one by one by the
same index. So nothing is lost, nothing comes twice, and a transaction that stays open delays no other. See
schema/changes.py for how the log is written.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import cache
from typing import Any

from sqlalchemy import text

from mesh_storage.errors import CompactedError, InvalidInputError
from mesh_storage.postgres.statement import Row, Statement
from mesh_storage.statements import checks
from mesh_storage.statements.changes import AGGREGATES, Change, Entry, Watchable, name_of
from mesh_storage.statements.cursors import (
    LATEST,
    LATEST_READ,
    XID_ASSIGNED,
    Cursor,
    Moment,
    as_number,
    position,
    select_moment,
)
from mesh_storage.statements.logged import REPOSITORIES
from mesh_storage.statements.watched import Watched, ours


def parameters(since: Cursor | None, prefix: dict[str, str], limit: int | None) -> dict[str, object]:
    """Return the parameters of the statements of a `Selection`; without a limit, all is read."""
    return {**prefix, "limit": limit, "snapshot": None if since is None else since.snapshot}


LARGEST_WHOLE = 1000
"""The number of changes up to which a batch is read as a whole."""
PART_SIZE = 250
"""The number of changes in a part of a larger one.

Of so few objects, most are gone before Python's garbage collector has seen them twice; parts of 1,000 take half as much
CPU again.
"""


class Selection:
    """Some aggregates, and the statements that read their changes."""

    def __init__(self, watched: tuple[Watched, ...]) -> None:
        self._watched = watched
        self._columns: list[slice] = []
        """Where the columns of each aggregate are in a row of changes, after its name, key and version."""
        end = 3
        for each in watched:
            self._columns.append(slice(end, end + len(each.columns)))
            end += len(each.columns)
        self._names = {each.logged: each.name for each in watched}
        self._lost = {each.lost for each in watched if each.lost}
        self._changed = Statement(lambda: text(self._whole(self._log(limited=True), _LAST, LATEST_READ)), writes=False)
        self._present = Statement(lambda: text(self._whole(self._tables(limited=True), _ALL, LATEST)), writes=False)
        self._stream_changed = Statement(lambda: text(self._streamed(self._log(limited=False), _LAST)), writes=False)
        self._stream_present = Statement(lambda: text(self._streamed(self._tables(limited=False), _ALL)), writes=False)
        self._binary = all(each.model is None for each in watched)  # a service's model is read as its repository does
        for statement in (self._changed, self._present, self._stream_changed, self._stream_present):
            statement.binary = self._binary

    def whole(self, since: Cursor | None) -> Statement:
        """Return the statement that reads a whole batch, or only its moment if there are `limit` changes or more."""
        return self._present if since is None else self._changed

    def streamed(self, since: Cursor | None) -> Statement:
        """Return the statement that reads a batch of any size, for `stream`."""
        return self._stream_present if since is None else self._stream_changed

    def read(self, rows: Sequence[Row], since: Cursor | None) -> tuple[Cursor, int | None, list[Row]]:
        """Return the cursor, the number of changes in the log, and the rows of `changes`, from those of `whole`.

        The number is None, and the rest of no use, if the columns of an own table are not those that were looked up.

        Raises:
            CompactedError: As `position` and `check`; ConfigurationError likewise.
            InvalidInputError: The transaction itself changed what can be watched, which others may never see.
        """
        end = len(Moment._fields)
        moment, number, first = rows[0][:end], rows[0][end], rows[0][end + 1]
        now = position(moment, since)
        if Moment(*moment).written:
            raise InvalidInputError(
                "since() must come before the changes of its own unit of work, which are in no batch before they are "
                "committed",
                field="cursor",
            )
        changed = [] if first is None else [row[end + 1 :] for row in rows]
        self.check(changed)
        return now, number, changed

    def check(self, rows: Sequence[Row]) -> None:
        """Look at rows for `changes` that were not read by `read`.

        Raises:
            CompactedError: An own table was truncated, or is logged in another way since.
        """
        if self._lost and not self._lost.isdisjoint(row[0] for row in rows):
            raise CompactedError

    def changes(self, rows: Sequence[Row]) -> list[Change]:
        """Return the changes of the rows of a batch."""
        entries: list[Entry | None] = [None] * len(rows)
        for watched, columns in zip(self._watched, self._columns, strict=True):
            # The first column is NULL where there is no entry.
            there = [n for n, row in enumerate(rows) if row[0] == watched.logged and row[columns.start] is not None]
            for n, entry in zip(
                there, watched.load([rows[n][columns] for n in there], binary=self._binary), strict=True
            ):
                entries[n] = entry
        return [Change(self._names[row[0]], row[1], row[2], entry) for row, entry in zip(rows, entries, strict=True)]

    def _whole(self, log: str, changed: str, latest: str) -> str:
        """Return the SQL of a batch with its moment, which costs little if there is nothing, however full the tables.

        It is planned once, since the parameters behind `given` tell the planner nothing.
        """
        return f"""
            WITH clock AS MATERIALIZED (SELECT clock_timestamp() AS now), given AS MATERIALIZED ({_GIVEN}),
            log AS MATERIALIZED ({log}), moment AS MATERIALIZED ({select_moment(latest, [*self._names, *self._lost])})
            SELECT moment.*, {self._number()}, batch.* FROM moment LEFT JOIN LATERAL (
                {self._batch(changed)}
                WHERE coalesce((SELECT count(*) FROM log) < (SELECT most FROM given), true) OFFSET 0
            ) AS batch ON true ORDER BY batch.number
        """

    def _streamed(self, log: str, changed: str) -> str:
        """Return the SQL of a batch of any size, of which only numbers and keys are sorted, so rows come soon."""
        return f"""
            WITH clock AS MATERIALIZED (SELECT clock_timestamp() AS now), log AS NOT MATERIALIZED ({log})
            {self._batch(changed)} ORDER BY changed.number
        """

    def _number(self) -> str:
        """Return the SQL of the number of changes in the log, if the columns of all tables are as known."""
        known = " AND ".join(each.is_as_known for each in self._watched if each.is_as_known)
        return f"CASE WHEN {known or 'true'} THEN (SELECT count(*) FROM log) END"

    def _batch(self, changed: str) -> str:
        """Return the SQL of the changes, each with its entry, found by its key: the planner unfolds no OFFSET."""
        versions = [each.version for each in self._watched if each.version]
        version = f"coalesce({', '.join([*versions, 'changed.number'])}) AS version"
        readable = [column for each in self._watched for column in each.readable]
        lists = ", ".join(["changed.aggregate, changed.key", version, *readable, "changed.number"])
        entries = " ".join(map(_entry, self._watched))
        return f"SELECT {lists} FROM ({changed} ORDER BY number OFFSET 0) AS changed {entries}"

    def _log(self, *, limited: bool) -> str:
        """Return the SQL of the changes that a snapshot did not see: later ones, and those of running transactions."""
        snapshot, start, stop, limit = _parameters(limited=limited)
        wanted = (
            f"""aggregate IN ({_listed(self._names)}) AND key COLLATE "C" >= {start} AND key COLLATE "C" < {stop}"""
        )
        if self._lost:
            wanted = f"({wanted} OR aggregate IN ({_listed(self._lost)}))"
        ordered = f"ORDER BY xid, number {limit}" if limited else ""
        # Of transactions that are still running, nothing is even looked for: it may be much.
        return f"""
            (SELECT xid, aggregate, key, number FROM mesh_changes
                WHERE xid >= {as_number(f"pg_snapshot_xmax({snapshot})")} AND {XID_ASSIGNED} AND {wanted} {ordered})
            UNION ALL
            SELECT finished.* FROM pg_snapshot_xip({snapshot}) AS running (xid), LATERAL (
                SELECT xid, aggregate, key, number FROM mesh_changes
                WHERE xid = {as_number("running.xid")} AND {wanted} {ordered}
            ) AS finished WHERE pg_visible_in_snapshot(running.xid, pg_current_snapshot()) {limit}
        """

    def _tables(self, *, limited: bool) -> str:
        """Return the SQL of all that is there, as if it had just been logged."""
        _, start, stop, limit = _parameters(limited=limited)
        present = " UNION ALL ".join(
            f"""
            SELECT '{each.logged}' AS aggregate, CAST({each.key} AS text) AS key, {each.version or "1"} AS number
            FROM {each.table}
            WHERE {each.key} COLLATE "C" >= {start} AND {each.key} COLLATE "C" < {stop} AND {each.live}
            """
            for each in self._watched
        )
        return f"{present} {limit}"


_GIVEN = """
    SELECT CAST(:snapshot AS pg_snapshot) AS snapshot, CAST(:start AS text) AS start, CAST(:stop AS text) AS stop,
        CAST(:limit AS bigint) AS most
"""
# Keys differ, which aggregates rarely do, so that they are sorted by the key first.
_LAST = "SELECT aggregate, key, max(number) AS number FROM log GROUP BY key, aggregate"
_ALL = "SELECT aggregate, key, number FROM log"


def _parameters(*, limited: bool) -> tuple[str, str, str, str]:
    """Return the snapshot, the bounds of the keys and the limit; without a limit the planner may know them."""
    if limited:
        return (
            "(SELECT snapshot FROM given)",
            "(SELECT start FROM given)",
            "(SELECT stop FROM given)",
            "LIMIT (SELECT most FROM given)",
        )
    return "CAST(:snapshot AS pg_snapshot)", ":start", ":stop", ""


def _listed(names: Iterable[str]) -> str:
    return ", ".join(f"'{name}'" for name in names)


def _entry(watched: Watched) -> str:
    return f"""
        LEFT JOIN LATERAL (
            SELECT {", ".join(watched.columns)} FROM {watched.table}
            WHERE changed.aggregate = '{watched.logged}' AND {watched.found} AND {watched.live} OFFSET 0
        ) AS {watched.alias} ON true
    """


@cache
def select(*watched: Watched) -> Selection:
    """Return the statements for some aggregates: always the same ones, since connections have prepared them."""
    return Selection(watched)


_UNWATCHED = {*REPOSITORIES} - AGGREGATES.keys()


def check(aggregates: Iterable[Watchable]) -> tuple[list[Watched], dict[str, Any]]:
    """Return which of our aggregates are named, and the names of a service's own tables, each with its model or None.

    Raises:
        InvalidInputError: There is none, or one cannot be watched.
    """
    given: list[Any] = checks.many("aggregates", aggregates)
    named = [(name_of(each), each if isinstance(each, type) else None) for each in given]
    unknown = [name for name, _ in named if not isinstance(name, str) or not name or name in _UNWATCHED]
    if unknown or not given:
        names = ", ".join(AGGREGATES)
        raise InvalidInputError(
            f"aggregates must be one or more of {names} and the service's own tables; not {unknown}", field="aggregates"
        )
    models: dict[str, Any] = dict(named)
    if len(models) < len(set(named)):
        raise InvalidInputError("aggregates must not name a table in two ways; watch twice", field="aggregates")
    own = {checks.text("aggregates", name): model for name, model in models.items() if name not in AGGREGATES}
    of_subclasses = {
        name: model for name, model in models.items() if name not in own and model is not AGGREGATES[name].model
    }
    return [ours(name, of_subclasses.get(name)) for name in AGGREGATES if name in models], own
