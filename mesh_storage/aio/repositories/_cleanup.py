"""Delete runtime rows that are no longer needed: expired rows, rows past their retention, and those of deleted nodes.

`aio/_features/maintenance.py` repeats the steps of maintenance.
"""

from collections.abc import Sequence
from datetime import timedelta
from typing import Any

from mesh_storage._features import maintenance as maintenance_sql
from mesh_storage._features.maintenance import Maintained
from mesh_storage._features.nodes import sql as nodes_sql
from mesh_storage._features.nodes.sql import CascadeLocks
from mesh_storage._features.queue.scan_hints import FIRST, MessagePosition, purge_progress
from mesh_storage._features.queue.sql import delete as delete_sql
from mesh_storage._features.queue.sql import outcomes
from mesh_storage._features.queue.sql.delete import PURGE
from mesh_storage._features.raft import sql as raft_sql
from mesh_storage._postgres.statement import IDENTITIES, Row
from mesh_storage.aio._features.queue.claims import AsyncDeliveryClaims
from mesh_storage.aio.repositories.changes import fit_to_role


class AsyncMaintenance(AsyncDeliveryClaims):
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
        rows = await self._transaction.fetch_all(await self._choose_variant(delete_sql.FIND_ABANDONED), parameters)
        abandoned = [(name, message_id, token) for name, message_id, token, _, is_abandoned in rows if is_abandoned]
        if abandoned and not await self._may_hide_messages():
            await self._discard(delete_sql.discard_orphaned, abandoned)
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
        self,
        before: int,
        after: MessagePosition,
        limit: int,
        *,
        message_age: timedelta | None = None,
        result_age: timedelta | None = None,
    ) -> tuple[int, int, MessagePosition | None]:
        """Run one step of `PURGE`. Return the numbers of messages deleted and tried, and the next position or None."""
        parameters = {**after._asdict(), "before": before, "limit": limit, "step": maintenance_sql.STEP}
        parameters["message_age"] = message_age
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
        self._transaction.objects.scopes.on_rollback(progress.forget)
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


class AsyncNodeCleanup(AsyncDeliveryClaims):
    """The steps before and after a repository deletes nodes or meshes."""

    async def lock(self, cascade: CascadeLocks, rows: Sequence[Sequence[Any]]) -> set[str]:
        """Lock the rows with these keys and their cascade, and return the ids and names of the nodes among them."""
        if not rows:
            return set()
        self._transaction.require_transaction()
        ((may_lock, may_lock_routes),) = await self._transaction.fetch_all(cascade.privileges)
        if not may_lock:
            return set()
        for statement in cascade.steps:
            rows = rows and await self._transaction.fetch_all(statement, {"id": [key for key, *_ in rows]})
        if rows and may_lock_routes:
            await self._transaction.execute(nodes_sql.LOCK_ROUTES, {"id": [node_id for node_id, _ in rows]})
        return {address for row in rows for address in row}

    async def remove(self, keys: set[str]) -> None:
        """Delete the states, routing entries and deliveries under those ids and names that no node has."""
        if not keys:
            return
        unused = await self._find_unused(keys)
        if shared := sorted(keys.difference(unused)):
            # Another transaction may be removing the other nodes with these names. The later one must clean up.
            await self._transaction.fetch_all(nodes_sql.LOCK_NAMES, {"name": shared})
            if self._transaction.options.isolation == "repeatable read":
                await self._transaction.fetch_all(nodes_sql.CHECK_NAMESAKES, {"name": shared})
            unused = await self._find_unused(keys)
        if not unused:
            return
        ((*may_remove_entries, may_cancel),) = await self._transaction.fetch_all(nodes_sql.MAY_REMOVE)
        parameters = {"id": unused, IDENTITIES: [(key,) for key in unused]}
        for variants, may_remove in zip(nodes_sql.DELETE_ENTRIES, may_remove_entries, strict=True):
            if may_remove:
                await self._transaction.execute(await self._choose_variant(variants), parameters)
        if may_cancel:
            await self._cancel_all(unused)

    async def _cancel_all(self, receivers: list[str]) -> None:
        await self._cancel_current_deliveries(None, {*receivers})
        for group in await self._combine([[name] for name in receivers]):
            many_receivers, receiver = await self._bind_receivers(group)
            await self._cancel_by(delete_sql.cancel_all(many_receivers=many_receivers), {"receiver": receiver}, group)

    async def _find_unused(self, keys: set[str]) -> list[str]:
        return [key for (key,) in await self._transaction.fetch_all(nodes_sql.UNUSED_KEYS, {"id": sorted(keys)})]
