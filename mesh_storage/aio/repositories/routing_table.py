"""The repository of the routing table: the current best route to each destination."""

from __future__ import annotations

from collections.abc import Mapping

from mesh_storage._features.call_modes import autocommits, idempotent, reads
from mesh_storage._features.kv.sql import ROUTING_TABLE
from mesh_storage._mapping.table_sql import values_by_key
from mesh_storage._postgres.statement import Statement
from mesh_storage.aio.repositories._runtime.kv_base import AsyncEntryRepository
from mesh_storage.models import JSON, RoutingEntry

# A single statement sees a consistent snapshot of the table.
_ALL = Statement("SELECT destination, route FROM mesh_routing_table ORDER BY destination")
# This lock serializes concurrent replacements, which would otherwise interleave. It does not block readers.
_LOCK = Statement("LOCK TABLE mesh_routing_table IN SHARE ROW EXCLUSIVE MODE")
# The planner expects few elements in the array, so it always puts them in a hash table. The parameter must not be named
# `:key`, because the library's session would mistake it for the primary keys of the deleted rows.
_DELETE_OTHERS = Statement(
    "DELETE FROM mesh_routing_table WHERE destination NOT IN (SELECT unnest(:kept))", kept="text[]"
)
# Routes are compared as text, because 1 and 1.0 are equal in jsonb.
_PUT_CHANGED = ROUTING_TABLE.of_many(
    f"{ROUTING_TABLE.upsert_many} WHERE entry.route::text IS DISTINCT FROM excluded.route::text"
)


class AsyncRoutingTableRepository(AsyncEntryRepository[RoutingEntry]):
    """The repository of the routing table."""

    _statements = ROUTING_TABLE

    @autocommits
    @idempotent
    async def put(self, destination: str, route: JSON) -> RoutingEntry:
        """Store the route to a destination (1 to 255 characters), replacing any existing route."""
        return await self._put(destination, route)

    @autocommits
    @idempotent
    async def put_many(self, routes: Mapping[str, JSON]) -> list[RoutingEntry]:
        """Store the routes to many destinations in one statement."""
        return await self._put_many(routes)

    @reads
    async def all(self) -> dict[str, JSON]:
        """Return the whole table as a dict of routes by destination, in destination order."""
        return values_by_key(await self._transaction.fetch_all(_ALL))

    @idempotent
    async def replace_all(self, routes: Mapping[str, JSON]) -> None:
        """Replace the contents of the table atomically. Readers see either the old or the new contents.

        Unchanged routes are not rewritten. Other writers of the table wait until this unit of work ends.
        """
        arrays, _ = self._arrays(routes)
        self._transaction.require_no_snapshot()
        await self._transaction.execute(_LOCK)
        await self._transaction.execute(_DELETE_OTHERS, {"kept": arrays["key"]})
        if routes:
            await self._transaction.execute(_PUT_CHANGED, arrays)
