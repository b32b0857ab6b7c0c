"""Remove the runtime data of decommissioned nodes, which no foreign key ties to them."""

from __future__ import annotations

from mesh_storage._features.messaging.sql import delete as delete_sql
from mesh_storage._features.nodes import removal_sql
from mesh_storage._postgres.statement import IDENTITIES
from mesh_storage.aio.repositories._runtime.delivery_queue import AsyncDeliveryQueue


class AsyncNodeCleanup(AsyncDeliveryQueue):
    """The last step of `nodes.decommission`."""

    async def remove(self, keys: set[str]) -> None:
        """Delete the states, routing entries and deliveries under those ids and names that no node has."""
        unused = await self._find_unused(keys)
        if shared := sorted(keys.difference(unused)):
            # Another transaction may be removing the other nodes with these names. The later one must clean up.
            await self._transaction.fetch_all(removal_sql.LOCK_NAMES, {"name": shared})
            if self._transaction.options.isolation == "repeatable read":
                await self._transaction.fetch_all(removal_sql.CHECK_NAMESAKES, {"name": shared})
            unused = await self._find_unused(keys)
        if not unused:
            return
        parameters = {"id": unused, IDENTITIES: [(key,) for key in unused]}
        for variants in removal_sql.DELETE_ENTRIES:
            await self._transaction.execute(await self._choose_variant(variants), parameters)
        await self._ack_current_deliveries(None, {*unused})
        for group in await self._combine([[key] for key in unused]):
            many_receivers, receiver = await self._receiver_parameter(group)
            await self._cancel_by(delete_sql.cancel_all(many_receivers=many_receivers), {"receiver": receiver}, group)

    async def _find_unused(self, keys: set[str]) -> list[str]:
        return [key for (key,) in await self._transaction.fetch_all(removal_sql.UNUSED_KEYS, {"id": sorted(keys)})]
