"""Lock the rows that a deletion of nodes cascades to, and remove the runtime data that no foreign key ties to them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from mesh_storage._nodes import removal_sql
from mesh_storage._nodes.removal_sql import CascadeLocks
from mesh_storage._postgres.statement import IDENTITIES
from mesh_storage._queue.sql import delete as delete_sql
from mesh_storage.aio._queue.delivery_queue import AsyncDeliveryQueue


class AsyncNodeCleanup(AsyncDeliveryQueue):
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
            await self._transaction.execute(removal_sql.LOCK_ROUTES, {"id": [node_id for node_id, _ in rows]})
        return {address for row in rows for address in row}

    async def remove(self, keys: set[str]) -> None:
        """Delete the states, routing entries and deliveries under those ids and names that no node has."""
        if not keys:
            return
        unused = await self._find_unused(keys)
        if shared := sorted(keys.difference(unused)):
            # Another transaction may be removing the other nodes with these names. The later one must clean up.
            await self._transaction.fetch_all(removal_sql.LOCK_NAMES, {"name": shared})
            if self._transaction.options.isolation == "repeatable read":
                await self._transaction.fetch_all(removal_sql.CHECK_NAMESAKES, {"name": shared})
            unused = await self._find_unused(keys)
        if not unused:
            return
        ((*may_remove_entries, may_cancel),) = await self._transaction.fetch_all(removal_sql.MAY_REMOVE)
        parameters = {"id": unused, IDENTITIES: [(key,) for key in unused]}
        for variants, may_remove in zip(removal_sql.DELETE_ENTRIES, may_remove_entries, strict=True):
            if may_remove:
                await self._transaction.execute(await self._choose_variant(variants), parameters)
        if may_cancel:
            await self._cancel_all(unused)

    async def _cancel_all(self, receivers: list[str]) -> None:
        await self._ack_current_deliveries(None, {*receivers})
        for group in await self._combine([[name] for name in receivers]):
            many_receivers, receiver = await self._receiver_parameter(group)
            await self._cancel_by(delete_sql.cancel_all(many_receivers=many_receivers), {"receiver": receiver}, group)

    async def _find_unused(self, keys: set[str]) -> list[str]:
        return [key for (key,) in await self._transaction.fetch_all(removal_sql.UNUSED_KEYS, {"id": sorted(keys)})]
