"""The SQL of `erase_tenant`, and the order in which it deletes rows.

A row is deleted no later than the rows that it refers to, so no foreign key has anything left to do for the tenant's
own rows. If one acts nevertheless, it has reached another tenant's row. Row-level security may hide that row from the
role, but the transaction's statistics still count it.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from graphlib import CycleError, TopologicalSorter
from typing import NamedTuple

from mesh_storage._features.changes.tables import escape_colons
from mesh_storage._postgres.statement import Row, Statement
from mesh_storage._postgres.tenant_policies import POLICIES_CTE

BATCH_SIZE = 1000
SCAN_SIZE = 1000 * BATCH_SIZE
"""The number of rows whose addresses one scan of a table returns, which takes about 12 MB."""

_IS_OWN = "CAST({}.tenant AS text) = :tenant"
# Deleting a node would store a result for each of its deliveries, and a delivery needs its message.
_DELETED_BEFORE = {
    "nodes": {"mesh_deliveries", "mesh_node_state", "mesh_routing_table"},
    "mesh_messages": {"mesh_deliveries", "mesh_outcomes"},
    "mesh_delivery_lanes": {"mesh_deliveries"},
}

SELECT_TENANT = Statement("SELECT set_config('app.tenant', :tenant, true)")
SETTINGS = Statement("SELECT current_setting('app.tenant'), CAST(current_setting('track_counts') AS boolean)")
# Another deployment of the library in the same database has separate tenants.
TABLES = Statement(
    f"""
    WITH {POLICIES_CTE}
    SELECT CAST(CAST(c.oid AS regclass) AS text),
        CASE WHEN pg_table_is_visible(c.oid) THEN CAST(relname AS text) ELSE concat(nspname, '.', relname) END,
        EXISTS (SELECT FROM pg_attribute WHERE attrelid = c.oid AND attname = 'tenant')
    FROM pg_class AS c JOIN pg_namespace ON pg_namespace.oid = relnamespace
    WHERE NOT relispartition AND relpersistence <> 't' AND c.oid IN (SELECT polrelid FROM policies WHERE is_of_tenant)
    AND relnamespace NOT IN (
        SELECT relnamespace FROM pg_class WHERE relname = 'mesh_consensus_log' AND NOT pg_table_is_visible(oid)
    )
    ORDER BY 2
    """
)
KEYS = Statement(
    """
    SELECT CAST(coalesce(pg_partition_root(conrelid), conrelid) AS text),
        CAST(coalesce(pg_partition_root(confrelid), confrelid) AS text),
        (
            SELECT string_agg(
                concat('child.', quote_ident(own.attname), ' = parent.', quote_ident(other.attname)), ' AND '
            )
            FROM unnest(conkey, confkey) AS pair (own_number, other_number)
            JOIN pg_attribute AS own ON (own.attrelid, own.attnum) = (conrelid, own_number)
            JOIN pg_attribute AS other ON (other.attrelid, other.attnum) = (confrelid, other_number)
        ),
        confdeltype = 'c', confdeltype IN ('n', 'd') OR confupdtype IN ('c', 'n', 'd'),
        ARRAY(SELECT CAST(conrelid AS bigint) UNION SELECT CAST(relid AS bigint) FROM pg_partition_tree(conrelid))
    FROM pg_constraint WHERE contype = 'f' AND conparentid = 0
    """
)
WRITE_COUNTS = Statement(
    """
    SELECT id, pg_stat_get_xact_tuples_deleted(id), pg_stat_get_xact_tuples_updated(id)
    FROM unnest(CAST(:ids AS bigint[])) AS id
    """
)


class Table(NamedTuple):
    """A row of `TABLES`."""

    sql_name: str
    name: str
    has_column: bool


class Key(NamedTuple):
    """A row of `KEYS`: a foreign key of the table `child`."""

    child: str
    parent: str
    condition: str
    may_delete: bool
    may_update: bool
    partitions: list[int]
    """The OIDs of the relations that store the child's rows."""


class Group(NamedTuple):
    """One isolated table, or several whose foreign keys form a cycle."""

    tables: list[str]
    inner_keys: list[Key]
    """The keys between the group's own rows."""
    guarded_keys: list[Key]
    """The keys through which a deletion in this group could change an isolated table."""


type Address = tuple[str, int, str]
"""A row's table, the OID of its partition and its `ctid`."""
type Batch = dict[tuple[str, int], list[str]]
"""The `ctid` values of some rows, by table and partition. An item may hold several values, separated by commas."""


def group_tables(isolated: Iterable[str], keys: Sequence[Key]) -> list[Group]:
    """Return the isolated tables in groups, each before the groups that it refers to."""
    children = {table: {*others} for table, others in _DELETED_BEFORE.items()}
    for key in keys:
        children.setdefault(key.parent, set()).add(key.child)
    descendants = {table: _collect(table, children, set()) for table in isolated}
    groups: list[Group] = []
    for table, below in sorted(descendants.items(), key=lambda item: len(item[1])):
        cycle = [other for other in descendants if other in below and table in descendants[other]]
        if table == cycle[0]:
            inner = [key for key in keys if key.child in cycle and key.parent in cycle]
            guarded = [key for key in keys if key.parent in below and key.child in descendants]
            groups.append(Group(cycle, inner, guarded))
    return groups


def plan_batches(referrers: Mapping[Address, Iterable[Address]]) -> Iterator[Batch]:
    """Split rows into batches, so that no row comes before one that refers to it. A cycle stays in one batch."""
    sorter = TopologicalSorter(referrers)
    with suppress(CycleError):  # The sorter still returns the rows that no cycle holds back.
        sorter.prepare()
    ordered: list[Address] = []
    while ready := sorter.get_ready():
        ordered += ready
        sorter.done(*ready)
    planned = set[Address]()
    batch: Batch = {}
    start = 0
    for address in (*ordered, *referrers):
        for table, partition, ctid in _collect(address, referrers, planned):
            batch.setdefault((table, partition), []).append(ctid)
        if len(planned) - start >= BATCH_SIZE:
            yield batch
            batch = {}
            start = len(planned)
    if batch:
        yield batch


def _collect[T](first: T, children: Mapping[T, Iterable[T]], seen: set[T]) -> set[T]:
    """Return `first` and its descendants, except those in `seen`, and add them to `seen`."""
    found = set[T]()
    pending = [first]
    while pending:
        item = pending.pop()
        if item not in seen:
            seen.add(item)
            found.add(item)
            pending += children.get(item, ())
    return found


def build_scan(table: str) -> Statement:
    """Select the addresses of the tenant's rows, as a partition, a list of `ctid` values and its length per batch."""
    return _build_statement(f"""
        SELECT CAST(tableoid AS bigint), string_agg(concat('"', ctid, '"'), ','), count(*) FROM (
            SELECT tableoid, ctid, (row_number() OVER () - 1) / {BATCH_SIZE} AS batch
            FROM {escape_colons(table)} AS own WHERE {_IS_OWN.format("own")} LIMIT {SCAN_SIZE}
        ) AS numbered GROUP BY batch, tableoid
    """)


def build_reference_scan(key: Key) -> Statement:
    """Select the partition and `ctid` of both rows of each reference between the tenant's rows."""
    tables = escape_colons(f"{key.parent} AS parent JOIN {key.child} AS child ON {key.condition}")
    return _build_statement(f"""
        SELECT CAST(parent.tableoid AS bigint), concat('"', parent.ctid, '"'),
            CAST(child.tableoid AS bigint), concat('"', child.ctid, '"')
        FROM {tables} WHERE {_IS_OWN.format("parent")} AND {_IS_OWN.format("child")}
    """)


def build_deletion(batch: Batch) -> tuple[Statement, dict[str, str]]:
    """Delete a batch, and select a count for each of its items. Foreign keys are checked after all of them."""
    deletions: list[str] = []
    counts: list[str] = []
    parameters: dict[str, str] = {}
    for number, ((table, partition), ctids) in enumerate(batch.items()):
        # The subquery hides the number of addresses from the planner, which might otherwise prefer a scan.
        deletions.append(f"""deleted{number} AS (
            DELETE FROM {escape_colons(table)} AS own WHERE tableoid = {partition} AND {_IS_OWN.format("own")}
            AND ctid = ANY(ARRAY(SELECT unnest(CAST(CAST(:rows{number} AS text) AS tid[])))) RETURNING true
        )""")
        counts.append(f"(SELECT count(*) FROM deleted{number})")
        parameters[f"rows{number}"] = f"{{{','.join(ctids)}}}"
    return _build_statement(f"WITH {', '.join(deletions)} SELECT {', '.join(counts)}"), parameters


def _build_statement(sql: str) -> Statement:
    statement = Statement(sql)
    statement.is_reused = False
    return statement


def find_cascade(group: Group, deleted: Mapping[int, int], before: Sequence[Row], after: Sequence[Row]) -> Key | None:
    """Return a key that has acted between two results of `WRITE_COUNTS`. `deleted` has the batch's own counts."""
    for (partition, old_deletions, old_updates), (_, deletions, updates) in zip(before, after, strict=True):
        has_deleted = deletions - old_deletions > deleted.get(partition, 0)
        has_updated = updates > old_updates
        for key in group.guarded_keys:
            if partition in key.partitions and ((key.may_delete and has_deleted) or (key.may_update and has_updated)):
                return key
    return None
