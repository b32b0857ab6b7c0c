"""SQL statements for the key-value tables, including expiry, compare-and-set and prefixes without wildcards."""

from datetime import timedelta

from mesh_storage._features.kv.timing import RESERVED_PREFIX
from mesh_storage._mapping import validation
from mesh_storage._mapping.table_sql import CLOCK_TIMESTAMP, KeyValueStatements
from mesh_storage._postgres.statement import Plan, Statement
from mesh_storage._util.arguments import CENTURY_S, check_duration
from mesh_storage.models import ConfigEntry, RoutingEntry, StateEntry
from mesh_storage.models.base import Base

_LIVE = f"(expires_at IS NULL OR expires_at > {CLOCK_TIMESTAMP})"
_FOUND = f"key = :key AND {_LIVE}"
_EXPECTED = f"{_FOUND} AND version = :expected_version"
# Use `excluded.updated_at` as the current time, because Citus does not accept volatile functions in ON CONFLICT.
_HAS_EXPIRED = "entry.expires_at <= excluded.updated_at"
IS_LEASE = "(expires_at IS NOT NULL AND created_at - updated_at = interval '1 microsecond')"
"""The SQL condition that a state entry is a lease.

A lease is marked by a creation time just after its update time. Unlike a column, that mark survives a renewal, but no
other write, even one by a client that knows nothing of leases.
"""
_LAST_CHARACTER = "\U0010ffff"
_SURROGATES = range(0xD800, 0xE000)


class VersionedEntries[M: Base](KeyValueStatements[M]):
    """SQL statements for a key-value table that has row versions, and an index of its keys in code point order."""

    def __init__(self, model: type[M], also_replaced: str = "", is_live: str = "true") -> None:
        super().__init__(model, also_replaced)
        table = self.table.name
        key, value, _ = self.columns.split(", ", 2)
        self.version = Statement(f"SELECT version FROM {table} WHERE {key} = :key AND {is_live}", plan=Plan.ONE_ROW)
        # Every write that evicts a lease's holder assigns the key, and therefore waits for its fenced commits.
        self.update = self._build_update(
            f", {key} = {key}" if model is StateEntry else "",
            f"{is_live} AND version = coalesce(:expected_version, version)",
        )
        self.in_range = f'FROM {table} WHERE {key} COLLATE "C" >= :start AND {key} COLLATE "C" < :stop AND {is_live}'
        if model is StateEntry:
            self.in_range += f" AND {omit_reserved(key, ':stop')}"
        in_order = f'{self.in_range} ORDER BY {key} COLLATE "C"'
        self.page_range = Statement(f"SELECT {self.columns} {in_order} LIMIT :limit", plan=Plan.PAGE, limit="integer")
        self.slice_range = self._build_slice(in_order)
        self.all = Statement(f"SELECT {key}, {value} {in_order}", plan=Plan.LISTING)
        self.count_range = Statement(f"SELECT count(*) {self.in_range}", plan=Plan.LISTING)
        # The holder of a deleted lease would go on working until its next renewal, beside the next holder.
        deletable = f"NOT {IS_LEASE}" if model is StateEntry else "true"
        self.delete_range = Statement(f"DELETE {self.in_range} AND {deletable}", plan=Plan.LISTING)
        self.delete_range.may_write = lambda bounds, key: bounds["start"] <= key[0] < bounds["stop"]


class ExpiringEntries[M: Base](VersionedEntries[M]):
    """SQL statements for a key-value table whose entries can expire. Keys are sorted in code point order."""

    def __init__(self, model: type[M]) -> None:
        created_at = f"CASE WHEN {_HAS_EXPIRED} THEN excluded.created_at ELSE entry.created_at END"
        # Assigning the key takes the row lock that conflicts with the FOR KEY SHARE of a lease's `Fence`.
        replaced = f", key = excluded.key, created_at = {created_at}, expires_at = excluded.expires_at"
        super().__init__(model, replaced, _LIVE)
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
        self.delete = statement(f"DELETE FROM {table} WHERE {_FOUND}")
        self.delete_expected = statement(f"DELETE FROM {table} WHERE {_EXPECTED}")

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
            f"{update}, key = key, value = :value, updated_at = {CLOCK_TIMESTAMP} WHERE {_EXPECTED} {returning}"
        )
        self.touch = statement(
            f"{update} WHERE {_EXPECTED} AND (expires_at IS NOT NULL OR :ttl IS NOT NULL) RETURNING {columns}"
        )
        """Updates only the expiry time. `updated_at` is left unchanged so that the entry keeps its version."""


def check_ttl(ttl: object) -> timedelta | None:
    """Validate a time to live, which must be positive and at most 100 years. None means no expiry."""
    return None if ttl is None else check_duration("ttl", ttl, CENTURY_S)


def key_range(prefix: str) -> dict[str, str]:
    """Return the `start` and `stop` statement parameters that bound the keys starting with `prefix`."""
    validation.text("prefix", prefix, empty=True)
    return {"start": prefix, "stop": _upper_bound(prefix)}


def _upper_bound(prefix: str) -> str:
    """Return the smallest string, in code point order, that is greater than every string starting with `prefix`."""
    stem = prefix.rstrip(_LAST_CHARACTER)
    if not stem:
        return _LAST_CHARACTER * 256  # Keys have at most 255 characters, so this string sorts after every key.
    following = ord(stem[-1]) + 1
    return stem[:-1] + chr(_SURROGATES.stop if following in _SURROGATES else following)


def omit_reserved(key: str, stop: str) -> str:
    """Return the SQL condition that leaves the library's own state entries out of the `key_range` that ends at `stop`.

    They are included only if the range's prefix begins with theirs.
    """
    reserved_stop = _upper_bound(RESERVED_PREFIX)
    return f"""(NOT starts_with({key}, '{RESERVED_PREFIX}') OR {stop} COLLATE "C" <= '{reserved_stop}')"""


STATE = ExpiringEntries(StateEntry)
RUNTIME_CONFIG = ExpiringEntries(ConfigEntry)
ROUTING_TABLE = VersionedEntries(RoutingEntry)

MARK_LEASE = Statement(
    """
    UPDATE mesh_state
    SET updated_at = statement_timestamp(), created_at = statement_timestamp() + interval '1 microsecond'
    WHERE key = :key RETURNING version, updated_at
    """,
    plan=Plan.ONE_ROW,
)
"""Makes a state entry satisfy `IS_LEASE`, and gives it a new version."""
READ_LEASE_EXPIRY = Statement(
    f"SELECT expires_at FROM mesh_state WHERE {_FOUND} AND version = :version", plan=Plan.ONE_ROW, version="bigint"
)
STATE_HAS_POLICY = Statement("SELECT row_security_active('mesh_state')")


def _build_for_leases(command: str, lock: str) -> Statement:
    """Return a statement on the leases that still have their versions. It skips locked ones, which would delay all."""
    return Statement(
        f"""
        {command} WHERE key = ANY(ARRAY(
            SELECT key FROM mesh_state
            WHERE key = ANY(:key) AND version = (:version)[array_position(:key, CAST(key AS text))] AND {_LIVE}
            FOR {lock} SKIP LOCKED
        )) RETURNING key, version
        """,
        key="text[]",
        version="bigint[]",
        ttl="interval",
    )


RENEW_LEASES = _build_for_leases(f"UPDATE mesh_state SET expires_at = {CLOCK_TIMESTAMP} + :ttl", "NO KEY UPDATE")
RELEASE_LEASES = _build_for_leases("DELETE FROM mesh_state", "UPDATE")
