"""SQL statements that read the changes after a cursor from the change log.

A batch consists of the changes that are visible to the statement's snapshot but not to the cursor's snapshot. As a
result, no change is lost or repeated, and a long-running transaction does not delay the changes of other transactions.
The triggers in `schema/triggers/` write the change log.
"""

from collections.abc import Iterable, Sequence
from copy import deepcopy
from functools import cached_property, lru_cache
from operator import itemgetter
from typing import Any

from mesh_storage._features.changes.cursor import (
    LATEST,
    LATEST_READ,
    Cursor,
    CursorRow,
    cursor_of,
    select_cursor,
    select_unseen,
)
from mesh_storage._features.changes.table_checks import Doubt
from mesh_storage._features.changes.table_states import Description, join_descriptions, read_descriptions
from mesh_storage._features.changes.tables import Watched, library_table
from mesh_storage._features.changes.types import (
    EXPIRY,
    REPOSITORIES,
    WATCHABLE,
    WATCHED,
    Change,
    Entry,
    Watchable,
    name_of,
)
from mesh_storage._features.kv.sql import omit_reserved
from mesh_storage._mapping import validation
from mesh_storage._postgres.statement import Plan, Row, Statement
from mesh_storage.errors import CompactedError, InvalidInputError

LARGEST_WHOLE = 1000
"""The maximum number of changes in a batch that is read in one piece."""
PART_SIZE = 250
"""The number of changes in each part of a larger batch.

Small parts are cheaper, because most of their objects are freed before Python's garbage collector examines them a
second time. Parts of 1,000 changes use about 50% more CPU.
"""
_get_table = itemgetter(0)
_get_change = itemgetter(0, 1, 2)


class ChangeQuery:
    """The SQL statements that read the changes of a set of watched tables."""

    def __init__(self, watched: tuple[Watched, ...], *, reports_expiry: bool = False) -> None:
        """If `reports_expiry` is true, a new expiry time counts as a change, although the entry keeps its version."""
        self._watched = watched
        self._columns: list[slice] = []
        """The range of each watched table's columns within a result row. The first three columns of the row are the
        table name, the key and the version."""
        end = 3
        for table in watched:
            self._columns.append(slice(end, end + len(table.columns)))
            end += len(table.columns)
        self._names = {table.logged: table.name for table in watched}
        expiry_names = EXPIRY.items() if reports_expiry else ()
        self._expiries = {name: WATCHED[table] for table, name in expiry_names if WATCHED[table] in self._names}
        """The names under which the log has new expiry times, with the names of their tables."""
        self._lost = {table.lost for table in watched if table.lost}
        # Application models are read in text format, as their repositories read them.
        self._binary = all(table.model is None for table in watched)
        self._descriptions = join_descriptions([line for table in watched for line in table.descriptions])
        self.select_cursor = self._statement(select_cursor(LATEST, self._descriptions))
        """The query for the cursor of a streamed batch."""
        self._first_whole = self._statement(self._with_cursor(self._tables(limited=True), _ALL, LATEST))
        self._next_whole = self._statement(self._with_cursor(self._log(limited=True), _LAST, LATEST_READ))
        self._first_streamed = self._statement(self._select_unlimited(self._tables(limited=False), _ALL))
        self._next_streamed = self._statement(self._select_unlimited(self._log(limited=False), _LAST))

    def select_whole(self, *, is_first: bool) -> Statement:
        """Return the query for a batch and its cursor. With `limit` or more changes, it selects only the cursor.

        The first batch contains all existing rows.
        """
        return self._first_whole if is_first else self._next_whole

    def select_streamed(self, *, is_first: bool) -> Statement:
        """Return the query for a batch of any size, without its cursor."""
        return self._first_streamed if is_first else self._next_streamed

    @cached_property
    def select_shared(self) -> Statement:
        """The query for several `prefixes`. Each change ends with the ids of its transactions."""
        log = self._log(limited=True, condition=_HAS_PREFIX)
        return self._statement(self._with_cursor(log, _LAST_WITH_XIDS, LATEST_READ, "changed.xids"), prefixes="text[]")

    def divide(
        self, rows: Sequence[Row], positions: Sequence[tuple[Cursor, str]]
    ) -> list[tuple[Cursor, list[Row]]] | None:
        """Return the new cursor and the change rows for each cursor and prefix, given the result of `select_shared`.

        Return None if the result is incomplete, a policy applies, or a table needs a check. Raises the same
        errors as `read`.
        """
        _, number, changed = self.read(rows, None)
        if number is None or number > LARGEST_WHOLE or self.is_secured(rows):
            return None
        cursor_row = rows[0][: len(CursorRow._fields)]
        following = {since: cursor_of(cursor_row, since) for since in {since for since, _ in positions}}
        if any(self.list_doubts(cursor_row, since) for since in following):
            return None
        by_prefix: dict[str, list[Row]] = {prefix: [] for _, prefix in positions}
        lengths = {*map(len, by_prefix)}
        for row in changed:
            _, key, _ = _get_change(row)
            for prefix in by_prefix.keys() & {key[:length] for length in lengths}:
                by_prefix[prefix].append(row)
        # Only the library's own columns are sure to have immutable values, which several watches can share.
        is_immutable = self._binary and not self._lost
        parts = {
            (since, prefix): [row for row in by_prefix[prefix] if not all(map(since.covers, row[-1]))]
            for since, prefix in {*positions}
        }
        return [
            (following[since], parts[since, prefix] if is_immutable else deepcopy(parts[since, prefix]))
            for since, prefix in positions
        ]

    def read(self, rows: Sequence[Row], since: Cursor | None) -> tuple[Cursor, int | None, list[Row]]:
        """Parse the result of `select_whole`, and return the cursor, the change count and the change rows.

        If an application table's columns have changed since they were looked up, the count is None and the other values
        must be ignored.

        Raises:
            CompactedError: The changes after `since` are not available (see `cursor_of` and `check`).
            ConfigurationError: The server is a standby.
            InvalidInputError: The current transaction has changed a watchable table, and might still roll back.
        """
        end = len(CursorRow._fields)
        cursor = rows[0][:end]
        _, number, first = rows[0][end : end + 3]
        now = cursor_of(cursor, since)
        if CursorRow(*cursor).written:
            raise InvalidInputError(
                "since() must come before any writes in the same unit of work, because a batch cannot include "
                "uncommitted changes",
                field="cursor",
            )
        changed = [] if first is None else [row[end + 2 :] for row in rows]
        self.check(changed)
        return now, number, changed

    def list_doubts(self, row: Row, since: Cursor) -> list[Doubt]:
        """Return the tables whose rows may have changed without a trigger. `row` begins with a `CursorRow`.

        Raises:
            CompactedError: A table has certainly changed in that way.
        """
        descriptions = read_descriptions(CursorRow(*row[: len(CursorRow._fields)]).descriptions)
        earlier = since.states + since.library_states
        return [
            Doubt(self._find_table(description, descriptions), description, then)
            for description in descriptions
            if (then := description.find_doubtful_state(earlier)) is not None
        ]

    def _find_table(self, wanted: Description, descriptions: Sequence[Description]) -> Watched:
        """Return the table of a line that describes an application table, or the added columns of a library table."""
        library_oids = [description.table for description in descriptions if description.is_of_library]
        tables = dict(zip(library_oids, (table for table in self._watched if not table.lost), strict=True))
        tables |= {table.lost: table for table in self._watched if table.lost}
        return tables[wanted.table]

    def is_secured(self, rows: Sequence[Row]) -> bool:
        """Return whether row-level security may have hidden rows from `select_whole`."""
        is_secured, *_ = rows[0][len(CursorRow._fields) :]
        return bool(is_secured)

    def check(self, rows: Sequence[Row]) -> None:
        """Raise `CompactedError` if an application table was truncated or its change logging was reconfigured."""
        if self._lost and not self._lost.isdisjoint(map(_get_table, rows)):
            raise CompactedError

    def changes(self, rows: Sequence[Row]) -> list[Change]:
        entries: list[Entry | None] = [None] * len(rows)
        for watched, columns in zip(self._watched, self._columns, strict=True):
            # If the changed row no longer exists, the query returns NULL in the first column of that row's table.
            present = [
                n for n, row in enumerate(rows) if _get_table(row) == watched.logged and row[columns.start] is not None
            ]
            loaded = watched.load([rows[n][columns] for n in present], binary=self._binary)
            for n, entry in zip(present, loaded, strict=True):
                entries[n] = entry
        changed = zip(map(_get_change, rows), entries, strict=True)
        return [Change(self._names[table], key, version, entry) for (table, key, version), entry in changed]

    def _statement(self, sql: str, **types: str) -> Statement:
        has_application_table = any(table.is_as_known for table in self._watched)
        statement = Statement(
            sql, planned_by_length=False, plan=Plan.FREE if has_application_table else Plan.FORCED, **types
        )
        statement.binary = self._binary
        return statement

    def _with_cursor(self, log: str, changed: str, latest: str, *more: str) -> str:
        """Return the SQL that selects a batch and its cursor. An empty batch is cheap, however large the tables are.

        The statement is planned only once, because the CTE `given` hides the parameter values from the planner.
        """
        cursor = select_cursor(latest, self._descriptions, [*self._names, *self._lost])
        return f"""
            WITH clock AS MATERIALIZED (SELECT clock_timestamp() AS now), given AS MATERIALIZED ({_GIVEN}),
            log AS MATERIALIZED ({log}), moment AS MATERIALIZED ({cursor})
            SELECT moment.*, {self._is_secured()}, {self._number()}, batch.* FROM moment LEFT JOIN LATERAL (
                {self._batch(changed, *more)}
                WHERE coalesce((SELECT count(*) FROM log) < (SELECT most FROM given), true) OFFSET 0
            ) AS batch ON true ORDER BY batch.number
        """

    def _select_unlimited(self, log: str, changed: str) -> str:
        """Return the SQL that selects a batch of any size.

        The server sorts only the change numbers and keys, so it can start sending rows early.
        """
        return f"""
            WITH clock AS MATERIALIZED (SELECT clock_timestamp() AS now), log AS NOT MATERIALIZED ({log})
            {self._batch(changed)} ORDER BY changed.number
        """

    def _is_secured(self) -> str:
        """Return SQL for whether a policy applies to any of the tables."""
        return f"(SELECT {' OR '.join(table.is_secured for table in self._watched)})"

    def _number(self) -> str:
        """Return SQL for the number of logged changes, which is NULL if the columns of any table have changed."""
        known = " AND ".join(table.is_as_known for table in self._watched if table.is_as_known)
        return f"CASE WHEN {known or 'true'} THEN (SELECT count(*) FROM log) END"

    def _batch(self, changed: str, *more: str) -> str:
        """Return the SQL that looks up each change's row by key.

        OFFSET 0 stops the planner from flattening the subqueries into joins.
        """
        versions = [table.version for table in self._watched if table.version]
        version = f"coalesce({', '.join([*versions, 'changed.number'])}) AS version"
        readable = [column for table in self._watched for column in table.readable]
        lists = ", ".join(["changed.aggregate, changed.key", version, *readable, "changed.number", *more])
        entries = " ".join(map(_entry, self._watched))
        return f"SELECT {lists} FROM ({changed} ORDER BY number OFFSET 0) AS changed {entries}"

    def _log(self, *, limited: bool, condition: str = "") -> str:
        """Return the SQL that selects the changes logged after a snapshot."""
        snapshot, start, stop, limit = _LIMITED if limited else _UNLIMITED
        names = _quote_names([*self._names, *self._expiries])
        wanted = f'aggregate IN ({names}) AND key COLLATE "C" >= {start} AND key COLLATE "C" < {stop}{condition}'
        renamed = "".join(f" WHEN '{name}' THEN '{table}'" for name, table in self._expiries.items())
        aggregate = f"CASE aggregate{renamed} ELSE aggregate END" if renamed else "aggregate"
        if "state" in self._names:
            wanted += f" AND ({aggregate} <> 'state' OR {omit_reserved('key', stop)})"
        if self._lost:
            wanted = f"({wanted} OR aggregate IN ({_quote_names(self._lost)}))"
        order = "ORDER BY xid, number" if limited else ""
        return select_unseen(f"xid, {aggregate} AS aggregate, key, number", snapshot, wanted, order=order, limit=limit)

    def _tables(self, *, limited: bool) -> str:
        """Return the SQL that selects all existing rows in the same format as change log rows."""
        _, start, stop, limit = _LIMITED if limited else _UNLIMITED
        present = " UNION ALL ".join(
            f"""
            SELECT '{table.logged}' AS aggregate, CAST({table.key} AS text) AS key, {table.version or "1"} AS number
            FROM {table.table}
            WHERE {table.key} COLLATE "C" >= {start} AND {table.key} COLLATE "C" < {stop} AND {table.live}
            AND {omit_reserved(table.key, stop) if table.logged == "state" else "true"}
            """
            for table in self._watched
        )
        return f"{present} {limit}"


_GIVEN = """
    SELECT CAST(:snapshot AS pg_snapshot) AS snapshot, CAST(:start AS text) AS start, CAST(:stop AS text) AS stop,
        CAST(:limit AS bigint) AS most
"""
# List `key` first in GROUP BY to make sorting cheaper. Most rows have different keys, so the table names rarely need to
# be compared.
_LAST = "SELECT aggregate, key, max(number) AS number FROM log GROUP BY key, aggregate"
_LAST_WITH_XIDS = (
    "SELECT aggregate, key, max(number) AS number, array_agg(xid) AS xids FROM log GROUP BY key, aggregate"
)
_HAS_PREFIX = ' AND key COLLATE "C" ^@ ANY(:prefixes)'
_ALL = "SELECT aggregate, key, number FROM log"
# These are the SQL fragments for the snapshot, the key range and the limit. A query with a limit wraps each parameter
# in a subquery, so that the planner cannot see the value. A query without a limit uses the parameters directly.
_LIMITED = (
    "(SELECT snapshot FROM given)",
    "(SELECT start FROM given)",
    "(SELECT stop FROM given)",
    "LIMIT (SELECT most FROM given)",
)
_UNLIMITED = ("CAST(:snapshot AS pg_snapshot)", ":start", ":stop", "")


def _quote_names(names: Iterable[str]) -> str:
    return ", ".join(f"'{name}'" for name in names)


def _entry(watched: Watched) -> str:
    return f"""
        LEFT JOIN LATERAL (
            SELECT {", ".join(watched.columns)} FROM {watched.table}
            WHERE changed.aggregate = '{watched.logged}' AND {watched.has_key} AND {watched.live} OFFSET 0
        ) AS {watched.alias} ON true
    """


@lru_cache(maxsize=1000)
def query_of(*watched: Watched, reports_expiry: bool = False) -> ChangeQuery:
    """Return the statements for the given tables. The result is cached, because connections prepare the statements."""
    return ChangeQuery(watched, reports_expiry=reports_expiry)


_UNWATCHED = {*REPOSITORIES} - WATCHABLE.keys()


def split_names(aggregates: Iterable[Watchable]) -> tuple[list[Watched], dict[str, Any]]:
    """Split `aggregates` into library tables and a dict that maps application table names to their model or None."""
    requested: list[Any] = validation.many("aggregates", aggregates)
    named = [(name_of(source), source if isinstance(source, type) else None) for source in requested]
    unknown = [name for name, _ in named if not isinstance(name, str) or not name or name in _UNWATCHED]
    if unknown or not requested:
        names = ", ".join(WATCHABLE)
        raise InvalidInputError(
            f"aggregates must be one or more of {names} and application tables; not {unknown}", field="aggregates"
        )
    models: dict[str, Any] = dict(named)
    if len(models) < len(set(named)):
        raise InvalidInputError(
            "aggregates must not name a table in two ways; use a separate watch for each", field="aggregates"
        )
    subclasses = {
        name: model for name, aggregate in WATCHABLE.items() if (model := models.get(name)) is not aggregate.model
    }
    app_tables = {validation.text("aggregates", name): model for name, model in models.items() if name not in WATCHABLE}
    return [library_table(name, subclasses.get(name)) for name in WATCHABLE if name in models], app_tables


# Keep the keys of other tenants out of the change feed, if a table has row-level security. The change log
# lists the keys of all tenants, and a hidden row looks like a deleted one. A reader may therefore learn of a deletion
# only if it has seen the row before.
class VisibleKeys:
    """The keys whose rows one reader of the change feed has seen."""

    def __init__(self) -> None:
        self._is_secured = False
        self._keys: set[tuple[str, str]] | None = None
        """The table names and keys, or None unless the reader has started from the beginning under a policy."""

    @property
    def is_filtered(self) -> bool:
        """Whether a policy applies to the reader, or has applied since its first batch."""
        return self._is_secured or self._keys is not None

    def begin_batch(self, *, is_secured: bool, is_first: bool) -> None:
        self._is_secured = is_secured
        if is_first:
            self._keys = set() if is_secured else None

    def check(self, query: ChangeQuery, rows: Sequence[Row]) -> None:
        """Raise `CompactedError` if a row is missing, and it is unknown whether the reader has seen that row."""
        if self._is_secured and self._keys is None and any(change.entry is None for change in query.changes(rows)):
            raise CompactedError(
                "under row-level security, a deleted row cannot be told from a hidden row when resuming from a cursor; "
                "start again without a cursor, or read the changes as a separate read-only role with BYPASSRLS"
            )

    def filter(self, changes: list[Change]) -> list[Change]:
        """Return the changes without the deletions of rows that the reader has never seen."""
        if self._keys is None:
            return changes
        visible: list[Change] = []
        for change in changes:
            key = change.aggregate, change.key
            if change.entry is not None:
                self._keys.add(key)
            elif key in self._keys:
                self._keys.remove(key)
            else:
                continue
            visible.append(change)
        return visible
