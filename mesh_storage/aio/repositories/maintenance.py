"""Delete expired rows and rows past their retention period. `MeshStorage.maintain` calls this in batches."""

from __future__ import annotations

from datetime import timedelta

from mesh_storage import retention_sql
from mesh_storage.aio.repositories.delivery_queue import AsyncDeliveryQueue
from mesh_storage.messaging.scan_hints import FIRST, MessagePosition, purge_progress
from mesh_storage.messaging.sql import discard as discard_sql
from mesh_storage.messaging.sql import outcomes
from mesh_storage.postgres.statement import StatementVariants
from mesh_storage.raft import sql as raft_sql
from mesh_storage.retention_sql import Maintained


class AsyncMaintenance(AsyncDeliveryQueue):
    """Deletes up to `retention_sql.STEP` rows of each kind in one unit of work."""

    async def step(self, changes_older_than: timedelta, messages_older_than: timedelta | None) -> Maintained:
        """Delete one batch of each kind of row, oldest first, and return the counts."""
        # Clean up the Raft logs before any step opens a transaction, so that each deletion commits separately.
        for log in (raft_sql.SEED, raft_sql.GROUPS):
            while await self._transaction.execute(log.clean, {"limit": raft_sql.STEP}):
                pass
        parameters = {"limit": retention_sql.STEP, "older_than": changes_older_than}
        ((expired, changes, distributed),) = await self._transaction.fetch_all(retention_sql.OUTDATED, parameters)
        self._transaction.connection.is_distributed = distributed  # Cache this flag to save a query later.
        step = {"limit": retention_sql.STEP}
        variants = discard_sql.FIND_ABANDONED
        find_abandoned = variants.distributed if distributed else variants.single_server
        abandoned = await self._transaction.fetch_all(find_abandoned, step)
        if abandoned and not await self._may_hide_messages():
            await self._discard(discard_sql.DISCARD_ORPHANED, abandoned)
        expired += await self._discard_expired(await self._transaction.fetch_all(outcomes.EXPIRED, step))
        await self._forget_outcomes()
        messages = 0
        if messages_older_than is not None:
            messages = await self.remove_messages(
                retention_sql.MESSAGES, retention_sql.STEP, older_than=messages_older_than
            )
        return Maintained(expired, changes, messages)

    async def may_miss_rows(self) -> bool:
        """Query whether row-level security can hide expired or old rows from the current role."""
        return bool(await self._fetch_value(retention_sql.MAY_HIDE_ROWS))

    async def remove_messages(self, statements: StatementVariants, limit: int, **parameters: object) -> int:
        """Delete up to `limit` messages with one of the given purge statements, and return how many were deleted.

        The scan resumes where the previous step ended, and restarts from the beginning when it finds no more messages.
        Messages locked by other transactions are skipped.
        """
        statement = await self._choose_variant(statements)
        progress = purge_progress(self._transaction.connection)
        number = 0
        # Reset the purge progress on rollback, because a rollback restores the deleted messages.
        self._transaction.undo_log.before.append(progress.forget)
        after = progress.last
        from_the_beginning = after == FIRST
        while True:
            remaining = limit - number
            parameters.update(after._asdict(), limit=remaining)
            ((deleted, scanned, *last),) = await self._transaction.fetch_all(statement, parameters)
            number += int(deleted)
            if scanned == remaining:
                progress.note(MessagePosition(*last), after)
                after = MessagePosition(*last)
                if deleted:
                    return number
                continue
            progress.forget()
            if from_the_beginning:
                return number
            after = FIRST
            from_the_beginning = True

    async def _forget_outcomes(self) -> None:
        """Delete a batch of outcome rows whose messages no longer exist."""
        sample = await self._choose_variant(outcomes.SOME)
        if ids := [row[0] for row in await self._transaction.fetch_all(sample)]:
            ((now, stored),) = await self._transaction.fetch_all(outcomes.STORED, {"id": ids})
            if (gone := sorted({*ids} - {*stored})) and not await self._may_hide_messages():
                await self._transaction.execute(outcomes.FORGET, {"id": gone, "before": now})
