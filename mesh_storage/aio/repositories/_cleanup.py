"""Delete expired rows and rows past their retention period. `aio/_maintenance.py` repeats these steps."""

from __future__ import annotations

from datetime import timedelta

from mesh_storage import _maintenance as maintenance_sql
from mesh_storage._maintenance import Maintained
from mesh_storage._postgres.statement import Row
from mesh_storage._queue.scan_hints import FIRST, MessagePosition, purge_progress
from mesh_storage._queue.sql import discard as discard_sql
from mesh_storage._queue.sql import outcomes
from mesh_storage._queue.sql.purge import PURGE
from mesh_storage._raft import sql as raft_sql
from mesh_storage.aio._queue.delivery_queue import AsyncDeliveryQueue
from mesh_storage.aio.repositories.changes import fit_to_role


class AsyncMaintenance(AsyncDeliveryQueue):
    """The steps of retention. Each statement reads and deletes up to `retention_sql.STEP` rows of each kind."""

    async def remove_compacted(self) -> bool:
        """Delete compacted Raft entries, and return whether more may remain."""
        step = {"limit": raft_sql.STEP}
        deleted = [await self._transaction.execute(log.clean, step) for log in (raft_sql.SEED, raft_sql.GROUPS)]
        return any(deleted)

    async def remove_outdated(self, changes_older_than: timedelta) -> Maintained:
        """Delete expired entries and old changes."""
        parameters = {"limit": maintenance_sql.STEP, "older_than": changes_older_than}
        statement = await fit_to_role(self._transaction, maintenance_sql.OUTDATED)
        ((expired, changes, distributed),) = await self._transaction.fetch_all(statement, parameters)
        self._transaction.connection.is_distributed = distributed  # Cache this flag to save a query later.
        self._transaction.pool.is_distributed |= bool(distributed)  # The next step may use another connection.
        return Maintained(expired, changes)

    async def remove_abandoned(self, after: Row) -> Row | None:
        """Delete orphaned dead letters after a (receiver, seq), and return where to continue, or None at the end."""
        receiver, seq = after
        parameters = {"receiver": receiver, "seq": seq, "limit": maintenance_sql.STEP}
        rows = await self._transaction.fetch_all(await self._choose_variant(discard_sql.FIND_ABANDONED), parameters)
        abandoned = [(name, message_id, token) for name, message_id, token, _, is_abandoned in rows if is_abandoned]
        if abandoned and not await self._may_hide_messages():
            await self._discard(discard_sql.discard_orphaned, abandoned)
        if len(rows) < maintenance_sql.STEP:
            return None
        receiver, _, _, seq, _ = rows[-1]
        return receiver, seq

    async def remove_expired(self) -> tuple[int, bool]:
        """Delete expired deliveries, and return their number and whether more may remain."""
        found = await self._transaction.fetch_all(outcomes.EXPIRED, {"limit": maintenance_sql.STEP})
        removed = await self._discard_expired(found)
        return removed, removed > 0 and len(found) == maintenance_sql.STEP

    async def remove_orphaned_results(self) -> bool:
        """Delete results whose messages no longer exist, and return whether more may remain."""
        ids = [key for (key,) in await self._transaction.fetch_all(await self._choose_variant(outcomes.SOME))]
        if not ids:
            return False
        ((now, stored),) = await self._transaction.fetch_all(outcomes.STORED, {"id": ids})
        gone = sorted({*ids} - {*stored})
        if not gone or await self._may_hide_messages():
            return False
        parameters = {"id": gone, "before": now, "limit": maintenance_sql.STEP}
        removed = await self._transaction.execute(await self._choose_variant(outcomes.FORGET), parameters)
        return removed == maintenance_sql.STEP

    async def fetch_cutoff(self, older_than: timedelta) -> int:
        """Return the Unix time that lies `older_than` before the database's clock."""
        return int(await self._fetch_value(maintenance_sql.CUTOFF, older_than=older_than))

    async def remove_messages(
        self, before: int, after: MessagePosition, limit: int, result_age: timedelta | None = None
    ) -> tuple[int, int, MessagePosition | None]:
        """Run one step of `PURGE`. Return the numbers of messages deleted and tried, and the next position or None."""
        parameters = {**after._asdict(), "before": before, "limit": limit, "step": maintenance_sql.STEP}
        parameters["result_age"] = result_age
        ((deleted, tried, *last),) = await self._transaction.fetch_all(await self._choose_variant(PURGE), parameters)
        timestamp, *_ = last
        return deleted, tried, None if timestamp is None else MessagePosition(*last)

    async def purge(self, before: int, limit: int) -> int:
        """Delete up to `limit` old messages that no other transaction has locked, and return how many were deleted.

        The scan resumes where the connection's previous call ended. At the end, it wraps around to that position.
        """
        await self._transaction.connect()
        progress = purge_progress(self._transaction.connection)
        # Reset the purge progress on rollback, because a rollback restores the deleted messages.
        self._transaction.scopes.on_rollback(progress.forget)
        start = after = progress.last
        number = 0
        while True:
            remaining = limit - number
            deleted, tried, last = await self.remove_messages(before, after, min(remaining, maintenance_sql.STEP))
            number += deleted
            if last is not None:
                progress.note(last, after)
                after = last
                if deleted and tried == remaining:
                    return number
                continue
            progress.forget()
            if start == FIRST:
                return number
            before = min(before, start.timestamp + 1)
            start = after = FIRST

    async def may_miss_rows(self) -> bool:
        """Query whether row-level security can hide expired or old rows from the current role."""
        return bool(await self._fetch_value(maintenance_sql.MAY_HIDE_ROWS))
