"""Open the units of work of one request: one for each storage and set of options."""

import inspect
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import asdict, dataclass, replace
from typing import Any

from fastapi.requests import HTTPConnection

from mesh_storage._postgres.transaction.commits import IN_DOUBT
from mesh_storage._postgres.transaction.options import Durability, Isolation
from mesh_storage._util.callers import REQUEST
from mesh_storage._util.clock import now
from mesh_storage.errors import StorageTimeoutError, UnavailableError
from mesh_storage.fastapi._admission import Admission
from mesh_storage.fastapi._storages import Storage, call_storage, get_pool
from mesh_storage.fastapi._sync_blocks import SyncBlock
from mesh_storage.sync.storage import MeshStorage


@dataclass(frozen=True)
class UnitOptions:
    """The arguments of `begin`, with their defaults and in seconds, so that equal options compare equal."""

    read_only: bool = False
    isolation: Isolation | None = None
    durability: Durability = "strict"
    timeout: float | None = None
    replica: bool = False
    max_lag: float | None = None
    position: bool = False


@asynccontextmanager
async def provide_unit(connection: HTTPConnection, storage: Storage, options: UnitOptions) -> AsyncGenerator[object]:
    """Yield the request's unit of work. If the request has none with these options yet, this block ends it."""
    pool = get_pool(storage)
    units: dict[object, object] = connection.scope.setdefault("mesh_storage.units", {})
    started = now()
    async with _admit(connection, storage, options) as admission:
        if not pool.is_ready():
            await call_storage(storage, pool.make_ready, options.timeout)
        key = (pool, replace(options, isolation=options.isolation or pool.server.isolation or "read committed"))
        if key in units:
            yield units[key]
            return
        block = _create_block(connection, storage, options, admission, now() - started)
        try:
            async with block as uow:
                units[key] = uow
                transaction = uow._transaction  # noqa: SLF001
                if not options.read_only:
                    connection.scope.setdefault("mesh_storage.commits", []).append(transaction.commits)
                try:
                    yield uow
                finally:  # The handler may have caught the error.
                    _note_outage(admission, transaction.failure)
                    _note_outage(admission, transaction.connection.aborted_by)
        except Exception as error:
            _note_outage(admission, error)
            raise
        finally:
            units.pop(key, None)


@asynccontextmanager
async def _admit(connection: HTTPConnection, storage: Storage, options: UnitOptions) -> AsyncGenerator[Admission]:
    """Admit the request once for each pool, because a request that held one place could wait forever for a second."""
    pool = get_pool(storage)
    admissions: dict[object, Admission] = connection.scope.setdefault("mesh_storage.admissions", {})
    if pool in admissions:
        yield admissions[pool]
        return
    in_threads = isinstance(storage, MeshStorage)
    admission = admissions[pool] = Admission(connection, pool, in_threads=in_threads)
    token = REQUEST.set(admissions)
    try:
        # A replica can serve a read while the primary is busy. A sync request would occupy a thread if it cannot.
        if in_threads or not options.replica:
            await admission.wait_to_start(options.timeout)
        yield admission
    finally:
        del admissions[pool]
        admission.end()
        REQUEST.reset(token)


def _create_block(
    connection: HTTPConnection, storage: Storage, options: UnitOptions, admission: Admission, waited: float
) -> Any:
    in_threads = isinstance(storage, MeshStorage)
    block: Any = storage.begin(**asdict(options))
    block.shorten_timeout(waited)
    block.serve_request(inspect.unwrap(connection.scope["endpoint"]), admission, in_threads=in_threads)
    return SyncBlock[Any](block, may_block_on_entry=not block.is_lazy) if in_threads else block


def may_have_committed(connection: HTTPConnection) -> bool:
    """Return whether a unit of work of the request may have stored something."""
    return any(commits.progress >= IN_DOUBT for commits in connection.scope.get("mesh_storage.commits", ()))


def _note_outage(admission: Admission, error: BaseException | None) -> None:
    """Tell the line if a request has failed by waiting. A handler may have raised its own error instead."""
    if error is not None:
        candidates = (error, error.__cause__, error.__context__)
        if any(isinstance(candidate, (UnavailableError, StorageTimeoutError)) for candidate in candidates):
            admission.note_failure()
