"""Find out whether a database is distributed, and keep a pool's map of its shards up to date."""

from mesh_storage._features.citus.shard_map import FEATURES, IS_DISTRIBUTED, SHARDS, ShardMap
from mesh_storage._util.clock import now
from mesh_storage.aio._postgres.transaction import AsyncTransaction

_MAX_AGE_S = 2.0


async def is_single_server(transaction: AsyncTransaction) -> bool:
    """Return True unless the database is distributed with Citus.

    A distributed database rejects statements that span several receivers or nodes. The result is cached per connection.
    """
    if transaction.pool.is_distributed:
        return False
    await transaction.connect()
    connection = transaction.connection
    if connection.is_distributed is None:
        ((is_distributed,),) = await transaction.fetch_all(IS_DISTRIBUTED)
        connection.is_distributed = bool(is_distributed)
    if connection.is_distributed:
        transaction.pool.is_distributed = True
    return not connection.is_distributed


async def load_shard_map(transaction: AsyncTransaction) -> ShardMap | None:
    """Return a recent map of the shards, or None on a single server. No worker is contacted."""
    if await is_single_server(transaction):
        return None
    pool = transaction.pool
    if pool.shard_map is None or now() >= pool.shard_map_expires_at:
        ((has_citus, has_functions, has_numbers),) = await transaction.fetch_all(FEATURES)
        rows = await transaction.fetch_all(SHARDS) if has_citus else []
        pool.shard_map = ShardMap(rows, has_functions=has_functions, has_numbers=has_numbers)
        pool.shard_map_expires_at = now() + _MAX_AGE_S
    return pool.shard_map
