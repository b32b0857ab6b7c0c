"""List and count deliveries and their outcomes, and redrive dead letters."""

from collections import Counter
from collections.abc import AsyncGenerator, Callable, Iterable
from functools import partial
from itertools import starmap

from mesh_storage._call_modes import CallForm, autocommits, called_as, reads, streams_pages_of
from mesh_storage._features.queue.sql import backlog as backlog_sql
from mesh_storage._features.queue.sql import claim as claim_sql
from mesh_storage._features.queue.sql import outcomes
from mesh_storage._features.queue.sql.outcomes import Result
from mesh_storage._features.queue.sql.store import CREATED_AT
from mesh_storage._features.queue.types import Backlog, Delivery, State, check_receiver
from mesh_storage._mapping import validation
from mesh_storage._mapping.pagination import Page, Position
from mesh_storage._postgres.statement import Row, Statement
from mesh_storage._util.arguments import Duration
from mesh_storage.aio._features.citus.shards import is_single_server
from mesh_storage.aio._features.queue.claims import add_messages
from mesh_storage.aio._mapping.runtime_repository import AsyncKeyedRepository, AsyncPaginator
from mesh_storage.errors import InvalidInputError
from mesh_storage.models import Message

_EXTRA_SEARCHED = 20
"""Even for a short page of `history`, the first search covers the open deliveries of a typical node."""


class AsyncDeliveryBacklog(AsyncKeyedRepository[Message]):
    """The operations with which an operator inspects the queue and requeues dead letters."""

    _statements = claim_sql.MESSAGES

    @reads
    async def deliveries(
        self,
        receiver: str | None = None,
        *,
        state: State | None = None,
        newest_first: bool = False,
        after: str | None = None,
        limit: int = 100,
    ) -> Page[Delivery]:
        """Return a page of unacknowledged deliveries in send order.

        Args:
            receiver: The receiver whose deliveries to list.
            state: The `State` of the deliveries to list.
            newest_first: Whether to list the most recently sent deliveries first.
            after: The cursor from a previous page with the same sort order.
            limit: At most 10,000.

        Raises:
            InvalidInputError: An argument is invalid. The error names the argument.
        """
        begin = backlog_sql.check_listing(state, newest_first=newest_first)
        build = partial(backlog_sql.list_open, state, of_one=receiver is not None, newest_first=newest_first)
        return await self._paginate_in_order(build, receiver, begin, backlog_sql.read_open).page(after, limit)

    @reads
    async def dead(self, receiver: str | None = None, *, after: str | None = None, limit: int = 100) -> Page[Delivery]:
        """Return one page of up to `limit` (at most 10,000) dead deliveries, ordered by receiver and send order."""
        return await self._paginate_dead(receiver).page(after, limit)

    @reads
    @streams_pages_of(dead)
    def stream_dead(self, receiver: str | None = None, *, batch_size: int = 1000) -> AsyncGenerator[Delivery]:
        """Yield all deliveries that `dead` lists, with at most `batch_size` in memory."""
        return self._paginate_dead(receiver).stream(batch_size)

    @reads
    async def results(self, message_id: str, *, after: str | None = None, limit: int = 100) -> Page[Result]:
        """Return one page of a message's outcomes, for up to `limit` (at most 10,000) receivers in name order.

        Names are compared by code point. The results omit deliveries that were acknowledged without a result, and
        those of a deleted message.
        """
        return await self._paginate_results(message_id).page(after, limit)

    @reads
    @streams_pages_of(results)
    def stream_results(self, message_id: str, *, batch_size: int = 1000) -> AsyncGenerator[Result]:
        """Yield all outcomes that `results` lists, with at most `batch_size` in memory."""
        return self._paginate_results(message_id).stream(batch_size)

    @reads
    async def count_results(self, message_id: str) -> Counter[str]:
        """Count the receivers that `results` lists by their `Result.state`, on the server."""
        return await self._count_results(message_id, sees_locks=False)

    @called_as(CallForm.RESULT_WAIT)
    async def wait_for_results(self, message_id: str, *, timeout: Duration) -> Counter[str]:  # noqa: ARG002 - the storage's proxy implements this signature
        """Return `count_results` once every delivery of a message has ended or is dead, or else after `timeout`.

        Call it on a storage or a view, not on a unit of work. It holds no connection while it waits. An unknown message
        has no deliveries, so its empty counts are returned at once.

        The states `done`, `failed`, `cancelled` and `expired` are final, because the call stores the results of expired
        deliveries if its role may write. A delivery that a transaction may still settle counts as pending.

        Raises:
            ClosedError: The storage was closed during the wait.
            InvalidInputError: An argument is invalid. The error names the argument.
        """
        raise InvalidInputError(
            "a unit of work would hold its connection while it waits; call storage.messages.wait_for_results() instead"
        )

    @reads
    async def history(self, receiver: str, *, after: str | None = None, limit: int = 100) -> Page[Result]:
        """Return one page of up to `limit` (at most 10,000) of a receiver's results, newest first.

        Their states are `done`, `failed`, `cancelled` and `expired`. A delivery is listed as soon as it has expired.
        For pending and dead deliveries, see `deliveries`.
        """
        receiver = check_receiver("receiver", receiver)
        fetch = partial(self._fetch_history, receiver)
        paginator = AsyncPaginator(fetch, lambda rows: starmap(Result, rows), outcomes.read_position, (int, str))
        return await paginator.page(after, limit)

    @autocommits
    async def redrive(self, receiver: str, ids: Iterable[str] | None = None) -> int:
        """Requeue a receiver's dead-lettered deliveries with their attempts reset, and return how many were requeued.

        If `ids` is given, only the deliveries of those messages are requeued. A dead letter that was withdrawn, or
        whose `expires` has passed, is not delivered or counted. It ends as `expired`, which frees its ordering key.
        """
        parameters: dict[str, object] = {"receiver": check_receiver("receiver", receiver)}
        self._transaction.notifications.wake_receivers([receiver])
        if ids is None:
            return int(await self._fetch_value(backlog_sql.REDRIVE_ALL, **parameters))
        parameters["id"] = self._statements.check_key.column(validation.many("ids", ids))
        return int(await self._fetch_value(backlog_sql.REDRIVE, **parameters))

    @reads
    async def backlog(self, receiver: str | None = None) -> Backlog:
        """Count the unacknowledged deliveries of one receiver, or of all receivers."""
        if receiver is None:
            statement = backlog_sql.BACKLOG_OF_ALL
            parameters = {}
        else:
            statement = backlog_sql.BACKLOG
            parameters = {"receiver": check_receiver("receiver", receiver)}
        (row,) = await self._transaction.fetch_all(statement, parameters)
        return backlog_sql.read_backlog(row)

    async def _count_results(self, message_id: str, *, sees_locks: bool) -> Counter[str]:
        message_id = self._statements.check_key.one(message_id)
        stored = await self._transaction.fetch_one(CREATED_AT, {"id": message_id})
        if stored is None:
            return Counter()
        (stored_at,) = stored
        parameters = {"message_id": message_id, "stored_at": stored_at}
        statement = outcomes.count(sees_locks=sees_locks)
        if not await is_single_server(self._transaction):
            open_states = outcomes.list_open_states(sees_locks=sees_locks)
            ((receivers, states),) = await self._transaction.fetch_all(open_states, parameters)
            parameters.update(receiver=receivers or [], state=states or [])
            statement = outcomes.COUNT_GIVEN
        return Counter(dict(await self._transaction.fetch_all(statement, parameters)))

    async def _fetch_history(self, receiver: str, position: Position | None, number: int) -> list[Row]:
        """Fetch a receiver's next results, including its expired deliveries that have not been removed yet.

        Either the receiver's open deliveries or the expired ones of all receivers may be many, so both are searched
        with a growing limit until one search is complete.
        """
        parameters = {"receiver": receiver, **outcomes.bind_position(position), "wanted": number}
        searches = [outcomes.HISTORY_BY_RECEIVER.distributed]
        if await is_single_server(self._transaction):
            searches = [outcomes.HISTORY_BY_RECEIVER.single_server, outcomes.HISTORY_BY_EXPIRY]
        limit = 2 * number + _EXTRA_SEARCHED
        while True:
            for statement in searches:
                rows = await self._transaction.fetch_all(statement, {**parameters, "limit": limit})
                if outcomes.is_complete(rows):
                    return rows
            limit *= 4

    def _paginate_results(self, message_id: str) -> AsyncPaginator[Result]:
        message_id = self._statements.check_key.one(message_id)

        async def fetch(position: Position | None, number: int) -> list[Row]:
            stored = await self._transaction.fetch_one(CREATED_AT, {"id": message_id})
            if stored is None:
                return []
            (stored_at,) = stored
            (after,) = position or ("",)
            parameters = {"message_id": message_id, "after": after, "limit": number}
            # Query the unsettled deliveries before the settled deliveries. In the opposite order, both queries would
            # miss a delivery that is settled between them.
            rows = await self._transaction.fetch_all(outcomes.OPEN, parameters)
            rows += await self._transaction.fetch_all(outcomes.SETTLED, {**parameters, "stored_at": stored_at})
            # Both queries return a delivery that was settled between them. Its later row wins.
            latest = {receiver: (receiver, *outcome, message_id) for receiver, *outcome in rows}
            return sorted(latest.values())[:number]

        return AsyncPaginator(fetch, lambda rows: starmap(Result, rows))

    def _paginate_dead(self, receiver: str | None) -> AsyncPaginator[Delivery]:
        build = partial(backlog_sql.list_dead, of_one=receiver is not None)
        return self._paginate_in_order(build, receiver, 0, claim_sql.read_delivery)

    def _paginate_in_order(
        self, build: Callable[..., Statement], receiver: str | None, begin: int, read: Callable[[Row], Delivery]
    ) -> AsyncPaginator[Delivery]:
        """Return a paginator that starts after sequence number `begin` and skips deliveries of deleted messages."""
        if receiver is not None:
            check_receiver("receiver", receiver)

        async def fetch(position: Position | None, number: int) -> list[Row]:
            name, seq = ("", begin) if position is None else position
            listed: list[Row] = []
            omits_orphans = False
            while (remaining := number - len(listed)) > 0:
                parameters = {"receiver": receiver or name, "seq": seq, "limit": remaining}
                rows = await self._transaction.fetch_all(build(omits_orphans=omits_orphans), parameters)
                if lacking := claim_sql.missing_message_ids(rows):
                    rows = await add_messages(self._writer, rows, lacking)
                listed += filter(claim_sql.has_message, rows)
                if len(rows) < remaining:
                    break
                name, seq = claim_sql.read_position(rows[-1])
                # Some deliveries were dropped from the page because their messages no longer exist. Many more such
                # deliveries may follow, so let the server filter them out from now on. A distributed database does not
                # support that filter.
                if len(listed) < number:
                    omits_orphans = await is_single_server(self._transaction)
            return listed

        return AsyncPaginator(fetch, lambda rows: map(read, rows), claim_sql.read_position, (str, int))
