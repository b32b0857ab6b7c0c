"""Execute a batch that needs several statements, because it has several calls for one key, or several tenants.

No statement serves two tenants, so their isolation rests on the policies alone. All parts share one pipeline.
"""

from collections import Counter
from typing import Any, NamedTuple

from mesh_storage._features.batching import BatchStatement, Operation
from mesh_storage._postgres.statement import Row
from mesh_storage._postgres.transaction.tenants import NO_TENANT
from mesh_storage.aio._direct.call import AsyncCall, Outcome
from mesh_storage.aio._postgres.pipelines import fetch_each
from mesh_storage.aio._postgres.tenants import TenantStep, fetch_as_tenants
from mesh_storage.aio._postgres.transaction import AsyncTransaction, require_tenant
from mesh_storage.errors import ConfigurationError


class OrderError(Exception):
    """A batch cannot complete a call, and must not commit the later calls for the same key before it."""


class TriggerError(Exception):
    """Tenants must not share a transaction, because an application's trigger could pass state from one to the next."""


class _Part(NamedTuple):
    """The calls that share one statement."""

    tenant: Any
    """A `Tenant`, or None if the storage has no tenants."""
    calls: list[AsyncCall]
    batch: BatchStatement


async def execute_in_parts(
    transaction: AsyncTransaction, operation: Operation, calls: list[AsyncCall], wait_ms: int
) -> list[Outcome]:
    """Execute each tenant's first call for each key, then the second calls and so on."""
    counts = Counter[object]()
    groups: dict[tuple[int, Any], list[AsyncCall]] = {}
    for call in calls:
        if call.key is not None:
            counts[call.key] += 1
        groups.setdefault((counts.get(call.key, 0), call.tenant), []).append(call)
    parts: list[_Part] = []
    for (_, tenant), members in sorted(groups.items()):  # Concurrent batches then lock rows in the same order.
        batch = operation.batch([call.item for call in members])
        if batch is not None and (tenant is not NO_TENANT or await _needs_no_tenant(transaction, batch)):
            parts.append(_Part(tenant, members, batch))
    if operation.writes:
        transaction.require_transaction()
        if operation.waits_for_rows:
            transaction.limit_lock_waits(wait_ms)
    found: dict[AsyncCall, Row | None] = dict.fromkeys(calls)
    for part, rows in zip(parts, await _fetch(transaction, parts), strict=True):
        found.update(zip(part.calls, part.batch.split(rows), strict=True))
    skipped = [call for call in calls if found[call] is None and counts.get(call.key, 0) > 1]
    for call in skipped:
        call.kind = None  # Keep the call from spoiling the next batch as well.
    if skipped:
        raise OrderError
    return ["separate" if row is None else row for row in found.values()]


async def _needs_no_tenant(transaction: AsyncTransaction, batch: BatchStatement) -> bool:
    """Return False if the calls without a tenant have to run separately, which gives each its error."""
    try:
        await require_tenant(transaction, batch.statement)
    except ConfigurationError:
        return False
    return True


async def _fetch(transaction: AsyncTransaction, parts: list[_Part]) -> list[list[Row]]:
    if not parts:
        return []
    first = parts[0]
    if first.tenant is None:
        return await fetch_each(transaction, first.batch.statement, [part.batch.parameters for part in parts])
    is_shared = not transaction.options.read_only and any(part.tenant != first.tenant for part in parts)
    steps = [(tenant, batch.statement, batch.parameters) for tenant, _, batch in parts]
    results = await _fetch_steps(transaction, steps, is_shared=is_shared)
    follow_ups: list[TenantStep] = []
    for (tenant, _, batch), rows in zip(parts, results, strict=True):
        for statement, parameters in batch.follow_up(rows):
            follow_ups.append((tenant, statement, parameters))
            transaction.notifications.wake_receivers(batch.list_unblocked(rows))
    if follow_ups:
        await _fetch_steps(transaction, follow_ups, is_shared=is_shared)
    return results


async def _fetch_steps(transaction: AsyncTransaction, steps: list[TenantStep], *, is_shared: bool) -> list[list[Row]]:
    if is_shared:
        _, statement, _ = steps[0]
        inspected = await transaction.perform(transaction.connection.inspect_tables, frozenset[str]())
        if inspected is None or inspected.fires_trigger(statement):
            raise TriggerError
    return await fetch_as_tenants(transaction, steps)
