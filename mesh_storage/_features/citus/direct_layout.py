"""The workers' addresses and the shards' tables, which a client needs to run statements on the shards.

A layout may be outdated at any time. Every write therefore begins with the guard in alembic/sql/0038.sql.
"""

from collections.abc import Mapping
from functools import lru_cache
from typing import NamedTuple

from mesh_storage._features.citus.shard_map import Shard, ShardMap
from mesh_storage._postgres.statement import Row, Statement, Step
from mesh_storage.errors import ConfigurationError

TESTED_MAJOR_VERSIONS = ("13", "14")
CITUS_VERSION = "SELECT extversion FROM pg_catalog.pg_extension WHERE extname = 'citus'"
IDENTITY = Statement("SELECT mesh_session_identity()")
_TABLES = "CAST('{mesh_messages, mesh_deliveries, mesh_delivery_lanes, mesh_outcomes, mesh_node_state}' AS regclass[])"
# Shards have no defaults that use a sequence, so a direct write would store NULL in such a column of the application.
_SERIAL_COLUMN = f"""
    SELECT min(concat(CAST(attrelid AS regclass), '.', attname))
    FROM pg_catalog.pg_attribute LEFT JOIN pg_catalog.pg_attrdef ON adrelid = attrelid AND adnum = attnum
    WHERE attrelid = ANY({_TABLES}) AND NOT attisdropped
    AND (attrelid, attname) <> (CAST('mesh_deliveries' AS regclass), 'seq')
    AND (attidentity <> '' OR strpos(pg_get_expr(adbin, adrelid), 'nextval(') > 0)
"""
CLUSTER = Statement(
    f"""
    SELECT mesh_session_identity(), ({CITUS_VERSION}), ({_SERIAL_COLUMN}),
        has_function_privilege(CAST(to_regproc('mesh_guard_shards') AS oid), 'EXECUTE'),
        (SELECT min(concat(nodename, ':', nodeport)) FROM pg_catalog.pg_dist_node WHERE noderole = 'unavailable')
    """
)
# A worker whose metadata is not synchronized would not learn that a shard has moved.
WORKERS = Statement(
    """
    SELECT groupid, nodename, nodeport, CAST(current_database() AS text)
    FROM pg_catalog.pg_dist_node WHERE noderole = 'primary' AND isactive AND hasmetadata AND metadatasynced
    """
)
# A replicated shard is left out, because a direct write would reach only one copy.
SHARD_TABLES = Statement(
    f"""
    SELECT colocationid, CAST(shardminvalue AS integer), CAST(shardmaxvalue AS integer), shardid, CAST(relname AS text),
        format('%s.%s_%s', CAST(relnamespace AS regnamespace), relname, shardid)
    FROM pg_catalog.pg_dist_partition JOIN pg_catalog.pg_dist_shard USING (logicalrelid)
    JOIN pg_catalog.pg_class ON oid = logicalrelid
    WHERE partmethod = 'h' AND repmodel = 's' AND oid = ANY({_TABLES}) ORDER BY shardid
    """
)
GUARD = Statement(
    "SELECT mesh_guard_shards(:of_states, :names, :shards) IS NULL",
    planned_by_length=True,
    names="varchar[]",
    shards="bigint[]",
)


class MissingShardError(Exception):
    """A table has no shard that may be used directly, for example because `distribute` has not moved it yet."""


class WorkerAddress(NamedTuple):
    """Where the coordinator reaches a worker."""

    host: str
    port: int
    database: str


class _ShardGroup(NamedTuple):
    """The colocated shards of one range of hashes. Both dictionaries are keyed by the distributed table."""

    lowest: int
    highest: int
    ids: dict[str, int]
    tables: dict[str, str]


class DirectLayout:
    """The workers and the shards' tables at one time, from the rows of `CLUSTER`, `WORKERS` and `SHARD_TABLES`."""

    def __init__(self, shard_map: ShardMap, cluster: Row, workers: list[Row], shard_tables: list[Row]) -> None:
        identity, version, serial_column, has_guard, clone = cluster
        if version.partition(".")[0] not in TESTED_MAJOR_VERSIONS:
            raise ConfigurationError(f"Citus has the untested version {version}; upgrade mesh_storage")
        if clone is not None:
            raise ConfigurationError(f"{clone} is registered as a clone or as unavailable; see docs/citus.md")
        if serial_column is not None:
            raise ConfigurationError(f"{serial_column} uses a sequence, which its shards lack; change its default")
        if not has_guard:
            raise ConfigurationError("mesh_guard_shards cannot be called; run mesh-storage repair, or grant EXECUTE")
        self.shard_map = shard_map
        self.addresses: dict[int, WorkerAddress] = {worker: WorkerAddress(*address) for worker, *address in workers}
        self.identity: str = identity
        """The text that `mesh_session_identity` must return on a worker."""
        self._groups: dict[int, _ShardGroup] = {}
        by_range: dict[Row, _ShardGroup] = {}
        for colocation, lowest, highest, shard_id, table, shard_table in shard_tables:
            group = by_range.setdefault((colocation, lowest), _ShardGroup(lowest, highest, {}, {}))
            group.ids[table] = shard_id
            group.tables[table] = shard_table
            self._groups[shard_id] = group

    def convert(self, statement: Statement, shard: Shard) -> Statement:
        """Return the statement with each table replaced by its shard."""
        return _convert(statement, *self._find_group(shard, *statement.tables).tables.items())

    def bind_guard(self, names: Mapping[Shard, list[str]]) -> Step:
        """Return the statement that locks shards, and fails unless they are local and store the given names."""
        of_states = "mesh_node_state" in self._find_group(next(iter(names))).ids
        table = "mesh_node_state" if of_states else "mesh_deliveries"
        by_id = {self._find_group(shard, table).ids[table]: own for shard, own in names.items()}
        return GUARD, {
            "of_states": of_states,
            "names": [name for own in by_id.values() for name in own],
            "shards": [shard_id for shard_id, own in by_id.items() for _ in own],
        }

    def list_delivery_shards(self, worker: int) -> list[tuple[str, int, int]]:
        """Return the table, the lowest hash and the highest hash of each of a worker's shards of the deliveries."""
        shards = [shard for shard in self.shard_map.receivers.shards if shard.worker == worker]
        if not shards:
            raise MissingShardError
        groups = [self._find_group(shard, "mesh_deliveries") for shard in shards]
        return [(group.tables["mesh_deliveries"], group.lowest, group.highest) for group in groups]

    def _find_group(self, shard: Shard, *tables: str) -> _ShardGroup:
        group = self._groups.get(shard.id)
        if group is None or not group.tables.keys() >= {*tables}:
            raise MissingShardError
        return group


# A connection recognizes a prepared statement by its identity, so the statements must outlive their layout.
@lru_cache(maxsize=2**14)
def _convert(statement: Statement, *tables: tuple[str, str]) -> Statement:
    return statement.with_tables(dict(tables))
