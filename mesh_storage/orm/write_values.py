"""Decide which of an object's values a write sends, and which stored values are copied back to the object.

The fast path and the Session fallback share these rules. In a library column, None on an object means "use the
default", unless the object was read with NULL in that column.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import cache
from itertools import filterfalse
from typing import Any, Generic, TypeAlias, TypeVar

import sqlalchemy as sa
from sqlalchemy.orm import InstanceState, make_transient
from sqlalchemy.orm.attributes import set_committed_value

from mesh_storage.errors import InvalidInputError
from mesh_storage.models import Node
from mesh_storage.models.base import Base, is_new
from mesh_storage.models.inspection import LABELS, unlisted
from mesh_storage.models.labels import has_library_labels
from mesh_storage.models.undo_log import UndoLog, mark_written
from mesh_storage.orm import mutation_tracking
from mesh_storage.orm.column_codecs import is_sql
from mesh_storage.orm.column_defaults import Columns, Names
from mesh_storage.orm.model_info import M, Model
from mesh_storage.orm.write_sql import Sent, Writing
from mesh_storage.postgres.types.value_size import check_nested_size
from mesh_storage.tables import validation
from mesh_storage.tables.labels import check_labels
from mesh_storage.tables.sql import attributes_of, values_of

T = TypeVar("T")
_STATE = "_sa_instance_state"
Originals: TypeAlias = dict[int, dict[str, Any]]
"""The original values of `TypeDecorator` attributes, keyed by the `id()` of each object's `__dict__`.

After a write, the object keeps these original values instead of the values that the server returns.
"""


class DefaultNeedsSessionError(Exception):
    """A model's Python default returned a value that only a Session can convert to the column's type."""


def changed_relationships(held: Mapping[str, Any]) -> list[str]:
    """Return the names of the relationships that the caller has modified on an object.

    The list is empty for a persistent object, because the object's session will flush the changes.
    """
    state = held.get(_STATE)
    if state is None or (state.has_identity and state.session is not None):
        return []
    return [
        each.key
        for each in state.mapper.relationships
        if each.key in held
        and each.key in state.committed_state
        and not each.viewonly
        and (state.has_identity or any(related is not None for related in state.attrs[each.key].history.added))
    ]


def check_changed_labels(entities: Iterable[object]) -> None:
    """Validate the node labels that a session is about to write."""
    for entity in entities:
        if isinstance(entity, Node):
            state = sa.inspect(entity)
            labels = state.dict.get(LABELS)
            is_written = not state.has_identity or LABELS in state.committed_state
            if is_written and labels is not None and not is_sql(labels.__class__):
                check_labels(f"{type(entity).__name__}.labels", labels)


class Objects(Generic[M]):
    """Prepares a model's objects for writing. `held` is an object's `__dict__`, or a list of such dicts."""

    def __init__(self, model: Model[M]) -> None:
        self._model = model
        self.columns = Columns(model)
        self.sql = Writing(model, self.columns)
        self._send = {name: each.send for name, each in model.values.items()}
        self._nulls = {name for name, each in model.columns.items() if each.nullable} - self.columns.json_nulls
        self._unbounded = [
            name
            for name, each in model.columns.items()
            if isinstance(each.type, (sa.LargeBinary, sa.String)) and not each.type.length and "ulid" not in each.info
        ]
        self._replaced = model.columns.keys() - self.columns.kept - self.columns.overwritten
        self._callable_defaults = {
            name: each
            for name, each in self.columns.defaults.in_python.items()
            if name not in self.columns.constant_names
        }
        self._decorated_nulls = dict.fromkeys(self.columns.decorated & self.columns.null_if_missing)
        self.explicit_nulls = self._nulls - self.columns.ours
        """The attributes for which `put` stores None as NULL, even if they have a default."""
        self._sent_as_null = self._nulls - self.columns.decorated
        self._defaulted_nulls = self._nulls & self.columns.ours & self.columns.defaults.in_python.keys()

    def track_stored_nulls(self, entities: Iterable[Any]) -> None:
        """Create the lazy instance state of objects that were read with a NULL, so that `put` keeps the NULL."""
        for entity in filterfalse(is_new, entities) if self._defaulted_nulls else ():
            held: dict[str, Any] = entity.__dict__
            for name in self._defaulted_nulls:
                if held.get(name) is None:
                    self._state(entity)

    def checked(self, entities: list[M]) -> list[dict[str, Any]]:
        """Validate the objects and return the `__dict__` of each.

        Raises:
            InvalidInputError: An object has the wrong class, appears twice, is too large, or is a shallow copy.
        """
        model = self._model
        held = attributes_of(model.model, model.name, entities)
        # An object that is listed twice would be stored twice, under two different IDs.
        if len(set(map(id, entities))) < len(entities):
            raise InvalidInputError(f"entities must not contain the same {model.name} twice", field="entities")
        if len(held) > 1:
            for name in self._unbounded:
                validation.check_total_size(model.values[name].field, values_of(name, held))
            for name in model.documents:
                check_nested_size(values_of(name, held), model.values[name].field)
        if not issubclass(model.model, Base) and any(sa.inspect(each).obj() is not each for each in entities):
            raise InvalidInputError(
                f"this {model.name} is a shallow copy, which shares its state with the original; use copy.deepcopy",
                field="entities",
            )
        return held

    def reject_related(self, held: list[dict[str, Any]]) -> None:
        """Reject a mesh, node or route whose relationship was set without its foreign key."""
        for each in held if self.columns.ours else ():
            for name in changed_relationships(each):
                state = each[_STATE]
                related = self._model.mapper.relationships[name]
                changed = {self._model.columns.get(key) for key in state.committed_state}
                if not state.has_identity or related.uselist or changed.isdisjoint(related.local_columns):
                    field = f"{self._model.name}.{name}"
                    raise InvalidInputError(
                        f"{field} holds related objects, which this repository does not store: set the foreign key, or "
                        f"add the {self._model.name} to uow.session instead",
                        field=field,
                    )

    def new(self, held: list[dict[str, Any]], originals: Originals, *, as_held: bool = False) -> list[Sent]:
        """Return the values to insert for each object.

        A missing value is replaced by the column's default. None is also replaced by the default, unless `as_held` is
        true.
        """
        columns = self.columns
        nones = columns.json_nulls | self.explicit_nulls if as_held else columns.json_nulls
        # Required attributes start as None, so that validation reports any that are missing. Attributes with a
        # `TypeDecorator` and no default also start as None, because the decorator may convert None to a value.
        initial = dict.fromkeys(columns.required) | self._decorated_nulls
        writable = columns.writable

        def send(each: dict[str, Any]) -> Sent:
            values = initial | {
                name: value for name, value in each.items() if name in writable and (value is not None or name in nones)
            }
            defaults = {name: default(None) for name, default in self._callable_defaults.items() if name not in values}
            sent = self._sent_for(each, values, originals) if columns.decorated else self.sent(values)
            return sent | self._sent_defaults(each, defaults, originals) if defaults else sent

        return self._each(send, held)

    def new_with_key(self, held: dict[str, Any], identified: Sent, by: Names, originals: Originals) -> Sent:
        """Return the values that `put` inserts for a new row.

        The unique key is the key that `put` has just looked up.
        """
        (row,) = self.new([held], originals, as_held=True)
        # A default for the key was computed once for the lookup, and again by `new`. Keep the value that was used for
        # the lookup.
        for name in self.columns.decorated.intersection(by):
            originals.get(id(held), {}).pop(name, None)
        return row | {name: identified[name] for name in by}

    def unique_key(self, held: Mapping[str, Any], names: Names) -> dict[str, Any]:
        """Return the unique key values that `put` uses to find an object's row.

        Raises:
            InvalidInputError: One of the key attributes is expired.
        """
        state = held.get(_STATE)
        if state is not None and not state.expired_attributes.isdisjoint(names):
            raise InvalidInputError(
                f"this {self._model.name} is expired: refresh it in its session first", field="entities"
            )
        return {name: self._or_default(held, name) for name in names}

    def replaced_values(self, held: Mapping[str, Any]) -> dict[str, Any]:
        """Return the values that `put` writes to an existing row."""
        state = held.get(_STATE)
        columns = self.columns
        # An attribute that is set automatically on every write is included only if the caller has assigned it.
        chosen = (columns.writable - columns.ours - columns.kept) & ({*state.committed_state} if state else set[str]())
        names = [name for name in self._model.columns if name in held and (name in self._replaced or name in chosen)]
        values = self._as_stored(held, names)
        nones = self._nulls | columns.json_nulls
        return {name: value for name, value in values.items() if value is not None or name in nones}

    def identified(self, held: list[dict[str, Any]], keys: Names, *, nulls_count: bool) -> list[Sent]:
        """Return the encoded values that `put` writes to each object's existing row.

        The dict is empty for an object whose unique key contains None, unless `nulls_count` is true.

        Raises:
            InvalidInputError: Two objects have the same key.
        """

        def send(each: dict[str, Any]) -> Sent:
            key = self.unique_key(each, keys)
            if not nulls_count and any(value is None for value in key.values()):
                return {}
            defaults = {name: value for name, value in key.items() if each.get(name) is None}
            given = self.replaced_values(each) | {name: key[name] for name in key.keys() - defaults.keys()}
            return self.sent(given) | self._sent_defaults(each, defaults, {})

        rows = self._each(send, held)
        named = [self.canonical_key(row, keys) for row in rows if row]
        if len(set(named)) < len(named):
            raise self.duplicate_key(keys)
        return rows

    def canonical_key(self, row: Sent, keys: Names) -> tuple[Any, ...]:
        """Return the normalized values of a unique key, so that equivalent values compare equal."""
        return tuple(self._model.values[name].canonical(row[name]) for name in keys)

    def duplicate_key(self, keys: Names) -> InvalidInputError:
        return InvalidInputError(
            f"entities has two {self._model.name} objects with the same {', '.join(keys)}; pass one for each key",
            field="entities",
        )

    def changed_values(self, entity: M) -> dict[str, Any]:
        """Return the values that `update` writes.

        Application columns are written only if they have changed, so that concurrent changes to other columns are
        preserved.
        """
        model = self._model
        columns = self.columns
        state = self._state(entity)
        held = vars(entity)
        changed = {
            name for name in state.committed_state.keys() - columns.ours if state.attrs[name].history.has_changes()
        }
        changed = changed.union(mutation_tracking.changed(entity, model.documents)) if state.has_identity else set(held)
        if state.has_identity and (moved := changed.intersection(model.keys) - columns.ours):
            field = f"{model.name}.{min(moved)}"
            raise InvalidInputError(
                f"{field} was changed, but update uses it to find the row; use uow.session", field=field
            )
        # Skip `mesh_id` if it was never set, so that code unaware of meshes does not remove a node from its mesh.
        skipped = model.unlisted | columns.overwritten | {"mesh_id"} - held.keys()
        if held.get(LABELS) is None:
            skipped |= {LABELS}
        if state.has_identity:  # An attribute that is expired or was never loaded cannot have been changed.
            skipped |= columns.ours - held.keys() - state.committed_state.keys()
        ours = {name: getattr(entity, name) for name in columns.ours - skipped}
        values = self._as_stored(held | ours, [*ours, *(changed - columns.ours) & columns.writable])
        # Attributes that are written only on insert are still validated on update.
        self.sent({name: values[name] for name in columns.kept & ours.keys()})
        return {name: value for name, value in values.items() if name not in columns.kept}

    def key_and_version(self, entity: M) -> tuple[list[Any], object]:
        """Return an object's primary key and the version at which it was read, or None if the version is unknown."""
        state = self._state(entity)
        version = self.columns.version
        unloadable: Collection[str] = self._model.columns.keys() - state.dict.keys() if state.detached else ()
        key = [
            state.identity[number] if name in unloadable and state.identity else getattr(entity, name)
            for number, name in enumerate(self._model.keys)
        ]
        expected = None if version is None or version in unloadable else getattr(entity, version)
        # If the application assigns versions itself, the attribute may already hold the new version. The expected
        # version is the value from before that assignment.
        if version in self.columns.writable and state.has_identity:
            expected = state.committed_state.get(version, expected)
        return key, expected

    def changes(self, entity: M, originals: Originals) -> Sent:
        """Return the encoded values for updating an object."""
        held = vars(entity)
        sent = self._sent_for(held, self.changed_values(entity), originals)
        return sent and self.renewed(held, sent, originals) | sent

    def renewed(self, held: dict[str, Any], given: Collection[str], originals: Originals) -> Sent:
        """Return the encoded values of the Python `onupdate` defaults, except for the attributes in `given`."""
        values = {name: renew(None) for name, renew in self.columns.renewed.in_python.items() if name not in given}
        return self._sent_defaults(held, values, originals)

    def assignments(self, values: Mapping[Any, Any]) -> dict[str, Any]:
        """Return the `values` argument of `update_many`, keyed by attribute name.

        Raises:
            InvalidInputError: `values` is empty, or has a key that is not an attribute that `update_many` can set.
        """
        model = self._model
        columns = self.columns
        if not isinstance(values, Mapping) or not values:
            raise InvalidInputError("values must map at least one attribute or name to its new value", field="values")
        named = {self._name(attribute): value for attribute, value in values.items()}
        if invalid := named.keys() - (columns.writable - columns.kept):
            raise InvalidInputError(
                f"values must be columns of {model.name}, except its primary key, its version and generated columns; "
                f"remove {', '.join(sorted(invalid))}",
                field="values",
            )
        return named

    def _name(self, attribute: Any) -> str:
        is_own = issubclass(self._model.model, getattr(attribute, "class_", type))
        name = str(attribute.key if is_own else attribute)
        return LABELS if name == "labels" and has_library_labels(self._model.model) else name

    @staticmethod
    def _state(entity: Any) -> InstanceState[Any]:
        state: InstanceState[Any] = sa.inspect(entity)
        return state

    def take(self, entity: M, row: Sequence[Any], writes: UndoLog, originals: Originals, *, is_added: bool) -> None:
        """Copy missing and database-assigned values from the stored row to an object.

        A rollback restores the object's previous values.
        """
        held = vars(entity)
        model = self._model
        columns = self.columns
        from_row = columns.overwritten if is_added else columns.overwritten | columns.kept
        gained = dict(zip(model.columns, row, strict=True))
        before = dict[str, Any]()
        if originals:
            gained |= originals.get(id(held), {})
        missing = set(columns.generated if is_added else gained)
        for name, value in held.items():
            if value is not None and name in gained:
                missing.discard(name)
                if name in from_row:
                    before[name] = value
                else:
                    del gained[name]
        state = held.get(_STATE)
        if state is not None and (state.has_identity or not is_added):
            writes.note_change(entity)
            before = {name: value for name, value in before.items() if name not in columns.overwritten}
            if any(gained.get(name, held.get(name)) != held.get(name) for name in model.keys):
                make_transient(entity)  # The object now represents a different row.
            for name in state.committed_state.keys() & model.columns.keys():
                set_committed_value(entity, name, gained.get(name, held.get(name)))
        held.update(gained)
        for name in model.unlisted:
            setattr(entity, unlisted(name), held.pop(name))
        mark_written(entity, writes, tuple(missing), before)
        if not model.is_binary:
            model.note_stored(entity, writes)

    def _sent_for(self, held: dict[str, Any], values: Mapping[str, Any], originals: Originals) -> Sent:
        if self.columns.decorated:
            originals.setdefault(id(held), {}).update(
                {name: values[name] for name in self.columns.decorated & values.keys()}
            )
        return self.sent(values)

    def _sent_defaults(self, held: dict[str, Any], defaults: Mapping[str, Any], originals: Originals) -> Sent:
        try:
            if any(is_sql(value.__class__) for value in defaults.values()):
                raise DefaultNeedsSessionError(self._model.name)
            return self._sent_for(held, defaults, originals) if defaults else {}
        except InvalidInputError as error:
            raise DefaultNeedsSessionError(error.field) from error

    def sent(self, values: Mapping[str, Any]) -> Sent:
        """Validate values and return them encoded for sending."""
        send = self._send
        nulls = self._sent_as_null
        sent = {name: None if value is None and name in nulls else send[name](value) for name, value in values.items()}
        if "source_node_id" in sent and sent["source_node_id"] == sent.get("target_node_id") and self.columns.ours:
            field = f"{self._model.name}.target_node_id"
            raise InvalidInputError(
                f"{field} must not be the same as source_node_id ({sent['source_node_id']!r})", field=field
            )
        return sent

    def _as_stored(self, held: Mapping[str, Any], names: Iterable[str]) -> dict[str, Any]:
        values = {name: held.get(name) for name in names}
        for name, value in values.items():
            if value is None and name in self.columns.ours and not self._is_stored_null(held, name):
                values[name] = self._or_default(held, name)
        return values

    def _is_stored_null(self, held: Mapping[str, Any], name: str) -> bool:
        """Return whether an attribute that is None was read as NULL, as opposed to being cleared by the caller."""
        state = held.get(_STATE) if name in self._defaulted_nulls else None
        return state is not None and state.has_identity and state.committed_state.get(name) is None

    def _or_default(self, held: Mapping[str, Any], name: str) -> Any:
        value = held.get(name)
        default = self.columns.defaults.in_python.get(name)
        return default(None) if value is None and default is not None else value

    def _each(self, send: Callable[[dict[str, Any]], T], held: list[dict[str, Any]]) -> list[T]:
        try:
            return list(map(send, held))
        # Identify the invalid object in the error only for library models, because the key of an application model may
        # be a secret.
        except InvalidInputError:
            validation.raise_first(send, held, held if self.columns.ours and len(held) > 1 else ())
            raise


objects_of: Callable[[Model[Any]], Objects[Any]] = cache(Objects)
