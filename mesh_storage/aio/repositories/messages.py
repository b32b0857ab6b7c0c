"""The message repository: store, send, list and delete messages. `claim` and `ack` are in `delivery_queue.py`."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterable
from operator import itemgetter
from typing import Any, cast

from mesh_storage.aio.repositories.base import AsyncPaginator
from mesh_storage.aio.repositories.delivery_queue import AsyncDeliveryQueue
from mesh_storage.aio.repositories.maintenance import AsyncMaintenance
from mesh_storage.aio.repositories.model import EXPRESSIONS, AsyncRuntimeReader, Load
from mesh_storage.errors import (
    AlreadyExistsError,
    ConflictError,
    InvalidInputError,
    MeshStorageError,
    NotFoundError,
)
from mesh_storage.messaging.current_delivery import CURRENT_DELIVERY
from mesh_storage.messaging.sql import delete as delete_sql
from mesh_storage.messaging.sql import enqueue as enqueue_sql
from mesh_storage.messaging.sql import store as store_sql
from mesh_storage.messaging.sql.claim import MESSAGES
from mesh_storage.messaging.types import check_receiver, check_times
from mesh_storage.models import Message
from mesh_storage.models.undo_log import mark_written
from mesh_storage.orm.criteria_cache import Criterion
from mesh_storage.orm.keyset import KeysetPosition, Listing, OrderBy
from mesh_storage.postgres.statement import Row, Statement
from mesh_storage.tables import validation
from mesh_storage.tables.pagination import MAX_ROWS, Page, Position
from mesh_storage.util.durations import Duration


class AsyncMessageRepository(AsyncDeliveryQueue):
    """The repository of messages, and of their deliveries."""

    async def find(self, key: str | Criterion, *more: Criterion) -> Message | None:
        """Return the message with this id, or the only one that matches these criteria, or None.

        Raises:
            ConflictError: Several match.
        """
        if isinstance(key, str) and not more:
            return await super().find(key)
        return await self._by_criteria.find(key, *more)

    async def get(self, key: str | Criterion, *more: Criterion) -> Message:
        """Return what `find` does.

        Raises:
            NotFoundError: There is none.
        """
        if not isinstance(key, str) or more:
            return await self._by_criteria.get(key, *more)
        rows = await self._transaction.fetch_all(MESSAGES.select, {"key": MESSAGES.check_key.one(key)})
        if not rows:
            raise NotFoundError(MESSAGES.name, key)
        return MESSAGES.load.one(rows[0])

    async def page(
        self,
        *criteria: Criterion,
        to_node: str | None = None,
        from_node: str | None = None,
        since: int | None = None,
        until: int | None = None,
        newest_first: bool = False,
        order_by: OrderBy = None,
        load: Load = (),
        after: str | None = None,
        limit: int = 100,
    ) -> Page[Message]:
        """Return up to `limit` (at most 10,000) messages in time order, starting after the cursor `after`.

        `since` (inclusive) and `until` (exclusive) are Unix times in seconds. `criteria`, `order_by` and `load` are as
        for any model; without them, a cursor goes on in either direction.
        """
        if criteria or order_by is not None or load:
            matching, order = (
                store_sql.criteria_of(to_node, from_node, since, until),
                store_sql.order_of(order_by, newest_first),
            )
            return await self._by_criteria.page(
                *criteria, *matching, order_by=order, load=load, after=after, limit=limit
            )
        return await self._by_time(to_node, from_node, since, until, newest_first=newest_first).page(after, limit)

    def stream(
        self,
        *criteria: Criterion,
        to_node: str | None = None,
        from_node: str | None = None,
        since: int | None = None,
        until: int | None = None,
        newest_first: bool = False,
        order_by: OrderBy = None,
        load: Load = (),
        batch_size: int = 1000,
    ) -> AsyncGenerator[Message, None]:
        """Yield all messages that `page` lists, with at most `batch_size` in memory."""
        if criteria or order_by is not None or load:
            matching, order = (
                store_sql.criteria_of(to_node, from_node, since, until),
                store_sql.order_of(order_by, newest_first),
            )
            return self._by_criteria.stream(*criteria, *matching, order_by=order, load=load, batch_size=batch_size)
        return self._by_time(to_node, from_node, since, until, newest_first=newest_first).stream(batch_size)

    async def count(
        self,
        *criteria: Criterion,
        to_node: str | None = None,
        from_node: str | None = None,
        since: int | None = None,
        until: int | None = None,
    ) -> int:
        """Return the exact number of messages that `page` lists, which takes an index scan over all of them."""
        if criteria:
            return await self._by_criteria.count(*criteria, *store_sql.criteria_of(to_node, from_node, since, until))
        traffic, parameters = store_sql.traffic_of(to_node, from_node, since, until)
        return int(await self._fetch_value(traffic.count, **parameters))

    async def store(self, message: Message) -> Message:
        """Store a message and return it with its `timestamp` and `created_at`; storing the same again has no effect.

        A message without a timestamp gets the time of the database's clock.

        Raises:
            AlreadyExistsError: A different message has this id.
            InvalidInputError: A value is invalid; names the field.
        """
        with self._transaction.apart([message]):
            await self._store_by(store_sql.STORE, None, message)
        return message

    async def store_many(self, messages: Iterable[Message]) -> int:
        """Store many messages in one statement and return the number of new ones.

        Raises:
            AlreadyExistsError: A different message has one of the ids; the unit of work can only be rolled back.
            InvalidInputError: A value is invalid; names the field. Nothing was stored.
        """
        columns = store_sql.in_order(store_sql.columns_of(messages))
        if not columns["id"]:
            return 0
        stored: int = await self._fetch_value(store_sql.STORE_MANY, **store_sql.arrays(columns))
        if stored < len(columns["id"]):
            await self._check_same(columns)
        return stored

    async def send(
        self,
        message: Message,
        *,
        delay: Duration | None = None,
        key: str | None = None,
        receivers: Iterable[str] | None = None,
        expires: Duration | None = None,
    ) -> Message:
        """Store a message and queue it for its receivers, in the same commit; sending the same again has no effect.

        A message that is there already is queued unless it was before, whatever became of its deliveries.

        Args:
            message: The message, as for `store`.
            delay: How long after now it is due; it is at once if None.
            key: Messages of one key (1 to 255 characters) go to a receiver one at a time, in the order of sending: a
                message that is delayed, fails or is dead holds up the others of its key. Two units of work that send
                to the same key and receiver wait for one another.
            receivers: To whom, one delivery each; to its `to_node` if None. In a distributed database, nobody else.
            expires: How long after now it is handed out no more; a lease that runs then may finish.

        Raises:
            AlreadyExistsError: A different message has this id.
            ConflictError: An earlier message with this id was deleted beside this library, and its delivery, which
                nobody has claimed since, has another key. The unit of work can only be rolled back.
            InvalidInputError: A value is invalid; names the field.
        """
        (attributes,) = MESSAGES.attributes("message", [message])
        parameters: dict[str, object] = {
            **check_times(delay, expires),
            "receivers": enqueue_sql.receivers_of(
                receivers, store_sql.CHECKS["to_node"].one(attributes.get("to_node"))
            ),
        }
        if key is not None:
            parameters["key"] = validation.text("key", key, enqueue_sql.KEY_LENGTH)
        keyed, to_others = key is not None, parameters["receivers"] != [attributes.get("to_node")]
        try:
            with self._transaction.apart([message]):
                send, queue = enqueue_sql.SEND[keyed, to_others], enqueue_sql.QUEUE[keyed]
                await self._store_by(send[expires is not None], queue[expires is not None], message, **parameters)
        except MeshStorageError as error:
            if to_others and error.sqlstate == enqueue_sql.NO_SUCH_KEY:
                raise InvalidInputError(
                    "in a distributed database, a message is for its to_node only: send one to each receiver",
                    field="receivers",
                    sqlstate=error.sqlstate,
                ) from error
            raise
        return message

    async def send_many(
        self, messages: Iterable[Message], *, delay: Duration | None = None, expires: Duration | None = None
    ) -> int:
        """Store many messages and queue each for its `to_node`, in one statement and in the order given.

        Returns the number of those queued: the others were before. `delay` and `expires` are as for `send`.

        Raises:
            AlreadyExistsError: A different message has one of the ids; the unit of work can only be rolled back.
            InvalidInputError: A value is invalid; names the field. Nothing was stored.
        """
        unsorted = store_sql.columns_of(messages)
        columns = store_sql.in_order(unsorted)
        if not columns["id"]:
            return 0
        places = {key: place for place, key in reversed(list(enumerate(unsorted["id"])))}
        parameters = {"position": [places[key] for key in columns["id"]], **check_times(delay, expires)}
        send, queue = enqueue_sql.SEND_MANY[expires is not None], enqueue_sql.QUEUE_MANY[expires is not None]
        queued = 0
        for _ in range(3):  # what is there may be deleted before it is queued
            queued += int(await self._fetch_value(send, **store_sql.arrays(columns), **parameters))
            if queued == len(columns["id"]):
                return queued
            stored = await self._check_same(columns)
            left = sum(not row[store_sql.QUEUED] for row in stored)
            receivers = {"id": columns["id"], "to_node": columns["to_node"]}
            again = int(await self._fetch_value(queue, **receivers, **parameters)) if left else 0
            queued += again
            if len(stored) == len(columns["id"]) and again == left:
                return queued
        raise ConflictError("some of the messages are being stored and deleted concurrently", retryable=True)

    async def enqueue(self, *, since: int, limit: int = 10_000) -> int:
        """Queue up to `limit` stored messages that never were, each for its `to_node`, and return their number.

        The oldest come first, from the Unix time `since` in seconds on; call it until it returns 0. It is for messages
        that `store` or another service wrote, and needs the privilege UPDATE on the messages.
        """
        parameters = {
            "since": validation.integer("since", since),
            "limit": validation.integer("limit", limit, 1, MAX_ROWS),
        }
        return int(await self._fetch_value(enqueue_sql.ENQUEUE[not await self._is_single_server()], **parameters))

    async def delete(self, key: str) -> None:
        """Delete the message with this id and its deliveries, open ones as well: an `ack` of one fails then.

        Raises:
            NotFoundError: There is none.
        """
        checked = [self._aggregate.check_key.one(key)]
        await self._ack_current_delivery(checked)
        # One that is queued meanwhile is not deleted at first, since its deliveries are not seen.
        if not await self._delete(checked) and not await self._delete(checked):
            raise NotFoundError(self._aggregate.name, key)

    async def cancel(self, receiver: str, ids: Iterable[str] | None = None, *, held: bool = False) -> int:
        """Remove the open deliveries of a receiver: all, or those of some messages.

        Those that are due, delayed, waiting or dead go, and the next of their keys follow; the messages stay. Returns
        how many there were.

        Args:
            receiver: Whose.
            ids: Only those of these messages.
            held: Also those that somebody has claimed, whose `ack` is `ConflictError` then. Without it they stay, and
                are due again if they are not acknowledged: for ever, if nobody claims for this receiver any more.
                Expired ones, too, go only with it.
        """
        parameters: dict[str, object] = {"receiver": check_receiver("receiver", receiver)}
        checked = None
        if ids is not None:
            parameters["id"] = checked = self._aggregate.check_key.column(validation.many("ids", ids))
        acknowledged = await self._ack_current_delivery(checked, receiver) if validation.flag("held", held) else 0
        row = await self._transaction.fetch_one(delete_sql.CANCEL[ids is not None, held], parameters)
        assert row is not None, "the statement always returns one row"
        cancelled, *heads = row
        await self._follow(heads)
        return int(cancelled) + acknowledged

    async def delete_many(self, ids: Iterable[str] | Criterion, *criteria: Criterion) -> int:
        """Delete the messages with these ids, or that match these criteria, and return how many.

        Those with a delivery that is due, claimed, delayed or waiting stay; dead and expired ones go with theirs.
        """
        if isinstance(ids, EXPRESSIONS) or criteria:
            return await self._delete_matching(ids, *criteria)
        checked = sorted(set(self._aggregate.check_key.column(validation.many("ids", cast("Iterable[str]", ids)))))
        statement, deleted = delete_sql.DELETE_UNDELIVERED[not await self._is_single_server()], 0
        for _ in range(3):  # A concurrent transaction may change a delivery before this call has locked it.
            ((undelivered, settled, checked, *heads),) = await self._transaction.fetch_all(statement, {"id": checked})
            await self._follow(heads)
            deleted += int(undelivered) + (await self._delete(settled) if settled else 0)
            if not checked:
                return deleted
        raise self._transaction.fail(
            ConflictError(f"the deliveries of message {checked[0]!r} keep changing; retry the deletion", retryable=True)
        )

    async def purge(self, before: int, *, limit: int = 10_000) -> int:
        """Delete up to `limit` messages from before a Unix time in seconds, the oldest first, and return their number.

        Those with a delivery stay, with a dead one as well.
        """
        before, limit = validation.integer("before", before), validation.integer("limit", limit, 1, MAX_ROWS)
        return await AsyncMaintenance(self._transaction).remove_messages(delete_sql.PURGE, limit, before=before)

    @property
    def _by_criteria(self) -> AsyncRuntimeReader[Message]:
        return AsyncRuntimeReader(self._transaction, store_sql.MAPPED)

    def _by_time(
        self, to_node: str | None, from_node: str | None, since: int | None, until: int | None, *, newest_first: bool
    ) -> AsyncPaginator[Message]:
        validation.flag("newest_first", newest_first)
        traffic, parameters = store_sql.traffic_of(to_node, from_node, since, until)
        by_receiver = False

        async def fetch(after: Position | None, limit: int) -> list[Row]:
            """Fetch by time and id, and by receiver as well from where an id stands for several messages.

            It does so in a distributed database alone, where it shows in the rows: in one more, for the last of them.
            """
            nonlocal by_receiver
            begins = after is None or (not newest_first and after[0] < parameters["time"])
            start = {} if after is None or begins else dict(zip(store_sql.START, after, strict=False))
            behind = not (newest_first and begins)
            by_receiver = "receiver" in start
            if not by_receiver:
                page = traffic.pages[False, newest_first, behind]
                rows = await self._transaction.fetch_all(page, {**parameters, **start, "limit": limit + 1})
                if len(set(map(itemgetter(0), rows))) == len(rows):
                    return rows[:limit]
                by_receiver = True
            page = traffic.pages[True, newest_first, behind]
            return await self._transaction.fetch_all(page, {"receiver": None, **parameters, **start, "limit": limit})

        def place(row: Row) -> Position:
            position: Position = store_sql.PLACE[by_receiver](row)
            return position

        return AsyncPaginator(fetch, MESSAGES.load.many, place, (int, str), (int, str, str))

    async def _store_by(
        self, store: Statement, store_again: Statement | None, message: Message, **parameters: object
    ) -> None:
        """Store a message by a statement, and what is there already and the same by another one."""
        (attributes,) = MESSAGES.attributes("message", [message])
        values = {name: check.one(attributes.get(name)) for name, check in store_sql.CHECKS.items()}
        key = {"to_node": values["to_node"], "id": values["id"]}
        queued = store_again is not None
        for _ in range(3):  # the conflicting row may be deleted before it is read
            row = await self._transaction.fetch_one(store, {**values, **parameters})
            if row is None:
                stored_row = await self._transaction.fetch_one(store_sql.SELECT_STORED, key)
                if stored_row is None:
                    is_taken = await self._transaction.fetch_one(store_sql.CREATED_AT, {"id": values["id"]}) is not None
                    if is_taken and not await self._is_distributed():
                        raise AlreadyExistsError(f"a different message with id {message.id!r} exists")
                    continue
                stored = MESSAGES.load.of_values(stored_row)
                if not store_sql.is_same(stored, values):
                    raise AlreadyExistsError(f"a different message with id {message.id!r} exists")
                queued = queued or stored_row[store_sql.QUEUED]
                if store_again is None or stored_row[store_sql.QUEUED]:
                    row = (stored.timestamp, stored.created_at)
                else:
                    row = await self._transaction.fetch_one(store_again, {**key, **parameters})
                    if row is None:  # queued or deleted meanwhile
                        continue
            timestamp, created_at, *under_another_key = row
            if any(under_another_key):
                raise self._transaction.fail(
                    ConflictError(
                        f"an earlier message with id {message.id!r} was deleted beside this library, and its delivery "
                        "has another key"
                    )
                )
            lacking = store_sql.GENERATED if attributes.get("timestamp") is None else store_sql.GENERATED[1:]
            attributes.update(timestamp=timestamp, created_at=created_at, queued=queued)
            mark_written(message, self._transaction.writes, lacking)
            return
        raise ConflictError(f"message {message.id!r} is being stored and deleted concurrently", retryable=True)

    async def _check_same(self, columns: dict[str, list[Any]]) -> list[Row]:
        """Return the rows that are there, after a check that each is the same as the message given."""
        by_id = dict(zip(columns["id"], zip(*columns.values(), strict=True), strict=True))
        others: set[str] = set()
        same: list[Row] = []
        rows = await self._transaction.fetch_all(store_sql.SELECT_MANY, {"id": list(by_id)})
        for row, stored in zip(rows, MESSAGES.load.many(rows), strict=True):
            values = dict(zip(store_sql.CHECKS, by_id[stored.id], strict=True))
            if stored.to_node != values["to_node"]:
                others.add(stored.id)
            elif store_sql.is_same(stored, values):
                same.append(row)
            else:
                raise self._transaction.fail(AlreadyExistsError(f"a different message with id {stored.id!r} exists"))
        others.difference_update(row[0] for row in same)
        if others and not await self._is_distributed():
            raise self._transaction.fail(AlreadyExistsError(f"a different message with id {min(others)!r} exists"))
        return same

    async def _ack_current_delivery(self, ids: list[str] | None, receiver: str | None = None) -> int:
        """Acknowledge what a worker has in hand if it is among those to be removed, since its lease must be held."""
        current = CURRENT_DELIVERY.get(self._transaction)
        if (
            current is None
            or (ids is not None and current.message.id not in ids)
            or receiver not in (None, current.receiver)
        ):
            return 0
        await self.ack(current)
        return 1

    async def _delete_matching(self, *criteria: Any) -> int:
        """Delete the messages that match `criteria` in batches, fetching only their ids."""
        listing, deleted = Listing(store_sql.MAPPED, criteria, Message.timestamp, store_sql.IDS), 0
        place: KeysetPosition | None = None
        while True:
            rows = await self._transaction.fetch_all(*listing.page(place, MAX_ROWS))
            deleted += await self.delete_many([row[0] for row in rows])
            if len(rows) < MAX_ROWS:
                return deleted
            place = listing.place(rows[-1])

    async def _delete(self, ids: list[str]) -> int:
        row = await self._transaction.fetch_one(delete_sql.DELETE[not await self._is_single_server()], {"id": ids})
        assert row is not None, "the statement always returns one row"
        deleted, *heads = row
        await self._follow(heads)
        return int(deleted)

    async def _follow(self, heads: list[Any]) -> None:
        """Let the next message of each key follow."""
        if heads[0] is not None:
            await self._advance(list(zip(*heads, strict=True)))

    async def _is_distributed(self) -> bool:
        """Ask anew: what the connection remembers may be from before a distribution, and would refuse a message."""
        return bool(await self._fetch_value(enqueue_sql.IS_DISTRIBUTED))
