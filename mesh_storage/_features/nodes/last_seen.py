"""Find the part of a large fleet that holds the next page by last heartbeat.

Sorting a fleet takes two to four index lookups for each node. An index on the time of a state would end the HOT updates
of heartbeats, but a scan of the states is still about thirty times as fast as those lookups. One scan therefore finds
the time at which the page will probably end, and the page's query looks up only the nodes that have a state up to then.
"""

from collections.abc import Iterator
from datetime import datetime
from functools import cache, lru_cache
from typing import NamedTuple

import sqlalchemy as sa

from mesh_storage._postgres.statement import Plan, Statement
from mesh_storage.models.base import clamp_timestamp_sql

REPORTED_AT = "greatest(by_id.updated_at, by_name.updated_at)"
"""The time of a node's last heartbeat, in a query that joins the states under its id and its name."""

WORTH_A_SCAN = 18
"""The number of sampled matches from which looking up all matches takes longer than reading one window."""
FEW_NODES = 2000
"""The number of matches below which the sample is not expected to reach `WORTH_A_SCAN`, whatever the fleet's size."""
SAMPLE_SIZE = 140
"""The approximate size of the sample, in a fleet whose states are small."""


def _count_pages(table: str) -> str:
    """Return SQL for the size of a table. Unlike the planner's statistics, it is always current."""
    return f"pg_relation_size('{table}') / 8192"


_STATE_PAGES = _count_pages("mesh_node_state")
IS_SMALL_FLEET = sa.text(f"(SELECT {_count_pages('nodes')} < 32)")
"""The condition that the whole table has fewer than about `FEW_NODES` rows. A subquery runs only once."""
# The sample has every eighth node of about 32 pages. It is smaller if the fleet is small, or not much larger than the
# requested page, so that such a fleet stays below `WORTH_A_SCAN`.
_IS_SAMPLED = f"""
    nodes.node_id = ANY(ARRAY(
        SELECT sampled.node_id FROM nodes AS sampled TABLESAMPLE SYSTEM (
            100.0 * 32 / greatest({_STATE_PAGES}, {_count_pages("nodes")}, 500, 2 * CAST(:page_size AS bigint))
        ) REPEATABLE (0)
        WHERE hashtext(sampled.node_id) & 7 = 0
    ))
"""


@lru_cache
def match_sample(page_size: int) -> sa.TextClause:
    """Return the criterion for a sample of the nodes, which shows how many of them pass the filters and policies."""
    return sa.text(_IS_SAMPLED).bindparams(page_size=page_size)


class Crowd(NamedTuple):
    """So many states with one time that the page reads the nodes in order until it is full, instead of the states."""

    time: datetime
    first_key: str
    last_key: str


class Outlook(NamedTuple):
    """The result of `select_outlook`. Its times are clamped to the range of `datetime`."""

    start: datetime
    """The time of the cursor."""
    furthest: datetime | None
    """The time of the last state that was considered, or None if no state is left."""
    end: datetime | None
    """The time at which a window should end, or None if few states are left."""
    first_key: str | None
    last_key: str | None
    """The range of the keys whose time is `end`, if they are a crowd."""

    @property
    def crowd(self) -> Crowd | None:
        if self.end is None or self.first_key is None or self.last_key is None:
            return None
        return Crowd(self.end, self.first_key, self.last_key)


@cache
def select_outlook(*, is_descending: bool, skips_start: bool, is_wide: bool) -> Statement:
    """Return the query that considers the next `size` states from the time `start` on.

    The window ends before the last of their times, which any number of further states may share. If that would exclude
    half of them, a second scan counts the states with that time.
    """
    ahead = ("<" if is_descending else ">") + ("" if skips_start else "=")
    direction, last = ("DESC", "min") if is_descending else ("ASC", "max")
    size = f"greatest(:size, {_STATE_PAGES})" if is_wide else ":size"
    start = "(SELECT CAST(:start AS timestamptz))"  # Without the subquery, the text would be parsed for each state.

    def clamp(time: str) -> str:
        return f"CASE WHEN {time} IS NOT NULL THEN {clamp_timestamp_sql(time)} END"

    return Statement(
        f"""
        WITH near AS MATERIALIZED (
            SELECT updated_at AS time FROM mesh_node_state WHERE updated_at {ahead} {start}
            ORDER BY updated_at {direction} LIMIT {size}
        ), furthest AS MATERIALIZED (
            SELECT {last}(time) AS time, count(*) AS size, count(*) = {size} AS has_more FROM near
        ), earlier AS MATERIALIZED (
            SELECT {last}(time) AS time, count(*) > (SELECT size / 2 FROM furthest) AS is_enough FROM near
            WHERE time <> (SELECT time FROM furthest)
        ), crowd AS MATERIALIZED (
            SELECT min(node_id COLLATE "C") AS first_key, max(node_id COLLATE "C") AS last_key FROM mesh_node_state
            WHERE (SELECT has_more AND NOT is_enough FROM furthest, earlier)
                AND updated_at = (SELECT time FROM furthest)
            HAVING count(*) > :size + {_STATE_PAGES}
        )
        SELECT {clamp(start)}, {clamp("furthest.time")},
            CASE WHEN is_enough AND has_more THEN {clamp("earlier.time")}
                WHEN has_more THEN {clamp("furthest.time")} END,
            first_key, last_key
        FROM furthest CROSS JOIN earlier LEFT JOIN crowd ON true
        """,
        plan=Plan.FREE,
        start="text",
        size="bigint",
    )


class Segment(NamedTuple):
    """Consecutive nodes of the sort order."""

    sql: str
    """The condition that selects them."""
    has_one_time: bool = False
    """Whether the remaining sort terms decide their order, so that an index can supply it."""
    has_cursor: bool = False


def _filter_only(condition: str) -> str:
    """Return a condition that the planner expects half of the rows to meet, so that it reads them in sort order."""
    return f"CASE WHEN {condition} THEN true ELSE false END"


# The first condition is an anti-join, which spares most nodes the lookups of the second.
_HAS_NO_STATE = f"""
    NOT EXISTS (SELECT FROM mesh_node_state AS own WHERE own.node_id = nodes.node_id AND own.updated_at IS NOT NULL)
    AND {_filter_only(f"{REPORTED_AT} IS NULL")}
"""


def _match_crowd(name: str) -> str:
    """Return the condition for a crowd. A batch of heartbeats often covers one range of keys, which saves lookups."""
    keys = f'COLLATE "C" BETWEEN :{name}_first_key AND :{name}_last_key'
    has_key = _filter_only(f"nodes.node_id {keys} OR nodes.node_name {keys}")
    return f"{has_key} AND {_filter_only(f'{REPORTED_AT} = :{name}_time')}"


def _match_keys(times: str) -> str:
    """Return the condition that a node's id or name is the key of a state with one of these times."""
    return f"""
        nodes.node_id = ANY(ARRAY(
            WITH near AS MATERIALIZED (SELECT node_id FROM mesh_node_state WHERE {times})
            SELECT owner.node_id FROM nodes AS owner
            WHERE owner.node_id = ANY(ARRAY(TABLE near)) OR owner.node_name = ANY(ARRAY(TABLE near))
        ))
    """


class Neighbors(NamedTuple):
    """The nodes that have the cursor's time, among the next `limit` ids. They fill most pages within a crowd."""

    time: str
    node_id: str
    limit: int
    is_descending: bool
    sorted_time: str
    """The SQL of the first sort term."""

    def list_segments(self) -> Iterator[Segment]:
        after, direction, last = ("<", "DESC", "min") if self.is_descending else (">", "ASC", "max")
        sql = f"""
            {_filter_only(f"{self.sorted_time} = (SELECT CAST(:window_time AS timestamptz))")} AND (
                SELECT {last}(node_id) FROM (
                    SELECT node_id FROM nodes AS later WHERE node_id {after} :window_node_id
                    ORDER BY node_id {direction} LIMIT :window_limit
                ) AS neighbors
            ) {after}= nodes.node_id
        """
        yield Segment(sql, has_one_time=True, has_cursor=True)

    def list_parameters(self) -> dict[str, object]:
        return {"window_time": self.time, "window_node_id": self.node_id, "window_limit": self.limit}


class Window(NamedTuple):
    """The nodes from a cursor up to a time. `Outlook` only advises, so its age cannot make a page wrong."""

    start: datetime | Crowd | None
    """The time of the cursor, or None for the first page."""
    end: datetime | Crowd | None
    """The last time, or None for all remaining nodes, including those without a state."""
    is_descending: bool
    is_past_states: bool = False
    """Whether the cursor is among the nodes without a state."""

    def list_segments(self) -> Iterator[Segment]:
        """Yield the window's segments in sort order."""
        if self.is_past_states:
            yield Segment(_HAS_NO_STATE, has_one_time=True, has_cursor=True)
            return
        if isinstance(self.start, Crowd):
            yield Segment(_match_crowd("window_start"), has_one_time=True, has_cursor=True)
            if self.end == self.start:
                return
        # A node whose other key has a newer state may belong elsewhere, so its own time must be in the range too.
        sql = f"{_match_keys(self._match_times('updated_at'))} AND {self._match_times(REPORTED_AT)}"
        yield Segment(sql, has_cursor=isinstance(self.start, datetime))
        if isinstance(self.end, Crowd):
            yield Segment(_match_crowd("window_end"), has_one_time=True)
        elif self.end is None:
            yield Segment(_HAS_NO_STATE, has_one_time=True)

    def list_parameters(self) -> dict[str, object]:
        """Return the values of the segments' parameters."""
        parameters: dict[str, object] = {}
        for name, edge in (("window_start", self.start), ("window_end", self.end)):
            if isinstance(edge, Crowd):
                parameters |= {f"{name}_{field}": value for field, value in edge._asdict().items()}
            elif edge is not None:
                parameters[f"{name}_time"] = edge
        return parameters

    def _match_times(self, time: str) -> str:
        after, before = ("<", ">") if self.is_descending else (">", "<")
        conditions = [f"{time} IS NOT NULL"]
        for name, edge, operator in (("window_start", self.start, after), ("window_end", self.end, before)):
            if edge is not None:
                conditions.append(f"{time} {operator}{'' if isinstance(edge, Crowd) else '='} :{name}_time")
        return " AND ".join(conditions)
