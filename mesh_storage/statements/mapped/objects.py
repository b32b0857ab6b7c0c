"""The caller's objects in a write: which of their values are sent, and what they get back.

They are written as a session would, except that None stands for the default in our own columns at an update too.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cache
from typing import Any, Generic, TypeVar

import sqlalchemy as sa
from sqlalchemy.orm import make_transient
from sqlalchemy.orm.attributes import set_committed_value

from mesh_storage.errors import InvalidInputError
from mesh_storage.models.mapping import unlisted
from mesh_storage.models.writes import Writes, mark_written
from mesh_storage.postgres import documents
from mesh_storage.postgres.sizes import check_nested_size
from mesh_storage.statements import checks
from mesh_storage.statements.aggregates import attributes_of, values_of
from mesh_storage.statements.loading import M
from mesh_storage.statements.mapped.columns import Columns, Context, Names
from mesh_storage.statements.mapped.model import Model
from mesh_storage.statements.mapped.writing import Sent, Writing

T = TypeVar("T")
_STATE = "_sa_instance_state"


class Objects(Generic[M]):
    """The objects of a model; `held` is the `__dict__` of one, or of each."""

    def __init__(self, model: Model[M]) -> None:
        self._model, self.columns = model, Columns(model)
        self.sql = Writing(model, self.columns)
        self._send = {name: each.send for name, each in model.values.items()}
        self._nulls = {name for name, each in model.columns.items() if each.nullable} - self.columns.json_nulls
        self._unbounded = [
            name
            for name, each in model.columns.items()
            if isinstance(each.type, (sa.LargeBinary, sa.String)) and not each.type.length and "ulid" not in each.info
        ]
        self._replaced = model.columns.keys() - self.columns.kept - self.columns.overwritten
        self._made = {
            name: each for name, each in self.columns.defaults.in_python.items() if name not in self.columns.constants
        }

    def checked(self, entities: list[M], *, are_new: bool) -> list[dict[str, Any]]:
        """Return what each object holds.

        Raises:
            InvalidInputError: One is of another class, is there twice, or was given related objects.
        """
        model = self._model
        held = attributes_of(model.model, model.name, entities)
        if len(set(map(id, entities))) < len(entities):  # it would be stored twice, under two ids
            raise InvalidInputError(f"entities must not contain the same {model.name} twice", field="entities")
        if len(held) > 1:
            for name in self._unbounded:
                checks.check_total_size(model.values[name].field, values_of(name, held))
            for name in model.documents:
                check_nested_size(values_of(name, held), model.values[name].field)
        for name in set[str]().union(*held).intersection(model.mapper.relationships.keys()):
            if any(each.get(name) if are_new else self._is_moved(each, name) for each in held):
                raise InvalidInputError(
                    f"{model.name}.{name} holds related objects, which repositories do not store: set the foreign "
                    f"key, or add the {model.name} to uow.session instead",
                    field=f"{model.name}.{name}",
                )
        return held

    def new(self, held: list[dict[str, Any]], *, as_held: bool = False) -> list[Sent]:
        """Return what is sent for new rows: with defaults for what they lack, and for None unless `as_held`."""
        columns = self.columns
        nones = columns.json_nulls | (self._nulls - columns.ours) if as_held else columns.json_nulls

        def send(each: dict[str, Any]) -> Sent:
            values = dict.fromkeys(columns.required)  # of which the check says what they must be
            values |= {
                name: each[name] for name in columns.writable & each.keys() if each[name] is not None or name in nones
            }
            context = Context(self._model.columns, values)
            for name, default in self._made.items():
                if name not in values:
                    values[name] = default(context)
            return self._sent(values)

        return self._each(send, held)

    def identified(self, held: list[dict[str, Any]], by: Iterable[Any] | None) -> tuple[Names, list[Sent]]:
        """Return the attributes of a unique key, and what is sent to replace each row: nothing if it has no such key.

        Raises:
            InvalidInputError: They are no unique key of the model, or two objects have the same.
        """
        keys, nulls_count = self.columns.unique(by)

        def send(each: dict[str, Any]) -> Sent:
            state = each.get(_STATE)
            if state is not None and not state.expired_attributes.isdisjoint(keys):
                raise InvalidInputError(
                    f"this {self._model.name} is expired: let its session refresh it", field="entities"
                )
            key = {name: self._or_default(each, name) for name in keys}
            if not nulls_count and any(value is None for value in key.values()):
                return {}
            # What is set at each write counts only where the caller has set it.
            chosen = (self.columns.writable - self.columns.ours - self.columns.kept) & (
                {*state.committed_state} if state else set[str]()
            )
            values = self._as_stored(
                each,
                [name for name in self._model.columns if name in each and (name in self._replaced or name in chosen)],
            )
            nones = self._nulls | self.columns.json_nulls
            return self._sent(
                {name: value for name, value in values.items() if value is not None or name in nones} | key
            )

        rows = self._each(send, held)
        named = [self.canonical_key(row, keys) for row in rows if row]
        if len(set(named)) < len(named):
            raise self.duplicate_key(keys)
        return keys, rows

    def canonical_key(self, row: Sent, keys: Names) -> tuple[Any, ...]:
        """Return the values of a unique key, in one spelling for values that are known to be equal."""
        return tuple(self._model.values[name].canonical(row[name]) for name in keys)

    def duplicate_key(self, keys: Names) -> InvalidInputError:
        return InvalidInputError(
            f"entities has two {self._model.name} objects with the same {', '.join(keys)}; pass one for each key",
            field="entities",
        )

    def changes(self, entity: M) -> tuple[list[Any], Sent, object]:
        """Return the key of an object, what is sent to update it, and the version that it was read in.

        Of a service's columns that is what was changed, so that two who change different ones lose nothing.
        """
        model, columns, state, held = self._model, self.columns, sa.inspect(entity), vars(entity)
        changed = {
            name for name in state.committed_state.keys() - columns.ours if state.attrs[name].history.has_changes()
        }
        changed = changed.union(documents.changed(entity, model.documents)) if state.has_identity else set(held)
        if state.has_identity and (moved := changed.intersection(model.keys) - columns.ours):
            field = f"{model.name}.{min(moved)}"
            raise InvalidInputError(f"{field} was changed, by which update finds the row; use uow.session", field=field)
        # Who knows nothing of meshes takes no node out of its own.
        left = model.unlisted | columns.overwritten | {"mesh_id"} - held.keys()
        ours = {name: getattr(entity, name) for name in columns.ours - left}
        sent = self._sent(self._as_stored(held | ours, [*ours, *(changed - columns.ours) & columns.writable]))
        sent = {name: value for name, value in sent.items() if name not in columns.kept}
        expected = None if columns.version is None else getattr(entity, columns.version)
        if columns.version in columns.writable and state.has_identity:  # the caller counts
            expected = state.committed_state.get(columns.version, expected)
        return [getattr(entity, name) for name in model.keys], sent and self.renewed(held) | sent, expected

    def renewed(self, held: dict[str, Any], stored: Sequence[Any] = ()) -> Sent:
        """Return what is sent for the attributes that Python sets at each update; a version follows the stored one."""
        version = {
            name: each for name, each in zip(self._model.columns, stored, strict=False) if name == self.columns.version
        }
        context = Context(self._model.columns, held | version)
        return self._sent({name: renew(context) for name, renew in self.columns.renewed.in_python.items()})

    def take(self, entity: M, row: Sequence[Any], writes: Writes, *, is_added: bool) -> None:
        """Give an object what it lacks of its stored row, and what the database has set; a rollback undoes that."""
        held, model, columns = vars(entity), self._model, self.columns
        from_row = columns.overwritten if is_added else columns.overwritten | columns.kept
        gained, before = dict(zip(model.columns, row, strict=True)), dict[str, Any]()
        lacked = set(columns.generated if is_added else gained)
        for name, value in held.items():
            if value is not None and name in gained:
                lacked.discard(name)
                if name in from_row:
                    before[name] = value
                else:
                    del gained[name]
        state = held.get(_STATE)
        if state is not None and (state.has_identity or not is_added):
            writes.note_change(entity)
            before = {name: value for name, value in before.items() if name not in columns.overwritten}
            if any(gained.get(name, held.get(name)) != held.get(name) for name in model.keys):
                make_transient(entity)  # it is another row's from now on
            for name in state.committed_state.keys() & model.columns.keys():
                set_committed_value(entity, name, gained.get(name, held.get(name)))
        held.update(gained)
        for name in model.unlisted:
            setattr(entity, unlisted(name), held.pop(name))
        mark_written(entity, writes, tuple(lacked), before)
        if not model.is_binary:
            model.note_stored(entity, writes)

    def _sent(self, values: Mapping[str, Any]) -> Sent:
        send, nulls = self._send, self._nulls
        sent = {name: None if value is None and name in nulls else send[name](value) for name, value in values.items()}
        if "source_node_id" in sent and sent["source_node_id"] == sent.get("target_node_id") and self.columns.ours:
            field = f"{self._model.name}.target_node_id"
            raise InvalidInputError(
                f"{field} must not be the same as source_node_id ({sent['source_node_id']!r})", field=field
            )
        return sent

    def _as_stored(self, held: Mapping[str, Any], names: Iterable[str]) -> dict[str, Any]:
        return {name: self._or_default(held, name) if name in self.columns.ours else held.get(name) for name in names}

    def _or_default(self, held: Mapping[str, Any], name: str) -> Any:
        value, default = held.get(name), self.columns.defaults.in_python.get(name)
        return default(Context(self._model.columns, held)) if value is None and default is not None else value

    def _each(self, send: Callable[[dict[str, Any]], T], held: list[dict[str, Any]]) -> list[T]:
        try:
            return list(map(send, held))
        except InvalidInputError:  # a key of a service's may be a secret
            checks.raise_first(send, held, held if self.columns.ours and len(held) > 1 else ())
            raise

    def _is_moved(self, held: Mapping[str, Any], name: str) -> bool:
        """Return whether a relationship was changed, and neither its foreign key nor a session takes care of that."""
        state = held.get(_STATE)
        if state is None or state.session is not None or name not in state.committed_state or name not in held:
            return False
        changed = {self._model.columns.get(each) for each in state.committed_state}
        related = self._model.mapper.relationships[name]
        return changed.isdisjoint(related.local_columns) or bool(related.uselist and held[name])


objects_of: Callable[[Model[Any]], Objects[Any]] = cache(Objects)
