"""One run of `MeshStorage.erase_tenant`, with a short transaction for each batch."""

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

from mesh_storage._features.citus.shard_map import IS_DISTRIBUTED
from mesh_storage._features.erasing import (
    KEYS,
    SCAN_SIZE,
    SELECT_TENANT,
    SETTINGS,
    TABLES,
    WRITE_COUNTS,
    Address,
    Batch,
    Group,
    Key,
    Table,
    build_deletion,
    build_reference_scan,
    build_scan,
    find_cascade,
    group_tables,
    plan_batches,
)
from mesh_storage._postgres.statement import Row, Statement
from mesh_storage._postgres.transaction.options import TransactionOptions
from mesh_storage._postgres.transaction.tenants import TenantName, build_tenant, to_tenant_name
from mesh_storage.aio._postgres.pool import AsyncPool
from mesh_storage.aio._postgres.transaction import AsyncTransaction
from mesh_storage.aio._unit_of_work_context import AsyncUnitOfWorkContext
from mesh_storage.errors import ConfigurationError, ConflictError, InvalidInputError, MissingReferenceError

_MAX_PASSES = 10


class AsyncErasure:
    """Deletes the rows of one tenant."""

    def __init__(self, storage: object, pool: AsyncPool, name: TenantName) -> None:
        self._tenant = to_tenant_name(name, "name")
        if not self._tenant:
            raise InvalidInputError("name must be the name of a tenant, and must not be empty", field="name")
        self._storage = storage
        self._pool = pool
        self._counts: dict[str, int] = {}
        self._found_in = set[str]()
        """The tables in which the current pass has found rows."""

    async def run(self) -> dict[str, int]:
        """Pass over all tables until none has a row, because a trigger or a running call may write more."""
        tables, groups = await self._read_catalog()
        self._counts = {table.sql_name: 0 for table in tables}
        for _ in range(_MAX_PASSES):
            self._found_in.clear()
            total = sum(self._counts.values())
            try:
                for group in groups:
                    await self._erase_group(group)
            except MissingReferenceError:
                # The referring row may be the tenant's own, and newer than this pass. The next one would delete it.
                if sum(self._counts.values()) == total:
                    raise
            if not self._found_in:
                return {table.name: self._counts[table.sql_name] for table in tables}
        raise ConflictError(
            f"the tenant still has rows in {', '.join(sorted(self._found_in))}; stop its writers, check that no "
            "trigger or policy keeps those rows, and call erase_tenant again"
        )

    @asynccontextmanager
    async def _begin(self) -> AsyncGenerator[AsyncTransaction]:
        options = TransactionOptions(tenant=build_tenant(self._tenant))
        context = AsyncUnitOfWorkContext(self._storage, self._pool, options)
        async with context:
            # An application's listener runs after BEGIN, and may have selected its caller's tenant.
            await context.transaction.execute(SELECT_TENANT, {"tenant": self._tenant})
            yield context.transaction

    async def _read_catalog(self) -> tuple[list[Table], list[Group]]:
        async with self._begin() as transaction:
            ((selected, counts_writes),) = await transaction.fetch_all(SETTINGS)
            ((is_distributed,),) = await transaction.fetch_all(IS_DISTRIBUTED)
            tables = [Table(*row) for row in await transaction.fetch_all(TABLES)]
            keys = [Key(*row) for row in await transaction.fetch_all(KEYS)]
        if is_distributed:
            raise ConfigurationError("erase_tenant does not support Citus; delete the tenant's rows with SQL")
        if not tables:
            raise ConfigurationError("no table has a tenant policy; call schema.isolate_tenants in a revision")
        if unsupported := [table.name for table in tables if not table.has_column]:
            raise ConfigurationError(f"erase_tenant needs a column named tenant in {', '.join(unsupported)}")
        if selected != self._tenant:
            raise ConfigurationError("a listener selects another tenant for each statement; select the one to erase")
        if not counts_writes:
            raise ConfigurationError("erase_tenant cannot protect the rows of other tenants; turn on track_counts")
        return tables, group_tables([table.sql_name for table in tables], keys)

    async def _erase_group(self, group: Group) -> None:
        referrers: dict[Address, list[Address]] = {}
        for key in group.inner_keys:
            references = await self._scan(build_reference_scan(key))
            for parent_partition, parent_ctid, child_partition, child_ctid in references:
                parent = (key.parent, parent_partition, parent_ctid)
                referrers.setdefault(parent, []).append((key.child, child_partition, child_ctid))
        for batch in plan_batches(referrers):
            await self._delete(group, batch)
        for table in group.tables:
            has_more = True
            while has_more:
                deleted_before = self._counts[table]
                batches = await self._scan(build_scan(table))
                for partition, ctids, _ in batches:
                    await self._delete(group, {(table, partition): [ctids]})
                was_cut_off = sum(size for _, _, size in batches) == SCAN_SIZE
                has_more = was_cut_off and self._counts[table] > deleted_before

    async def _scan(self, statement: Statement) -> list[Row]:
        async with self._begin() as transaction:
            return await transaction.fetch_all(statement, {"tenant": self._tenant})

    async def _delete(self, group: Group, batch: Batch) -> None:
        self._found_in.update(table for table, _ in batch)
        statement, parameters = build_deletion(batch)
        guarded = {"ids": sorted({partition for key in group.guarded_keys for partition in key.partitions})}
        async with self._begin() as transaction:
            before = await transaction.fetch_all(WRITE_COUNTS, guarded)
            (counts,) = await transaction.fetch_all(statement, {**parameters, "tenant": self._tenant})
            after = await transaction.fetch_all(WRITE_COUNTS, guarded)
            deleted = {partition: count for (_, partition), count in zip(batch, counts, strict=True)}
            if key := find_cascade(group, deleted, before, after):
                raise MissingReferenceError(
                    f"another tenant's row in {key.child} refers to a row of {key.parent} that would be deleted, or a "
                    f"trigger writes to {key.child}; remove that reference or trigger, and call erase_tenant again"
                )
        for (table, _), count in zip(batch, counts, strict=True):
            self._counts[table] += count
