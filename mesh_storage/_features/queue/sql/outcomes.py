"""SQL statements that store and list outcomes of deliveries. Only an `ack` without a result leaves none.

A distributed database stores an outcome in its receiver's shard. If it was distributed before revision 0036, outcomes
stay on the coordinator until `distribute` runs again, so the statements for Citus work with both layouts.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import cache, lru_cache
from typing import Any, Literal, overload

from mesh_storage._features.queue.sql.claim import HAS_EXPIRED
from mesh_storage._features.queue.sql.common import ByReceivers, find_message, find_messages, is_listed, statement
from mesh_storage._features.queue.sql.settle import join_leases, lease_rows, unnest_rows
from mesh_storage._features.queue.types import State
from mesh_storage._mapping.pagination import Position
from mesh_storage._mapping.table_sql import CLOCK_TIMESTAMP
from mesh_storage._postgres.query_plans import as_filter, in_shard
from mesh_storage._postgres.statement import InsertTemplate, Row, Statement, StatementVariants
from mesh_storage._util import json_bytes
from mesh_storage.models.tables import HAS_LISTED_MESSAGE, MESSAGE_OF_RESULTS, OUTCOMES

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND = timedelta(microseconds=1)
_END_OF_TIME = (datetime.max.replace(tzinfo=UTC) - _EPOCH) // _MICROSECOND


@dataclass(frozen=True, slots=True)
class Result:
    """The outcome or current delivery state of a message for one receiver."""

    receiver: str
    """The name of the receiver."""
    state: Literal["done", "failed", "cancelled", "expired"] | State
    """`done`, `failed`, `cancelled`, `expired`, or the state of the unacknowledged delivery, such as `dead`."""
    result: bytes | None
    """The result that the receiver passed to `ack` or `fail`."""
    reason: str | None
    """The reason why the delivery was dead-lettered."""
    at: datetime | None
    """When the delivery ended or died, or None while it is pending."""
    message_id: str = ""
    """The id of the message."""

    @overload
    def json[T](self, model: type[T]) -> T: ...
    @overload
    def json(self, model: object = ...) -> Any: ...
    def json(self, model: object = json_bytes.UNSET) -> Any:
        """Parse or validate the result like `Message.json`. A missing result counts as null.

        Raises:
            InvalidInputError: The result is not JSON, or does not match `model`.
        """
        return json_bytes.decode("Result.result", b"null" if self.result is None else self.result, model)


def insert_outcomes(clock: str, *, at: str = "NULL", copied: Mapping[str, str] | None = None) -> InsertTemplate:
    """Return the INSERT of outcomes. `at` overrides the time, and `copied` maps further columns to their SQL.

    It overwrites the outcome of an earlier message that had the same id, and was deleted without using this library.
    """
    # An outcome that seems older than its message is not listed, and a Citus server with a faster clock may have dated
    # the message. A token is the time of a claim, which is never before the delivery was due.
    settled_at = f"coalesce({at}, greatest({clock}, to_timestamp(CAST(:token AS bigint) / 1e6::float)))"
    values = {"token": ":token", "state": ":state", "result": ":result", "settled_at": settled_at, **(copied or {})}
    replaced = ", ".join(f"{name} = excluded.{name}" for name in values)
    return InsertTemplate(
        f"INSERT INTO mesh_outcomes (receiver, message_id, {', '.join(values)})",
        f":receiver, :message_id, {', '.join(values.values())}",
        f"ON CONFLICT (message_id, receiver) DO UPDATE SET {replaced}",
    )


@lru_cache(maxsize=16)
def build_keep(*tenant_columns: str) -> Statement:
    """Return the statement that stores outcomes, and copies the quoted `tenant_columns` from the JSON `:delivery`."""
    names = [name.replace(":", r"\:") for name in tenant_columns]
    delivery = "jsonb_populate_record(CAST(NULL AS mesh_outcomes), CAST(given.delivery AS jsonb))"
    copied = {name: f"({delivery}).{name}" for name in names}
    columns = ("receiver", "message_id", "token", "at", *(["delivery"] if copied else []))
    insert = insert_outcomes(CLOCK_TIMESTAMP, at="given.at", copied=copied)
    return statement(insert.render_select(unnest_rows("given", *columns), *columns))


KEEP = build_keep()
# The session that removes a delivery may act for no tenant or for another one, so the default of a tenant column would
# be wrong. Other columns keep their defaults, because a copied serial number or time would be wrong too.
SELECT_TENANT_COLUMNS = f"""
    SELECT array_agg(quote_ident(o.attname) ORDER BY o.attnum) FROM pg_attribute AS o
    JOIN pg_attribute AS d ON d.attrelid = 'mesh_deliveries'::regclass AND d.attname = o.attname
    WHERE o.attrelid = 'mesh_outcomes'::regclass AND o.attnum > {len(OUTCOMES.columns)} AND NOT o.attisdropped
    AND o.attgenerated = '' AND (
        EXISTS (
            SELECT FROM pg_depend WHERE classid = 'pg_policy'::regclass AND refclassid = 'pg_class'::regclass
            AND (refobjid, refobjsubid) IN ((o.attrelid, o.attnum), (d.attrelid, d.attnum)) OFFSET 0
        ) OR EXISTS (
            SELECT FROM pg_attrdef WHERE adrelid = o.attrelid AND adnum = o.attnum
            AND strpos(pg_get_expr(adbin, adrelid), 'current_setting') > 0 OFFSET 0
        )
    )
    """
TENANT_COLUMNS = statement(SELECT_TENANT_COLUMNS)
"""Selects an array of the quoted names of the application's tenant columns, or NULL."""


@cache
def select_as_json(*, many_receivers: bool) -> Statement:
    return statement(
        f"""
        SELECT d.receiver, d.message_id, CAST(to_jsonb(d) AS text)
        FROM mesh_deliveries AS d, {join_leases(many_receivers=many_receivers)}
        """
    )


def _build_lookup(sql: str) -> ByReceivers:
    """Build both variants of a query in which `{outcome}` is the stored outcome of a row of `{leases}`."""

    @cache
    def build(*, many_receivers: bool) -> Statement:
        receiver = "lease.receiver" if many_receivers else "CAST(:receiver AS text)"
        outcome = f"mesh_outcomes WHERE message_id = lease.message_id AND receiver = {receiver}"
        return statement(
            sql.format(receiver=receiver, leases=lease_rows(many_receivers=many_receivers), outcome=outcome)
        )

    return build


lock_writable = _build_lookup(
    """
    SELECT {receiver}, lease.message_id, lease.token FROM {leases}
    WHERE (SELECT token FROM {outcome}) IS NULL OR EXISTS (SELECT FROM {outcome} FOR UPDATE SKIP LOCKED)
    """
)
"""Locks the existing outcome rows that `KEEP` will replace. Returns the given deliveries whose outcomes can be written
without waiting for a lock."""
select_answered = _build_lookup(
    """
    SELECT {receiver}, lease.message_id, o.result IS NOT DISTINCT FROM :result FROM {leases}
    CROSS JOIN LATERAL (SELECT result FROM {outcome} AND token = lease.token AND state = :state LIMIT 1) AS o
    """
)
"""Selects the given deliveries that have already ended in `:state`. Each row also reports whether the stored result
equals `:result`."""
_AFTER_RECEIVER = f"""
    {MESSAGE_OF_RESULTS} = :message_id AND {HAS_LISTED_MESSAGE} AND receiver COLLATE "C" > :after
    ORDER BY receiver COLLATE "C" LIMIT :limit
"""
_OPEN_STATE = f"""CASE
    WHEN {HAS_EXPIRED} THEN 'expired' WHEN state IN ('dead', 'waiting') THEN state
    WHEN available_at <= statement_timestamp() THEN 'due' WHEN state = 'queued' THEN 'delayed' ELSE state
END"""
_IS_CURRENT = "(settled_at < :stored_at) IS NOT TRUE"
OPEN = statement(
    f"""
    SELECT receiver, {_OPEN_STATE}, NULL, reason, CASE WHEN {HAS_EXPIRED} THEN expires_at ELSE dead_at END
    FROM mesh_deliveries AS d WHERE {_AFTER_RECEIVER}
    """,
)
# The cast keeps a prepared statement valid when `distribute` changes the column's type.
SETTLED = statement(
    f"""
    SELECT CAST(receiver AS text), state, result, NULL, settled_at FROM mesh_outcomes
    WHERE {_IS_CURRENT} AND {_AFTER_RECEIVER}
    """,
)
"""Lists the stored outcomes of a message, excluding the outcomes of an earlier message with the same id."""


def _is_locked(row: str) -> str:
    """Return the condition that a transaction has locked or changed a row, and had not ended before the snapshot.

    Unlike FOR UPDATE SKIP LOCKED, it works for a role that may only read, and on several shards. If several
    transactions share the lock, `xmax` is not a transaction id, and the lock may go unnoticed.
    """
    next_xid = "CAST(CAST(pg_snapshot_xmax(pg_current_snapshot()) AS text) AS bigint)"
    # `xmax` has only the lower 32 bits of the id. The shifts keep the sign, for a transaction newer than the snapshot.
    distance = f"(({next_xid} - CAST(CAST({row}.xmax AS text) AS bigint)) << 32 >> 32)"
    xid = f"CAST(CAST({next_xid} - {distance} AS text) AS xid8)"
    return f"""CASE
        WHEN {row}.xmax = '0' OR age({row}.xmax) <= 0 OR {distance} >= {next_xid} THEN false
        WHEN pg_visible_in_snapshot({xid}, pg_current_snapshot()) THEN pg_xact_status({xid}) = 'in progress' ELSE true
    END"""


UNSTORED = "unstored"
"""The state of an expired delivery whose row has not been replaced by an outcome yet."""
LOCKED_DEAD = "locked dead"
"""The state of a dead letter that a transaction may be redriving or cancelling."""
# A call locks an ordering group first, and may then wait for another row before it locks the delivery.
_IS_LANE_LOCKED = f"""(
    SELECT {_is_locked("lane")} FROM mesh_delivery_lanes AS lane WHERE lane.receiver = d.receiver AND lane.key = d.key
)"""
_STATE_WITH_LOCKS = f"""CASE
    WHEN state = 'dead' AND {_is_locked("d")} THEN '{LOCKED_DEAD}'
    WHEN {HAS_EXPIRED} IS NOT TRUE THEN {_OPEN_STATE}
    WHEN ({_is_locked("d")} OR {_IS_LANE_LOCKED}) IS NOT TRUE THEN '{UNSTORED}'
    WHEN state = 'queued' THEN 'due' ELSE state
END"""


def _select_open_states(*, sees_locks: bool) -> str:
    state = _STATE_WITH_LOCKS if sees_locks else _OPEN_STATE
    return f"SELECT receiver, {state} AS state FROM mesh_deliveries AS d WHERE message_id = :message_id"


def _count(open_states: str) -> Statement:
    return statement(
        f"""
        SELECT state, count(*) FROM (
            SELECT coalesce(min(settled), min(state)) AS state FROM (
                SELECT receiver, state, NULL AS settled FROM {open_states}
                UNION ALL SELECT receiver, NULL, state FROM mesh_outcomes
                WHERE message_id = :message_id AND {_IS_CURRENT}
            ) AS either GROUP BY receiver
        ) AS receivers GROUP BY state ORDER BY state
        """
    )


@cache
def count(*, sees_locks: bool) -> Statement:
    """Return the query that counts a message's receivers by state, in one snapshot.

    With `sees_locks`, an expired delivery keeps its pending state while a transaction may be settling it, and the
    states include `UNSTORED` and `LOCKED_DEAD`.
    """
    return _count(f"({_select_open_states(sees_locks=sees_locks)}) AS unsettled")


@cache
def list_open_states(*, sees_locks: bool) -> Statement:
    unsettled = _select_open_states(sees_locks=sees_locks)
    return statement(f"SELECT array_agg(receiver), array_agg(state) FROM ({unsettled} OFFSET 0) AS unsettled")


COUNT_GIVEN = _count(unnest_rows("unsettled", "receiver", "state"))
"""The variant of `count` for a distributed database, which takes the result of `list_open_states`."""
MAY_REMOVE_EXPIRED = statement(
    """
    SELECT has_table_privilege('mesh_deliveries', 'delete') AND has_table_privilege('mesh_outcomes', 'insert')
    AND current_setting('transaction_read_only') = 'off'
    """
)
EXPIRED_OF_MESSAGE = statement(
    f"""
    SELECT receiver, message_id, token FROM mesh_deliveries WHERE {as_filter(HAS_EXPIRED)} AND {_AFTER_RECEIVER}
    """
)
_IS_PENDING = as_filter(f"state <> 'dead' AND {HAS_EXPIRED} IS NOT TRUE")
PENDING = StatementVariants(
    single_server=statement(
        f"""
        SELECT id FROM unnest(:id) AS id
        WHERE (SELECT true FROM mesh_deliveries WHERE message_id = id.id AND {_IS_PENDING} ORDER BY receiver LIMIT 1)
        """
    ),
    distributed=statement(
        f"SELECT DISTINCT message_id FROM mesh_deliveries WHERE message_id = ANY(:id) AND {_IS_PENDING}"
    ),
)
"""Selects those of the given message ids that have a delivery which has neither ended nor died."""


def _select_own(receiver: str) -> str:
    return " UNION ALL ".join(
        f"(SELECT *, xmax FROM mesh_deliveries WHERE {is_listed(state, receiver)} ORDER BY receiver, seq LIMIT :limit)"
        for state in ("'queued'", "'leased'", "'waiting'")
    )


def _build_history(searched: str, horizon: str, to_node: str | None = None) -> Statement:
    """Return the query for the next `:wanted` results of a receiver, newest first, as the fields of `Result`.

    An expired delivery is listed with the time that its outcome will have, so its position never changes. No index has
    a receiver's expired deliveries, so the query looks for them among `:limit` rows of `searched`. If that has more
    rows, a row without a message id appears at the time `horizon`, from which on the listing may be incomplete.
    """
    # As in `results`, the message must be visible, and must not be a later one with the same id.
    is_current = find_message("(o.settled_at < m.created_at) IS NOT TRUE", "o.message_id", to_node)
    # An `ack` that began in time may commit after the expiry.
    is_final = f"{HAS_EXPIRED} AND (state <> 'leased' OR NOT {_is_locked('d')})"
    is_next = f"(settled_at, {MESSAGE_OF_RESULTS}) < (:settled_at, :message_id)"
    newest_first = f"ORDER BY settled_at DESC, {MESSAGE_OF_RESULTS} DESC"
    return statement(
        f"""
        WITH searched AS MATERIALIZED (
            SELECT message_id, expires_at AS settled_at, receiver = :receiver AND {is_final} AS is_wanted
            FROM ({searched}) AS d
        )
        SELECT CAST(:receiver AS text), state, result, NULL, settled_at, message_id FROM (
            (
                SELECT state, result, settled_at, message_id FROM mesh_outcomes AS o
                WHERE receiver COLLATE "C" = CAST(:receiver AS text) AND {in_shard("receiver")}
                AND {is_next} AND ({is_current}) {newest_first} LIMIT :wanted
            ) UNION ALL (
                SELECT 'expired', NULL, settled_at, message_id
                FROM (SELECT * FROM searched WHERE is_wanted AND {is_next} {newest_first} OFFSET 0) AS o
                WHERE ({is_current}) {newest_first} LIMIT :wanted
            ) UNION ALL SELECT NULL, NULL, {horizon}, NULL FROM searched HAVING count(*) >= :limit
        ) AS results {newest_first} LIMIT :wanted
        """
    )


_OWN = _select_own(":receiver")
HISTORY_BY_RECEIVER = StatementVariants(
    single_server=_build_history(_OWN, ":settled_at"), distributed=_build_history(_OWN, ":settled_at", ":receiver")
)
"""Lists a receiver's results, searching its open deliveries for the expired ones."""
HISTORY_BY_EXPIRY = _build_history(
    f"""
    SELECT *, xmax FROM mesh_deliveries WHERE {HAS_EXPIRED} AND expires_at <= :settled_at
    ORDER BY expires_at DESC LIMIT :limit
    """,
    "min(settled_at)",
)
"""Lists a receiver's results, searching the expired deliveries of all receivers, which only a single server can."""


def is_complete(history: Sequence[Row]) -> bool:
    """Return whether a query for a receiver's results has searched enough deliveries."""
    return all(message_id is not None for *_, message_id in history)


def read_position(row: Row) -> Position:
    """Return the sort key of a row of a receiver's results, with its time in microseconds."""
    *_, settled_at, message_id = row
    return (settled_at - _EPOCH) // _MICROSECOND, message_id


def bind_position(position: Position | None) -> dict[str, object]:
    """Return the parameters with which a receiver's results start after a sort key."""
    microseconds, message_id = position or (_END_OF_TIME, "")
    return {
        "settled_at": _EPOCH + min(max(int(microseconds), 0), _END_OF_TIME) * _MICROSECOND,
        "message_id": message_id,
    }


_EXPIRED = f"FROM mesh_deliveries WHERE {HAS_EXPIRED} ORDER BY expires_at LIMIT :limit"
EXPIRED = statement(f"SELECT receiver, message_id, token {_EXPIRED}")


def _build_search(rows: str, is_wanted: str) -> Statement:
    """Return the query for the number of `rows`, and for arrays that identify the first `:wanted` matching ones."""
    names = ("receiver", "message_id", "token")
    arrays = ", ".join(f"(array_agg({name}) FILTER (WHERE {is_wanted}))[1\\:CAST(:wanted AS int)]" for name in names)
    return statement(f"SELECT count(*), {arrays} FROM ({rows}) AS d")


# The array is wrapped in a subquery, so that the server builds a hash table of the receivers.
SEARCH_EXPIRED = _build_search(f"SELECT * {_EXPIRED}", "receiver = ANY (SELECT unnest(:receiver))")
"""Searches the first `limit` expired deliveries for those of the receivers."""


@cache
def search_own(*, many_receivers: bool) -> Statement:
    """Return the query that searches `:limit` deliveries of the receivers for the expired ones."""
    of_each = f"SELECT own.* FROM unnest(:receiver) AS name, LATERAL ({_select_own('name')}) AS own LIMIT :limit"
    return _build_search(of_each if many_receivers else _OWN, HAS_EXPIRED)


_SAMPLE = "mesh_outcomes TABLESAMPLE SYSTEM (least(100, 100 * 2.0 ^ {} / greatest({}, 1))::real)"
_SHARD_SIZE = "(SELECT pg_relation_size(tableoid) FROM mesh_outcomes LIMIT 1)"  # The coordinator's table is empty.
SOME = StatementVariants(
    single_server=statement(
        "SELECT DISTINCT message_id FROM " + _SAMPLE.format(20, "pg_relation_size('mesh_outcomes')")
    ),
    # The limit matters if other shards are much larger than the measured one.
    distributed=statement(f"SELECT message_id FROM {_SAMPLE.format(16, _SHARD_SIZE)} ORDER BY random() LIMIT 10000"),
)
"""Selects message ids from a random sample of the outcomes: about 1 MiB, or 64 KiB of each shard. Scanning the whole
table on every run would be slow."""
_FORGOTTEN = "FROM mesh_outcomes WHERE message_id = ANY(:id) AND settled_at < CAST(:before AS timestamptz)"
FORGET = StatementVariants(
    single_server=statement(
        f"DELETE FROM mesh_outcomes WHERE ctid = ANY(ARRAY(SELECT ctid {_FORGOTTEN} ORDER BY message_id LIMIT :limit))"
        f" AND {as_filter('message_id = ANY(:id) AND settled_at < :before')}"
    ),
    distributed=statement(
        f"""
        WITH first AS MATERIALIZED (SELECT message_id, receiver {_FORGOTTEN} LIMIT :limit)
        DELETE {_FORGOTTEN} AND {as_filter("(message_id, receiver) IN (SELECT * FROM first)")}
        """
    ),
)
"""Deletes up to `limit` outcomes of the given messages."""
STORED = statement(f"SELECT statement_timestamp(), ARRAY({find_messages('id')})")
"""Selects the current time, and an array of the given message ids that exist in `mesh_messages`."""


def of_claims(rows: Sequence[Row], state: str, result: bytes | None) -> dict[str, object]:
    """Return the parameters of `KEEP` for deliveries that are given as their receivers, message ids and tokens."""
    receivers, ids, tokens = map(list, zip(*rows, strict=True))
    return {"receiver": receivers, "message_id": ids, "token": tokens, "at": [], "state": state, "result": result}


def of_removed(rows: Sequence[Row]) -> dict[str, object]:
    """Return the parameters of `KEEP` for expired deliveries that were removed."""
    receivers, ids, _, _, tokens, times = map(list, zip(*rows, strict=True))
    return {"receiver": receivers, "message_id": ids, "token": tokens, "at": times, "state": "expired", "result": None}
