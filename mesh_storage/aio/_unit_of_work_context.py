"""The `with` block of a unit of work, which acquires a transaction from the pool and always releases it."""

import logging
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial
from types import TracebackType
from typing import NoReturn, Self

from sqlalchemy.exc import PendingRollbackError

from mesh_storage._adapters.sqlalchemy.object_state import is_edited
from mesh_storage._postgres.tenancy import TenantBinding
from mesh_storage._postgres.transaction.error_mapping import DRIVER_ERRORS, failed_before
from mesh_storage._postgres.transaction.options import TransactionOptions, WebRequest
from mesh_storage._postgres.transaction.retry import Retry
from mesh_storage._util.callers import EDITING, OPEN_UNIT, find_call_site, is_first_report
from mesh_storage._util.clock import now
from mesh_storage.aio._concurrency.primitives import current_owner
from mesh_storage.aio._postgres.checkout import NO_CONNECTION
from mesh_storage.aio._postgres.closing import shorten_cleanup
from mesh_storage.aio._postgres.pool import AsyncPool
from mesh_storage.aio._postgres.replicas import AsyncReplicaReader
from mesh_storage.aio._postgres.transaction import AsyncTransaction, check_tenant
from mesh_storage.aio.unit_of_work import AsyncUnitOfWork
from mesh_storage.errors import InvalidInputError, MeshStorageError

logger = logging.getLogger("mesh_storage")


class AsyncUnitOfWorkContext(AbstractAsyncContextManager[AsyncUnitOfWork]):
    """The context manager of a unit of work. It is a class because generator-based ones are several times slower."""

    retry: Retry | None = None
    """The retry state, if this unit of work is an attempt of `run` or of a direct call that is retried."""
    call: object = None
    """The direct call that this unit of work runs, if any."""
    calls_handler = False
    """Whether this unit of work is passed to `handler`, unlike those in which a consumer claims deliveries."""
    _outer: AsyncUnitOfWorkContext | None = None
    _spans_threads = False
    """Whether the block's code moves between threads, as that of a sync request does."""
    transaction_class = AsyncTransaction
    """The class of a lazy transaction."""
    is_observed = True
    """Whether this unit of work starts its own span, if telemetry is enabled."""

    def __init__(self, storage: object, pool: AsyncPool, options: TransactionOptions) -> None:
        self._storage = storage  # This reference keeps the bundled server running.
        self._pool = pool
        self._options = options
        self._commits = True
        # Python assigns an attribute more slowly if the class has a default for it.
        self.is_callers = False
        """Whether the application opened this unit of work."""
        self.uses_default_isolation = False
        """Whether this unit of work runs the application's code. The library's own work runs at READ COMMITTED."""
        self.is_lazy = False
        """Whether the first statement acquires the connection, as in a Session. Otherwise, entering the block does."""
        self.reader: AsyncReplicaReader | None = None
        """The replica selector, if the caller asked to read from a replica."""
        self.handler: object = None
        """The handler of the delivery or the web request to which this unit of work belongs, if any."""
        self.owner: object = None
        """The task or thread that made this the value of `OPEN_UNIT`, until the block ends."""
        self._is_open = False

    async def __aenter__(self) -> AsyncUnitOfWork:  # noqa: C901, PLR0912 - calls would slow down this hot path
        if self._is_open:
            raise MeshStorageError(
                "this unit of work is already open; call begin() or unit_of_work() again for another one"
            )
        self._started_at = now()
        self._is_open = True
        pool = self._pool
        observer = pool.observer
        self._telemetry = telemetry = (
            None if observer is None or self._options.overflow or not self.is_observed else observer.begin(self.retry)
        )
        try:
            if self.is_lazy or self.uses_default_isolation:
                if not pool.is_ready():
                    await pool.make_ready(self._options.timeout)
                if (level := pool.server.isolation) and self.uses_default_isolation and not self._options.isolation:
                    self._options = self._options.with_default(level, on_replica=self.reader is not None)
            options = self._options
            binding = None
            if pool.tenancy is not None and (self.is_callers or self.calls_handler):
                binding = TenantBinding(pool.tenancy, "unit of work")
                options = options._replace(tenant=binding.tenant)
            if self.is_lazy:
                transaction = self.transaction_class(pool, NO_CONNECTION, options)
                transaction.defer_connection(self._started_at, None if self.reader is None else self.reader.acquire)
            else:
                transaction = await (self.reader or pool).acquire(options)
            if binding is not None:
                transaction.bind(binding)
        except BaseException as error:
            self._is_open = False
            if telemetry is not None:
                telemetry.end(error)
            raise
        self.transaction = transaction
        if self.retry is not None:
            transaction.commits.settle_with(self.retry)
        self._uow = AsyncUnitOfWork(transaction, telemetry)
        if self.is_callers and self._options.read_only:
            transaction.objects.hand_to_caller(may_write=False)
        elif self.is_callers or self.calls_handler:
            outer = OPEN_UNIT.get()
            self.owner = current_owner()
            if self.retry is not None or self.calls_handler:
                transaction.objects.hand_to_attempt(partial(_is_running, self.owner), is_redelivered=self.calls_handler)
            else:
                transaction.objects.hand_to_caller(may_write=True)
            self._outer = outer if outer is not None and outer is not self and outer.is_owned_by(self.owner) else None
            OPEN_UNIT.set(self)
            EDITING.set(transaction.objects)
        return self._uow

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        transaction = self.transaction
        telemetry = self._telemetry
        if self.owner is not None:
            self.owner = None
            OPEN_UNIT.set(self._outer)  # `reset` would fail when FastAPI ends a dependency in another context.
            EDITING.set(self._outer and self._outer.transaction.objects)
        if transaction.binding is not None:
            _settle_tenant(transaction, transaction.binding)
        try:
            try:
                if error is None and self._commits:
                    transaction.commits.expect_last()
                    await self._uow.commit()
                elif (
                    error is not None or transaction.session is not None or transaction.checkout.connection.has_written
                ):
                    await self._leave_uncommitted(error)
            except BaseException:
                _discard_edits(transaction)
                raise
            finally:
                self._is_open = False
                await transaction.checkout.pool.release(transaction)
                seconds = now() - self._started_at
                if 0 < self._pool.slow_s <= seconds and not self._options.overflow:
                    calls = None if telemetry is None else telemetry.calls
                    self._pool.slow_log.add(seconds, self._uow, calls, self.handler, self.call)
        except BaseException as failure:
            if telemetry is not None:
                telemetry.end(failure)
            raise
        if telemetry is not None:
            telemetry.end(error)

    def omit_commit(self) -> Self:
        self._commits = False
        return self

    def serve_request(self, handler: object, request: WebRequest, *, in_threads: bool) -> None:
        """Make this the unit of work of a web request, before the block begins."""
        self.handler = handler
        self._options = self._options._replace(request=request)
        self._spans_threads = in_threads

    def is_owned_by(self, caller: object) -> bool:
        """Return whether the block is open, and a task or thread that has inherited its context is running its code."""
        return self.owner is not None and (self._spans_threads or self.owner == caller)

    def shorten_timeout(self, seconds: float) -> None:
        """Deduct time that the caller has waited before the block."""
        if self._options.timeout is not None:
            self._options = self._options._replace(timeout=max(0.001, round(self._options.timeout - seconds, 3)))

    def note_commit(self, error: MeshStorageError) -> None:
        """Report to telemetry that the unit of work failed after it may have committed a write."""
        if self._telemetry is not None:
            self._telemetry.note_commit(error)

    def note_direct_write(self, pool: AsyncPool) -> None:
        """Warn if the owner of this unit of work bypasses it, unless that may only be reading."""
        if self._outer is not None:
            self._outer.note_direct_write(pool)
        if pool is not self._pool or not self.is_owned_by(current_owner()):
            return
        is_writing = self._has_changes() or (self.is_callers and self._commits)
        if is_writing and is_first_report("direct_write", site := find_call_site()):
            logger.warning(
                "the direct call at %s commits on its own connection, although a unit of work is open. It is not "
                "rolled back with that unit of work, and may wait for its locks. Call the repository of `uow` "
                "instead of `storage`, or move the call out of the block",
                site,
                extra={"event": "direct_write", "called_at": site},
            )

    def _has_changes(self) -> bool:
        session = self.transaction.session
        is_pending = session is not None and bool(session.new or session.deleted or any(map(is_edited, session.dirty)))
        return is_pending or self.transaction.connection.has_written

    async def _leave_uncommitted(self, error: BaseException | None) -> None:
        transaction = self.transaction
        if error is not None:
            _discard_edits(transaction)
        if error is None and self._has_changes() and transaction.failure is None:
            if is_first_report("uncommitted", site := find_call_site()):
                logger.warning(
                    "the unit of work at %s wrote but was not committed, so it was rolled back. Call uow.commit() or "
                    "use storage.begin(), or call uow.rollback() if this is intended",
                    site,
                    extra={"event": "uncommitted", "called_at": site},
                )
        elif isinstance(error, DRIVER_ERRORS):  # These errors come from the caller's use of the session.
            raise await transaction.record_failure(error) from error
        # The caller has caught the error of a flush, and has used the session again.
        elif isinstance(error, PendingRollbackError) and transaction.failure is not None:
            raise failed_before(transaction.failure) from transaction.failure
        # The block was interrupted by task cancellation or KeyboardInterrupt.
        elif error is not None and not isinstance(error, Exception):
            await shorten_cleanup(transaction)


class AsyncLazyUnitOfWorkContext(AsyncUnitOfWorkContext):
    """The unit of work of a handler that may wait for something else first. The slow log omits that time."""

    def __init__(self, storage: object, pool: AsyncPool, options: TransactionOptions) -> None:
        super().__init__(storage, pool, options)
        self.is_lazy = self.uses_default_isolation = True

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._started_at = self.transaction.connected_at or now()
        await super().__aexit__(kind, error, traceback)


def _settle_tenant(transaction: AsyncTransaction, binding: TenantBinding) -> None:
    """Take the caller's tenant if there is none yet, and stop comparing, because the application's code has ended."""
    with suppress(InvalidInputError):
        check_tenant(transaction, binding)
    binding.suspend()


async def finish_handler(transaction: AsyncTransaction) -> None:
    """Flush the work of a handler or a task while the context variables that it has set still apply."""
    if transaction.binding is not None:
        _settle_tenant(transaction, transaction.binding)
    session = transaction.session
    if session is not None and not transaction.has_failed() and session.flusher.may_have_changes():
        await transaction.in_session(session.flusher.flush_all, False)


def _discard_edits(transaction: AsyncTransaction) -> None:
    """Keep a later `update`, such as one that records the failure, from storing the edits of the failed block."""
    if transaction.session is not None:
        transaction.session.lifecycle.discard_edits()
    if transaction.objects.entries is not None:
        transaction.objects.entries.discard_in_place_changes()


def _is_running(owner: object) -> bool:
    """Return whether the caller is this task or thread."""
    try:
        return current_owner() == owner
    except RuntimeError:  # The caller is a thread without an event loop.
        return False


def _not_opened(name: str, context: AsyncUnitOfWorkContext) -> NoReturn:
    hint = f"open it in a with statement (`as uow`) and use uow.{name}"
    raise AttributeError(f"{type(context).__name__!r} object has no attribute {name!r}: {hint}", name=name, obj=context)


# Properties are used because a `__getattr__` method would slow down every attribute access.
for _name in vars(AsyncUnitOfWork):
    if not _name.startswith("_"):
        setattr(AsyncUnitOfWorkContext, _name, property(partial(_not_opened, _name)))
