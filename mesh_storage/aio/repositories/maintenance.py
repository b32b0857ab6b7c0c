"""The removal of what has expired and what is no longer kept, which `MeshStorage.maintain` repeats step by step."""

from __future__ import annotations

from datetime import timedelta

from mesh_storage import retention_sql
from mesh_storage.aio.repositories.delivery_queue import AsyncDeliveryQueue
from mesh_storage.messaging.scan_hints import FIRST, MessagePosition, purge_progress
from mesh_storage.messaging.sql import discard as discard_sql
from mesh_storage.messaging.sql import outcomes
from mesh_storage.postgres.statement import Statement
from mesh_storage.raft import sql as raft_sql
from mesh_storage.retention_sql import Maintained


class AsyncMaintenance(AsyncDeliveryQueue):
    """Removes rows, up to `removal.STEP` of each kind in a unit of work."""

    async def step(self, changes_older_than: timedelta, messages_older_than: timedelta | None) -> Maintained:
        """Remove one step's rows of each kind, the oldest first, and return how many there were."""
        for log in (raft_sql.SEED, raft_sql.GROUPS):  # first, while each statement is still a transaction of its own
            while await self._transaction.execute(log.clean, {"limit": raft_sql.STEP}):
                pass
        parameters = {"limit": retention_sql.STEP, "older_than": changes_older_than}
        ((expired, changes, distributed),) = await self._transaction.fetch_all(retention_sql.OUTDATED, parameters)
        self._transaction.connection.is_distributed = distributed  # so that the next statement need not ask
        step = {"limit": retention_sql.STEP}
        abandoned = await self._transaction.fetch_all(discard_sql.FIND_ABANDONED[not distributed], step)
        await self._discard(discard_sql.DISCARD_ORPHANED, abandoned)
        expired += await self._discard_expired(await self._transaction.fetch_all(outcomes.EXPIRED, step))
        await self._forget_outcomes()
        messages = 0
        if messages_older_than is not None:
            messages = await self.remove_messages(
                retention_sql.MESSAGES, retention_sql.STEP, older_than=messages_older_than
            )
        return Maintained(expired, changes, messages)

    async def remove_messages(self, statements: dict[bool, Statement], limit: int, **parameters: object) -> int:
        """Remove up to `limit` messages by a statement of `deleting.purge`, and return how many these were.

        It goes on where the step before has ended, and from the beginning again once no more are found there. Those
        that others have locked are passed over.
        """
        statement = statements[not await self._is_single_server()]
        progress, number = purge_progress(self._transaction.connection), 0
        self._transaction.writes.before.append(progress.forget)  # A rollback brings the deleted messages back.
        behind = progress.last
        from_the_beginning = behind == FIRST
        while True:
            left = limit - number
            parameters.update(behind._asdict(), limit=left)
            ((deleted, scanned, *last),) = await self._transaction.fetch_all(statement, parameters)
            number += int(deleted)
            if scanned == left:
                progress.note(MessagePosition(*last), behind)
                behind = MessagePosition(*last)
                if deleted:
                    return number
                continue
            progress.forget()
            if from_the_beginning:
                return number
            behind, from_the_beginning = FIRST, True

    async def _forget_outcomes(self) -> None:
        """Remove some of the outcomes whose messages were deleted without them."""
        if ids := [row[0] for row in await self._transaction.fetch_all(outcomes.SOME)]:
            ((now, stored),) = await self._transaction.fetch_all(outcomes.STORED, {"id": ids})
            if gone := sorted({*ids} - {*stored}):
                await self._transaction.execute(outcomes.FORGET, {"id": gone, "before": now})
