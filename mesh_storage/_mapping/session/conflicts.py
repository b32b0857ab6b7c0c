"""Compare what a flush is about to write with the rows, if it relies on values that were read before a commit.

`account.balance += 1` after `uow.commit()` computes the new balance from the old transaction's value. A plain Session
would have expired that value. We keep it readable, so the flush has to make sure that the row still has it.
`outdated.py` records which objects are outdated or unverified.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from typing import Any, NamedTuple

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import JSONB
from sqlalchemy.orm import MANYTOONE, NO_VALUE, ONETOMANY, InstanceState, RelationshipProperty, Session
from sqlalchemy.orm.attributes import flag_modified, instance_state, set_committed_value
from sqlalchemy.orm.exc import StaleDataError

from mesh_storage._adapters.sqlalchemy import originals_of, parents_of
from mesh_storage._adapters.sqlalchemy.object_state import RelationshipChange
from mesh_storage._mapping import mutation_tracking
from mesh_storage._mapping.column_codecs import is_sql, stored_type
from mesh_storage._mapping.column_values import find_differences, preparer_of
from mesh_storage._mapping.model_info import ModelInfo, model_of
from mesh_storage._mapping.related_objects import Loaded, find_links, find_orphans, is_joined, list_cascade
from mesh_storage._mapping.session import attaching
from mesh_storage._mapping.session.cascades import reload_cascades
from mesh_storage._mapping.session.load_filters import find_filters
from mesh_storage._mapping.session.outdated import OutdatedObjects
from mesh_storage._mapping.session.put_targets import lock_stored
from mesh_storage.errors import ConflictError
from mesh_storage.models.inspection import public_name

type _State = InstanceState[Any]
type _ReadValues = dict[_State, dict[str, Any]]
type Rows = dict[_State, dict[str, Any] | None]


class _Fingerprint(NamedTuple):
    """Stands for a value that may have been changed in place since it was read."""

    form: bytes


def check_flush(session: Session, outdated: OutdatedObjects, changed: list[Any], deleted: list[Any]) -> None:
    """Prepare the outdated objects of a flush. Their rows stay locked until the transaction ends.

    Raises:
        ConflictError: A column that the flush writes, or the parent of an object that it deletes, has changed.
    """
    dirty = [instance_state(entity) for entity in changed]
    if outdated.columns:
        parents = [instance_state(entity) for entity in session.new] + dirty
        dirty += _flag_added_children(outdated, _list_child_changes(parents))

    # Collect what the flush relies on: the former values of the changed columns, the parents of the deleted objects,
    # and that a removed child still belongs to the collection.
    deletions = [instance_state(entity) for entity in deleted]
    read_values = {state: list_read_values(state, outdated) for state in dirty if state in outdated.unverified}
    parent_keys = {state: _list_parent_keys(state, outdated) for state in deletions if state in outdated.unverified}
    changes = _list_child_changes(outdated.relationships.intersection([*dirty, *deletions]))
    removed_children = [(change, child) for change in changes for child in change.deleted if child.persistent]
    # A deletion may also cascade along a collection with a pending change, which `reload_cascades` cannot always load.
    doomed = list_cascade({*deletions, *find_orphans(changed)})
    cascading = _list_child_changes(outdated.relationships & doomed)
    cascaded_children = [(change, child) for change in cascading for child in change.unchanged]

    # Lock all of those rows, and compare them.
    compared = [state for state, values in (*read_values.items(), *parent_keys.items()) if values]
    children = (child for _, child in (*removed_children, *cascaded_children))
    rows = lock_rows(session, [*compared, *children])
    for change, child in removed_children:
        if not _has_parent(rows[child], change):  # Another transaction has moved or deleted it, so leave it alone.
            _leave_child(change, child)
            if child in read_values:
                read_values[child] = list_read_values(child, outdated)
    for change, child in cascaded_children:
        if rows[child] is not None and not _has_parent(rows[child], change):
            raise _explain_conflict(change.state, change.relationship.key)
    _check_single_children(session, _list_child_changes(outdated.relationships.intersection(dirty)))
    if outdated.removed:
        _check_replaced_collections(outdated, dirty)
    _check_columns(session, rows, parent_keys, read_values)

    # There is no conflict, and the locks keep it that way until the transaction ends.
    for state, values in read_values.items():
        outdated.mark_verified(state, values)
    for state in outdated.columns.intersection(dirty):
        keep_assignments(state)
    reload_cascades(session, outdated, find_orphans(changed), only_outdated=True)


def _check_columns(session: Session, rows: Rows, parent_keys: _ReadValues, read_values: _ReadValues) -> None:
    for state, values in parent_keys.items():
        # An object must not be deleted if another transaction has moved it to another parent. If its foreign key has
        # only become NULL, no other parent loses it, so that column is not compared.
        row = rows.get(state) or {}
        check_row(session, state, {name: values[name] for name in values if row.get(name) is not None}, row)
    for state, values in read_values.items():
        check_row(session, state, values, rows.get(state))


def check_parents(session: Session, outdated: OutdatedObjects, entity: Any) -> None:
    """Raise `ConflictError` if an outdated object that is about to be deleted now has another parent."""
    if instance_state(entity) in outdated.unverified:
        check_flush(session, outdated, [], [entity])


def check_assigned_versions(session: Session, outdated: OutdatedObjects, entities: Iterable[Any]) -> None:
    """Make a flush compare a version that the caller has assigned, such as that of a web form.

    SQLAlchemy would compare the version that it loaded, and so accept an outdated form.
    """
    assigned: dict[_State, tuple[str, Any]] = {}
    for entity in entities:
        state = instance_state(entity)
        preparer = preparer_of(model_of(entity.__class__))
        name = preparer.columns.version
        read = originals_of(state).get(name or "", NO_VALUE)
        # The model has no version, the caller has not assigned it, or the application generates the versions itself.
        if name is None or read is NO_VALUE or name in preparer.columns.writable:
            continue
        expected = preparer.find_expected_version(entity)
        if expected is None:
            set_committed_value(entity, name, read)
        elif expected != read:
            assigned[state] = name, expected
    if not assigned:
        return
    for state, row in lock_rows(session, assigned).items():
        name, expected = assigned[state]
        if row is None or row[name] != expected:
            raise StaleDataError(f"a {state.class_.__name__} does not have the assigned version {expected}")
        set_committed_value(state.obj(), name, expected)
        outdated.mark_outdated([state])  # The object is older than the form, so its other columns may have changed too.


def lock_rows(session: Session, states: Iterable[_State]) -> Rows:
    """Lock and return the objects' rows, with one statement for each model. No filter of the Session applies."""
    groups = defaultdict[Any, list[_State]](list)
    for state in dict.fromkeys(states):
        groups[state.class_].append(state)
    rows: Rows = {}
    for class_, group in groups.items():
        model = model_of(class_)
        keys = [state.identity or () for state in group]
        rows.update(zip(group, lock_stored(session.connection(), model, keys), strict=True))
    return rows


def list_read_values(state: _State, outdated: OutdatedObjects) -> dict[str, Any]:
    """Return the values that the object's changed columns were read with, unless a version protects them."""
    model = model_of(state.class_)
    columns = preparer_of(model).columns
    # The server changes the version of a mesh, node or route with every write. That of another model does not count,
    # because the application's own SQL may forget to increase it.
    if columns.version in columns.ours:
        return {}
    # A column counts even if it was assigned the value that it had. `account.limit = max(account.limit, 50)` may change
    # nothing, but its result still depends on the read.
    names = columns.writable & originals_of(state).keys()
    # After `disk.host = other`, the flush has yet to assign the foreign key, but that column counts as changed too.
    for change in RelationshipChange.find_all(state):
        if change.relationship.direction is MANYTOONE and (change.added or change.deleted or not change.current):
            names.update(link.own_name for link in find_links(change.relationship))
    names -= state.expired_attributes | outdated.unverified.get(state, frozenset())
    # After `account.balance = Account.balance + 1`, the server computes the value from the current row, so it does not
    # matter what the object was read with.
    names -= {name for name, value in state.dict.items() if is_sql(value.__class__)}
    values = {name: _find_read_value(state, name, outdated) for name in names}
    return {name: value for name, value in values.items() if value is not NO_VALUE}


def check_row(session: Session, state: _State, expected: Mapping[str, Any], row: Mapping[str, Any] | None) -> None:
    """Raise `ConflictError` unless the row has these values. The write itself reports a row that is gone."""
    if row is None:
        return
    model = model_of(state.class_)
    for name, read in expected.items():
        if not _is_unchanged(session, model, row, name, read):
            raise _explain_conflict(state, name)


def keep_assignments(state: _State) -> None:
    """Make a flush write the assigned values that equal those of an earlier read, which the row may have lost."""
    model = model_of(state.class_)
    columns = preparer_of(model).columns
    names = set(originals_of(state))
    for change in RelationshipChange.find_all(state):
        if change.relationship.direction is MANYTOONE and change.unchanged:
            names.update(link.own_name for link in find_links(change.relationship))
    for name in columns.writable.difference(model.keys) & names & state.dict.keys():
        if name != columns.version and not state.attrs[name].history.has_changes():
            flag_modified(state.obj(), name)


def _flag_added_children(outdated: OutdatedObjects, changes: list[RelationshipChange]) -> list[_State]:
    """Flag the foreign keys of the outdated children that get a parent, which SQLAlchemy assigns only in the flush."""
    children: list[_State] = []
    for change in changes:
        for child in outdated.columns.intersection(change.added):
            names = {link.related_name for link in find_links(change.relationship)} - set(model_of(child.class_).keys)
            for name in (names & child.dict.keys()) - originals_of(child).keys():
                flag_modified(child.obj(), name)
                children.append(child)
    return children


def _check_single_children(session: Session, changes: list[RelationshipChange]) -> None:
    """Raise `ConflictError` if a parent whose one-to-one child is assigned has got an unknown one since the read."""
    groups = defaultdict[tuple[Any, RelationshipProperty[Any]], list[_State]](list)
    for change in changes:
        if (change.added or change.is_cleared) and not change.deleted and not change.relationship.uselist:
            groups[change.state.class_, change.relationship].append(change.state)
    for (class_, link), parents in groups.items():
        model = model_of(class_)
        query = sa.select(*model.key_attributes).where(link.class_attribute.has())
        query = query.where(model.has_any_key([parent.identity or () for parent in parents]))
        taken = {model.canonical_key(key) for key in session.connection().execute(query)}
        for parent in parents:
            if model.canonical_key(parent.identity or ()) in taken:
                raise _explain_conflict(parent, link.key)


def _check_replaced_collections(outdated: OutdatedObjects, dirty: list[_State]) -> None:
    """Raise `ConflictError` if a collection was assigned or emptied, and would end up with other members."""
    replaced: dict[Loaded, RelationshipChange] = {}
    for change in (change for state in dirty for change in RelationshipChange.find_all(state)):
        removed = outdated.removed.get((change.state, change.relationship))
        if removed is not None and change.is_loaded and all(id(member.obj()) in removed for member in change.original):
            replaced[change.state, change.relationship] = change
    for pair, members in outdated.read_stored_members(find_filters(replaced)).items():
        change = replaced[pair]
        stored = _list_keys(instance_state(member) for member in members)
        if not _list_keys(change.unchanged) <= stored <= _list_keys([*change.original, *change.added]):
            raise _explain_conflict(change.state, change.relationship.key)
        del outdated.removed[pair]


def _list_keys(states: Iterable[_State]) -> set[Any]:
    return {attaching.get_key(state) for state in states if state.persistent}


def _find_read_value(state: _State, name: str, outdated: OutdatedObjects) -> Any:
    """Return the value that a column was read with, its fingerprint, or `NO_VALUE` if neither is known."""
    original = originals_of(state).get(name, state.dict.get(name, NO_VALUE))
    if original is NO_VALUE:
        original = outdated.flagged.get((state, name), NO_VALUE)
    value, form = outdated.opaque.get((state, name), (None, None))
    if form is not None and value is original:
        return _Fingerprint(form)
    document = mutation_tracking.get_documents(state).get(name)
    if document is None:
        return original
    value, stored, _ = document
    if mutation_tracking.fingerprint_unchecked(value) == stored:
        return value
    return _Fingerprint(stored)


def _is_unchanged(session: Session, model: ModelInfo[Any], row: Mapping[str, Any], name: str, read: Any) -> bool:
    """Return whether a row still has the value that was read. The cheapest comparisons come first."""
    column = model.columns[name]
    if isinstance(read, _Fingerprint):
        if not mutation_tracking.differs(row[name], read.form, column.type):
            return True
        read = mutation_tracking.restore_value(read.form)
        if read is NO_VALUE:
            return False
    if not find_differences(model, {name: read}, row):
        return True
    if mutation_tracking.binds_same(read, row[name], column.type):
        return True
    if read is None or row[name] is None:
        return False
    # An object keeps the value that it was given, which the server may have rounded or normalized, as for REAL.
    compared = JSONB if isinstance(stored_type(column.type), sa.JSON) else sa.Text
    as_stored = sa.cast(sa.literal(read, column.type), column.type)
    is_same = sa.cast(as_stored, compared) == sa.cast(column, compared)
    has_key = (key == sa.literal(row[part], key.type) for part, key in zip(model.keys, model.ties, strict=False))
    query = sa.select(is_same).select_from(model.mapper.persist_selectable).where(*has_key)
    return bool(session.connection().scalar(query))


def _list_parent_keys(state: _State, outdated: OutdatedObjects) -> dict[str, Any]:
    """Return the unverified foreign keys of an object, as they were read, unless a version protects them."""
    model = model_of(state.class_)
    columns = preparer_of(model).columns
    if columns.version in columns.ours:
        return {}
    names = {name for name, column in model.columns.items() if column.foreign_keys and not column.primary_key}
    values = {name: _find_read_value(state, name, outdated) for name in names - outdated.unverified[state]}
    return {name: value for name, value in values.items() if value is not NO_VALUE}


def _list_child_changes(states: Collection[_State]) -> list[RelationshipChange]:
    changes = (change for state in states for change in RelationshipChange.find_all(state))
    return [change for change in changes if change.relationship.direction is ONETOMANY]


def _has_parent(row: dict[str, Any] | None, change: RelationshipChange) -> bool:
    """Return whether a child's row exists, and still refers to the parent whose collection has changed."""
    parent = change.state
    changed_keys = {name: value for name, value in originals_of(parent).items() if name in parent.mapper.columns}
    return row is not None and is_joined(parent.dict | changed_keys, row, find_links(change.relationship))


def _leave_child(change: RelationshipChange, child: _State) -> None:
    """Discard the removal of a child that is gone or has another parent. If it is being moved or replaced, raise."""
    link = change.relationship
    has_new_parent = parents_of(child).get(id(link)) not in (None, False, change.state)
    if has_new_parent or (change.added and not link.uselist):
        raise _explain_conflict(change.state, link.key)
    attaching.forget_removal(RelationshipChange(change.state, link), [child])


def _explain_conflict(state: _State, name: str) -> ConflictError:
    model = model_of(state.class_)
    return ConflictError(
        f"{model.name}.{public_name(name)} has changed in the database since the {model.name} "
        f"{model.describe_key(state.identity or ())} was read; roll back, read it and change it again",
        compared=(state.key, name),
    )
