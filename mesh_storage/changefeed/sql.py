"""The statements that read what changed since a cursor, from the log of changes.

What the snapshot of the cursor did not see and that of a statement sees, is the batch of that statement. So nothing is
lost, nothing comes twice, and a transaction that stays open delays no other. See schema/changes.py for how the log is
written.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import cache
from typing import Any

from mesh_storage.changefeed.cursor import (
    LATEST,
    LATEST_READ,
    Cursor,
    CursorRow,
    cursor_of,
    select_cursor,
    select_unseen,
)
from mesh_storage.changefeed.library_tables import Watched, ours
from mesh_storage.changefeed.log_format import REPOSITORIES
from mesh_storage.changefeed.types import AGGREGATES, Change, Entry, Watchable, name_of
from mesh_storage.errors import CompactedError, InvalidInputError
from mesh_storage.postgres.statement import Row, Statement
from mesh_storage.tables import validation

LARGEST_WHOLE = 1000
"""The number of changes up to which a batch is read as a whole."""
PART_SIZE = 250
"""The number of changes in a part of a larger one.

Of so few objects, most are gone before Python's garbage collector has seen them twice; parts of 1,000 take half as much
CPU again.
"""


class ChangeQuery:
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
        self._binary = all(each.model is None for each in watched)  # a service's model is read as its repository does
        self.whole = {
            True: self._statement(self._with_cursor(self._tables(limited=True), _ALL, LATEST)),
            False: self._statement(self._with_cursor(self._log(limited=True), _LAST, LATEST_READ)),
        }
        """Reads a batch with its cursor, or only that from `limit` changes on; by whether it is the first batch."""
        self.streamed = {
            True: self._statement(self._of_any_size(self._tables(limited=False), _ALL)),
            False: self._statement(self._of_any_size(self._log(limited=False), _LAST)),
        }
        """The same for a batch of any size, without its cursor."""

    def read(self, rows: Sequence[Row], since: Cursor | None) -> tuple[Cursor, int | None, list[Row]]:
        """Return the cursor, the number of changes in the log, and the rows of `changes`, from those of `whole`.

        The number is None, and the rest of no use, if the columns of an own table are not those that were looked up.

        Raises:
            CompactedError: As `cursor_of` and `check`; ConfigurationError likewise.
            InvalidInputError: The transaction itself changed what can be watched, which others may never see.
        """
        end = len(CursorRow._fields)
        cursor, number, first = rows[0][:end], rows[0][end], rows[0][end + 1]
        now = cursor_of(cursor, since)
        if CursorRow(*cursor).written:
            raise InvalidInputError(
                "since() must come before the changes of its own unit of work, which are in no batch before they are "
                "committed",
                field="cursor",
            )
        changed = [] if first is None else [row[end + 1 :] for row in rows]
        self.check(changed)
        return now, number, changed

    def check(self, rows: Sequence[Row]) -> None:
        """Raise `CompactedError` if rows say that an own table was truncated, or is logged in another way since."""
        if self._lost and not self._lost.isdisjoint(row[0] for row in rows):
            raise CompactedError

    def changes(self, rows: Sequence[Row]) -> list[Change]:
        entries: list[Entry | None] = [None] * len(rows)
        for watched, columns in zip(self._watched, self._columns, strict=True):
            # The first column is NULL where there is no entry.
            present = [n for n, row in enumerate(rows) if row[0] == watched.logged and row[columns.start] is not None]
            loaded = watched.load([rows[n][columns] for n in present], binary=self._binary)
            for n, entry in zip(present, loaded, strict=True):
                entries[n] = entry
        return [Change(self._names[row[0]], row[1], row[2], entry) for row, entry in zip(rows, entries, strict=True)]

    def _statement(self, sql: str) -> Statement:
        statement = Statement(sql)
        statement.binary = self._binary
        return statement

    def _with_cursor(self, log: str, changed: str, latest: str) -> str:
        """Return the SQL of a batch with its moment, which costs little if there is nothing, however full the tables.

        It is planned once, since the parameters behind `given` tell the planner nothing.
        """
        return f"""
            WITH clock AS MATERIALIZED (SELECT clock_timestamp() AS now), given AS MATERIALIZED ({_GIVEN}),
            log AS MATERIALIZED ({log}), moment AS MATERIALIZED ({select_cursor(latest, [*self._names, *self._lost])})
            SELECT moment.*, {self._number()}, batch.* FROM moment LEFT JOIN LATERAL (
                {self._batch(changed)}
                WHERE coalesce((SELECT count(*) FROM log) < (SELECT most FROM given), true) OFFSET 0
            ) AS batch ON true ORDER BY batch.number
        """

    def _of_any_size(self, log: str, changed: str) -> str:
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
        """Return the SQL of what was logged since a snapshot."""
        snapshot, start, stop, limit = _LIMITED if limited else _UNLIMITED
        wanted = f'aggregate IN ({_listed(self._names)}) AND key COLLATE "C" >= {start} AND key COLLATE "C" < {stop}'
        if self._lost:
            wanted = f"({wanted} OR aggregate IN ({_listed(self._lost)}))"
        order = "ORDER BY xid, number" if limited else ""
        return select_unseen("xid, aggregate, key, number", snapshot, wanted, order=order, limit=limit)

    def _tables(self, *, limited: bool) -> str:
        """Return the SQL of all that is there, as if it had just been logged."""
        _, start, stop, limit = _LIMITED if limited else _UNLIMITED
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
# The snapshot, the bounds of the keys and the limit; without a limit the planner may know them.
_LIMITED = (
    "(SELECT snapshot FROM given)",
    "(SELECT start FROM given)",
    "(SELECT stop FROM given)",
    "LIMIT (SELECT most FROM given)",
)
_UNLIMITED = ("CAST(:snapshot AS pg_snapshot)", ":start", ":stop", "")


def _listed(names: Iterable[str]) -> str:
    return ", ".join(f"'{name}'" for name in names)


def _entry(watched: Watched) -> str:
    return f"""
        LEFT JOIN LATERAL (
            SELECT {", ".join(watched.columns)} FROM {watched.table}
            WHERE changed.aggregate = '{watched.logged}' AND {watched.has_key} AND {watched.live} OFFSET 0
        ) AS {watched.alias} ON true
    """


@cache
def query_of(*watched: Watched) -> ChangeQuery:
    """Return the statements for some aggregates: always the same ones, since connections have prepared them."""
    return ChangeQuery(watched)


_UNWATCHED = {*REPOSITORIES} - AGGREGATES.keys()


def split_names(aggregates: Iterable[Watchable]) -> tuple[list[Watched], dict[str, Any]]:
    """Return which of our aggregates are named, and the names of own tables, each with its model or None."""
    asked: list[Any] = validation.many("aggregates", aggregates)
    named = [(name_of(each), each if isinstance(each, type) else None) for each in asked]
    unknown = [name for name, _ in named if not isinstance(name, str) or not name or name in _UNWATCHED]
    if unknown or not asked:
        names = ", ".join(AGGREGATES)
        raise InvalidInputError(
            f"aggregates must be one or more of {names} and the service's own tables; not {unknown}", field="aggregates"
        )
    models: dict[str, Any] = dict(named)
    if len(models) < len(set(named)):
        raise InvalidInputError("aggregates must not name a table in two ways; watch twice", field="aggregates")
    subclasses = {name: model for name, each in AGGREGATES.items() if (model := models.get(name)) is not each.model}
    of_service = {
        validation.text("aggregates", name): model for name, model in models.items() if name not in AGGREGATES
    }
    return [ours(name, subclasses.get(name)) for name in AGGREGATES if name in models], of_service
