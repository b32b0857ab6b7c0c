"""Execute the reads, deletions and bulk updates of a model repository, through `uow.session` or with precompiled SQL.

The objects of a precompiled read are detached, or join `uow.session` as if it had loaded them.
"""

import re
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cache
from typing import Any

import psycopg
import sqlalchemy.exc
from sqlalchemy import BigInteger, func, literal, true
from sqlalchemy.exc import StatementError
from sqlalchemy.orm.attributes import instance_state
from sqlalchemy.orm.exc import ObjectDeletedError, StaleDataError

from mesh_storage._adapters.sqlalchemy import EAGER
from mesh_storage._mapping.allowlist import READS
from mesh_storage._mapping.column_codecs import ColumnCodec, is_sql
from mesh_storage._mapping.column_values import Sent, require_preparer
from mesh_storage._mapping.criteria_cache import Bound, Criterion
from mesh_storage._mapping.eager_loading import Related
from mesh_storage._mapping.model_info import ForUpdate, ModelInfo, RowLock
from mesh_storage._mapping.pagination import KeysetPosition, Listing
from mesh_storage._mapping.related_objects import list_cascade, list_members
from mesh_storage._mapping.session import bulk
from mesh_storage._mapping.session.attaching import check_cascade
from mesh_storage._mapping.session.cascades import reload_cascades
from mesh_storage._mapping.session.conflicts import check_parents
from mesh_storage._mapping.session.reader import Reader
from mesh_storage._mapping.session.refreshing import load_columns
from mesh_storage._mapping.session.stale_versions import name_version
from mesh_storage._postgres.error_translation import QUOTED
from mesh_storage._postgres.statement import Parameters, Row, Statement
from mesh_storage.aio._concurrency.primitives import call_back, call_sqlalchemy
from mesh_storage.aio._postgres.fast_path import may_bypass_session
from mesh_storage.aio._postgres.transaction import AsyncTransaction, require_tenant
from mesh_storage.aio._session.session import AsyncJoinedSession, session_of
from mesh_storage.errors import ConflictError, InvalidInputError, MeshStorageError
from mesh_storage.models import LogEntry, Message

_NO_OP = nullcontext()

_DATA_EXCEPTION = "22"
_PARAMETER_CONTEXT = re.compile(r".*\$\d+ = '.*'")
"""The CONTEXT field of an error in parsing a bound parameter, which is how a Session sends values."""


async def _call_translated[T](transaction: AsyncTransaction, footprint: Statement, call: Callable[[], T]) -> T:
    """Call a function that uses a session, and translate the errors of SQLAlchemy and the driver."""
    if footprint.writes:
        transaction.require_transaction()
    if transaction.pool.tenancy is not None:
        await require_tenant(transaction, footprint)
    # The first statement of a write may be precompiled, and then sends BEGIN in its own round trip. A write therefore
    # only prepares those commands, and the Session gets the connection when it first asks for it.
    await transaction.perform(transaction.begin_commands if footprint.writes else transaction.share)
    writes_before = transaction.connection.session_writes
    try:
        return await call_sqlalchemy(call)
    except (sqlalchemy.exc.StatementError, psycopg.Error) as error:
        cause = error.orig if isinstance(error, sqlalchemy.exc.DBAPIError) and error.orig else error
        raise await transaction.record_failure(cause, footprint) from cause
    except Exception as error:
        has_written = transaction.connection.session_writes != writes_before
        translated = translate_error(transaction, footprint, error, has_written=has_written)
        if translated is error:
            raise
        raise translated from error
    except BaseException as interrupt:
        await transaction.record_failure(interrupt)
        raise


def translate_error(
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
    if has_written:
        fail_partial_call(transaction, error)
    return error


def fail_partial_call(transaction: AsyncTransaction, error: Exception) -> None:
    """Keep a call that has raised after writing a row from being committed."""
    if transaction.failure is None:
        message = f"a listener raised {type(error).__name__} after the call had written a row; roll back"
        transaction.fail(error if isinstance(error, MeshStorageError) else MeshStorageError(message))


def naming_field(
    transaction: AsyncTransaction, model: ModelInfo[Any], rows: Iterable[Mapping[str, Any]]
) -> AbstractContextManager[None]:
    """Let the error name the attribute if the server or a column's type rejects one of these values."""
    if model.is_binary:  # Python has already validated every column of the library's own models.
        return _NO_OP
    # The values are examined only after an error. By then, a failed flush has expired the objects, so copy them now.
    return _naming_field(transaction, model, [dict(row) for row in rows])


@contextmanager
def _naming_field(transaction: AsyncTransaction, model: ModelInfo[Any], rows: list[dict[str, Any]]) -> Generator[None]:
    try:
        yield
    except MeshStorageError as error:
        named = _with_field(error, model, rows)
        if named is None:
            raise
        if transaction.has_failed():  # Later statements then report the more specific error too.
            transaction.fail(named)
        raise named from error.__cause__


class AsyncSessionCalls[M]:
    """Executes each call in the unit of work's Session, and returns its objects."""

    def __init__(self, transaction: AsyncTransaction, model: ModelInfo[M]) -> None:
        self._transaction = transaction
        self._model = model

    async def find(
        self, key: Sequence[Any], _parameters: Parameters, load: Sequence[Any], for_update: RowLock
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
        keys: Sequence[Row] = await self._read(lambda reader: reader.session.execute(listing.entity_keys()).all())
        return keys

    async def count(self, criteria: Sequence[Criterion], build_query: Callable[[], Bound] | None = None) -> int:  # noqa: ARG002 - as in `look_up`
        return await self.count_visible(criteria, ())

    async def count_visible(self, criteria: Sequence[Criterion], row_filters: Sequence[Any]) -> int:
        """Count the matches that options such as `with_loader_criteria` do not hide."""
        return int((await self._read(lambda reader: reader.select_matching(criteria, func.count()), row_filters))[0][0])

    async def exists(self, criteria: Sequence[Criterion]) -> bool:
        return bool(await self._read(lambda reader: reader.select_matching(criteria, true(), limit=1)))

    async def find_keys(self, criteria: Sequence[Criterion]) -> Sequence[Row]:
        return await self._read(lambda reader: reader.select_matching(criteria, *self._model.key_attributes))

    async def delete(self, key: Sequence[Any], *, cascade: bool, given: M | None, if_version: object) -> bool:
        """Delete a row, and return whether it existed. It must have `if_version` and the version of `given`."""
        preparer = require_preparer(self._model)
        has_cascade = cascade and any(mapper.relationships for mapper in self._model.mapper.self_and_descendants)

        def delete(session: AsyncJoinedSession) -> bool:
            is_own = given is not None and given in session
            session.flusher.flush_with(())
            if is_own and instance_state(given).deleted:  # The flush has deleted it as an orphan.
                return True
            if cascade and given is not None and not is_own:
                check_cascade(session, given)
            if is_own:
                check_parents(session, session.outdated, given)
            expected = None if given is None else preparer.find_expected_version(given)
            # The locking read refreshes the session's object. If the deletion is then rejected, that object must keep
            # its stale version.
            with session.outdated.keeping_versions():
                return delete_row(session, expected)

        def delete_row(session: AsyncJoinedSession, expected: object) -> bool:
            known = session.session_rows.get_held(self._model, key)
            # The session's object may have loaded children that a filter now hides, such as soft-deleted ones. The read
            # below would drop them from its collections, whereas this reload keeps them for the cascade.
            if has_cascade and known is not None:
                reload_cascades(session, session.outdated, {instance_state(known)}, only_outdated=True)
            entity = self._lock(session, key, known)
            if entity is None:
                return False
            preparer.check_version(expected, vars(entity))
            preparer.check_version(if_version, vars(entity))
            if has_cascade:
                reload_cascades(session, session.outdated, {instance_state(entity)}, only_outdated=False)
                children = list_cascade({instance_state(entity)}) - {instance_state(entity)}
                versioned = {child for child in children if name_version(child)}
                # The flush compares the version of each child that it deletes. The caller has only asked to compare
                # that of the parent, so another transaction's change of a child must not cause a conflict.
                session.outdated.refresh_columns(versioned)
            session.outdated.mark_relationships_current([instance_state(entity)])
            with session.json_tracker.flushing_only(()):
                bulk.delete_objects(session, [entity], cascade=cascade)
            return True

        return await self.write(delete)

    def _lock(self, session: AsyncJoinedSession, key: Sequence[Any], known: M | None) -> M | None:
        """Lock a row, and return its refreshed object. The Session needs a second query for one that it knows."""
        model = self._model
        transaction = self._transaction
        if not may_bypass_session(transaction, model, READS) or not loads_only_columns(model.mapper):
            return Reader(session, model, for_update=True).find(key)
        if known is None:
            return call_back(AsyncJoiningReader(transaction, model).find(key, model.key(key), (), True))
        rows = model.read(call_back(transaction.fetch_all(*model.find_locked(True).bound(model.key(key)))))
        if not rows:
            return None
        session.session_rows.refresh_from(model, known, rows[0])
        return known

    async def flush_edit(self, held: M, if_version: object) -> object:
        """Flush the pending edit of an object, and return the version that its row must have afterwards.

        `if_version` refers to the row before that edit, whose flush gives the row a new version.
        """
        preparer = require_preparer(self._model)
        name = preparer.columns.version or ""

        def flush(session: AsyncJoinedSession) -> tuple[object, object]:
            if name not in vars(held):  # A rollback has expired it.
                load_columns(session, [held], lambda _: [name])
            version = preparer.find_expected_version(held)
            session.flusher.flush_with([held])
            return version, getattr(held, name)

        before, after = await self.write(flush)
        if after == before:
            return if_version
        preparer.check_version(if_version, {**vars(held), name: before})
        return after

    async def delete_many(self, criteria: Sequence[Criterion]) -> int:
        def delete(session: AsyncJoinedSession) -> int:
            session.flusher.flush_with(())
            return bulk.delete_many(session, self._model, criteria)

        return await self.write(delete)

    async def _read[T](
        self, work: Callable[[Reader[M]], T], load: Sequence[Any] = (), *, for_update: RowLock = False
    ) -> T:
        session = session_of(self._transaction)
        if session.flusher.has_pending_changes() and self._transaction.failure is None:
            # Flush in a separate step. If the query's own autoflush failed, its error would be translated as that of a
            # read, and be blamed on the criteria.
            await self._transaction.in_session(session.flusher.autoflush_with, ())
        reader = Reader(session, self._model, load, for_update)
        return await _call_translated(self._transaction, self._model.read_footprint, lambda: work(reader))

    async def update_many(self, criteria: Sequence[Criterion], assigned: dict[str, Any], sent: Sent) -> int:
        model = self._model
        values = assigned | {name: value for name, value in sent.items() if model.values[name].is_sent_unchanged}

        def update(session: AsyncJoinedSession) -> int:
            with session.json_tracker.flushing_only(session.json_tracker.find_silent_changes()):
                session.flush()
            written = set[Any]() if session.identity_map else None
            with session.outdated.keeping_versions():
                stale = session.session_rows.lock_matching(model, criteria)
                count = bulk.update_many(session, model, criteria, values, written)
                # After `add(Job(id=text))`, the session knows the job by that text, whereas the UPDATE returns a
                # `UUID`. Such an object cannot be found by the returned keys, so refresh all of them.
                if written and not model.has_plain_key:
                    held_keys = session.identity_map.keys()
                    written.update(key for key in held_keys if model.may_differ_from_stored(key))
                session.session_rows.refresh_written_keys(written or (), stale)
            return count

        with naming_field(self._transaction, model, [assigned]):
            return await self.write(update)

    async def write[T](self, work: Callable[[AsyncJoinedSession], T]) -> T:
        """Call a function that writes through the session."""
        self._transaction.options.check_writable()
        session = session_of(self._transaction)
        return await _call_translated(self._transaction, self._model.write_footprint, lambda: work(session))


class AsyncPrecompiledReader[M]:
    """Executes each read as SQL of the library's own. `load` holds the items that `checked_load` returns."""

    __slots__ = ("_model", "_transaction")

    is_detached = True

    def __init__(self, transaction: AsyncTransaction, model: ModelInfo[M]) -> None:
        self._transaction = transaction
        self._model = model

    async def find(
        self,
        key: Sequence[Any],
        parameters: Parameters,
        load: Sequence[Any],
        for_update: RowLock,
    ) -> M | None:
        model = self._model
        query = model.find_locked(for_update) if for_update else model.find
        rows = await self._transaction.fetch_all(*query.bound(parameters))
        if not rows:
            return None
        if self.is_detached and not load:
            return model.one(rows[0])
        found = (await self._load_objects(rows, load, for_update))[0]
        if not model.has_plain_key and self._transaction.session is not None:
            found = session_of(self._transaction).session_rows.prefer_held(
                model, key, found, is_refresh=bool(for_update)
            )
        return found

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
        rows = await self._transaction.fetch_all(*listing.rows(limit, for_update, offset=offset, is_ordered=is_ordered))
        return await self._load_objects(rows, load, for_update)

    async def look_up(
        self,
        query: Bound,
        build_listing: Callable[[], Listing[M]],  # noqa: ARG002 - only a Session needs the listing
        load: Sequence[Any],
        limit: int | None,  # noqa: ARG002 - as above
    ) -> list[M]:
        return await self._load_objects(await self._transaction.fetch_all(*query), load, False)

    async def select_batch(
        self, listing: Listing[M], load: Sequence[Any], place: KeysetPosition | None, size: int, wanted: int
    ) -> tuple[Sequence[Row], Iterable[M]]:
        rows = await self._transaction.fetch_all(*listing.page(place, size))
        # A page is returned whole, whereas a stream builds each detached object when it is needed.
        if load or wanted < size or not self.is_detached:
            return rows, await self._load_objects(rows[:wanted], load, False)
        return rows, self._model.load(rows)

    async def select_keys(self, listing: Listing[M]) -> Sequence[Row]:
        return await self._transaction.fetch_all(*listing.primary_keys())

    async def count(self, criteria: Sequence[Criterion], build_query: Callable[[], Bound] | None = None) -> int:
        query = self._model.bind_matching("count", criteria) if build_query is None else build_query()
        ((count,),) = await self._transaction.fetch_all(*query)
        return int(count)

    async def exists(self, criteria: Sequence[Criterion]) -> bool:
        return bool(await self._transaction.fetch_all(*self._model.bind_matching("exists", criteria)))

    async def find_keys(self, criteria: Sequence[Criterion]) -> Sequence[Row]:
        return await self._transaction.fetch_all(*self._model.bind_matching("keys", criteria))

    def _build(self, model: ModelInfo[Any], rows: Sequence[Row], for_update: RowLock) -> Iterable[Any]:  # noqa: ARG002 - for subclasses
        return model.load(rows)

    async def _load_objects(self, rows: Sequence[Row], load: Sequence[Any], for_update: RowLock) -> list[M]:
        entities = list(self._model.load(rows))
        if load and entities:
            await self._load_related(entities, load, for_update)
        return entities

    async def _load_related(self, entities: list[M], load: Sequence[Any], for_update: RowLock) -> None:
        for relationship in load:
            loader = Related(self._model, relationship)
            query = loader.select(entities, is_distributed=self._transaction.pool.is_distributed)
            rows = await self._transaction.fetch_all(*query)
            loader.give(entities, rows, self._build(loader.target, rows, for_update))


class AsyncEntryReader[M](AsyncPrecompiledReader[M]):
    """Returns runtime entries, and lets the commit refuse an assignment to one of them that is not stored."""

    __slots__ = ()

    is_detached = False

    async def _load_objects(self, rows: Sequence[Row], load: Sequence[Any], for_update: RowLock) -> list[M]:
        objects = self._transaction.objects
        entries = await super()._load_objects(rows, load, for_update)
        return [objects.watch(entry) for entry in entries]


@cache
def loads_only_columns(mapper: Any) -> bool:
    """Return whether a Session's query for this model loads no related objects."""
    is_plain = not issubclass(mapper.class_, (LogEntry, Message))
    return is_plain and all(link.lazy not in (*EAGER, "noload", None) for link in mapper.relationships)


class AsyncJoiningReader[M](AsyncPrecompiledReader[M]):
    """Returns the session's object for each row."""

    __slots__ = ()

    is_detached = False

    def _build(self, model: ModelInfo[Any], rows: Sequence[Row], for_update: RowLock) -> Iterable[Any]:
        return session_of(self._transaction).session_rows.join_loaded(
            model, model.load(rows), is_refresh=bool(for_update)
        )

    async def _load_objects(self, rows: Sequence[Row], load: Sequence[Any], for_update: RowLock) -> list[M]:
        if not rows:
            return []
        session = session_of(self._transaction)
        outdated = session.outdated
        entities = list(self._build(self._model, rows, for_update))
        if not load and not outdated.relationships:  # Most reads end here, because `_build` has refreshed the columns.
            return entities
        states = {instance_state(entity) for entity in entities}
        requested = [(state, link) for state in states for link in load]
        request = session.queries.request(requested)
        with request.loading():
            await self._load_related(entities, load, for_update)
        footprint = self._model.read_footprint
        if request.doubts:
            await _call_translated(self._transaction, footprint, request.resolve_doubts)
        if not outdated.relationships.isdisjoint(states | list_members(requested)):
            await _call_translated(
                self._transaction, footprint, lambda: outdated.refresh(states, current=set(requested))
            )
        return entities


def _with_field(
    error: MeshStorageError, model: ModelInfo[Any], rows: Sequence[Mapping[str, Any]]
) -> InvalidInputError | None:
    """Return an error that names the attribute that the server rejected, or None if it cannot be identified.

    Values of types such as INET are sent as text and cast by the server. The error for a failed cast does not name the
    column, but it does quote the value or name the type.
    """
    cause = error.__cause__
    if not isinstance(cause, StatementError) and not (isinstance(error, InvalidInputError) and error.field is None):
        return None
    columns = {name: model.values[name] for name in model.checked_columns}
    try:
        sent = {name: _encode(codec, [row[name] for row in rows if name in row]) for name, codec in columns.items()}
    except InvalidInputError as invalid:
        return invalid
    if not isinstance(cause, psycopg.Error):
        return None
    diag = cause.diag
    # An error from other code, such as a trigger, cannot be traced to an attribute.
    if diag.context and not _PARAMETER_CONTEXT.fullmatch(diag.context):
        return None
    if not (diag.datatype_name or (cause.sqlstate or "").startswith(_DATA_EXCEPTION)):
        return None
    quoted = QUOTED.search(diag.message_primary or "")
    unquoted = QUOTED.sub("", diag.message_primary or "")
    words = {diag.datatype_name, *re.findall(r"\w+", unquoted), (diag.source_file or "").removesuffix(".c")}

    # A column is the likelier cause if its value contains the quoted text, if the error names its type, and if its
    # value is exactly that text, in this order.
    def evidence(name: str) -> tuple[bool, bool, bool]:
        text = quoted[0][1:-1] if quoted else None
        contains_text = text is not None and any(text in value for value in sent[name])
        return contains_text, not words.isdisjoint(columns[name].type_words), text in sent[name]

    ranked = sorted(((evidence(name), name) for name in columns if sent[name] and columns[name].is_cast), reverse=True)
    if not ranked:
        return None
    (best, name), *others = ranked
    contains_text, _, _ = best
    # If several columns match the type named in the error, the rejected attribute cannot be identified.
    if not any(best) or (not contains_text and any(found == best for found, _ in others)):
        return None
    values = columns[name]
    return InvalidInputError(
        f"{values.field} must be a valid {values.type_name}; the server rejected it (SQLSTATE {error.sqlstate})",
        field=values.field,
        sqlstate=error.sqlstate,
        constraint=error.constraint,
    )


def _encode(codec: ColumnCodec, values: list[Any]) -> list[str]:
    given = (value for value in values if (codec.is_decorated or value is not None) and not is_sql(value.__class__))
    sent = (codec.send(value) for value in given)
    return [text for text in sent if isinstance(text, str)]
