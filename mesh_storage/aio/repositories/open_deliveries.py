"""What is on its way: the open deliveries of messages, listed, counted and driven back."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import starmap

from mesh_storage.aio.repositories.base import AsyncListing
from mesh_storage.aio.repositories.message_history import AsyncMessageHistory
from mesh_storage.messaging.sql import backlog as backlog_sql
from mesh_storage.messaging.sql import claim as claim_sql
from mesh_storage.messaging.sql import outcomes
from mesh_storage.messaging.sql.outcomes import Result
from mesh_storage.messaging.sql.store import CREATED_AT
from mesh_storage.messaging.types import Backlog, Delivery, State, check_receiver
from mesh_storage.postgres.statement import Parameters, Row, Statement
from mesh_storage.tables import validation
from mesh_storage.tables.pagination import Page, Position


class AsyncOpenDeliveries(AsyncMessageHistory):
    """The deliveries that are not acknowledged yet."""

    async def deliveries(
        self,
        receiver: str | None = None,
        *,
        state: State | None = None,
        newest_first: bool = False,
        after: str | None = None,
        limit: int = 100,
    ) -> Page[Delivery]:
        """Return up to `limit` (at most 10,000) open deliveries in the order of sending, starting after a cursor.

        Args:
            receiver: Whose; everybody's if None.
            state: Only those that are `due`, `delayed`, `leased`, `waiting` behind another one of their key, or `dead`.
            newest_first: Whether those that were sent last come first.
            after: The cursor of a page in the same order.
            limit: How many.

        Raises:
            InvalidInputError: An argument is invalid; names it.
        """
        begin, forms = backlog_sql.listing(state, of_one=receiver is not None, newest_first=newest_first)
        return await self._in_order(forms, receiver, begin, backlog_sql.read_open).page(after, limit)

    async def dead(self, receiver: str | None = None, *, after: str | None = None, limit: int = 100) -> Page[Delivery]:
        """Return up to `limit` (at most 10,000) dead deliveries, by receiver and in the order of sending."""
        forms = backlog_sql.DEAD_OF_ALL if receiver is None else backlog_sql.DEAD
        return await self._in_order(forms, receiver, 0, claim_sql.read_delivery).page(after, limit)

    async def results(self, message_id: str, *, after: str | None = None, limit: int = 100) -> Page[Result]:
        """Return what became of a message for up to `limit` (at most 10,000) receivers, by their names.

        Not listed are those who acknowledged it without a result, and cancelled deliveries; nobody if it is deleted.
        """
        message_id = self._aggregate.check_key.one(message_id)
        stored = await self._transaction.fetch_one(CREATED_AT, {"id": message_id})

        async def fetch(position: Position | None, number: int) -> list[Row]:
            if stored is None:
                return []
            parameters = {"message_id": message_id, "after": position[0] if position else "", "limit": number}
            # In this order, one that is settled between the two is in both.
            rows = await self._transaction.fetch_all(outcomes.OPEN, parameters)
            rows += await self._transaction.fetch_all(outcomes.SETTLED, {**parameters, "stored_at": stored[0]})
            return [row for _, row in sorted({row[0]: row for row in rows}.items())][:number]

        return await AsyncListing(fetch, lambda rows: starmap(Result, rows)).page(after, limit)

    async def redrive(self, receiver: str, ids: Iterable[str] | None = None) -> int:
        """Queue dead deliveries of a receiver anew, with no attempt made: all, or those of some messages.

        Returns how many there were.
        """
        parameters: dict[str, object] = {"receiver": check_receiver("receiver", receiver)}
        if ids is None:
            return await self._transaction.execute(backlog_sql.REDRIVE_ALL, parameters)
        parameters["id"] = self._aggregate.check_key.column(validation.many("ids", ids))
        return await self._transaction.execute(backlog_sql.REDRIVE, parameters)

    async def backlog(self, receiver: str | None = None) -> Backlog:
        """Count the deliveries of a receiver, or of all, that are not acknowledged yet."""
        parameters = {} if receiver is None else {"receiver": check_receiver("receiver", receiver)}
        (row,) = await self._transaction.fetch_all(
            backlog_sql.BACKLOG_OF_ALL if receiver is None else backlog_sql.BACKLOG, parameters
        )
        return backlog_sql.read_backlog(row)

    def _in_order(
        self, forms: backlog_sql.Listed, receiver: str | None, begin: int, read: Callable[[Row], Delivery]
    ) -> AsyncListing[Delivery]:
        """Return a listing that begins behind a number, without those whose messages somebody has deleted."""
        if receiver is not None:
            check_receiver("receiver", receiver)

        async def fetch(position: Position | None, number: int) -> list[Row]:
            name, seq = ("", begin) if position is None else position
            listed: list[Row] = []
            statement = forms[False]
            while (left := number - len(listed)) > 0:
                parameters = {"receiver": receiver or name, "seq": seq, "limit": left}
                rows = await self._with_messages(statement, parameters)
                listed += filter(claim_sql.has_message, rows)
                if len(rows) < left:
                    break
                name, seq = backlog_sql.place(rows[-1])
                if len(listed) < number:  # Many more messages may have been deleted, so let the server skip them.
                    statement = forms[await self._takes_several()]
            return listed

        return AsyncListing(fetch, lambda rows: map(read, rows), backlog_sql.place, (str, int))

    async def _with_messages(self, statement: Statement, parameters: Parameters) -> list[Row]:
        """Return deliveries with their messages, those that lack theirs by a second statement."""
        rows = await self._transaction.fetch_all(statement, parameters)
        return await self._add_messages(rows, claim_sql.lacking_message_ids(rows))

    async def _add_messages(self, rows: list[Row], lacking: list[str]) -> list[Row]:
        """Fetch the messages with the ids `lacking`, and add them to the rows of their deliveries."""
        if lacking:
            messages = await self._transaction.fetch_all(claim_sql.MESSAGES_OF, {"id": lacking})
            return claim_sql.with_messages(rows, messages)
        return rows
