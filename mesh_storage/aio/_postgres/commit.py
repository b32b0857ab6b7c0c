"""Commit a transaction, and find out whether the work is stored if that fails.

`commit` takes three steps:

1. `prepare_commit` flushes the Session, and raises if the commit would leave out an edit.
2. `_commit_on_server` sends the COMMIT. If that fails, it records whether the work may be stored anyway.
3. `_finish` updates the objects, which never changes what the server has stored.

If the transaction has not connected yet, `_commit_unconnected` replaces steps 2 and 3.

`mesh_storage/_postgres/transaction/states.py` states the rules of a commit, and docs/architecture.md describes what
each step does to objects.
"""

import asyncio
import logging
from typing import NoReturn

from mesh_storage._adapters.sqlalchemy import events_of
from mesh_storage._postgres.channels import NO_CHANNELS, Channels, build_notification
from mesh_storage._postgres.transaction.commits import EMPTY, FINISHED, IN_DOUBT, NOTHING, STORED
from mesh_storage._postgres.transaction.error_mapping import committed_locally, not_committed, of_commit
from mesh_storage._postgres.transaction.options import (
    COMMIT,
    COMMIT_ON_CITUS,
    NOTICES,
    READ_ONLY,
    Durability,
    TransactionOptions,
)
from mesh_storage._postgres.transaction.retry import Retry, is_unavailable_or_timed_out
from mesh_storage._postgres.transaction.states import OPEN, WITH_EVENTS, CommitToken
from mesh_storage._util.clock import now
from mesh_storage.aio._concurrency.primitives import call_sqlalchemy
from mesh_storage.aio._postgres.checkout import AsyncCheckout, AsyncLender
from mesh_storage.aio._postgres.deadline_connection import ABORTED, ACTIVE, IDLE, LOST
from mesh_storage.aio._postgres.server_state import query_server_state
from mesh_storage.aio._postgres.transaction import AsyncTransaction, blame_listener
from mesh_storage.errors import MeshStorageError, StorageTimeoutError, UnavailableError

logger = logging.getLogger("mesh_storage")


async def prepare_commit(transaction: AsyncTransaction) -> None:
    """Raise if the transaction cannot be committed now, and flush the session's pending changes."""
    transaction.check_open()
    transaction.savepoints.check_none_open()
    # The last commit is the library's own. An earlier one is the application's, which a handler must not make.
    if not transaction.commits.is_last:
        transaction.commits.check_allowed(by_session=False)
    if transaction.has_failed():  # `commit` will roll back, so there is nothing to flush.
        return
    session = transaction.session
    if session is not None and (session.is_exposed or session.lifecycle.needs_preparation()):
        await transaction.in_session(session.lifecycle.prepare_commit)
    else:
        # Even without a flush, the caller may have edited a runtime entry and forgotten to call `update`.
        transaction.objects.check_edits()


async def commit(transaction: AsyncTransaction) -> None:
    """Commit all changes since the last commit or rollback.

    Raises:
        MeshStorageError: A statement failed, so the transaction was rolled back. That failure is the cause.
        StorageTimeoutError: The commit is on this server only, unconfirmed by the standby. See `.committed`.
    """
    # Most direct calls end with this case: the block's last commit, without any object to flush.
    is_plain = transaction.commits.is_last and transaction.session is None and not transaction.savepoints.depth
    # `prepare_commit` also raises if the block has ended, or belongs to the parent process.
    if not is_plain or transaction.state is not OPEN or transaction.process.is_inherited:
        await prepare_commit(transaction)
    elif transaction.objects.entries is not None and not transaction.has_failed():
        transaction.objects.check_edits()
    if transaction.is_waiting and await _commit_unconnected(transaction):
        return
    status = transaction.checkout.connection.pgconn.transaction_status
    if transaction.failure is not None or status == ABORTED:
        await _roll_back_and_raise(transaction)
    options = transaction.checkout.options
    # A direct call or a read-only block may have sent its statements without BEGIN, so nothing is left to commit.
    has_autocommitted = is_plain and status == IDLE and (options.autocommit or options is READ_ONLY)
    if has_autocommitted and not (options.fence or transaction.notifications.changes_versions):
        is_in_time = True
    else:
        is_in_time = await _commit_on_server(transaction, status)
    await _finish(transaction, is_in_time=is_in_time)


async def _commit_unconnected(transaction: AsyncTransaction) -> bool:
    """Commit a transaction that has sent nothing, and return True, unless it has to connect for the commit."""
    options = transaction.options
    transaction.check_open(is_exclusive=True)
    if transaction.failure is not None:
        await _roll_back_and_raise(transaction)
    if options.fence or options.position:  # Only the server can check a lease, or report a WAL position.
        await transaction.connect()
        return False
    options.after(now() - transaction.block_began_at)  # This raises if the timeout has expired.
    # `_finish` does not run for this commit, so update the objects as it would.
    transaction.objects.mark_committed()
    if transaction.session is not None:
        await call_sqlalchemy(transaction.session.lifecycle.follow_commit, transaction.commits.is_last)
    return True


async def _roll_back_and_raise(transaction: AsyncTransaction) -> NoReturn:
    """Roll back a transaction that has failed, and raise."""
    connection = transaction.connection
    # If the caller's own SQL has failed, only the connection has recorded the cause.
    failure = transaction.failure or connection.aborted_by or MeshStorageError("a statement of the session failed")
    is_lost = connection.closed
    await transaction.rollback()
    if failure.committed != "no":  # An earlier COMMIT failed, and the caller caught its error.
        raise failure
    raise not_committed(failure, is_lost=is_lost) from failure


async def _commit_on_server(transaction: AsyncTransaction, status: int) -> bool:
    """Send the COMMIT if one is needed. If it fails, record whether the work may be stored anyway.

    Return False if this commit has timed out or has no connection, but has nothing to store either. That happens when
    the caller has called `uow.commit()` as its last step, and the end of the block commits again.
    """
    commits = transaction.commits
    checkout = transaction.checkout
    connection = checkout.connection
    options = checkout.options
    # Inside the block, a caller may commit nothing only to check its lease.
    checks_lease = options.fence is not None and not commits.is_last
    if checkout.is_lost_after_commit and not checks_lease:
        return False
    has_written = connection.has_written
    if has_written:
        await _check_writes_are_whole(transaction)
        connection.forget_writes()
    # The application's own SELECT may have called a function that writes.
    may_have_written = has_written or (connection.is_shared and status != IDLE)
    # Only work that may be retried, as in `run`, stores a token.
    token = None if commits.retry is None else _create_token(transaction, commits.retry)
    try:
        # In autocommit mode the work is already committed, so an expired deadline is not an error.
        is_overdue = connection.deadline is not None and not options.autocommit and connection.is_overdue
        # An idle connection needs no COMMIT. The step still has to end SQLAlchemy's transaction, check a lease, or
        # raise the timeout.
        if status != IDLE or connection.is_shared or options.fence or is_overdue:
            await transaction.perform(_send_commit, transaction, token, has_written)
    except BaseException as error:
        is_empty = status == IDLE and not has_written and not checks_lease
        has_committed = commits.progress not in (NOTHING, IN_DOUBT)
        if is_empty and has_committed and isinstance(error, (StorageTimeoutError, UnavailableError)):
            # An earlier commit has stored all of the work. The error would say `committed="no"`, and the caller would
            # repeat that work.
            transaction.clear_failure()
            return False
        _record_outcome(transaction, error, had_begun=status != IDLE)
        if token is None or not isinstance(error, MeshStorageError):
            raise
        # If the reply was lost, the token tells whether the work is stored. If it is, the commit has succeeded.
        if not await _resolve_unknown_outcome(transaction, token):
            raise
    finally:
        if may_have_written and not commits.is_last and not options.read_only:
            _record_commit_in_block(transaction)
        if transaction.notifications.changes_versions:  # Even after an error, the commit may have succeeded.
            transaction.notifications.invalidate_caches()
    return True


async def _check_writes_are_whole(transaction: AsyncTransaction) -> None:
    """Roll back and raise if other code has discarded a part of the writes, as `session.close()` can."""
    if transaction.checkout.connection.has_lost_writes:
        await transaction.rollback()
        raise MeshStorageError(
            "closing the session, or the rollback of another Session, has discarded some of the changes, so nothing "
            "was committed; close the session only after a flush and outside begin_nested(), and give another Session "
            "join_transaction_mode='create_savepoint'"
        )


def _create_token(transaction: AsyncTransaction, retry: Retry) -> CommitToken | None:
    """Return the token by which the server can later tell whether this commit has succeeded, if it may have one."""
    pool = transaction.pool
    # On Citus, the token would turn the commit on a single worker into a two-phase commit (docs/citus.md).
    if transaction.options.read_only or pool.is_distributed:
        return None
    return CommitToken(pool.server.namespace, pool.server.clock_offset, retry.estimate_remaining())


async def _send_commit(transaction: AsyncTransaction, token: CommitToken | None, has_written: bool) -> None:  # noqa: FBT001 - for `perform`
    """Send one string of commands, which checks the lease, stores the token, commits and notifies."""
    checkout = transaction.checkout
    connection = checkout.connection
    sql = _choose_commit_sql(checkout)
    begin: tuple[bytes, ...] = ()
    if (fence := checkout.options.fence) is not None:  # The lease is checked even if no statement has run.
        begin = await transaction.begin_commands()
        own = checkout.options.tenant
        if fence.owner is None or own is None:
            sql = fence.check + b"; " + sql
        else:  # The deferred triggers, which the COMMIT fires, must run as the transaction's own tenant again.
            sql = b"; ".join((fence.owner.in_pipeline, fence.check, own.in_pipeline, sql))
    elif connection.pgconn.transaction_status == IDLE:
        return
    if token is not None:
        sql = token.add_to(sql, has_written=has_written)
    if begin:
        sql = b"; ".join((*begin, sql))
    if transaction.notifications.channels or connection.channels:
        sql += _build_notification(transaction)
    # If the application listens for SQLAlchemy's transaction events, the COMMIT has to go through SQLAlchemy.
    wrapper = connection.events.sqlalchemy
    emits_events = checkout.begin_mode >= WITH_EVENTS or (connection.is_shared and events_of(wrapper).commit)
    if emits_events and wrapper.in_transaction():
        await checkout.commit_with_events(sql)
        return
    # The block's last commit also resets the server session, which saves a round trip. Citus is excluded, because it
    # may pass a string of commands on to its workers.
    if transaction.commits.is_last and transaction.needs_reset() and not checkout.pool.is_distributed:
        await connection.commit_and_reset(sql)
    else:
        await connection.send_commit(sql)
    if wrapper.in_transaction() and not connection.closed:
        await call_sqlalchemy(wrapper.commit)  # This only updates SQLAlchemy's transaction state.


def _choose_commit_sql(checkout: AsyncCheckout[AsyncTransaction]) -> bytes:
    if checkout.pool.is_distributed and not checkout.options.read_only:
        return COMMIT_ON_CITUS
    if checkout.connection.is_shared:
        return NOTICES + b"; " + COMMIT[checkout.options.durability]
    return COMMIT[checkout.options.durability]


def _build_notification(transaction: AsyncTransaction) -> bytes:
    """Return the SQL to append to the COMMIT. With `position`, the notification follows that query instead."""
    notifications = transaction.notifications
    connection = transaction.checkout.connection
    options = transaction.checkout.options
    notifications.add_channels(connection.channels)
    connection.channels = NO_CHANNELS
    if not notifications.channels or options.position:
        return b""
    return b"; " + build_notification(notifications.channels, options.durability)


def _record_outcome(transaction: AsyncTransaction, error: BaseException, *, had_begun: bool) -> None:
    """Record the outcome of a failed COMMIT, and raise a more specific error if `error` does not describe it."""
    if transaction.failure is None:  # The COMMIT was never sent.
        return
    connection = transaction.connection
    was_sent = had_begun and connection.pgconn.transaction_status in (IDLE, ACTIVE)
    failure = of_commit(error, unreplicated=connection.unreplicated, is_lost=connection.closed, was_sent=was_sent)
    transaction.fail(failure)
    if transaction.options.read_only:  # Whatever became of the COMMIT, it has stored nothing.
        failure.committed = "no"
    if failure is not error and isinstance(error, MeshStorageError):
        raise failure from error


def _record_commit_in_block(transaction: AsyncTransaction) -> None:
    """Record a commit inside the block that may have stored rows, which a retry of the block would store again."""
    if transaction.failure is None:
        transaction.commits.advance(STORED)
    elif transaction.failure.committed != "no":
        transaction.commits.advance(IN_DOUBT)


async def _resolve_unknown_outcome(transaction: AsyncTransaction, token: CommitToken) -> bool:
    """Replace an unknown outcome with the server's answer, and return whether the commit has succeeded."""
    failure = transaction.failure
    retry = transaction.commits.retry
    if failure is None or failure.committed != "unknown" or retry is None:
        return False
    await transaction.checkout.discard_as_lost()
    transaction.pool.retire_connections()
    try:
        is_stored = await _ask_about(token, transaction.pool, retry, transaction.options.durability)
    except MeshStorageError as error:
        failure.add_note(f"Check whether the commit has succeeded, because the server could not tell: {error}")
        return False
    if is_stored:
        transaction.clear_failure()
    else:
        failure.committed = "no"
    return is_stored


async def _ask_about(
    token: CommitToken, pool: AsyncLender[AsyncTransaction], retry: Retry, durability: Durability
) -> bool:
    """Return whether the token's commit has succeeded. Raise if the server cannot tell before the attempts end."""
    while True:
        # The lost transaction still occupies its place in the pool.
        options = TransactionOptions(durability=durability, timeout=retry.timeout(), autocommit=True, overflow=True)
        try:
            async with await pool.acquire(options) as transaction:
                (answer,) = await transaction.fetch_all(token.build_question())
                await commit(transaction)
        except MeshStorageError as error:
            may_retry = is_unavailable_or_timed_out(error) and not token.has_expired()
            if (pause := retry.pause(error, may_retry=may_retry)) is None:
                raise
            await asyncio.sleep(pause)
        else:
            return token.read_answer(answer)


async def _finish(transaction: AsyncTransaction, *, is_in_time: bool) -> None:
    """Update the caller's objects and the session after a commit. `is_in_time` is the result of `_commit_on_server`."""
    commits = transaction.commits
    checkout = transaction.checkout
    connection = checkout.connection
    if not commits.is_last:  # The block continues with another transaction on the same connection.
        commits.advance(EMPTY)
        checkout.record_commit()
        transaction.notifications.forget_writes(has_session=transaction.session is not None)
    channels = transaction.notifications.channels
    if channels:  # This test saves a call.
        transaction.notifications.take_channels()
    transaction.objects.mark_committed()
    if transaction.session is not None:
        try:
            await call_sqlalchemy(transaction.session.lifecycle.follow_commit, commits.is_last)
        except MeshStorageError as error:  # An `after_commit` listener has raised, but the work is stored.
            blame_listener(transaction, error, error)
            raise
    if checkout.options.position and is_in_time:  # Otherwise, the earlier commit's position stays.
        await _query_position(transaction, channels)
    if commits.is_last and (connection.pgconn.transaction_status == IDLE or connection.closed):
        commits.advance(FINISHED)
    if connection.unreplicated:  # The standby has not confirmed this commit, or an earlier autocommit statement.
        connection.unreplicated = False
        raise committed_locally(None)


async def _query_position(transaction: AsyncTransaction, channels: Channels) -> None:
    """Query the position, and then notify. Otherwise, the position would include WAL that no replica has yet."""
    connection = transaction.connection
    durability = transaction.options.durability
    transaction.commits.record_position(None)
    connection.notification = build_notification(channels, durability) if channels else b""
    try:
        state = await query_server_state(transaction)
    except MeshStorageError as error:  # The commit itself succeeded, so this error is only logged.
        logger.warning(
            "could not query the WAL position of the commit",
            extra={"event": "position", "error": type(error).__name__, "sqlstate": error.sqlstate},
        )
        if connection.pgconn.transaction_status in (IDLE, LOST):
            transaction.clear_failure()  # The end of the block would report that the stored work was rolled back.
            transaction.checkout.record_commit()
    else:
        # With strict durability, the commit normally waits for the WAL flush. That is not certain if a session was
        # used, because the session may have changed `synchronous_commit` with SET LOCAL.
        waited = durability == "strict" and transaction.session is None
        position = state.committed if waited else state.position
        transaction.commits.record_position(str(position))
    finally:
        connection.notification = b""
