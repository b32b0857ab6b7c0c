"""The caller's objects in a write: which of their values are sent, with which defaults, and what they get back."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cache, partial
from typing import Any, Generic, NamedTuple

import sqlalchemy as sa
from sqlalchemy.orm import make_transient
from sqlalchemy.orm.attributes import set_committed_value

from mesh_storage.errors import InvalidInputError
from mesh_storage.models.base import OURS, Writes, deferred_names, mark_written, unlisted
from mesh_storage.postgres import documents
from mesh_storage.statements import checks
from mesh_storage.statements.aggregates import attributes_of
from mesh_storage.statements.loading import M
from mesh_storage.statements.mapped.model import Model
from mesh_storage.statements.mapped.writing import Names, Sent, Writing

_STATE = "_sa_instance_state"


class _Context(NamedTuple):
    """What SQLAlchemy gives to a default that asks for the other values of its row."""

    columns: Mapping[str, sa.Column[Any]]
    values: Mapping[str, Any]

    def get_current_parameters(self, *_: object, **__: object) -> dict[str, Any]:
        return {column.key: self.values.get(name) for name, column in self.columns.items()}

    current_parameters = property(get_current_parameters)


class Objects(Generic[M]):
    """The objects of a model, which are written as a session would; in our columns, None stands for the default."""

    def __init__(self, model: Model[M]) -> None:
        self._model, mapper, columns = model, model.mapper, model.columns
        counted = mapper.version_id_col
        self.version = None if counted is None else mapper.get_property_by_column(counted).key
        self._ours = {name for name, each in columns.items() if each in OURS}
        self._unlisted = deferred_names(model.model)
        self._defaults, defaults = _split({name: each.default for name, each in columns.items()})
        self._renewed, renewed = _split({name: each.onupdate for name, each in columns.items()})
        fixed = {name for name, each in columns.items() if each.computed is not None or each.system}
        fixed |= {name for name, each in columns.items() if each.identity is not None and each.identity.always}
        if self.version is not None and (generator := mapper.version_id_generator):
            self._defaults[self.version] = self._renewed[self.version] = lambda _: generator(None)
            if generator(None) == 1:  # it counts, which the server does without knowing where
                renewed[self.version] = columns[self.version] + sa.literal_column("1")
                del self._renewed[self.version]
        if self.version in self._ours or (self.version is not None and mapper.version_id_generator):
            fixed.add(self.version)
        if mapper.polymorphic_on is not None:
            self._defaults[mapper.get_property_by_column(mapper.polymorphic_on).key] = lambda _: (
                mapper.polymorphic_identity
            )
        self._send = {name: model.values[name].send for name in columns if name not in fixed}
        self._given = {*fixed, *renewed, *self._renewed}
        """What the database gives at each write, whatever an object holds."""
        self._given |= {name for name, each in columns.items() if each.server_onupdate is not None}
        self._kept = {*model.keys, *self._unlisted, *self._ours & {"created"}}
        """What only a new row gets from an object."""
        self._json_nulls = {name for name in self._send if columns[name].type.should_evaluate_none}
        self._required = [name for name in self._ours if name not in fixed and not columns[name].nullable]
        for name, each in columns.items():
            if isinstance(each.server_default, sa.DefaultClause) and name not in self._json_nulls:
                defaults.setdefault(name, sa.cast(each.server_default.arg, each.type))
        self._generated = [
            name
            for name, each in columns.items()
            if name not in self._defaults
            and (
                name in fixed
                or name in defaults
                or each.server_default is not None
                or each is model.table.autoincrement_column
            )
        ]
        self.servers_own = [name for name in self._generated if name not in defaults and name not in fixed]
        """The attributes whose default only the server knows, such as the next number of a key."""
        self.sql = Writing(model, defaults, renewed, self.version)

    def checked(self, entities: Iterable[M], *, are_new: bool) -> list[dict[str, Any]]:
        """Return the `__dict__` of each object.

        Raises:
            InvalidInputError: One is of another class, is there twice, or was given related objects.
        """
        model, given = self._model, checks.many("entities", entities)
        held = attributes_of(model.model, model.name, given)
        if len(set(map(id, given))) < len(given):  # it would be stored twice, under two ids
            raise InvalidInputError(f"entities must not contain the same {model.name} twice", field="entities")
        for name, related in model.mapper.relationships.items():
            for each in held:
                if name in each and (each[name] if are_new else self._is_moved(each, related)):
                    raise InvalidInputError(
                        f"{model.name}.{name} holds related objects, which repositories do not store: set the foreign "
                        f"key, or add the {model.name} to uow.session instead",
                        field=f"{model.name}.{name}",
                    )
        return held

    def new(self, held: list[dict[str, Any]], *, as_held: bool = False) -> list[Sent]:
        """Return what is sent for new rows: with defaults for what they lack, and for None unless `as_held`."""
        return self._each(partial(self._new, as_held=as_held), held)

    def replaced(self, held: Mapping[str, Any], by: Names) -> Names:
        """Return the attributes by which an object replaces a stored row."""
        left = self._kept.union(self._given, by)
        return tuple(name for name in self._send if name in held and name not in left and self._holds(held, name))

    def renewed(self, held: Mapping[str, Any]) -> Sent:
        """Return the values that Python gives at each update."""
        context = _Context(self._model.columns, held)
        return {
            name: self._send.get(name, self._model.values[name].send)(renew(context))
            for name, renew in self._renewed.items()
        }

    def changes(self, entity: M) -> tuple[Sent, object]:
        """Return what is sent to update an object, and the version that it was read in.

        Of a service's columns that is what was changed, so that two who change different ones lose nothing.
        """
        model, state, held = self._model, sa.inspect(entity), vars(entity)
        before = state.committed_state
        changed = {*before, *documents.changed(entity, model.documents)} if state.has_identity else set(held)
        moved = [
            name
            for name in model.keys
            if name not in self._ours and state.has_identity and before.get(name, held.get(name)) != held.get(name)
        ]
        if moved:
            field = f"{model.name}.{moved[0]}"
            raise InvalidInputError(f"{field} was changed, by which update finds the row; use uow.session", field=field)
        values = {name: getattr(entity, name) for name in self._send if name in self._ours - self._given - self._kept}
        values |= {
            name: held[name] for name in changed - self._ours - self._kept if name in held and name in self._send
        }
        if "created" in self._ours and held.get("created") is not None:
            self._send["created"](held["created"])
        sent = self._sent({name: self._or_default(values, name) for name in values})
        expected = None if self.version is None else getattr(entity, self.version)
        if self.version in self._send and state.has_identity:  # the caller counts
            expected = before.get(self.version, expected)
        return sent and self.renewed(held) | sent, expected

    def take(self, entity: M, row: Sequence[Any], writes: Writes, *, is_added: bool = False) -> None:
        """Give an object what it lacks of its stored row, and what the database has set; a rollback undoes that."""
        held, model = vars(entity), self._model
        given = self._given if is_added else self._given | self._kept
        gained = {
            name: value
            for name, value in zip(model.columns, row, strict=False)
            if held.get(name) is None or name in given
        }
        before = {name: held[name] for name in given if held.get(name) is not None}
        lacked = [name for name in (self._generated if is_added else gained) if held.get(name) is None]
        state = held.get(_STATE)
        if state is not None and state.has_identity:
            if any(gained.get(name, held.get(name)) != held.get(name) for name in model.keys):
                make_transient(entity)  # it is another row's now
            else:
                writes.note_change(entity)
                for name in state.committed_state.keys() & model.columns.keys() | gained.keys():
                    set_committed_value(entity, name, gained[name] if name in gained else held.get(name))
        held.update(gained)
        for name in self._unlisted:
            setattr(entity, unlisted(name), held.pop(name))
        mark_written(entity, writes, lacked, before)
        if not model.is_binary:
            model.note_stored(entity)
            writes.before.append(partial(documents.forget, id(entity)))

    def identified(self, held: list[dict[str, Any]], by: Iterable[Any] | None) -> tuple[Names, list[Sent | None]]:
        """Return the attributes of a unique key, and what is sent to replace each row; None if it has no such key yet.

        Raises:
            InvalidInputError: They are no unique key of the model, or two objects have the same.
        """
        keys, nullable = self._unique(by)

        def send(each: dict[str, Any]) -> Any:
            values = {name: each.get(name) for name in keys}
            for name in keys:
                if values[name] is None and name in self._defaults:
                    values[name] = self._defaults[name](_Context(self._model.columns, each))
            if any(value is None and name not in nullable for name, value in values.items()):
                return None
            return self._sent(values | {name: self._or_default(each, name) for name in self.replaced(each, keys)})

        rows: list[Any] = self._each(send, held)
        named = [tuple(row[name] for name in keys) for row in rows if row is not None]
        if len(set(named)) < len(named):
            raise InvalidInputError(f"entities must not contain two with the same {', '.join(keys)}", field="entities")
        return keys, rows

    def _unique(self, by: Iterable[Any] | None) -> tuple[Names, set[str]]:
        """Return the attributes by which rows are told apart, and those of them in which None counts as a value."""
        model = self._model
        if by is None:
            return model.keys, set()
        attributes = checks.many("by", [by] if hasattr(by, "__clause_element__") else by)
        names = tuple(getattr(each, "key", "") for each in attributes)
        is_here = all(issubclass(model.model, getattr(each, "class_", type(None))) for each in attributes)
        columns = {model.columns.get(name) for name in names}
        declared: list[Any] = [*model.table.constraints, *model.table.indexes]
        keys = [each for each in declared if _is_unique(each) and columns.issuperset(each.columns)]
        if not is_here or None in columns or not keys:
            raise InvalidInputError(
                f"by must be attributes of {model.name} that its model declares to be unique together", field="by"
            )
        nulls_count = any(each.dialect_kwargs.get("postgresql_nulls_not_distinct") for each in keys)
        return tuple(dict.fromkeys(names)), set(names) if nulls_count else set()

    def _new(self, held: Mapping[str, Any], *, as_held: bool) -> Sent:
        values = {
            name: value
            for name, value in held.items()
            if name in self._send
            and (
                value is not None
                or name in self._json_nulls
                or (as_held and name not in self._ours and self._holds(held, name))
            )
        }
        context = _Context(self._model.columns, values)
        for name, default in self._defaults.items():
            if name not in values:
                values[name] = default(context)
        for name in self._required:
            if name not in values and name not in self._generated:
                self._send[name](None)  # which says what it must be
        return self._sent(values)

    def _sent(self, values: Mapping[str, Any]) -> Sent:
        of, columns = self._model.values, self._model.columns
        sent = {
            name: None
            if value is None and name not in self._json_nulls and (columns[name].nullable or name not in self._ours)
            else of[name].send(value)
            for name, value in values.items()
        }
        if sent.get("source_node_id", 0) == sent.get("target_node_id", 1) and "source_node_id" in self._ours:
            field = f"{self._model.name}.target_node_id"
            raise InvalidInputError(
                f"{field} must not be the same as source_node_id ({sent['source_node_id']!r})", field=field
            )
        return sent

    def _holds(self, held: Mapping[str, Any], name: str) -> bool:
        return held[name] is not None or name in self._json_nulls or bool(self._model.columns[name].nullable)

    def _or_default(self, held: Mapping[str, Any], name: str) -> Any:
        value = held[name]
        return self._defaults[name](None) if value is None and name in self._ours and name in self._defaults else value

    def _each(self, send: Callable[[dict[str, Any]], Sent], held: list[dict[str, Any]]) -> list[Sent]:
        try:
            return list(map(send, held))
        except InvalidInputError:  # a key of a service's may be a secret
            checks.raise_first(send, held, held if self._ours and len(held) > 1 else ())
            raise

    def _is_moved(self, held: Mapping[str, Any], related: Any) -> bool:
        """Return whether a relationship was changed, and neither its foreign key nor a session takes care of that."""
        state = held.get(_STATE)
        if state is None or state.session is not None or related.key not in state.committed_state:
            return False
        changed = {self._model.columns.get(name) for name in state.committed_state}
        return changed.isdisjoint(related.local_columns)


def _split(defaults: Mapping[str, Any]) -> tuple[dict[str, Callable[[Any], Any]], dict[str, Any]]:
    """Return SQLAlchemy's defaults in two parts: functions for those of Python, and SQL for the others."""
    in_python: dict[str, Callable[[Any], Any]] = {}
    in_sql: dict[str, Any] = {}
    for name, default in defaults.items():
        if default is None or (default.is_sequence and default.optional):
            continue
        if default.is_sequence or default.is_clause_element:
            in_sql[name] = default.next_value() if default.is_sequence else default.arg
        else:
            in_python[name] = default.arg if default.is_callable else lambda _, value=default.arg: value  # type: ignore[misc]
    return in_python, in_sql


def _is_unique(declared: Any) -> bool:
    """Return whether a constraint or an index makes its columns unique in all rows."""
    if isinstance(declared, sa.Index):
        is_plain = all(isinstance(each, sa.Column) for each in declared.expressions)
        return declared.unique and is_plain and declared.dialect_kwargs.get("postgresql_where") is None
    return isinstance(declared, (sa.UniqueConstraint, sa.PrimaryKeyConstraint)) and len(declared.columns) > 0


objects_of: Callable[[Model[Any]], Objects[Any]] = cache(Objects)
