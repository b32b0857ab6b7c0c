"""End a transaction when its block ends, before the pool takes its connection back."""

from mesh_storage._postgres.transaction.commits import FINISHED
from mesh_storage._postgres.transaction.states import OPEN
from mesh_storage._util.clock import now
from mesh_storage.aio._concurrency.primitives import call_sqlalchemy, join_owned
from mesh_storage.aio._postgres.transaction import AsyncTransaction


def release_if_clean(transaction: AsyncTransaction) -> None:
    """Give up the connection if it needs no cleanup. Otherwise, the state stays `OPEN` until `close`."""
    objects = transaction.objects
    is_unfinished = transaction.commits.progress is not FINISHED and objects.has_scopes
    # Without a successful last commit, `close` has to restore the objects from outside. Work that may be retried always
    # needs that step, because it may have edited such objects.
    if is_unfinished and (objects.is_attempt or objects.scopes.has_snapshots):
        return
    if transaction.is_reusable() and not transaction.checkout.connection.events.needs_checkin:
        transaction.mark_released()


async def shorten_cleanup(transaction: AsyncTransaction) -> None:
    """Limit cleanup to the grace period. If a statement was cancelled, disconnect so that the server rolls back."""
    if transaction.is_waiting:
        return
    connection = transaction.connection
    connection.deadline = min(now(), connection.deadline or now())
    if connection.cancelled and not transaction.busy.locked():
        await connection.discard()


async def abandon(transaction: AsyncTransaction) -> None:
    """Close a lazy transaction that never acquired a connection."""
    transaction.mark_released()
    if transaction.session is not None:
        await call_sqlalchemy(transaction.session.lifecycle.end)
    transaction.objects.undo(is_last=True)
    _release_references(transaction)


async def close(transaction: AsyncTransaction) -> bool:
    """Roll back uncommitted work, reset the session state, and return whether the connection can be reused."""
    await join_owned(transaction)  # A savepoint rollback may still be running if its task was cancelled twice.
    connection = transaction.connection
    session = transaction.session
    is_exclusive = not transaction.busy.locked()  # By mistake, another thread or task may still use the connection.
    with connection.grace():
        try:
            # Unless the last commit has succeeded, roll back. `detach` comes first, so that the objects which were only
            # read keep their values.
            if is_exclusive and transaction.commits.progress is not FINISHED:
                if session is not None:
                    await call_sqlalchemy(session.lifecycle.detach)
                await transaction.undo_work(is_last=True)
                if session is not None and session.nested_transactions.postponed:
                    await transaction.call_rollback_listeners()
                    await transaction.checkout.discard_work(None)  # A listener's query has begun another transaction.
        finally:
            if transaction.state is OPEN:
                transaction.mark_released()
            if session is not None:
                await call_sqlalchemy(session.lifecycle.end)
            _release_references(transaction)
        if is_exclusive and transaction.is_idle():
            await connection.unshare(is_changed=transaction.needs_reset())
        # Test the connection again, because a failed reset closes it.
        if is_exclusive and transaction.is_idle() and connection.events.needs_checkin:
            await call_sqlalchemy(connection.events.check_in, True)
    return is_exclusive and transaction.is_idle()


def _release_references(transaction: AsyncTransaction) -> None:
    """Free the caller's data at once, because the transaction and its session form a reference cycle."""
    transaction.commits.settle_with(None)
    transaction.objects.close()
