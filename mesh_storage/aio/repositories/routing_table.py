"""The repository of the routing table: the current best route to each destination."""

from collections.abc import Mapping

from mesh_storage._call_modes import autocommits, reads
from mesh_storage._features.kv.sql import ROUTING_TABLE, key_range
from mesh_storage._mapping import validation
from mesh_storage._mapping.table_sql import values_by_key
from mesh_storage._postgres.statement import Plan, Statement, split_arrays
from mesh_storage.aio._features.kv import AsyncVersionedRepository
from mesh_storage.aio._postgres.pipelines import fetch_in_parts
from mesh_storage.errors import AlreadyExistsError, InvalidInputError
from mesh_storage.models import JSON, RoutingEntry

# A single statement sees a consistent snapshot of the table.
_ALL = Statement("SELECT destination, route FROM mesh_routing_table ORDER BY destination")
# This lock serializes concurrent replacements, which would otherwise interleave. It does not block readers.
_LOCK = Statement("LOCK TABLE mesh_routing_table IN SHARE ROW EXCLUSIVE MODE")
# This conflicts with `_LOCK`. It precedes the locks of a prefix, which the holder of `_LOCK` may still need.
_LOCK_AS_WRITER = Statement("LOCK TABLE mesh_routing_table IN ROW EXCLUSIVE MODE")
# Two prefixes overlap if one begins the other, so a replacement locks its own, and shares the locks of shorter ones.
# A transaction gets at most 1,000 such locks, because more of them could exhaust the server's lock table.
_LOCK_PREFIX = Statement(
    """
    SELECT CASE WHEN size = length(:prefix) THEN pg_advisory_xact_lock(id) ELSE pg_advisory_xact_lock_shared(id) END
    FROM generate_series(1, length(:prefix)) AS size,
        hashtextextended(left(:prefix, size), 'mesh_routing_table'::regclass::oid::bigint) AS id
    WHERE 1000 >= (SELECT set_config('mesh_storage.prefix_locks', (
        concat(0, current_setting('mesh_storage.prefix_locks', true))::integer + length(:prefix)
    )::text, true)::integer)
    """,
    prefix="text",
)
# The planner expects few elements in the array, so it always puts them in a hash table. The parameter must not be named
# `:key`, because the library's session would mistake it for the primary keys of the deleted rows.
_DELETE = """
    WITH deleted AS (DELETE {} destination NOT IN (SELECT unnest(:kept)))
    SELECT row_security_active('mesh_routing_table')
"""
_DELETE_OTHERS = Statement(_DELETE.format("FROM mesh_routing_table WHERE"), kept="text[]")
_DELETE_OTHERS_IN_RANGE = Statement(_DELETE.format(f"{ROUTING_TABLE.in_range} AND"), plan=Plan.LISTING, kept="text[]")
# Routes are compared as text, because 1 and 1.0 are equal in jsonb.
_PUT_CHANGED = ROUTING_TABLE.of_many(
    f"{ROUTING_TABLE.upsert_many} WHERE entry.route::text IS DISTINCT FROM excluded.route::text"
)
_FIND_HIDDEN = Statement(
    """
    SELECT FROM unnest(:kept) AS name
    WHERE NOT EXISTS (SELECT FROM mesh_routing_table WHERE destination = name OFFSET 0) LIMIT 1
    """,
    kept="text[]",
)


class AsyncRoutingTableRepository(AsyncVersionedRepository[RoutingEntry]):
    """The repository of the routing table."""

    _statements = ROUTING_TABLE
    _uses_database_collation = True  # Stored cursors refer to that order.

    @autocommits
    async def put(self, destination: str, route: JSON) -> RoutingEntry:
        """Store the route to a destination (1 to 255 characters), replacing any existing route."""
        return await self._put(destination, route)

    @autocommits
    async def put_many(self, routes: Mapping[str, JSON]) -> list[RoutingEntry]:
        """Store the routes to many destinations atomically."""
        return await self._put_many_by(self._statements.put_many, routes)

    @reads
    async def all(self, prefix: str = "") -> dict[str, JSON]:
        """Return a dict of the routes whose destination starts with `prefix`, in destination order."""
        return values_by_key(await self._transaction.fetch_all(_ALL)) if prefix == "" else await self._all(prefix)

    async def replace_all(self, routes: Mapping[str, JSON], *, prefix: str = "") -> None:
        """Atomically replace the routes whose destination starts with `prefix`, or by default the whole table.

        Unchanged routes are not rewritten. Without a prefix, other writers wait for the commit.

        Raises:
            AlreadyExistsError: A destination belongs to another tenant.
            InvalidInputError: A destination does not start with `prefix`.
        """
        transaction = self._transaction
        bounds = key_range(validation.text("prefix", prefix, 255, empty=True))
        arrays, _ = self._arrays(routes)
        if prefix and (outside := [key for key in arrays["key"] if not key.startswith(prefix)]):
            message = f"the destination {outside[0]!r} does not start with {prefix!r}; include the prefix in each key"
            raise InvalidInputError(message, field="routes")
        self._accept_edits(routes, ["route"])
        await self._lock(prefix)
        ((has_policy,),) = await transaction.fetch_all(
            _DELETE_OTHERS_IN_RANGE if prefix else _DELETE_OTHERS, {"kept": arrays["key"], **bounds}
        )
        if not routes:
            return
        written = await fetch_in_parts(transaction, _PUT_CHANGED, split_arrays(arrays, ["value"]))
        # The server skips an equal route before it checks the policies, even if that route is another tenant's.
        if (
            has_policy
            and len(written) < len(routes)
            and await transaction.execute(_FIND_HIDDEN, {"kept": arrays["key"]})
        ):
            message = "a destination belongs to another tenant; use destinations that are unique across tenants"
            raise transaction.fail(AlreadyExistsError(message, field="routes"))

    async def delete_prefix(self, prefix: str) -> int:
        """Delete the routes whose destination starts with `prefix`, and return how many were deleted.

        This call takes the same locks as `replace_all`.
        """
        await self._lock(validation.text("prefix", prefix, 255, empty=True))
        return await super().delete_prefix(prefix)

    async def _lock(self, prefix: str) -> None:
        transaction = self._transaction
        transaction.checkout.require_no_snapshot()
        # A query for locks would take the snapshot before it waits, whereas LOCK TABLE takes none.
        if prefix and not transaction.options.has_snapshot:
            await transaction.execute(_LOCK_AS_WRITER)
            if await transaction.execute(_LOCK_PREFIX, {"prefix": prefix}):
                return
        await transaction.execute(_LOCK)
