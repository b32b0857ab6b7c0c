"""Reads, deletions and bulk updates through `uow.session`."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, Generic, TypeVar, TypeVarTuple

import psycopg
import sqlalchemy.exc
from sqlalchemy import BigInteger, func, literal, true
from sqlalchemy.orm.attributes import instance_state
from sqlalchemy.orm.exc import ObjectDeletedError, StaleDataError

from mesh_storage._mapping.criteria_cache import Bound, Criterion
from mesh_storage._mapping.error_field_lookup import with_field
from mesh_storage._mapping.keyset import KeysetPosition, Listing
from mesh_storage._mapping.model_info import ForUpdate, M, ModelInfo
from mesh_storage._mapping.session import bulk
from mesh_storage._mapping.session.reader import Reader
from mesh_storage._mapping.session.writing import check_cascade
from mesh_storage._mapping.write_values import Sent, preparer_of
from mesh_storage._postgres.statement import Parameters, Row, Statement
from mesh_storage.aio._concurrency.primitives import call_sqlalchemy
from mesh_storage.aio._postgres.session import AsyncJoinedSession, session_of
from mesh_storage.aio._postgres.transaction import AsyncTransaction
from mesh_storage.errors import ConflictError, InvalidInputError, MeshStorageError

T = TypeVar("T")

_NO_OP = nullcontext()
Ts = TypeVarTuple("Ts")


async def call_translated(transaction: AsyncTransaction, footprint: Statement, call: Callable[[], T]) -> T:
    """Call a function that uses a session, and translate the errors of SQLAlchemy and the driver."""
    if footprint.writes:
        transaction.require_transaction()
    await transaction.perform(transaction.share)
    writes_before = transaction.connection.session_writes
    try:
        return await call_sqlalchemy(call)
    except (sqlalchemy.exc.StatementError, psycopg.Error) as error:
        cause = error.orig if isinstance(error, sqlalchemy.exc.DBAPIError) and error.orig else error
        raise await transaction.note_failure(cause, footprint) from cause
    except Exception as error:
        has_written = transaction.connection.session_writes != writes_before
        translated = _translate(transaction, footprint, error, has_written=has_written)
        if translated is error:
            raise
        raise translated from error
    except BaseException as interrupt:
        await transaction.note_failure(interrupt)
        raise


def _translate(
    transaction: AsyncTransaction, footprint: Statement, error: Exception, *, has_written: bool
) -> Exception:
    """Translate an error that did not come from the server. An exception raised by a listener is returned unchanged."""
    if isinstance(error, (StaleDataError, ObjectDeletedError)):
        message = "another transaction changed or deleted a row during this write; retry"
        return transaction.failure or transaction.fail(ConflictError(message, retryable=True))
    if isinstance(error, sqlalchemy.exc.SQLAlchemyError):
        error = InvalidInputError(
            f"SQLAlchemy rejected the call: {error}", field="entities" if footprint.writes else "load"
        )
    if has_written and transaction.failure is None:  # A partially executed call must not be committed.
        message = f"a listener raised {type(error).__name__} after the call had written a row; roll back"
        transaction.fail(error if isinstance(error, MeshStorageError) else MeshStorageError(message))
    return error


def naming_field(
    transaction: AsyncTransaction, model: ModelInfo[Any], rows: Iterable[Mapping[str, Any]]
) -> AbstractContextManager[None]:
    """Let the error name the attribute if the server or a column's type rejects one of these values."""
    # A failed flush expires the objects, so their values are copied.
    return _NO_OP if model.is_binary else _naming_field(transaction, model, [*map(dict[str, Any], rows)])


@contextmanager
def _naming_field(transaction: AsyncTransaction, model: ModelInfo[Any], rows: list[dict[str, Any]]) -> Generator[None]:
    try:
        yield
    except MeshStorageError as error:
        if (named := with_field(error, model, rows)) is None:
            raise
        raise transaction.fail(named) if transaction.has_failed() else named from error.__cause__


class AsyncSessionCalls(Generic[M]):
    """Executes each call in the unit of work's Session, and returns its objects."""

    def __init__(self, transaction: AsyncTransaction, model: ModelInfo[M]) -> None:
        self._transaction = transaction
        self._model = model

    async def find(
        self, key: Sequence[Any], _parameters: Parameters, load: Sequence[Any], for_update: ForUpdate
    ) -> M | None:
        return await self._read(lambda reader: reader.find(key), load, for_update=for_update)

    async def select(
        self,
        listing: Listing[M],
        load: Sequence[Any],
        limit: int | None,
        for_update: ForUpdate,
        *,
        offset: int = 0,
        is_ordered: bool = True,
    ) -> list[M]:
        skipped = literal(offset, BigInteger) if offset else None
        statement = listing.entities(is_ordered=is_ordered).limit(limit).offset(skipped)
        return await self._read(lambda reader: reader.select(statement), load, for_update=for_update)

    async def look_up(
        self,
        query: Bound,  # noqa: ARG002 - only the fast path can execute it
        build_listing: Callable[[], Listing[M]],
        load: Sequence[Any],
        limit: int | None,
    ) -> list[M]:
        return await self.select(build_listing(), load, limit, False, is_ordered=limit is None)

    async def select_batch(
        self, listing: Listing[M], load: Sequence[Any], place: KeysetPosition | None, size: int, wanted: int
    ) -> tuple[Sequence[Row], Iterable[M]]:
        rows = await self._read(lambda reader: reader.select_page(listing, place, size), load)
        return rows, [entity for entity, *_ in rows[:wanted]]

    async def select_keys(self, listing: Listing[M]) -> Sequence[Row]:
        return await self._read(lambda reader: reader.session.execute(listing.entity_keys()).all())

    async def count(self, criteria: Sequence[Criterion], build_query: Callable[[], Bound] | None = None) -> int:  # noqa: ARG002 - as in `look_up`
        return int((await self._read(lambda reader: reader.select_matching(criteria, func.count())))[0][0])

    async def exists(self, criteria: Sequence[Criterion]) -> bool:
        return bool(await self._read(lambda reader: reader.select_matching(criteria, true(), limit=1)))

    async def find_keys(self, criteria: Sequence[Criterion]) -> Sequence[Row]:
        return await self._read(lambda reader: reader.select_matching(criteria, *self._model.key_attributes))

    async def delete(self, key: Sequence[Any], *, cascade: bool, given: M | None) -> bool:
        """Delete a row, and return whether it existed. `given` is the caller's object, whose version is compared."""
        preparer = preparer_of(self._model)

        def delete(session: AsyncJoinedSession) -> bool:
            is_own = given is not None and given in session
            session.flush_with(())
            if is_own and instance_state(given).deleted:  # The flush has deleted it as an orphan.
                return True
            if cascade and given is not None and not is_own:
                check_cascade(session, given)
            expected = None if given is None else preparer.find_expected_version(given)
            entity = Reader(session, self._model, for_update=True).find(key)
            if entity is None:
                return False
            preparer.check_version(expected, vars(entity))
            session.outdated.unload_cascades([entity] if cascade else [], only_outdated=False)
            session.outdated.relationships.discard(instance_state(entity))
            with session.flushing_only(()):
                bulk.delete_objects(session, [entity], cascade=cascade)
            return True

        return await self.write(delete)

    async def delete_many(self, criteria: Sequence[Criterion]) -> int:
        def delete(session: AsyncJoinedSession) -> int:
            session.flush_with(())
            return bulk.delete_many(session, self._model, criteria)

        return await self.write(delete)

    async def _read(
        self, work: Callable[[Reader[M]], T], load: Sequence[Any] = (), *, for_update: ForUpdate = False
    ) -> T:
        session = session_of(self._transaction)
        if session.has_pending_changes() and self._transaction.failure is None:
            # An error of this flush must not be blamed on the criteria of the read.
            await self._transaction.in_session(session.autoflush_with, ())
        reader = Reader(session, self._model, load, for_update)
        return await call_translated(self._transaction, self._model.read_footprint, lambda: work(reader))

    async def update_many(self, criteria: Sequence[Criterion], assigned: dict[str, Any], sent: Sent) -> int:
        model = self._model
        values = assigned | {name: value for name, value in sent.items() if model.values[name].is_sent_unchanged}

        def update(session: AsyncJoinedSession) -> int:
            session.flush()
            written = set[Any]() if session.identity_map else None
            count = bulk.update_many(session, model, criteria, values, written)
            if written and not model.has_plain_key:
                written.update(filter(model.may_differ_from_stored, session.identity_map.keys()))
            session.read_keys_again(written or ())
            return count

        with naming_field(self._transaction, model, [assigned]):
            return await self.write(update)

    async def write(self, work: Callable[[AsyncJoinedSession], T]) -> T:
        """Call a function that writes through the session."""
        self._transaction.options.check_writable()
        session = session_of(self._transaction)
        return await call_translated(self._transaction, self._model.write_footprint, lambda: work(session))
