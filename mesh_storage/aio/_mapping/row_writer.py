"""Execute `add`, `put`, `update` and `delete` of plain objects with the statements of a flush, but without its Session.

A method that returns None has written nothing, and leaves the call to `flush_writer.py`.
"""

from collections.abc import AsyncGenerator, Callable, Collection, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from itertools import takewhile
from typing import Any

from sqlalchemy.exc import InvalidRequestError
from sqlalchemy.orm import InstanceState
from sqlalchemy.orm.attributes import instance_dict, instance_state
from sqlalchemy.orm.exc import FlushError, StaleDataError

from mesh_storage._adapters.sqlalchemy.flush import abort_flush
from mesh_storage._mapping.allowlist import READS
from mesh_storage._mapping.column_values import Names, preparer_of, record_omitted
from mesh_storage._mapping.model_info import ModelInfo
from mesh_storage._mapping.mutation_tracking import changed_since_read
from mesh_storage._mapping.precompiled_writes import detached_updates, new_objects, put_queries
from mesh_storage._mapping.precompiled_writes.plain_models import PlainModel, find_plain_model
from mesh_storage._mapping.precompiled_writes.row_binding import (
    Change,
    DeleteWrite,
    Values,
    Write,
    bind_inserts,
    bind_updates,
)
from mesh_storage._mapping.session.statement_scope import list_table_names
from mesh_storage._postgres.adapters.sqlalchemy_events import report_conversion_error
from mesh_storage._postgres.batches import Batch
from mesh_storage._postgres.error_translation import translate
from mesh_storage._postgres.statement import Parameters
from mesh_storage._postgres.transaction.error_mapping import DRIVER_ERRORS
from mesh_storage._postgres.transaction.states import OPEN
from mesh_storage.aio._concurrency.primitives import call_sqlalchemy
from mesh_storage.aio._mapping.statements import naming_field, translate_error
from mesh_storage.aio._postgres.fast_path import may_bypass_session, may_write_rows
from mesh_storage.aio._postgres.pipelines import send_batches
from mesh_storage.aio._postgres.transaction import AsyncTransaction, require_tenant
from mesh_storage.aio._session.savepoint import savepoint
from mesh_storage.aio._session.session import session_of
from mesh_storage.errors import AlreadyExistsError, InvalidInputError, MeshStorageError

type _State = InstanceState[Any]


def find_row_writer[M](transaction: AsyncTransaction, model: ModelInfo[M]) -> AsyncRowWriter[M] | None:
    """Return the writer for one call, unless a listener, the model or the session's other changes need a flush."""
    transaction.options.check_writable()
    if transaction.failure is not None or not may_write_rows(transaction, model):
        return None
    if (plain := find_plain_model(model)) is None:
        return None
    if transaction.session is not None and session_of(transaction).flusher.is_busy():
        return None
    return AsyncRowWriter(transaction, plain)


class AsyncRowWriter[M]:
    """Writes the objects of one call."""

    def __init__(self, transaction: AsyncTransaction, plain: PlainModel) -> None:
        transaction.require_transaction()
        self._transaction = transaction
        self._plain = plain
        self._model: ModelInfo[M] = plain.model
        self._preparer = preparer_of(plain.model)

    async def add(self, entities: list[M]) -> list[M] | None:
        states = [instance_state(entity) for entity in entities]
        rows = [instance_dict(entity) for entity in entities]
        if not self._admit(entities, states, rows):
            return None
        writes = self._bind_inserts(rows)
        if writes is None:
            return None
        omitted = self._preparer.list_all_omitted(states, rows)
        self._transaction.objects.restore_all_on_rollback(states, are_inserted=True)
        try:
            await self._execute(writes, rows)
        except Exception:
            # A large call sends several statements. As in a flush, the objects of those that succeeded get their
            # default keys, such as a `uuid4`, which they keep for a retry.
            self._fill(list(takewhile(lambda write: write.row_count == len(write.rows), writes)))
            raise
        self._fill(writes)
        new_objects.mark_written(self._model, states, rows)
        for state, names in zip(states, omitted, strict=True):
            record_omitted(state, names)
        if self._has_session():
            session_of(self._transaction).session_rows.adopt(self._model, entities, inserted=states)
        return entities

    async def put(self, entities: list[M], by: Names) -> list[M] | None:
        model = self._model
        states = [instance_state(entity) for entity in entities]
        given = [instance_dict(entity) for entity in entities]
        if not self._admit(entities, states, given) or not put_queries.can_match(self._plain, by, given):
            return None
        keys = put_queries.encode_keys(model, by, given)
        order = put_queries.describe_keys(model, by, keys)
        if len(set(order)) < len(order):  # Two objects have the same key, which the flush path reports.
            return None
        # If the session already has an object for one of the rows, only the flush path can keep it current. Leave the
        # call to that path now, because it would repeat the search below.
        if by == model.keys and self._holds_any_key(given):
            return None
        is_first_statement = not self._has_session() and self._transaction.is_idle()
        stored = await self._search(by, keys, given, locks=False)
        if stored is None or self._holds_any(stored.values()) or (stored and model.has_set_listeners()):
            return None
        if stored and (await self._may_return_stale_values() or await self._has_other_rows(by, given, stored)):
            return None
        put = put_queries.Put(self._plain, states, given, stored, order)
        inserts = self._bind_inserts(put.list_new_rows())
        if inserts is None or not put.has_valid_json():
            return None
        has_inserted = False
        try:
            async with self._undoing(is_needed=bool(inserts), is_first_statement=is_first_statement):
                await self._insert_absent(inserts, given)
                has_inserted = True
                await self._replace_stored(put, given)
        except _NeedsFlushError:
            return None
        except MeshStorageError as error:
            # The caller may continue after a failed INSERT. If the call has failed later, while it locked or updated
            # the stored rows, the whole transaction fails.
            if has_inserted:
                self._transaction.fail(error)
            raise
        return self._finish_put(put, entities, states)

    async def update(self, entity: M, *, is_locked: bool) -> M | None:
        """Write the changes of a detached object in a direct call. If `is_locked`, the call has locked its row."""
        model = self._model
        preparer = self._preparer
        state = instance_state(entity)
        if self._has_session() or model.has_set_listeners() or not detached_updates.is_fully_loaded(self._plain, state):
            return None
        omitted = preparer.list_omitted(entity)
        self._transaction.objects.scopes.admit(state)  # This also flags the changes in place.
        if (changed := self._plain.list_changed(state)) is None:
            return None
        key = state.identity or ()
        preparer.check_assigned(entity)
        preparer.check_required(entity)
        if not is_locked and not await self._lock_unchanged(entity, changed):
            return None
        if changed:
            if await self._may_return_stale_values():
                return None
            writes = self._bind(partial(bind_updates, self._plain, [Change(key, state.dict, changed)]), [state.dict])
            await self._execute(writes, [state.dict])
            self._fill(writes)
        detached_updates.mark_written(model, state)
        record_omitted(state, omitted)
        return entity

    async def delete(self, key: Sequence[Any], parameters: Parameters, given: M | None) -> bool | None:
        """Delete a row, and return whether it existed. `given` is the caller's object, whose version is compared."""
        transaction = self._transaction
        model = self._model
        plain = self._plain
        held = self._find_held(key)
        states = {instance_state(entity) for entity in (held, given) if entity is not None}
        # A deletion that has to cascade, unlink a child or compare an outdated object needs a flush.
        is_alone = all(self._is_deleted_alone(state) for state in states) if states else plain.deletes_alone(None)
        if not is_alone or plain.has_delete_listeners():
            return None
        if not may_bypass_session(transaction, model, READS) or (held is None and self._may_hold_other_form()):
            return None
        version = None if given is None else plain.columns.version
        expected = {} if version is None else {version: vars(given)[version]}
        query, parameters = model.find_locked(True).bound(parameters)
        lock = Batch(query, [query.numbered.values(parameters)])
        deletion = DeleteWrite(plain, [Change(tuple(key), expected)], compares_version=version is not None)
        # A DELETE without a row still fires statement-level triggers, so it waits until the lock has found the row. The
        # row of a held object is rarely gone, so its DELETE shares the round trip.
        if held is None:
            await self._send([lock])
        else:
            await self._send_writes([lock, deletion])
        rows = model.read(lock.results[0])
        if not deletion.row_count:  # The DELETE has not been sent yet, or has matched no row.
            if not rows:
                return False
            if version is not None and rows[0][list(model.columns).index(version)] != expected[version]:
                return None
            if held is None:
                await self._send_writes([deletion])
            await self._check([deletion])
        if held is not None:
            session_of(transaction).session_rows.mark_deleted(model, held, rows)
        return True

    def _admit(self, entities: list[M], states: list[_State], rows: list[Values]) -> bool:
        """Return whether all objects are constructed ones with valid values, which this writer can insert."""
        if not new_objects.are_constructed(self._model, states, rows):
            return False
        self._preparer.unset_omitted(entities)
        return new_objects.are_valid(self._plain, rows)

    async def _lock_unchanged(self, entity: M, changed: frozenset[str]) -> bool:
        """Lock an object's row. Return False if another client has changed it, and no version makes that a conflict."""
        model = self._model
        state = instance_state(entity)
        key = state.identity or ()
        rows = model.read(await self._transaction.fetch_all(*model.find_for_write.bound(model.key(key))))
        if not rows:
            raise model.not_found(key)
        row = dict(zip(model.columns, rows[0], strict=True))
        self._preparer.check_version(self._preparer.find_expected_version(entity), row)
        if self._plain.columns.version is not None:
            return True
        return changed.issuperset(detached_updates.list_differing(state, row))

    async def _may_return_stale_values(self) -> bool:
        """Return whether an AFTER trigger may change a row after its UPDATE has returned a computed column."""
        if not self._plain.returned_early:
            return False
        transaction = self._transaction
        tables = list_table_names(self._model.mapper)
        return await transaction.perform(transaction.connection.list_derived_columns, tables) is None

    def _bind_inserts(self, rows: list[Values]) -> Sequence[Write] | None:
        try:
            return self._bind(partial(bind_inserts, self._plain, rows), rows)
        except InvalidInputError as error:
            if self._transaction.failure is error:
                raise
            return None  # A JSON value is invalid.

    def _bind(self, bind: Callable[[], Sequence[Write]], rows: list[Values]) -> Sequence[Write]:
        """Return the writes. As in a flush, the error of a default or a column type fails the transaction."""
        try:
            return bind()
        except InvalidInputError:
            raise
        except Exception as error:
            cause = report_conversion_error(self._transaction.pool.offline_engine, error)
            if not isinstance(cause, DRIVER_ERRORS):  # A listener has replaced the error.
                self._transaction.fail(translate(error))
                raise cause from error
        with naming_field(self._transaction, self._model, rows):
            raise self._transaction.fail(translate(cause)) from cause

    async def _send(self, batches: Sequence[Batch], rows: Sequence[Values] = ()) -> None:
        """Execute statements. If the server rejects a value of the rows, the error names its attribute."""
        if self._transaction.pool.tenancy is not None:
            self._transaction.require_transaction()
            await require_tenant(self._transaction, self._model.write_footprint)
        error = await send_batches(self._transaction, batches)
        if error is None:
            return
        with naming_field(self._transaction, self._model, rows):
            failure = await self._transaction.record_failure(error, self._model.write_footprint)
            if not isinstance(error, DRIVER_ERRORS):  # As in a flush, the caller gets a listener's own exception.
                raise error
            raise failure from error

    async def _send_writes(self, batches: Sequence[Batch], rows: Sequence[Values] = ()) -> None:
        try:
            await self._send(batches, rows)
        except Exception:
            # A deletion may send its locking query first. If that query has failed, no write was attempted, and the
            # session need not look as if a flush had failed.
            if isinstance(batches[0], Write) or batches[0].is_complete:
                await self._roll_back_session()
            raise

    async def _execute(self, writes: Sequence[Write], rows: Sequence[Values]) -> None:
        try:
            await self._send_writes(writes, rows)
        except Exception:
            # All statements were sent together, whereas a flush checks each one before it sends the next. If an earlier
            # one has missed a row, its error therefore takes precedence.
            await self._check([write for write in writes if write.is_complete])
            raise
        await self._check(writes)

    async def _roll_back_session(self) -> None:
        """Leave the session as a failed flush does, so that no edit before the rollback is taken for a new one."""
        transaction = self._transaction
        is_active = self._has_session() and transaction.state is OPEN and session_of(transaction).is_active
        failure = transaction.failure
        if is_active and failure is not None:
            with suppress(*DRIVER_ERRORS):  # The server rolls back the transaction of a lost connection.
                await call_sqlalchemy(abort_flush, session_of(transaction))
            transaction.fail(failure)

    async def _check(self, writes: Sequence[Write]) -> None:
        try:
            for write in writes:
                write.check()
        except (FlushError, InvalidRequestError, StaleDataError) as error:
            self._transaction.fail(translate(error))
            await self._roll_back_session()
            raise translate_error(self._transaction, self._model.write_footprint, error, has_written=True) from error

    def _fill(self, writes: Sequence[Write]) -> None:
        try:
            for write in writes:
                write.fill()
        except Exception as error:
            # A column type has raised while it converted a returned value. The row is written by now, and must not be
            # committed if the caller catches the error.
            self._transaction.fail(translate(error))
            raise

    async def _search(
        self, names: Names, keys: list[list[Any]], given: list[Values], *, locks: bool
    ) -> dict[int, Values] | None:
        """Return the stored rows by the positions of their keys, or None if the server finds two keys or rows equal."""
        model = self._model
        query, parameters = put_queries.bind_search(model, names, keys, locks=locks)
        batch = Batch(query, [query.numbered.values(parameters)])
        await self._send([batch], given)
        stored = put_queries.index_by_position(model, batch.results[0])
        distinct = set(put_queries.list_keys(model, list(stored.values())))
        return stored if len(distinct) == len(batch.results[0]) else None

    async def _has_other_rows(self, by: Names, given: list[Values], stored: dict[int, Values]) -> bool:
        """Return whether the primary key of an object belongs to another row than the one that `by` has matched."""
        model = self._model
        if all(name in by or given[0].get(name) is None for name in model.keys):
            return False
        own = await self._search(model.keys, put_queries.encode_keys(model, model.keys, given), given, locks=False)
        if own is None or not own.keys() <= stored.keys():
            return True
        return put_queries.list_keys(model, list(own.values())) != put_queries.list_keys(
            model, [stored[n] for n in own]
        )

    @asynccontextmanager
    async def _undoing(self, *, is_needed: bool, is_first_statement: bool) -> AsyncGenerator[None]:
        """Undo the writes of the block if it raises. A direct call needs no savepoint, because it can start again."""
        if is_needed and not is_first_statement:
            async with savepoint(self._transaction, is_callers=False):
                yield
            return
        try:
            yield
        except _NeedsFlushError:
            if is_needed:
                await self._transaction.rollback()
            raise

    async def _insert_absent(self, inserts: Sequence[Write], given: list[Values]) -> None:
        try:
            if inserts:
                await self._execute(inserts, given)
        except AlreadyExistsError as error:
            raise _NeedsFlushError from error
        self._fill(inserts)

    async def _replace_stored(self, put: put_queries.Put, given: list[Values]) -> None:
        """Lock the rows that differ, and write what still differs by then."""
        model = self._model
        if not (differing := put.compare_with_stored()):
            return
        locked = await self._search(
            model.keys, put_queries.encode_keys(model, model.keys, differing), given, locks=True
        )
        if locked is None or (changes := put.plan_changes(locked)) is None:
            raise _NeedsFlushError
        if writes := self._bind(partial(bind_updates, self._plain, changes), given):
            await self._execute(writes, given)
            self._fill(writes)

    def _finish_put(self, put: put_queries.Put, entities: list[M], states: list[_State]) -> list[M]:
        """Give the objects their rows. In a unit of work they stay outside the session, which gets copies."""
        model = self._model
        objects = self._transaction.objects
        if not objects.is_callers:
            objects.restore_all_on_rollback([states[number] for number in put.new], are_inserted=True)
        snapshots = objects.restore_all_on_rollback(states, are_inserted=False)
        rows = [instance_dict(entity) for entity in entities]
        for row, result in zip(rows, put.results, strict=True):
            row.update(result)
        new_objects.mark_written(model, states, rows)
        for state, names in zip(states, put.omitted, strict=True):
            record_omitted(state, names)
        if not objects.is_callers:
            if self._has_session():
                session_of(self._transaction).session_rows.adopt(
                    model, entities, inserted=[states[number] for number in put.new]
                )
            return entities

        copies = new_objects.copy_stored(model, states, rows)
        copied_states = [instance_state(copied) for copied in copies]
        # A later `put` of the result must leave out the same columns as one of the argument.
        for copied, names in zip(copied_states, put.omitted, strict=True):
            record_omitted(copied, names)
        objects.watch_arguments(states)
        objects.scopes.make_new_on_rollback((copied_states[number], snapshots[number]) for number in put.new)
        session_rows = session_of(self._transaction).session_rows
        session_rows.adopt(model, copies, inserted=[copied_states[number] for number in put.new])
        session_rows.remember_replaced({copied_states[number]: row for number, row in put.stored.items()})
        return copies

    def _holds_any(self, rows: Collection[Values]) -> bool:
        """Return whether the session may have an object for one of the rows, which only a flush would keep current."""
        if not rows or not self._has_loaded():
            return False
        has_subclasses = len(self._model.mapper.base_mapper.self_and_descendants) > 1
        return has_subclasses or self._may_hold_other_form() or self._holds_any_key(rows)

    def _holds_any_key(self, rows: Collection[Values]) -> bool:
        keys = ([row[name] for name in self._model.keys] for row in rows)
        return self._has_loaded() and any(self._find_held(key) is not None for key in keys)

    def _has_loaded(self) -> bool:
        transaction = self._transaction
        return transaction.session is not None and session_of(transaction).json_tracker.has_loaded(self._model.mapper)

    def _may_hold_other_form(self) -> bool:
        """Return whether the session may have an object under another form of its key, such as a UUID's text."""
        return not self._model.has_plain_key and self._has_loaded()

    def _find_held(self, key: Sequence[Any]) -> M | None:
        """Return the session's object for the row that is about to be deleted, if it has one."""
        if self._transaction.session is None:
            return None
        held: M | None = session_of(self._transaction).session_rows.get_held(self._model, key)
        return held

    def _is_deleted_alone(self, state: _State) -> bool:
        """Return whether a flush would send nothing but the DELETE of this object's row."""
        if state.class_ is not self._model.model or state.key is None or not self._plain.deletes_alone(state):
            return False
        session = None if self._transaction.session is None else session_of(self._transaction)
        if session is None or state.session_id != session.hash_key:
            return not state.modified
        # The parent of an object that was read before a commit may have changed, which a flush checks.
        is_unverified = state in session.outdated.unverified
        return not (is_unverified or state.was_deleted or (self._model.documents and changed_since_read(state)))

    def _has_session(self) -> bool:
        return self._transaction.objects.is_callers or self._transaction.session is not None


class _NeedsFlushError(Exception):
    """A `put` has lost a race for one of its rows, or would change a column that a relationship refers to."""
