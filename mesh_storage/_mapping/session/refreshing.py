"""Load the columns of many objects of a Session from their rows, with one statement.

`load_columns` replaces whichever columns its caller names. `OutdatedObjects.refresh_columns` builds on it, and also
spares pending changes and records what is current.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable
from typing import Any

from sqlalchemy import bindparam, inspect, select, tuple_
from sqlalchemy.orm import InstanceState, Mapper, Session, undefer
from sqlalchemy.orm.attributes import set_committed_value

from mesh_storage._adapters.sqlalchemy import events_of, is_query_expression, originals_of
from mesh_storage._mapping import mutation_tracking
from mesh_storage._mapping.allowlist import ignores_model
from mesh_storage._mapping.model_info import model_of
from mesh_storage._mapping.session.shared_values import copy_shared_documents

type _State = InstanceState[Any]

_BATCH_SIZE = 2000
"""Maximum number of objects to reload with one statement.

Even with a 32-column primary key, the statement stays below PostgreSQL's limit of 65,535 parameters.
"""


def list_unchanged_columns(state: _State) -> set[str]:
    """Return the columns that a read may replace. A changed object keeps its version, so that a flush compares it."""
    changed = {*originals_of(state), *mutation_tracking.changed_since_read(state)}
    version = state.mapper.version_id_col
    if changed and version is not None:
        changed |= {state.mapper.get_property_by_column(version).key} & state.dict.keys()
    return list_current_columns(state) - changed


def load_columns(
    session: Session, entities: Iterable[Any], names_of: Callable[[InstanceState[Any]], Collection[str]]
) -> list[Any]:
    """Load selected column attributes of persistent objects, and return the objects whose rows no longer exist.

    The query bypasses the session's filters, which could make an existing row appear to be deleted.
    """
    groups = defaultdict[tuple[Mapper[Any], tuple[str, ...]], list[Any]](list)
    for entity in entities:
        state = inspect(entity)
        groups[state.mapper, tuple(sorted(names_of(state)))].append(entity)
    missing: list[Any] = []
    for (mapper, names), group in groups.items():
        for start in range(0, len(group), _BATCH_SIZE):
            missing += _load_batch(session, mapper, names, group[start : start + _BATCH_SIZE])
    return missing


def list_current_columns(state: InstanceState[Any]) -> set[str]:
    """Return the columns that a query loads, and the deferred ones that the object has."""
    # The discriminator of concrete table inheritance is mapped, but is not an attribute.
    columns = (column for column in state.mapper.column_attrs if column.instrument and not is_query_expression(column))
    return {column.key for column in columns if column.key in state.dict or not column.deferred}


def _load_batch(session: Session, mapper: Mapper[Any], names: tuple[str, ...], entities: list[Any]) -> list[Any]:
    key = mapper.primary_key
    by_identity = {inspect(entity).identity: entity for entity in entities}
    # SQLAlchemy's composite and mutable types use a `refresh` listener to wrap loaded values. That listener needs an
    # ORM query, so the query below then only finds out which rows exist.
    listeners = events_of(mapper.class_manager).refresh
    has_listeners = bool(names) and not all(ignores_model(listener, mapper) for listener in listeners)
    columns = [] if has_listeners else [mapper.column_attrs[name].columns[0].label(None) for name in names]
    if len(key) == 1:
        compared: Any = key[0]
        wanted = [identity[0] for identity in by_identity]
    else:
        compared = tuple_(*key)
        wanted = list(by_identity)
    is_wanted = compared.in_(bindparam(None, wanted, type_=compared.type, expanding=True))
    query = select(*key, *columns).select_from(mapper.persist_selectable).where(is_wanted)

    existing: list[Any] = []
    has_unmatched_rows = False
    for row in session.connection().execute(query, execution_options=model_of(mapper.class_).forced_plan).all():
        values: tuple[Any, ...] = tuple(row)
        # With a single object, the row is its own, in whichever form the server returns the key.
        identity = inspect(entities[0]).identity if len(entities) == 1 else values[: len(key)]
        entity = by_identity.pop(identity, None)
        if entity is None:
            has_unmatched_rows = True
        elif has_listeners:
            existing.append(entity)
        else:
            for name, value in zip(names, values[len(key) :], strict=False):
                set_committed_value(entity, name, value)
            track_refreshed(inspect(entity), query, names)
    if existing:
        undeferred = (undefer(mapper.column_attrs[name].class_attribute) for name in names)
        _load_through_session(session, existing, names, select(mapper).where(is_wanted).options(*undeferred))
    if has_unmatched_rows:
        # The server may store a key in another form, such as a padded CHAR. Only it can match those keys to their rows.
        return [entity for entity in by_identity.values() if _load_batch(session, mapper, names, [entity])]
    return list(by_identity.values())


def _load_through_session(session: Session, entities: list[Any], names: tuple[str, ...], query: Any) -> None:
    """Refresh attributes with one ORM query, and then separately for each object that a filter has hidden from it."""
    with session.no_autoflush:
        if len(entities) > 1:
            for entity in entities:
                session.expire(entity, names)
            session.scalars(query).unique(id).all()
            entities = [entity for entity in entities if not inspect(entity).dict.keys() >= set(names)]
        for entity in entities:
            session.refresh(entity, names)


def track_refreshed(state: InstanceState[Any], query: object, names: Collection[str] | None) -> None:
    """Tell `uow.session` that a refresh has replaced JSON values, whose in-place changes it looks for."""
    if (rows := getattr(state.session, "session_rows", None)) is not None:
        if query is None and names is not None:
            # After a bulk UPDATE, SQLAlchemy gives the caller's one dict to every matching object. Each needs its own
            # copy, or an in-place change of one object would be stored for all of them.
            copy_shared_documents(state, {id(state.dict.get(name)) for name in names})
        rows.mark_stored(state.obj(), names)
    elif documents := mutation_tracking.get_documents(state):
        # The object has left the unit of work, and the application's own Session has refreshed it. With its old
        # fingerprints, a later `update` would take the refreshed values for changes in place.
        mutation_tracking.record_documents(state, documents.keys() & (documents if names is None else names))


def expire_stored(session: Session, state: _State) -> None:
    """Expire the attributes that can be loaded again, unlike the values of `with_expression`."""
    links = [link.key for link in state.mapper.relationships]
    session.expire(state.obj(), [*list_current_columns(state), *links])
    state.expired = True  # This makes `Session.get` check that the row still exists.
