"""Find the deliveries that have become due since the previous poll, without reading the older backlog.

A poll reads the index of due times from where the previous poll ended. That would miss a transaction that commits late,
because its deliveries are due from the time of their statement. The cursor therefore tracks the server's open
transactions, and goes back to the start of each one when it ends.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from datetime import datetime, timedelta

from mesh_storage._postgres.statement import Parameters, Row, Statement
from mesh_storage._queue.sql.common import statement
from mesh_storage.models.delivery_tables import STATE_OF_LISTS

MAX_NAMES = 20_000
"""The maximum number of new deliveries that one poll reads, and of receivers that it looks up."""
_OVERLAP = timedelta(seconds=0.25)
"""A statement may read the clock shortly before its transaction gets an id, so successive polls overlap."""

# A snapshot does not list the open transactions from `xmax` onward. `age` counts them without allocating an id.
POSITION = """
    statement_timestamp(), pg_postmaster_start_time(), CAST(pg_current_snapshot() AS text),
    age(CAST(pg_snapshot_xmax(pg_current_snapshot()) AS xid))
"""


def build_poll(tables: Mapping[str, str]) -> Statement:
    """Return the query for the receivers of deliveries that became due since `floor`, or are due for given receivers.

    `tables` maps each table of deliveries to the condition that it stores the receiver `name`.
    """
    recent = " UNION ALL ".join(
        f"""(
            SELECT CAST(receiver AS text) FROM {table} WHERE {STATE_OF_LISTS} IN ('queued', 'leased')
            AND available_at >= (SELECT :floor) AND available_at <= (SELECT statement_timestamp())
            ORDER BY available_at, seq LIMIT (SELECT {MAX_NAMES})
        )"""
        for table in tables
    )
    looked_up = " UNION ALL ".join(
        f"""
        SELECT name FROM unnest(:receiver) AS name CROSS JOIN LATERAL (
            SELECT FROM {table}
            WHERE receiver = name AND state IN ('queued', 'leased') AND available_at <= statement_timestamp()
            ORDER BY available_at, seq LIMIT (SELECT 1000)
        ) AS due WHERE {stores_name}
        """
        for table, stores_name in tables.items()
    )
    if len(tables) > 1:
        recent += f" LIMIT {MAX_NAMES}"
    return statement(f"SELECT {POSITION}, ARRAY({recent}), ARRAY({looked_up})")


POLL = build_poll({"mesh_deliveries": "true"})


class DueCursor:
    """The position of one sequence of polls."""

    def __init__(self, skew: timedelta = timedelta(0)) -> None:
        self._overlap = _OVERLAP + skew
        self._floor: datetime | None = None
        self._polled_at: datetime | None = None
        self._server_start: object = None
        self._open: dict[int, datetime | None] = {}
        """For each open transaction, the last time at which it had not begun to write, if that is known."""
        self.has_gap = False
        """Whether a delivery may have been skipped, so that all waiting receivers have to be looked up."""

    def parameters(self, receivers: list[str]) -> Parameters:
        return {"floor": self._floor, "receiver": receivers}

    def advance(self, row: Row) -> Counter[str]:
        """Move past the result of `POLL`, and return a lower bound on the due deliveries of each receiver in it."""
        now, server_start, snapshot, unlisted, recent, looked_up = row
        previous = self._polled_at
        self.has_gap = len(recent) >= MAX_NAMES
        if previous is not None and (server_start != self._server_start or now < previous):
            self.has_gap = True  # The server or a worker's shards have changed, or the clock has been set back.
            self._open.clear()
            previous = None
        _, xmax, listed = str(snapshot).split(":")
        open_ids = [*map(int, filter(None, listed.split(","))), *range(int(xmax), int(xmax) + min(unlisted, MAX_NAMES))]
        still_open = {xid: self._open.pop(xid, previous) for xid in open_ids}
        starts_of_ended = self._open.values()
        self.has_gap |= None in starts_of_ended
        self._floor = min([now, *filter(None, starts_of_ended)]) - self._overlap
        self._open = still_open
        self._polled_at = now
        self._server_start = server_start
        return Counter[str](recent) | Counter[str](looked_up)
