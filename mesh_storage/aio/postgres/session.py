"""The ORM session of a unit of work: a SQLAlchemy session that joins our transaction, and follows how it ends.

Its methods block, also on asyncio, where they run in SQLAlchemy's greenlet: see `call_sqlalchemy` and `call_back`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache, partial
from itertools import chain
from typing import Any, cast
from weakref import WeakSet

import sqlalchemy
from sqlalchemy import event, inspect
from sqlalchemy.orm import InstanceState, ORMExecuteState, Session, SessionTransaction
from sqlalchemy.orm.attributes import flag_modified
from sqlalchemy.orm.exc import FlushError, StaleDataError

from mesh_storage.aio.concurrency import call_back
from mesh_storage.aio.postgres.transaction import AsyncTransaction
from mesh_storage.errors import InvalidInputError, MeshStorageError, StaleVersionError
from mesh_storage.models.undo_log import UndoLog
from mesh_storage.orm.session_class import SESSION_EVENTS
from mesh_storage.orm.session_tracker import SessionTracker
from mesh_storage.postgres.statement import Parameters, Row, Statement
from mesh_storage.postgres.transaction.error_mapping import DRIVER_ERRORS

logger = logging.getLogger("mesh_storage")

_MOST_FLUSHES = 100


def session_of(transaction: AsyncTransaction) -> AsyncJoinedSession:
    """Return the session of a transaction, which is made when it is first asked for."""
    if transaction.session is None:
        transaction.session = transaction.pool.sessions.create(AsyncJoinedSession, transaction)
        if transaction.savepoints:
            transaction.session.enter_savepoint()
    return transaction.session


def flush_until_clean(session: Session, flush: Callable[[], None]) -> None:
    """Flush what `after_flush` listeners have added or changed, as `Session.commit` does."""
    for _ in range(_MOST_FLUSHES):
        if not (session.new or session.deleted or session.dirty):
            return
        flush()
    raise FlushError(f"listeners still changed objects after {_MOST_FLUSHES} flushes")


def _expected(entity: Any) -> tuple[object, object]:
    """Return which row an object is, and in which version; None if its model has none."""
    state = inspect(entity)
    column = state.mapper.version_id_col
    return state.key, column is not None and state.dict.get(state.mapper.get_property_by_column(column).key)


class AsyncJoinedSession(Session):
    """An ORM session that joins its unit of work's transaction when it first needs the database."""

    awaits_commit = False
    """Whether its `commit()` was called, and that of the unit of work was not since."""
    is_exposed = False
    """Whether the caller has it, who may set something for the session of the server."""
    next_query: ORMExecuteState | None = None
    """The statement that is about to be executed, and that the next autoflush precedes."""
    _compares_all_json = True
    _is_prepared = False

    def __init__(self, transaction: AsyncTransaction, **options: Any) -> None:
        super().__init__(**options)
        self._joined = transaction
        self._written = WeakSet[InstanceState[Any]]()
        self._followed: dict[int, SessionTransaction] = {}
        """Its own savepoint for each of the unit of work, by how deep that is."""
        self._splits: dict[SessionTransaction, tuple[UndoLog, UndoLog]] = {}
        """For each savepoint that the caller has made by it, the writes before it and since."""
        self._following_rollback = False
        self._held = SessionTracker(self)

    def application_state(self) -> dict[str, Any]:
        """Return the attributes that the application has set on the session, such as a tenant for its listeners."""
        return {name: vars(self)[name] for name in vars(self).keys() - _own_attributes()}

    def fallback_reasons(self, call: str) -> Iterator[str]:
        """Yield the listeners and options of this session object that a repository's fast path would ignore."""
        dispatch, connection = self.dispatch, self._joined.connection
        for name, calls in SESSION_EVENTS.items():
            if getattr(dispatch, name).listeners and call in calls:
                yield f"{name} session listener"
        if connection.is_shared and connection.sqlalchemy.get_execution_options().get("schema_translate_map"):
            yield "schema_translate_map"
        if getattr(self, "execution_options", None):
            yield "session option execution_options"

    def begin(self, nested: bool = False) -> SessionTransaction:  # noqa: FBT001, FBT002 - SQLAlchemy's signature
        """Begin a block now, and not when the session first needs the database: repositories may write in it before."""
        begun = super().begin(nested)
        self.connection()
        if nested:
            before = self._joined.writes
            self._splits[begun] = before, before.split()
        return begun

    def enter_savepoint(self) -> None:
        """Follow the unit of work into a savepoint, so that objects can be restored to what they are now."""
        self._followed[len(self._joined.savepoints)] = super().begin(nested=True).__enter__()

    def leave_savepoint(self, error: BaseException | None) -> None:
        """Follow it out of the innermost one, which is rolled back if there is an error."""
        if (nested := self._followed.pop(len(self._joined.savepoints), None)) is not None:
            nested.__exit__(None if error is None else type(error), error, None)

    def flush_ahead_of(self, statement: Statement, parameters: Parameters) -> None:
        """Flush what is not stored yet ahead of a repository's statement, as before the session's own queries."""
        if self.autoflush and not self._joined.options.read_only:
            changed_json = self._held.changed_ahead_of(statement, parameters)
            if changed_json or self.new or self.deleted or self.dirty:
                with self._flushing_only(changed_json):
                    self.flush()

    def _autoflush(self) -> None:
        """Flush before a query, comparing JSON only if the query may depend on it."""
        query, self.next_query = self.next_query, None
        if self.autoflush:
            with self._flushing_only(() if query is None else self._held.changed_ahead_of_query(query)):
                super()._autoflush()

    @contextmanager
    def _flushing_only(self, changed_json: Iterable[tuple[object, str]]) -> Generator[None]:
        """Let a flush in the block store these changes to JSON, without searching all objects for others."""
        for entity, name in changed_json:
            flag_modified(entity, name)
        compared_all, self._compares_all_json = self._compares_all_json, False
        try:
            yield
        finally:
            self._compares_all_json = compared_all

    def read_again(self, statement: Statement, parameters: Parameters, rows: Sequence[Row]) -> None:
        """Read again what it holds of the rows that a repository has written; a rollback undoes that too."""
        if not self.autoflush or not statement.written:
            return
        self._read_again(self._held.written(statement, parameters, rows))

    def read_keys_again(self, keys: Iterable[Any]) -> None:
        """Read again the objects with these identity keys, whose rows a private session has written."""
        if self.autoflush:
            stored: Any = self.identity_map
            self._read_again([each for each in map(stored.get, keys) if each is not None])

    def _read_again(self, written: list[Any]) -> None:
        writes = self._joined.writes
        for each in written:
            writes.before.append(partial(self._held.note, each))  # the last step, of what is undone in reverse
            writes.note_change(each)
        self._held.read_again(written)
        if self.in_nested_transaction():
            writes.before.extend(partial(self.add, each) for each in written if each not in self)

    def flush(self, objects: Sequence[Any] | None = None) -> None:
        """Flush; after a failure SQLAlchemy has rolled back, so only a rollback may follow."""
        if self._joined.options.read_only and (self.new or self.deleted or any(map(self.is_modified, self.dirty))):
            self._joined.options.check_writable()
        # A flush notes the JSON of each dirty object as stored, so those objects are always compared.
        for entity, name in self._held.sweep() if self._compares_all_json else self._held.changed_in_place(self.dirty):
            flag_modified(entity, name)
        self._written.update(map(inspect, chain(self.new, self.deleted)))
        changed = list(filter(self.is_modified, self.dirty))
        for each in changed:
            self._joined.writes.note_change(each)
        compared = frozenset(map(_expected, chain(changed, self.deleted)))
        try:
            with self.no_autoflush:  # for repositories that a listener calls
                super().flush(objects)
            for each in changed:
                self._held.note(each)
        except BaseException as error:
            failure = StaleVersionError(str(error), compared) if isinstance(error, StaleDataError) else error
            # In a savepoint of the caller's, SQLAlchemy has rolled back to it, and the transaction can continue.
            if self._joined.savepoints or not self.in_nested_transaction():
                call_back(self._joined.note_failure(failure))
            if failure is error:
                raise
            raise failure from error

    def commit(self) -> None:
        """Flush only: SQLAlchemy would consider as committed what the unit of work may still roll back."""
        self.flush()
        self.awaits_commit = True

    def rollback(self) -> None:
        """Roll back everything, including the changes of the repositories."""
        self._joined.check_may_end()
        call_back(self._joined.rollback())  # type: ignore[func-returns-value, unused-ignore]

    def note_rollback(self) -> None:
        """Block the commit after SQLAlchemy has rolled everything back, as when a `session.begin()` block raises.

        If that was a savepoint, only what was written since is undone.
        """
        savepoint, joined = self.get_nested_transaction(), self._joined
        if savepoint is not None and savepoint in self._splits:
            self._splits[savepoint][1].undo()
        if not self._following_rollback and joined.is_idle() and not joined.connection.sqlalchemy.in_transaction():
            joined.fail(
                MeshStorageError(
                    "a block of session.begin() raised, and all of the unit of work was rolled back; use savepoint()"
                )
            )

    def note_end(self, ended: SessionTransaction) -> None:
        """Note that one of its transactions has ended: after a savepoint, writes count to those before it again."""
        if ended in self._splits:
            self._splits.pop(ended)[0].join()

    def note_stored(self, entity: Any) -> None:
        """Note that the session holds an object as it is stored."""
        self._held.note(entity)

    def follow_rollback(self) -> None:
        """Follow a rollback: objects that were flushed become new again."""
        self._following_rollback, self.awaits_commit, self._is_prepared = True, False, False
        try:
            self._roll_back_objects()
        finally:
            self._following_rollback = False

    def _roll_back_objects(self) -> None:
        self._written.clear()
        if not self.is_active:  # rolled back by SQLAlchemy, which would warn of later changes
            self._expunge_each([*self.new, *self.dirty, *self.deleted])
        try:
            super().rollback()
        except DRIVER_ERRORS as error:
            # The server rolls back the transaction of a lost connection.
            logger.debug("rollback failed", exc_info=error)

    def prepare_commit(self) -> None:
        """Flush, and release the savepoints that the caller has left open."""
        self.flush()
        flush_until_clean(self, self.flush)
        while (nested := self.get_nested_transaction()) is not None and nested.is_active:
            nested.commit()
        if self.dispatch.before_commit and not self._is_prepared:
            # SQLAlchemy would call these listeners in `follow_commit`, when it is too late for them to write.
            (self.get_transaction() or super().begin())._prepare_impl()  # noqa: SLF001 # pyright: ignore[reportPrivateUsage]
            self._is_prepared = True

    def follow_commit(self) -> None:
        """Follow a commit: flushed objects are persistent."""
        self.awaits_commit = self._is_prepared = False
        self._written.clear()
        super().commit()

    def detach(self) -> None:
        """Expunge objects, so that they stay readable: a rollback makes SQLAlchemy expire all attributes.

        New and deleted ones are left to it, and changed ones if nobody knows whether the changes are stored.
        """
        in_doubt = self._joined.failure is not None and self._joined.failure.committed != "no"
        self._written.update(map(inspect, chain(self.dirty if in_doubt else (), self.deleted)))
        self._expunge_each([each for each in self.identity_map.values() if inspect(each) not in self._written])

    def _expunge_each(self, entities: list[Any]) -> None:
        for entity in entities:
            if inspect(entity).session is self:  # a cascade may have removed it
                self.expunge(entity)

    def get_bind(self, *_arguments: Any, clause: Any = None, **_keywords: Any) -> sqlalchemy.Connection:
        """Return the connection of the unit of work; called by SQLAlchemy before each statement."""
        if clause is not None and clause.is_dml:
            self._joined.options.check_writable()
        return call_back(self._joined.perform(self._joined.share))


@cache
def _own_attributes() -> set[str]:
    """Return the names of the attributes that SQLAlchemy and the library set on a session, except for its options."""
    session = AsyncJoinedSession(cast("Any", None))
    return {*vars(session), *dir(AsyncJoinedSession)} - {"execution_options"}


event.listen(AsyncJoinedSession, "after_rollback", AsyncJoinedSession.note_rollback)
event.listen(AsyncJoinedSession, "after_transaction_end", AsyncJoinedSession.note_end)
for _becomes_stored in ("loaded_as_persistent", "pending_to_persistent", "detached_to_persistent"):
    event.listen(AsyncJoinedSession, _becomes_stored, AsyncJoinedSession.note_stored)


@event.listens_for(AsyncJoinedSession, "do_orm_execute")
def _note_query(executed: ORMExecuteState) -> None:
    cast("AsyncJoinedSession", executed.session).next_query = executed


@event.listens_for(AsyncJoinedSession, "do_orm_execute")
def _check_versions(executed: ORMExecuteState) -> None:
    """Say what SQLAlchemy wants for an update of many rows by their keys, where it would end in a KeyError."""
    mapper, statement, rows = executed.bind_mapper, executed.statement, executed.parameters
    if mapper is None or mapper.version_id_col is None or not isinstance(rows, list):
        return
    name = mapper.get_property_by_column(mapper.version_id_col).key
    if (
        isinstance(statement, sqlalchemy.Update)
        and statement.whereclause is None
        and any(name not in row for row in rows)
    ):
        raise InvalidInputError(
            f"an update of many rows by their keys needs the {name} of each, as it was read; or say which rows by "
            f"update({mapper.class_.__name__}).where(...)",
            field=name,
        )
