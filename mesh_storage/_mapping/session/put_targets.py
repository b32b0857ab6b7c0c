"""Find the stored rows that a `put` writes, and refuse to overwrite the wrong row or a newer one."""

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from functools import cache
from typing import Any
from zlib import crc32

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import array
from sqlalchemy.orm import MANYTOONE, InstanceState, RelationshipProperty, Session, aliased
from sqlalchemy.orm.attributes import instance_state

from mesh_storage._adapters.sqlalchemy import originals_of
from mesh_storage._adapters.sqlalchemy.object_state import RelationshipChange
from mesh_storage._mapping.column_codecs import NUMBER, internal, is_sql, stored_type
from mesh_storage._mapping.column_values import Names, canonical, find_differences, preparer_of
from mesh_storage._mapping.model_info import ModelInfo, model_of
from mesh_storage._mapping.related_objects import find_links
from mesh_storage.errors import AlreadyExistsError, InvalidInputError
from mesh_storage.models.inspection import LABELS

type Found = tuple[Any, dict[str, Any]]
"""An object, and the values of its stored row."""
_LOCK_SPACE = 0x6D657368
# Row-level security lets a role read a row that it cannot lock only if SELECT or UPDATE has a policy of its own. A
# policy for all commands admits the same rows to both.
_HAS_SEPARATE_POLICY = sa.text(
    """
    SELECT bool_or(row_security_active(polrelid)) FROM pg_policy
    WHERE polrelid = to_regclass(:name) AND polcmd IN ('r', 'w')
    """
)
_MAX_LOCKS = 1024
"""Keys share this many advisory locks, so that a large batch cannot fill the server's lock table."""
_MAX_CONDITIONS = 500
"""The number of keys per statement if they cannot be sent as arrays. The server compares each row with each key."""


def match_rows(session: Session, entities: list[Any], by: Names, *, nulls_count: bool) -> tuple[list[Any], list[Found]]:
    """Return the new objects, in an order that avoids deadlocks, and the others with their rows."""
    new: list[Any] = []
    keyed: dict[str, Any] = {}
    for entity in entities:
        model = model_of(entity.__class__)
        preparer = preparer_of(model)
        has_new_parent = _copy_parent_keys(entity, by)
        key = preparer.unique_key(entity.__dict__, by)
        preparer.check_for_session(entity, key)
        nulls = [name for name, value in key.items() if value is None]
        # No row can match if the key depends on a parent that has no row yet, or lacks a part of the primary key.
        if has_new_parent or (nulls and not set(nulls).isdisjoint(model.keys)):
            new.append(entity)
            continue
        if nulls and not nulls_count:
            field = f"{model.name}.{nulls[0]}"
            raise InvalidInputError(
                f"{field} is None, which matches no row, so each put would add another; use add, or declare the "
                "unique key with postgresql_nulls_not_distinct=True",
                field=field,
            )
        entity.__dict__.update(key)
        normalized = repr([canonical(model, name, value) for name, value in key.items()])
        if keyed.setdefault(normalized, entity) is not entity:
            raise preparer.duplicate_key(by)
    _lock_deferred_keys(session, entities[0], by, keyed)
    found = _find_rows(session, [keyed[key] for key in sorted(keyed)], by, lock=False)
    found = _prefer_own_rows(session, found, by)
    matched = [repr(get_row_key(entity, row)) for entity, row in found if row]
    # Two keys that differ in Python may have matched the same row, for example under a case-insensitive collation.
    if len(set(matched)) < len(matched):
        raise preparer_of(model_of(entities[0].__class__)).duplicate_key(by)
    for entity, row in found:
        _check_version(entity, row)
    new += [entity for entity, row in found if not row]
    if model_of(entities[0].__class__).refers_to_itself:
        # In a tree, a child's foreign key needs its parent's row, which the caller has listed first. Go back from the
        # order of the keys to the caller's order.
        positions = {id(entity): position for position, entity in enumerate(entities)}
        new.sort(key=lambda entity: positions[id(entity)])
    return new, [pair for pair in found if pair[1]]


def lock_differing(session: Session, found: list[Found]) -> tuple[list[Found], list[Any]]:
    """Lock and read again the rows that will be written. Also return the objects whose rows are gone by then."""
    unchanged: list[Found] = []
    changed: list[Found] = []
    for pair in found:
        if find_changed_values(*pair):
            changed.append(pair)
        else:
            unchanged.append(pair)
    keys = model_of(found[0][0].__class__).keys
    locked = _find_rows(session, [entity for entity, _ in changed], keys, [row for _, row in changed], lock=True)
    for entity, row in locked:
        _check_version(entity, row)
    return unchanged + [pair for pair in locked if pair[1]], [entity for entity, row in locked if not row]


def find_restricted_table(session: Session, model: ModelInfo[Any]) -> str | None:
    """Return a table of the model whose row-level security may let this role read a row that it cannot lock."""
    quoting = session.get_bind().dialect.identifier_preparer
    tables: Sequence[Any] = model.mapper.tables
    for table in tables:
        if session.scalar(_HAS_SEPARATE_POLICY, {"name": quoting.format_table(table)}):
            return str(table.name)
    return None


def find_changed_values(entity: Any, row: dict[str, Any]) -> dict[str, Any]:
    model = model_of(entity.__class__)
    values = preparer_of(model).replaced_values(entity)
    return find_differences(model, values, row)


def get_row_key(entity: Any, row: dict[str, Any]) -> Any:
    """Return the identity key of a row."""
    model = model_of(entity.__class__)
    return model.mapper.identity_key_from_primary_key(tuple(row[name] for name in model.keys))


def check_class(entity: Any, row: dict[str, Any]) -> None:
    """Refuse to overwrite the row of another class of the same hierarchy."""
    model = model_of(entity.__class__)
    discriminator = model.mapper.polymorphic_on
    if discriminator is None:
        return
    for name, column in model.columns.items():
        if column is discriminator:
            stored = model.mapper.polymorphic_map.get(row[name])
            if stored not in (None, model.mapper):
                raise AlreadyExistsError(
                    f"the row of this {model.name} is a {stored.class_.__name__}; delete that row first"
                )


def _lock_deferred_keys(session: Session, entity: Any, by: Names, keys: Collection[str]) -> None:
    """Serialize concurrent calls if only the commit would report that both have inserted a key."""
    model = model_of(entity.__class__)
    if keys and preparer_of(model).columns.deferred.intersection(by):
        hashes = sorted({crc32(key.encode()) % _MAX_LOCKS for key in keys})
        # Tenants with their own schemas have tables of the same name. The lock includes the table's OID instead of its
        # name, so that they do not wait for each other.
        name = session.get_bind().dialect.identifier_preparer.format_table(model.table)
        space = sa.sql.expression.cast(sa.func.to_regclass(name), sa.Integer).bitwise_xor(_LOCK_SPACE)
        lock = sa.func.pg_advisory_xact_lock(space, sa.func.unnest(sa.literal(hashes, sa.ARRAY(sa.Integer))))
        session.execute(sa.select(lock))


def _check_version(entity: Any, row: dict[str, Any]) -> None:
    """Raise if `put` would change a row whose version differs from the one that the object expects."""
    preparer = preparer_of(model_of(entity.__class__))
    # If the application assigns the versions itself, the version of a constructed object is the one to store, and not
    # one that the row must already have.
    is_known = instance_state(entity).has_identity or preparer.columns.version in preparer.columns.fixed
    if not (row and is_known):
        return
    expected = preparer.find_expected_version(entity)
    if expected is None:
        return
    # The key `by` may have matched another row than the one that the object was read from, as when the caller copies it
    # to another database. The object's version says nothing about that row.
    state = instance_state(entity)
    if state.key not in (None, get_row_key(entity, row)):
        return
    # The write gives the object the row's version, so the values that an earlier write has filled in count too.
    # Labels do not, because a node registers itself again without knowing those that operators have set.
    own_columns = preparer.columns.writable - preparer.columns.overwritten - {LABELS}
    omitted = preparer.list_omitted(entity) & own_columns if state.key else set[str]()
    filled = {name: state.dict[name] for name in omitted & state.dict.keys()}
    if find_changed_values(entity, row) or find_differences(model_of(entity.__class__), filled, row):
        preparer.check_version(expected, row)


def _prefer_own_rows(session: Session, found: list[Found], by: Names) -> list[Found]:
    """Give a stored object whose key `by` was edited its own row, and never give an object the row of another."""
    # Collect the objects that have a primary key, but whose key `by` has matched another row, or none.
    doubtful: list[Any] = []
    for entity, row in found:
        model = model_of(entity.__class__)
        own = preparer_of(model).find_key(entity)
        if set(by) != set(model.keys) and not any(value is None or is_sql(value.__class__) for value in own):
            is_own = row and model.canonical_key(own) == model.canonical_key([row[name] for name in model.keys])
            if not is_own:
                doubtful.append(entity)
    if not doubtful:
        return found
    keys = model_of(doubtful[0].__class__).keys
    own_rows = {id(entity): row for entity, row in _find_rows(session, doubtful, keys, lock=False) if row}
    for entity, row in found:
        if row and (id(entity) in own_rows or _is_edited(entity, by)):
            name = type(entity).__name__
            raise AlreadyExistsError(
                f"another {name} has this {' and '.join(by)}, and put would overwrite it; choose another {by[-1]}, or "
                f"omit the {' and '.join(keys)} to update that {name}",
                field=", ".join(f"{name}.{part}" for part in by),
            )
    return [(entity, own_rows.get(id(entity), row) if _is_edited(entity, by) else row) for entity, row in found]


def _is_edited(entity: Any, names: Names) -> bool:
    state = instance_state(entity)
    return state.has_identity and not originals_of(state).keys().isdisjoint(names)


def _copy_parent_keys(entity: Any, by: Names) -> bool:
    """Set the foreign keys in `by` from the assigned parents, and return whether a parent has no key yet."""
    state = instance_state(entity)
    for relationship in state.mapper.relationships:
        is_assigned = relationship.key in originals_of(state) and not relationship.viewonly
        if is_assigned and relationship.direction is MANYTOONE:
            parent = state.dict.get(relationship.key)
            if parent is None and not state.has_identity:
                continue
            for link in find_links(relationship):
                if link.own_name in by:
                    value = None if parent is None else getattr(parent, link.related_name)
                    setattr(entity, link.own_name, value)
                    if parent is not None and state.dict[link.own_name] is None:
                        return True
    return False


def _find_rows(
    session: Session, entities: list[Any], by: Names, keys: Sequence[dict[str, Any]] = (), *, lock: bool
) -> list[Found]:
    """Pair each object with the row that has its values for `by`, or else with an empty dict."""
    sources = keys or [entity.__dict__ for entity in entities]
    values = [[source.get(name) for name in by] for source in sources]
    rows: dict[int, Any] = {}
    classes: list[type] = [type(entity) for entity in entities]
    for class_ in dict.fromkeys(classes):
        numbers = [number for number, entity in enumerate(entities) if type(entity) is class_]
        found = _search(session, model_of(class_), by, [values[number] for number in numbers], lock=lock)
        rows.update(zip(numbers, found, strict=True))
    return [(entity, rows[number] or {}) for number, entity in enumerate(entities)]


def _search(session: Any, model: ModelInfo[Any], names: Names, keys: list[list[Any]], *, lock: bool) -> list[Any]:
    """Like `find_stored`, but with a precompiled query if the keys and the listeners allow it."""
    columns = dict(zip(names, zip(*keys, strict=True), strict=True))
    is_plain = all(None not in values and _fits_array(model, name, values) for name, values in columns.items())
    found: list[Any] | None = session.session_rows.search(model, columns, lock=lock) if is_plain else None
    return find_stored(session, model, names, keys, lock=lock) if found is None else found


def find_stored(
    session: Session | sa.Connection, model: ModelInfo[Any], names: Names, keys: Sequence[Sequence[Any]], *, lock: bool
) -> list[dict[str, Any] | None]:
    """Return the stored values, or None, for each of the values of the unique attributes `names`.

    The server pairs rows with keys, because it may consider values equal that differ in Python.
    """
    # A None needs `IS NULL` instead of `=`, so keys share a query only if they have None in the same places.
    groups = defaultdict[tuple[bool, ...], dict[int, Sequence[Any]]](dict)
    for number, key in enumerate(keys):
        groups[tuple(value is None for value in key)][number] = key
    found: list[Any] = [None] * len(keys)
    for nulls, group in groups.items():
        numbers = list(group)
        if len(group) == 1 and not any(is_sql(value.__class__) for value in keys[numbers[0]]):
            parameters = {internal("key", number): value for number, value in enumerate(keys[numbers[0]])}
            results = [(0, session.execute(_select_one(model, names, nulls, lock=lock), parameters))]
        else:
            matching = _select_matching(model, names, list(group.values()))
            queries = ((start, _locked(model, query, lock=lock)) for start, query in matching)
            results = [(start, session.execute(query, execution_options=model.forced_plan)) for start, query in queries]
        for start, rows in results:
            for *values, positions in rows:
                for position in positions or (1,):
                    found[numbers[start + position - 1]] = dict(zip(model.columns, values, strict=True))
    return found


def lock_stored(
    connection: sa.Connection, model: ModelInfo[Any], keys: Sequence[Sequence[Any]]
) -> list[dict[str, Any] | None]:
    """Like `find_stored`, for the primary keys of objects that were read. Python can pair those with their rows."""
    if len(keys) == 1 or not model.has_plain_key:
        return find_stored(connection, model, model.keys, keys, lock=True)
    # Without statistics, the server may run a join with the keys as a nested loop, which takes quadratic time.
    (name,) = model.keys
    codec = model.values[name]
    wanted = codec.array(internal("key", 0), [codec.send(value) for (value,) in keys])
    query = _locked(model, _select_columns(model).where(model.key_attributes[0] == sa.any_(wanted)), lock=True)
    result = connection.execute(query, execution_options=model.forced_plan)
    rows = (dict(zip(model.columns, values, strict=True)) for values in result)
    by_key = {row[name]: row for row in rows}
    return [by_key.get(value) for (value,) in keys]


def _locked(model: ModelInfo[Any], query: Any, *, lock: bool) -> Any:
    if not (lock and model.can_lock):
        return query
    # Two calls that locked the same rows in different orders could deadlock, so all of them lock in key order.
    return query.order_by(*model.key_attributes).with_for_update(of=model.mapper.primary_key[0], key_share=True)


@cache
def _select_columns(model: ModelInfo[Any]) -> Any:
    return sa.select(*(model.mapper.class_manager[name] for name in model.columns))


@cache
def _select_one(model: ModelInfo[Any], names: Names, nulls: tuple[bool, ...], *, lock: bool) -> Any:
    attributes = [getattr(model.model, name) for name in names]
    conditions = (
        attribute == (None if nulls[number] else sa.bindparam(internal("key", number), type_=attribute.type))
        for number, attribute in enumerate(attributes)
    )
    return _locked(model, _select_columns(model).add_columns(sa.null()).where(*conditions), lock=lock)


def _select_matching(model: ModelInfo[Any], names: Names, keys: list[Sequence[Any]]) -> Iterator[tuple[int, Any]]:
    """Yield offsets into `keys`, each with a query for objects and the positions of their keys, counted from 1."""
    columns = {
        name: values for name, values in zip(names, zip(*keys, strict=True), strict=True) if values[0] is not None
    }
    if len(keys) > 1 and columns and all(_fits_array(model, name, values) for name, values in columns.items()):
        yield 0, _join_arrays(model, names, columns)
        return
    for start in range(0, len(keys), _MAX_CONDITIONS):
        conditions = [
            sa.and_(*(_equals(getattr(model.model, name), value) for name, value in zip(names, key, strict=True)))
            for key in keys[start : start + _MAX_CONDITIONS]
        ]
        matches: Any = array(conditions)
        positions = sa.func.array_positions(matches, sa.true())
        yield start, _select_columns(model).add_columns(positions).where(sa.or_(*conditions))


def _equals(attribute: Any, value: Any) -> Any:
    """Compare with the column's own type, as `Session.get` does. An operator would guess a type from the value."""
    return attribute == (None if value is None else sa.type_coerce(value, attribute.type))


def _fits_array(model: ModelInfo[Any], name: str, values: Sequence[Any]) -> bool:
    # An enum array takes its type from a reference to the table, to which `schema_translate_map` does not apply.
    is_enum = isinstance(stored_type(model.columns[name].type), sa.Enum)
    return name in model.checked_columns and not is_enum and not any(is_sql(value.__class__) for value in values)


def _join_arrays(model: ModelInfo[Any], names: Names, columns: dict[str, Any]) -> Any:
    labels = {name: internal("key", number) for number, name in enumerate(columns)}
    codecs = model.values
    arrays: list[Any] = []
    for name, values in columns.items():
        codec = codecs[name]
        arrays.append(codec.array(labels[name], [codec.send(value) for value in values]))
    given = sa.func.unnest(*arrays).table_valued(*labels.values(), with_ordinality=NUMBER).render_derived()
    received = {name: codecs[name].received(given.c[labels[name]]) for name in columns}
    has_key = sa.and_(*(getattr(model.model, name) == received.get(name) for name in names))
    positions: Any = array([given.c[NUMBER]])
    return _select_columns(model).add_columns(positions).join_from(model.model, given, has_key)


def skip_stored_links(session: Session, entities: Sequence[Any]) -> None:
    """Mark the items added to many-to-many collections as unchanged if their association rows already exist.

    An object that the caller constructed for an existing row does not know which items that row has.
    """
    changes = defaultdict[RelationshipProperty[Any], list[RelationshipChange]](list)
    for entity in entities:
        state: InstanceState[Any] = sa.inspect(entity)
        for change in RelationshipChange.find_all(state):
            is_many_to_many = change.relationship.secondary is not None and change.relationship.uselist
            if is_many_to_many and change.added and not change.original:
                changes[change.relationship].append(change)
    for relationship, group in changes.items():
        parent = model_of(relationship.parent.class_)
        target = model_of(relationship.mapper.class_)
        alias = aliased(target.model, flat=True)
        query = sa.select(*parent.key_attributes, *(getattr(alias, name) for name in target.keys))
        query = query.select_from(parent.model).join(relationship.class_attribute.of_type(alias))
        query = query.where(parent.has_any_key([change.state.identity or () for change in group]))
        links: set[Any] = {tuple(row) for row in session.execute(query)}
        parents_by_item = defaultdict[InstanceState[Any], list[InstanceState[Any]]](list)
        for change in group:
            key = change.state.identity or ()
            linked = [item for item in change.added if (*key, *(item.identity or ())) in links]
            change.mark_stored(linked)
            for item in linked:
                parents_by_item[item].append(change.state)
        for item, parents in parents_by_item.items():
            for backref in RelationshipChange.find_all(item):
                if backref.relationship.key == relationship.back_populates and backref.relationship.uselist:
                    backref.mark_stored(parents)
