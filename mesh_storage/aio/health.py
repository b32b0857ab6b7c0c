"""The health check of the primary and, at the same time, of its replicas."""

from __future__ import annotations

import time
from dataclasses import replace
from functools import partial

from mesh_storage import health
from mesh_storage.aio.postgres.concurrency import call_sqlalchemy, together
from mesh_storage.aio.postgres.pool import AsyncPool
from mesh_storage.aio.postgres.replicas import AsyncReplicas
from mesh_storage.errors import ClosedError, MeshStorageError
from mesh_storage.health import Health
from mesh_storage.postgres.transaction_options import TransactionOptions
from mesh_storage.postgres.wal import ServerState
from mesh_storage.schema.deploy import locate


async def check(pool: AsyncPool, replicas: AsyncReplicas) -> Health:
    """Return what the primary and each replica answer, within `health.TIMEOUT_S`.

    Raises:
        ClosedError: The storage was closed.
    """
    others = list(replicas)
    calls = [partial(each.check, health.TIMEOUT_S) for each in others]
    (found, primary), answers = await together(partial(_check_primary, pool, with_position=bool(others)), calls)
    checked = [health.of_replica(each.address, answer, primary) for each, answer in zip(others, answers, strict=True)]
    return replace(found, replicas=tuple(checked))


async def _check_primary(pool: AsyncPool, *, with_position: bool) -> tuple[Health, ServerState | None]:
    use = {"pool_size": pool.size, "pool_in_use": pool.in_use}
    primary: ServerState | None = None
    try:
        options = TransactionOptions(read_only=True, timeout=health.TIMEOUT_S, overflow=True)
        async with await pool.acquire(options) as transaction:
            begun = time.perf_counter()
            row = await transaction.fetch_one(health.FACTS)
            round_trip_ms = (time.perf_counter() - begun) * 1000
            location, unclear = None, None
            missing: tuple[str, ...] = ()
            silent: tuple[str, ...] = ()
            try:
                if with_position:
                    primary = await transaction.server_state()
                transaction.connection.is_shared = True
                location, missing = await transaction.perform(
                    call_sqlalchemy, locate, transaction.connection.sqlalchemy
                )
                if row is not None and row[1]:
                    silent = tuple(name for (name,) in await transaction.fetch_all(health.WORKERS))
                await transaction.fetch_one(health.ROOM)
            except MeshStorageError as error:
                unclear = error
        return health.answered(row, location, missing, unclear, silent, round_trip_ms=round_trip_ms, **use), primary
    except ClosedError:
        raise
    except MeshStorageError as error:
        return health.unreachable(error, **use), None
