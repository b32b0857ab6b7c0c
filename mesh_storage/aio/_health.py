"""Check the health of the primary and its replicas concurrently."""

import time
from dataclasses import replace
from functools import partial

from mesh_storage import health, schema
from mesh_storage._postgres.replication import ServerState
from mesh_storage._postgres.tenant_policies import LEAKING_VIEWS, POLICIES, Policies
from mesh_storage._postgres.transaction.options import TransactionOptions
from mesh_storage._postgres.transaction.tenants import NO_TENANT
from mesh_storage.aio._concurrency.primitives import call_sqlalchemy, together
from mesh_storage.aio._features.citus.shards import is_single_server
from mesh_storage.aio._features.citus.worker_pools import AsyncWorkerPools
from mesh_storage.aio._postgres.pool import AsyncPool
from mesh_storage.aio._postgres.replicas import AsyncReplica
from mesh_storage.aio._postgres.server_state import query_server_state
from mesh_storage.aio._postgres.transaction import AsyncTransaction
from mesh_storage.errors import ClosedError, MeshStorageError
from mesh_storage.health import Health
from mesh_storage.schema.deploy import locate
from mesh_storage.schema.table_lookup import is_schema_distributed


async def check_health(
    pool: AsyncPool, replicas: list[AsyncReplica], workers: AsyncWorkerPools | None, timeout: float | None
) -> Health:
    """Query the primary and each replica, and return the combined result."""
    timeout = timeout or health.TIMEOUT_S
    started = time.monotonic()
    calls = [partial(replica.check, timeout) for replica in replicas]
    answer, results = await together(partial(_query_primary, pool, timeout, with_position=bool(replicas)), calls)
    facts, primary = answer
    checked = [
        health.of_replica(replica.address, result, primary) for replica, result in zip(replicas, results, strict=True)
    ]
    if workers is not None and facts.connected:
        remaining = max(0.0, started + timeout - time.monotonic())
        facts = replace(facts, direct_fallbacks=await workers.list_fallbacks(remaining))
    return replace(facts, replicas=tuple(checked))


async def _query_primary(pool: AsyncPool, timeout: float, *, with_position: bool) -> tuple[Health, ServerState | None]:
    """Return the health of the primary. If a later query fails, the results of the earlier queries are kept."""
    facts = unreachable = Health(False, False, None, None, schema.head(), pool.size, pool.in_use)
    primary: ServerState | None = None
    try:
        tenant = None if pool.tenancy is None else NO_TENANT
        options = TransactionOptions(read_only=True, timeout=timeout, overflow=True, tenant=tenant)
        async with await pool.acquire(options) as transaction:
            started = time.perf_counter()
            (row,) = await transaction.fetch_all(health.FACTS)
            is_read_only, has_citus, may_have_api_roles, transactions_left, broken, collations, hidden, *rest = row
            recovered, nodes_have_policy, missing_indexes = rest
            facts = replace(
                facts,
                connected=True,
                writable=not is_read_only and transactions_left > 0,
                round_trip_ms=(time.perf_counter() - started) * 1000,
                transactions_left=transactions_left,
                changed_collations=tuple(collations),
                hidden_tables=tuple(hidden),
                recovered=recovered,
                nodes_have_policy=nodes_have_policy,
            )
            try:
                if with_position:
                    primary = await query_server_state(transaction)
                transaction.connection.is_shared = True
                if transaction.checkout.needs_begin:
                    await transaction.perform(transaction.begin)
                tables, missing = await transaction.perform(call_sqlalchemy, locate, transaction.connection.sqlalchemy)
                facts = replace(
                    facts,
                    revision=tables.revision,
                    oldest_release=tables.oldest_release,
                    missing_privileges=missing,
                    broken=tuple(broken) if tables.revision == facts.head else (),
                    missing_indexes=tuple(missing_indexes) if tables.revision == facts.head else (),
                )
                facts = await _add_tenant_facts(transaction, facts)
                if may_have_api_roles:
                    ((exposed, roles),) = await transaction.fetch_all(health.EXPOSED)
                    facts = replace(facts, exposed_tables=tuple(exposed), exposed_to=tuple(roles))
                if has_citus and tables.revision and not await is_single_server(transaction):
                    ((has_moved,),) = await transaction.fetch_all(health.MOVED_RESULTS)
                    facts = replace(facts, unmoved_results=not has_moved)
                if has_citus:
                    if await transaction.perform(
                        call_sqlalchemy, is_schema_distributed, transaction.connection.sqlalchemy, tables.namespace
                    ):
                        facts = replace(facts, distributed_schema=tables.namespace)
                    silent = await transaction.fetch_all(health.WORKERS)
                    facts = replace(facts, silent_workers=tuple(name for (name,) in silent))
                await transaction.fetch_one(health.ROOM)
            except MeshStorageError as error:
                facts = replace(facts, error=error, writable=facts.writable and error.sqlstate != health.DISK_FULL)
    except ClosedError:
        raise
    except MeshStorageError as error:
        problems = () if pool.tenancy is None else tuple(pool.tenancy.refusals)
        return replace(unreachable, error=error, tenant_problems=problems), None
    return facts, primary


async def _add_tenant_facts(transaction: AsyncTransaction, facts: Health) -> Health:
    tenancy = transaction.pool.tenancy
    if tenancy is None:
        return facts
    (row,) = await transaction.fetch_all(POLICIES)
    tenancy.update(Policies(*row))
    views = tuple(name for (name,) in await transaction.fetch_all(LEAKING_VIEWS))
    return replace(facts, tenant_problems=tuple(tenancy.policies.list_problems()), leaking_views=views)
