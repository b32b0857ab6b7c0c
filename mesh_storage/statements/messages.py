"""The statements that store messages and list them in the order of time, and what they are given."""

from __future__ import annotations

from collections.abc import Iterable
from operator import itemgetter, lt
from typing import Any

from sqlalchemy import (
    BigInteger,
    Column,
    ColumnElement,
    Select,
    Text,
    bindparam,
    cast,
    collate,
    func,
    select,
    tuple_,
)
from sqlalchemy.dialects.postgresql import insert
from sqlalchemy.sql.dml import ReturningInsert

from mesh_storage.errors import AlreadyExistsError, InvalidInputError
from mesh_storage.models import Message
from mesh_storage.models.columns import NAME_LENGTH
from mesh_storage.postgres.batch import Batch
from mesh_storage.postgres.statement import Statement
from mesh_storage.statements import checks
from mesh_storage.statements.aggregates import LIMIT, values_of
from mesh_storage.statements.claiming import MESSAGE_COLUMNS, MESSAGES
from mesh_storage.statements.mapped.model import model_of
from mesh_storage.statements.sql import GIVEN_IDS, TEXTS, statement

_TABLE = MESSAGES.table
_COLUMNS: list[Column[Any]] = [_TABLE.c.id, _TABLE.c.from_node, _TABLE.c.to_node, _TABLE.c.content, _TABLE.c.timestamp]
_BATCH = Batch({column.name: column.type for column in _COLUMNS})
CHECKS = {column.name: checks.of_column(f"Message.{column.name}", column) for column in _COLUMNS}
CHECKS["timestamp"] = CHECKS["timestamp"].optional()
GIVEN = ("timestamp", "created_at", "queued")
"""The attributes that the database gives, the first one only where it is missing."""
QUEUED = MESSAGES.names.index("queued")
MAPPED = model_of(Message)
MAPPED.ties.append(_TABLE.c.to_node)  # in a distributed database, an id is unique for each receiver


def _or_now(timestamp: ColumnElement[Any]) -> ColumnElement[Any]:
    return func.coalesce(timestamp, cast(func.floor(func.extract("epoch", func.now())), BigInteger))


def _store() -> ReturningInsert[Any]:
    values: dict[Column[Any], ColumnElement[Any]] = {column: bindparam(column.name) for column in _COLUMNS}
    values[_TABLE.c.timestamp] = _or_now(bindparam("timestamp", type_=BigInteger))
    times: list[Column[Any]] = [_TABLE.c.timestamp, _TABLE.c.created_at]
    return insert(_TABLE).values(values).on_conflict_do_nothing().returning(*times)


def _store_many() -> Select[Any]:
    rows = _BATCH.table()
    values = [*(rows.c[column.name] for column in _COLUMNS[:-1]), _or_now(rows.c.timestamp)]
    stored = insert(_TABLE).from_select(_COLUMNS, select(*values)).on_conflict_do_nothing()
    return select(func.count()).select_from(stored.returning(_TABLE.c.id).cte("stored"))


STORE = Statement(_store)
STORE_MANY = Statement(_store_many, writes=True)
"""Returns how many are new: of an INSERT ... SELECT, Citus reports the number selected."""
# By receiver as well, since in a distributed database others may have messages of the same id.
SELECT_STORED = Statement(
    lambda: select(*MESSAGES.stored).where(
        _TABLE.c.to_node == collate(bindparam("to_node", type_=Text), "POSIX"), _TABLE.c.id == bindparam("id")
    )
)
SELECT_MANY = statement(
    f"SELECT {MESSAGE_COLUMNS} FROM mesh_messages AS m WHERE m.id IN {GIVEN_IDS}",  # noqa: S608 - our own names
    writes=False,
    id=TEXTS,
)


START = {"time": BigInteger, "id": Text, "receiver": Text}
"""The place that a listing starts behind. If the receiver is NULL, that is behind all messages of this id."""
PLACE = {
    False: itemgetter(*map(MESSAGES.names.index, ("timestamp", "id"))),
    True: itemgetter(*map(MESSAGES.names.index, ("timestamp", "id", "to_node"))),
}
"""Returns the place of a row, without its receiver or with it."""


class Traffic:
    """The statements that list all messages, or those to a node, from a node, or between two nodes."""

    def __init__(self, *ends: Column[Any]) -> None:
        self._ends = ends
        by_time = (_TABLE.c.timestamp, _TABLE.c.id)
        self.pages = {
            (by_receiver, newest_first, behind): self._listing(order, newest_first=newest_first, behind=behind)
            for by_receiver, order in ((False, by_time), (True, (*by_time, _TABLE.c.to_node)))
            for newest_first, behind in ((False, True), (True, True), (True, False))
        }
        """By whether receivers count for the order, whether the newest come first, and whether there is a place behind
        which the listing starts: the oldest first, there always is."""
        within = list(self._within(by_time, newest_first=False, behind=True))
        self.count = Statement(lambda: select(func.count()).select_from(_TABLE).where(*within))

    def _listing(self, order: tuple[Column[Any], ...], *, newest_first: bool, behind: bool) -> Statement:
        def build() -> Select[Any]:
            sorted_by = [column.desc() for column in order] if newest_first else order
            within = self._within(order, newest_first=newest_first, behind=behind)
            return select(*MESSAGES.stored).where(*within).order_by(*sorted_by).limit(LIMIT)

        return Statement(build)

    def _within(
        self, order: tuple[Column[Any], ...], *, newest_first: bool, behind: bool
    ) -> Iterable[ColumnElement[bool]]:
        yield from (end == bindparam(end.name) for end in self._ends)
        start: list[ColumnElement[Any]] = [bindparam(name, type_=kind) for name, kind in START.items()]
        place, given = tuple_(*order), tuple_(*start[: len(order)])
        if behind:
            yield place < given if newest_first else place > given
        if newest_first:
            yield _TABLE.c.timestamp >= bindparam("first", type_=BigInteger)
        yield _TABLE.c.timestamp <= bindparam("last", type_=BigInteger)


_TRAFFIC = {
    (False, False): Traffic(),
    (True, False): Traffic(_TABLE.c.to_node),
    (False, True): Traffic(_TABLE.c.from_node),
    (True, True): Traffic(_TABLE.c.from_node, _TABLE.c.to_node),
}


def columns_of(messages: Iterable[Message]) -> dict[str, list[Any]]:
    """Return the checked values of messages by column.

    Raises:
        InvalidInputError: A value is invalid; names the field.
    """
    given = MESSAGES.attributes("message", messages)
    return {name: check.column(values_of(name, given), given) for name, check in CHECKS.items()}


def in_order(columns: dict[str, list[Any]]) -> dict[str, list[Any]]:
    """Deduplicate messages and sort them by id, so that concurrent stores cannot deadlock.

    Raises:
        AlreadyExistsError: Two different messages have the same id.
    """
    if all(map(lt, columns["id"], columns["id"][1:])):
        return columns
    rows = sorted(zip(*columns.values(), strict=True), key=itemgetter(0))
    by_id = {row[0]: row for row in rows}
    if len(by_id) < len(rows):
        for row in rows:
            if row != by_id[row[0]]:
                raise AlreadyExistsError(f"two different messages have the id {row[0]!r}")
    return dict(zip(columns, map(list, zip(*by_id.values(), strict=True)), strict=True))


def arrays(columns: dict[str, list[Any]]) -> dict[str, list[Any]]:
    """Return columns as they are sent: without timestamps if none has one, for which `unnest` fills in NULL."""
    timestamps = columns["timestamp"]
    return columns | {"timestamp": []} if timestamps.count(None) == len(timestamps) else columns


def is_same(found: Message, values: dict[str, Any]) -> bool:
    """Return whether a stored message is the one given, which may lack a timestamp."""
    return all(
        getattr(found, name) == value for name, value in values.items() if value is not None or name != "timestamp"
    )


def traffic_of(
    to_node: str | None, from_node: str | None, since: int | None, until: int | None
) -> tuple[Traffic, dict[str, Any]]:
    """Return the statements for a filter and their parameters; ids are never empty, so ('since', '') sorts first."""
    first = checks.INT64_MIN if since is None else checks.integer("since", since)
    parameters: dict[str, Any] = {
        "first": first,
        "time": first,
        "id": "",
        "last": checks.INT64_MAX if until is None else checks.integer("until", until) - 1,
    }
    if parameters["last"] < checks.INT64_MIN:  # an empty range below the smallest bigint
        parameters |= {"time": checks.INT64_MAX, "last": checks.INT64_MIN}
    for name, node in (("to_node", to_node), ("from_node", from_node)):
        if node is not None:
            parameters[name] = checks.text(name, node, NAME_LENGTH)
    return _TRAFFIC[to_node is not None, from_node is not None], parameters


def criteria_of(to_node: str | None, from_node: str | None, since: int | None, until: int | None) -> list[Any]:
    """Return the same filter as criteria."""
    _, given = traffic_of(to_node, from_node, since, until)
    ends = [_TABLE.c[name] == given[name] for name in ("to_node", "from_node") if name in given]
    return [*ends, _TABLE.c.timestamp.between(given["time"], given["last"])]


def order_of(order_by: Any, newest_first: bool) -> Any:  # noqa: FBT001 - as the caller has named it
    """Return the order of a listing by criteria: that of time, unless another is given."""
    if checks.flag("newest_first", newest_first) and order_by is not None:
        raise InvalidInputError("newest_first and order_by are two orders; give one", field="order_by")
    return order_by if order_by is not None else Message.timestamp.desc() if newest_first else Message.timestamp
