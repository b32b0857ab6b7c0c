"""SQL statements for the key-value tables, including expiry and compare-and-set."""

from __future__ import annotations

from datetime import timedelta

from mesh_storage._mapping.row_loader import M
from mesh_storage._mapping.table_sql import CLOCK_TIMESTAMP, KeyValueStatements
from mesh_storage._postgres.statement import Plan, Statement
from mesh_storage._util.durations import CENTURY_S, check_duration
from mesh_storage.models import ConfigEntry, RoutingEntry, StateEntry

_LIVE = f"(expires_at IS NULL OR expires_at > {CLOCK_TIMESTAMP})"
_FOUND = f"key = :key AND {_LIVE}"
_EXPECTED = f"{_FOUND} AND version = :expected_version"
_IN_RANGE = f'key COLLATE "C" >= :start AND key COLLATE "C" < :stop AND {_LIVE}'
# Use `excluded.updated_at` as the current time, because Citus does not accept volatile functions in ON CONFLICT.
_HAS_EXPIRED = "entry.expires_at <= excluded.updated_at"


class ExpiringEntries(KeyValueStatements[M]):
    """SQL statements for a key-value table whose entries can expire. Keys are sorted in code point order."""

    def __init__(self, model: type[M]) -> None:
        created_at = f"CASE WHEN {_HAS_EXPIRED} THEN excluded.created_at ELSE entry.created_at END"
        super().__init__(model, f", created_at = {created_at}, expires_at = excluded.expires_at")
        table = self.table.name
        columns = self.columns
        returning = f"RETURNING {self._generated}"

        def statement(sql: str, plan: Plan = Plan.ONE_ROW) -> Statement:
            return Statement(
                sql, plan=plan, value=self._kind, expected_version="bigint", ttl="interval", limit="integer"
            )

        self.select = statement(
            f"SELECT {columns} FROM {table} WHERE key = :key AND (expires_at IS NULL OR expires_at > clock_timestamp())"
        )
        """Selects one entry. The statement calls `clock_timestamp()` directly, because the server would have to
        initialize a subquery on each run."""
        self.select_expected = statement(f"SELECT {columns} FROM {table} WHERE {_EXPECTED}")
        self.select_many = Statement(f"SELECT {columns} FROM {table} WHERE key = ANY(:key) AND {_LIVE}", key="text[]")
        self.version = statement(f"SELECT version FROM {table} WHERE {_FOUND}")
        self.page = statement(
            f'SELECT {columns} FROM {table} WHERE {_IN_RANGE} ORDER BY key COLLATE "C" LIMIT :limit', Plan.LISTING
        )
        self.all = statement(f'SELECT key, value FROM {table} WHERE {_IN_RANGE} ORDER BY key COLLATE "C"', Plan.LISTING)
        self.count = statement(f"SELECT count(*) FROM {table} WHERE {_IN_RANGE}", Plan.LISTING)
        self.delete = statement(f"DELETE FROM {table} WHERE {_FOUND}")
        self.delete_expected = statement(f"DELETE FROM {table} WHERE {_EXPECTED}")
        self.delete_range = statement(f"DELETE FROM {table} WHERE {_IN_RANGE}", Plan.LISTING)
        self.delete_range.may_write = lambda bounds, key: bounds["start"] <= key[0] < bounds["stop"]

        insert = f"INSERT INTO {table} AS entry (key, value, created_at, updated_at, expires_at)"
        # Citus does not accept subqueries in VALUES.
        one = "VALUES (:key, :value, clock_timestamp(), clock_timestamp(), clock_timestamp() + :ttl)"
        self.put_expiring = statement(f"{insert} {one} {self._replacing} {returning}", Plan.FREE)
        self.put_new = statement(f"{insert} {one} {self._replacing} WHERE {_HAS_EXPIRED} {returning}", Plan.FREE)
        """Inserts an entry, or replaces an expired entry with the same key."""
        self.put_many_expiring = self.of_many(
            f"""
            {insert} SELECT input.key, input.value::{self._kind},
                {CLOCK_TIMESTAMP}, {CLOCK_TIMESTAMP}, {CLOCK_TIMESTAMP} + :ttl
            FROM unnest(:key, :value) AS input (key, value) {self._replacing} RETURNING key, {self._generated}
            """
        )
        self.put_each_expiring = Statement(
            f"""
            {insert} SELECT input.key, input.value, {CLOCK_TIMESTAMP}, {CLOCK_TIMESTAMP}, {CLOCK_TIMESTAMP} + input.ttl
            FROM unnest(:key, :value, :ttl) AS input (key, value, ttl)
            {self._replacing} RETURNING key, {self._generated}
            """,
            key="text[]",
            value=f"{self._kind}[]",
            ttl="interval[]",
        )
        """Stores many entries, each with a separate time to live or with NULL."""
        update = f"UPDATE {table} SET expires_at = {CLOCK_TIMESTAMP} + :ttl"
        self.put_expected = statement(
            f"{update}, value = :value, updated_at = {CLOCK_TIMESTAMP} WHERE {_EXPECTED} {returning}"
        )
        self.touch = statement(
            f"{update} WHERE {_EXPECTED} AND (expires_at IS NOT NULL OR :ttl IS NOT NULL) RETURNING {columns}"
        )
        """Updates only the expiry time. `updated_at` is left unchanged so that the entry keeps its version."""


STATE = ExpiringEntries(StateEntry)
RUNTIME_CONFIG = ExpiringEntries(ConfigEntry)
ROUTING_TABLE = KeyValueStatements(RoutingEntry)


def check_ttl(ttl: object) -> timedelta | None:
    """Validate a time to live, which must be positive and at most 100 years. None means no expiry."""
    return None if ttl is None else check_duration("ttl", ttl, CENTURY_S)
