"""SQL statements that store messages and list them chronologically, and helpers that build their parameters."""

from collections.abc import Generator, Iterable
from contextlib import contextmanager
from datetime import datetime
from functools import cache
from hashlib import sha256
from operator import itemgetter, lt
from typing import Any

from mesh_storage._features.queue.sql.claim import MESSAGE_COLUMNS, MESSAGES
from mesh_storage._features.queue.sql.common import find_message, find_messages, statement
from mesh_storage._mapping import validation
from mesh_storage._mapping.model_info import model_of
from mesh_storage._mapping.table_sql import values_of
from mesh_storage._postgres.query_plans import seek, seek_next
from mesh_storage._postgres.statement import InsertTemplate, Plan, Row, Statement
from mesh_storage.errors import AlreadyExistsError, InvalidInputError
from mesh_storage.models import Message
from mesh_storage.models.base import NAME_LENGTH

_TABLE = MESSAGES.table
_NAMES = "id, from_node, to_node, content, timestamp"
CHECKS = {name: validation.of_column(f"Message.{name}", _TABLE.c[name]) for name in _NAMES.split(", ")}
CHECKS["timestamp"] = CHECKS["timestamp"].optional()
GENERATED = ("timestamp", "created_at", "queued")
"""The attributes that the database generates. `timestamp` is generated only if the caller omits it."""
MAPPED = model_of(Message)
# Also use `to_node` to break ties when sorting. In a distributed database, messages for different receivers may have
# the same id.
MAPPED.ties.append(_TABLE.c.to_node)

GIVEN_MESSAGES = f"unnest(:id, :from_node, :to_node, :content, :timestamp) AS input ({_NAMES})"
STORED = "id, timestamp, created_at, to_node"
"""The columns that are returned for a message that was inserted, or marked as queued."""


def insert_messages(*, queued: bool, to_others: bool = False, returning: str = STORED) -> InsertTemplate:
    """Return the INSERT of new messages, which skips existing ones. With `to_others`, it stores `:receivers_digest`."""
    names = f"{_NAMES}{', queued' if queued else ''}"
    timestamp = "coalesce(CAST(:timestamp AS bigint), floor(extract(epoch FROM now()))::bigint)"
    row = f":id, :from_node, :to_node, :content, {timestamp}{', true' if queued else ''}"
    if to_others:
        names += ", mesh_receivers_digest"
        row += ", :receivers_digest"
    # A message that is sent to receivers other than its `to_node` needs a globally unique id. A distributed database
    # has no unique constraint on `id` alone, so it rejects `ON CONFLICT (id)`. This error is intended, because the
    # message and its deliveries could otherwise be stored in different shards.
    conflict = f"ON CONFLICT {'(id)' if to_others else ''} DO NOTHING RETURNING {returning}"
    return InsertTemplate(f"INSERT INTO mesh_messages ({names})", row, conflict)


STORE = statement(insert_messages(queued=False, returning="timestamp, created_at").render_one())
_INSERT_MANY = insert_messages(queued=False, returning="id, timestamp, created_at").render_select(
    GIVEN_MESSAGES, *CHECKS
)
STORE_EACH = statement(_INSERT_MANY)
"""Stores messages and returns a row for each new message."""
STORE_MANY = statement(f"WITH stored AS ({_INSERT_MANY}) SELECT count(*) FROM stored")
"""Stores messages and returns the number of inserted rows as its result. The statement's row count cannot be used,
because Citus reports the number of selected rows for an INSERT ... SELECT."""
_SELECT = f"SELECT {MESSAGE_COLUMNS} FROM mesh_messages AS m"
# Comparing against a stored message needs only a digest of the content, which can be as large as 256 MiB.
DIGEST_COLUMNS = MESSAGE_COLUMNS.replace("m.content", "sha256(m.content)") + ", m.mesh_receivers_digest"
# The query also filters by receiver, because in a distributed database other receivers may have messages with the same
# id.
SELECT_STORED = Statement(find_message(DIGEST_COLUMNS, ":id", ":to_node"), plan=Plan.ONE_ROW, id="text")
SELECT_MANY = statement(find_messages(DIGEST_COLUMNS))
CREATED_AT = Statement(find_message("created_at", ":id"), plan=Plan.ONE_ROW, id="text")
"""Returns one row if a message with the given id exists."""
IDS = MAPPED.selected.with_only_columns(_TABLE.c.id)
"""Selects only the ids of messages, for a `Listing`."""

START = ("time", "id", "receiver")
"""The names of the parameters that hold the sort key after which a listing starts. If `receiver` is NULL, all messages
with the given id are skipped."""
_BY_TIME = ("timestamp", "id")
_BY_TIME_AND_RECEIVER = ("timestamp", "id", "to_node")


class MessageListingStatements:
    """SQL statements that list messages, optionally filtered by sender, recipient or both."""

    def __init__(self, *ends: str, has_time_range: bool) -> None:
        conditions = [seek(end, f":{end}") for end in ends[:1]]
        self._leading = ends[:1] if has_time_range else ends
        if len(ends) > 1:
            # Only after a plain equality does the scan stop at the end of a time range. The planner is then free to
            # read all of the sender's messages in that range.
            conditions.append("to_node = :to_node" if has_time_range else seek_next("to_node", ":to_node"))
        self._ends = "".join(f"{condition} AND " for condition in conditions)
        self._page_plan = Plan.PAGE if self._leading == ends else Plan.LISTING
        self.page = cache(self._build_page)
        counted = self._within("SELECT id FROM mesh_messages", "(timestamp, id) > (:time, :id)", _BY_TIME)
        is_filtered = ends or has_time_range
        self.count = _build_listing(f"SELECT count(*) FROM ({counted}) AS counted") if is_filtered else MESSAGES.count

    def _build_page(self, *, by_receiver: bool, newest_first: bool, has_start: bool) -> Statement:
        """Return the query for one page. Only a listing of the newest messages can lack a position to start after."""
        order = _BY_TIME_AND_RECEIVER if by_receiver else _BY_TIME
        sort_key = ", ".join(order)
        start = ", ".join(f":{name}" for name in START[: len(order)])
        if not newest_first:
            rows = self._within(_SELECT, f"({sort_key}) > ({start})", order)
        else:
            condition = f"({sort_key}) < ({start}) AND timestamp >= :first" if has_start else "timestamp >= :first"
            rows = self._within(_SELECT, condition, order, " DESC")
        page = _build_listing(f"{rows} LIMIT :limit")
        # No index ends with the receiver, so that order needs a sort.
        page.plan = Plan.FREE if by_receiver else self._page_plan
        return page

    def _within(self, select: str, condition: str, order: tuple[str, ...], direction: str = "") -> str:
        terms = ", ".join(name + direction for name in (*self._leading, *order))
        return f"{select} WHERE {self._ends}{condition} AND timestamp <= :last ORDER BY {terms}"


def _build_listing(sql: str) -> Statement:
    return Statement(sql, plan=Plan.LISTING, time="bigint", first="bigint", last="bigint", limit="integer")


_create_listing = cache(MessageListingStatements)


def read_position(row: Row, *, by_receiver: bool) -> tuple[int, str] | tuple[int, str, str]:
    """Return the sort key of a message's row."""
    message_id, _, to_node, _, timestamp, *_ = row
    return (timestamp, message_id, to_node) if by_receiver else (timestamp, message_id)


def columns_of(messages: Iterable[Message]) -> dict[str, list[Any]]:
    """Validate messages and return their values as one list per column."""
    attributes = MESSAGES.attributes("message", messages)
    return {name: check.column(values_of(name, attributes), attributes) for name, check in CHECKS.items()}


def id_taken(message_id: str, problem: str | None = None) -> AlreadyExistsError:
    """Return the error for a message whose id is in use."""
    error = AlreadyExistsError(problem or f"a different message with id {message_id!r} exists", field="Message.id")
    vars(error)["_message_id"] = message_id
    return error


@contextmanager
def locating_taken_id(ids: list[str]) -> Generator[None]:
    """Give such an error the message's position in the caller's argument, because the block sorts the messages."""
    try:
        yield
    except AlreadyExistsError as error:
        error.index = {key: index for index, key in enumerate(ids)}.get(vars(error).get("_message_id", ""))
        raise


def in_order(columns: dict[str, list[Any]]) -> dict[str, list[Any]]:
    """Deduplicate messages and sort them by id, so that concurrent inserts cannot deadlock.

    Raises:
        AlreadyExistsError: Two different messages have the same id.
    """
    if all(map(lt, columns["id"], columns["id"][1:], strict=False)):
        return columns
    rows = sorted(zip(*columns.values(), strict=True), key=itemgetter(0))
    ids = sorted(columns["id"])
    by_id = dict(zip(ids, rows, strict=True))
    if len(by_id) < len(rows):
        for message_id, row in zip(ids, rows, strict=True):
            if row != by_id[message_id]:
                raise id_taken(message_id, f"two different messages have the id {message_id!r}")
    return dict(zip(columns, map(list, zip(*by_id.values(), strict=True)), strict=True))


def arrays(columns: dict[str, list[Any]]) -> dict[str, list[Any]]:
    """Return the columns as array parameters.

    If all timestamps are None, they are sent as an empty array, which `unnest` pads with NULLs.
    """
    timestamps = columns["timestamp"]
    return columns | {"timestamp": []} if timestamps.count(None) == len(timestamps) else columns


def read_stored(row: Row) -> tuple[Message, bytes | None]:
    """Split a row of `DIGEST_COLUMNS` into the message and the digest of its receivers."""
    return MESSAGES.load.of_values(row[:-1]), row[-1]


def is_same(stored: Message, values: dict[str, Any]) -> bool:
    """Return whether a stored message has the given values. A timestamp of None in `values` is ignored.

    `stored` must come from `read_stored`.
    """
    values = values | {"content": sha256(values["content"]).digest()}
    return all(
        getattr(stored, name) == value for name, value in values.items() if value is not None or name != "timestamp"
    )


def listing_statements(
    to_node: str | None, from_node: str | None, since: int | datetime | None, until: int | datetime | None
) -> tuple[MessageListingStatements, dict[str, Any]]:
    """Return the listing statements and parameters for a message filter.

    Message ids are never empty, so the start position `(since, '')` sorts before every message with that timestamp.
    """
    first = validation.INT64_MIN if since is None else validation.unix_time("since", since)
    parameters: dict[str, Any] = {
        "first": first,
        "time": first,
        "id": "",
        "last": validation.INT64_MAX if until is None else validation.unix_time("until", until) - 1,
    }
    # If `until` is the smallest bigint, no timestamp can match. Use an empty range whose bounds still fit in a bigint.
    if parameters["last"] < validation.INT64_MIN:
        parameters |= {"time": validation.INT64_MAX, "last": validation.INT64_MIN}
    for name, node in (("to_node", to_node), ("from_node", from_node)):
        if node is not None:
            parameters[name] = validation.text(name, node, NAME_LENGTH)
    ends = tuple(name for name in ("from_node", "to_node") if name in parameters)
    return _create_listing(*ends, has_time_range=since is not None or until is not None), parameters


def criteria_of(
    to_node: str | None, from_node: str | None, since: int | datetime | None, until: int | datetime | None
) -> list[Any]:
    """Return a message filter as a list of SQLAlchemy criteria."""
    _, parameters = listing_statements(to_node, from_node, since, until)
    ends = [_TABLE.c[name] == parameters[name] for name in ("to_node", "from_node") if name in parameters]
    return [*ends, _TABLE.c.timestamp.between(parameters["time"], parameters["last"])]


def order_of(order_by: Any, newest_first: bool) -> Any:  # noqa: FBT001 - passed through from the public method
    """Return the sort order for a listing with criteria: `order_by` if given, otherwise the message timestamp."""
    if validation.flag("newest_first", newest_first) and order_by is not None:
        raise InvalidInputError("newest_first and order_by cannot be combined; pass only one of them", field="order_by")
    return order_by if order_by is not None else Message.timestamp.desc() if newest_first else Message.timestamp
