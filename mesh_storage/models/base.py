"""The base classes of the models: metadata with a naming convention, typed constructors, deferred instance state."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from datetime import datetime
from functools import cache, partial
from typing import TYPE_CHECKING, Any, ClassVar, Self, TypeAlias, cast, dataclass_transform
from weakref import ref

from sqlalchemy import Column, DateTime, MetaData, Table, inspect
from sqlalchemy.orm import (
    DeclarativeBase,
    InstanceState,
    InstrumentedAttribute,
    LoaderCallableStatus,
    Mapper,
    declared_attr,
    make_transient,
    make_transient_to_detached,
    mapped_column,
)
from sqlalchemy.orm.attributes import flag_modified, set_committed_value

JSON: TypeAlias = Any
"""A JSON value (RFC 8259): dict with str keys, list, str, int, float, bool or None, nested up to 200 levels deep."""

# PostgreSQL's default names, which the tables of the earlier Go service already have. All columns are in the name, so
# that constraints over different columns never collide.
NAMING_CONVENTION = {
    "pk": "%(table_name)s_pkey",
    "uq": "%(table_name)s_%(column_0_N_name)s_key",
    "fk": "%(table_name)s_%(column_0_N_name)s_fkey",
    "ix": "%(table_name)s_%(column_0_N_name)s_idx",
    "ck": "%(table_name)s_%(constraint_name)s_check",
}


_WRITTEN = "_written"
UNDONE = "_undone"
"""Where an aggregate keeps the version that an update gave which was rolled back: if its outcome was unknown, it may be
there all the same."""


class Writes:
    """What a transaction or savepoint has written of the caller's objects, and how they were before."""

    def __init__(self, outer: Writes | None = None) -> None:
        self.stand = True
        """Whether the writes were not rolled back."""
        self.states: list[ref[InstanceState[Any]]] = []
        """The instance states of constructed objects that these writes have marked as persistent."""
        self.inner: list[Writes] = []
        self.before: list[Callable[[], None]] = []
        """What makes the objects as they were, in the order of the writes."""
        self._since: Writes | None = None
        if outer is not None:
            outer.inner.append(self)
            outer.before.append(self.undo)

    @property
    def latest(self) -> Writes:
        """What to add to: those since the last savepoint of the session's own, unless they were undone."""
        return self if self._since is None or not self._since.stand else self._since.latest

    def split(self) -> Writes:
        """Return the writes from now on, which can be undone alone."""
        self._since = Writes(self)
        return self._since

    def join(self) -> None:
        """Add to these again, after a `split`."""
        self._since = None

    def __reduce__(self) -> str:
        return "_NEVER"  # the only instance that is ever pickled

    def note_change(self, entity: Base) -> None:
        """Note what an object holds, and which changes of it are not stored, before they are."""
        state = inspect(entity)
        values = {name: state.dict[name] for name in state.mapper.column_attrs.keys() & state.dict.keys()}
        self.before.append(partial(_restore, ref(entity), values, dict(state.committed_state)))

    def undo(self) -> None:
        """Make the objects as they were: without what the database has given them since, and new if they were."""
        if not self.stand:
            return  # a savepoint that was undone before
        self.stand = False
        for restore in reversed(self.before):
            restore()
        for each in self.states:
            state = each()
            entity = None if state is None else state.obj()
            if entity is not None:
                make_transient(entity)

    def settle(self) -> None:
        """Forget how the objects were, since the writes stand for good."""
        self.before.clear()
        for inner in self.inner:
            inner.settle()
        self.inner.clear()


def _forget(reference: ref[Base], names: Iterable[str], before: Mapping[str, Any]) -> None:
    """Take from an object what the database has given it, and give back what that has replaced."""
    entity = reference()
    if entity is not None:
        for name in names:
            vars(entity).pop(name, None)
        vars(entity).update(before)


def _restore(reference: ref[Base], values: dict[str, Any], originals: dict[str, Any]) -> None:
    """Give an object back what it had of the database; `originals` are the stored values of what was changed since.

    Its changes are to be stored again; but an open session undoes them, and loads what it has expired.
    """
    entity = reference()
    if entity is None:
        return
    state, held, given = inspect(entity), vars(entity), _given_names(type(entity))
    if isinstance(entity, Versioned):
        setattr(entity, UNDONE, held.get(version_name(type(entity))))
    if state.session is not None:
        before = {
            name: value
            for name, value in (values | originals).items()
            if name in held and value is not LoaderCallableStatus.NO_VALUE
        }
    else:
        before = {name: value for name, value in values.items() if name in given or name not in held}
    for name, value in before.items():
        set_committed_value(entity, name, value)
    if state.session is None:
        for name in originals.keys() & values.keys():
            flag_modified(entity, name)
        state.committed_state.update(originals)


_NEVER = Writes()
_NEVER.stand = False


class _LateState:
    """SQLAlchemy's instance state, created when a session or an attribute change first needs it.

    It costs several times as much as the object itself and burdens the garbage collector; most aggregates are read or
    stored by a repository and never need one. The constructor of a service's model makes it, as usual.
    """

    def __get__(self, entity: Base | None, owner: type[Base]) -> InstanceState[Any]:
        if entity is None or not (_is_new(entity) or vars(entity).keys() >= {*_key_names(owner.__mapper__)}):
            raise AttributeError("_sa_instance_state")
        values, mapper = vars(entity), owner.__mapper__
        state = InstanceState(entity, mapper.class_manager)
        if not _is_new(entity):
            state.key = mapper.identity_key_from_primary_key(tuple(values[name] for name in _key_names(mapper)))
            written = getattr(entity, _WRITTEN, None)
            if written is not None:
                written.states.append(ref(state))
        made: InstanceState[Any] = values.setdefault("_sa_instance_state", state)
        return made


class Base(DeclarativeBase):
    """The declarative base of all models: of this library, and of a service's own models that refer to them."""

    metadata = MetaData(naming_convention=NAMING_CONVENTION)
    type_annotation_map: ClassVar[dict[Any, Any]] = {datetime: DateTime(timezone=True)}
    _sa_instance_state = _LateState()

    def __copy__(self) -> Self:
        copied = type(self).__new__(type(self))
        vars(copied).update(vars(self))
        if (state := vars(self).get("_sa_instance_state")) is not None:
            # A copy of SQLAlchemy's state would still refer to the original.
            own = vars(copied)["_sa_instance_state"] = InstanceState(copied, state.manager)
            own.key, own.expired_attributes = state.key, set(state.expired_attributes)
            own.committed_state, own.modified = dict(state.committed_state), state.modified
        return copied

    def __repr__(self) -> str:
        # The key only: it is always loaded, and no stored value ends up in a log by accident.
        names = _key_names(inspect(type(self)))
        state: InstanceState[Any] | None = vars(self).get("_sa_instance_state")
        # Of an expired object, SQLAlchemy keeps the key alone.
        key = state.identity if state is not None and state.identity else map(vars(self).get, names)
        return (
            f"{type(self).__name__}({', '.join(f'{name}={value!r}' for name, value in zip(names, key, strict=True))})"
        )


@dataclass_transform(eq_default=False, kw_only_default=True, field_specifiers=(mapped_column,))
class Entity(Base):
    """The base of this library's models: with typed constructors and deferred instance state.

    To a type checker, attributes without a `default` are required. A service's own models derive from `Base`, which has
    SQLAlchemy's constructor.
    """

    __abstract__ = True
    # Fetch the times that the database sets by RETURNING; there may be no session to load them later.
    __mapper_args__ = {"eager_defaults": True}  # noqa: RUF012 - as SQLAlchemy declares it
    # Kept outside `__dict__`, which holds only mapped attributes.
    __slots__ = (_WRITTEN,)
    if TYPE_CHECKING:
        _written: Writes | None

    def __init_subclass__(cls, **keywords: Any) -> None:
        mapped = next((each for each in cls.__mro__[1:] if "__mapper__" in vars(each)), None)
        if mapped is not None and "__tablename__" in vars(cls):
            raise TypeError(
                f"{cls.__name__} cannot be a {mapped.__name__} and have a table of its own: derive it from "
                f"mesh_storage.models.Base, with a foreign key to {table_of(mapped).name}"
            )
        super().__init_subclass__(**keywords)

    def __init__(self, **values: Any) -> None:
        late = _LATE.get(type(self))
        if late is not None:
            if not late.names.issuperset(values):
                late.check_names(values)
            elif not any(late.set_listeners) and len(late.init_listeners) == late.of_sqlalchemy:
                self._written = _NEVER  # objects loaded from the database lack it
                entity: Any = self  # pyright takes its attributes for those of the class
                entity.__dict__ = values
                return
            if "_sa_instance_state" not in self.__dict__:
                late.construct(self, **values)  # calls this constructor again, with the state created
                return
        self.registry.constructor(self, **values)

    def __getstate__(self) -> tuple[dict[str, Any], dict[str, Any]]:
        return vars(self), {_WRITTEN: _NEVER if _is_new(self) else None}

    def __copy__(self) -> Self:
        copied = super().__copy__()
        setattr(copied, _WRITTEN, _NEVER if _is_new(self) else None)
        for place in map(unlisted, deferred_names(type(self))):
            if hasattr(self, place):
                setattr(copied, place, getattr(self, place))
        return copied


class Versioned(Entity):
    """The base of the models whose rows have a version, which a session checks when it updates or deletes one."""

    __abstract__ = True
    __slots__ = (UNDONE,)

    @declared_attr.directive
    @classmethod
    def __mapper_args__(cls) -> dict[str, Any]:
        return {
            **Entity.__mapper_args__,
            "version_id_col": table_of(cls).c.version,
            "version_id_generator": False,  # the database gives it
        }


class _Late:
    """What the constructor of a class with deferred state checks: whether any listener expects new instances."""

    def __init__(self, model: type[Entity]) -> None:
        manager = model.__mapper__.class_manager
        self._model = model
        self.names = frozenset(attribute_names(model))
        dispatchers: list[Any] = [manager[name].dispatch for name in self.names]
        self.set_listeners = [each.set.for_modify(each).listeners for each in dispatchers]
        """The listeners of each attribute, which SQLAlchemy adds and removes in place."""
        self.init_listeners = manager.dispatch.init.listeners
        self.of_sqlalchemy = len(self.init_listeners)
        self.construct = model.__init__
        """The constructor as instrumented by SQLAlchemy, which creates the state and notifies its listeners."""

    def check_names(self, values: dict[str, Any]) -> None:
        """Raise if an attribute is not mapped; a service's backrefs are mapped once the mappers are configured.

        Raises:
            TypeError: There is no such attribute.
        """
        unknown = values.keys() - inspect(self._model).all_orm_descriptors.keys()
        unknown -= set(map(public_name, deferred_names(self._model)))
        if unknown:
            raise TypeError(f"{self._model.__name__} has no attribute {', '.join(sorted(unknown))}") from None


_LATE: dict[type[Entity], _Late] = {}
OURS: set[Any] = set()
"""The columns, indexes and constraints of our models, to whose tables a service's subclasses may add others."""


def make_late(model: type[Entity]) -> None:
    """Defer the instance state of a model, whose mapper must be configured."""
    for name in deferred_names(model):
        attribute = getattr(model, name)
        type.__setattr__(model, public_name(name), Unlisted(attribute))
        if public_name(name) != name:
            type.__setattr__(model, name, Withheld(attribute))
    _LATE[model] = _Late(model)
    OURS.update(table_of(model).columns, table_of(model).indexes, table_of(model).constraints)
    delattr(model, "__init__")  # SQLAlchemy's, which would create the state eagerly


def _is_new(entity: Base) -> bool:
    written: Writes | None = getattr(entity, _WRITTEN, None)
    return written is not None and not written.stand


def mark_written(entity: Base, writes: Writes, given: Iterable[str], before: Mapping[str, Any] | None = None) -> None:
    """Mark an aggregate as persistent for any session it is added to, unless these writes are rolled back.

    Then it also loses the attributes that the database has given it, and has the values from `before` again.
    """
    if given or before:
        writes.before.append(partial(_forget, ref(entity), given, before or {}))
    if "_sa_instance_state" not in vars(entity):
        if _is_new(entity):
            setattr(entity, _WRITTEN, writes)
        return
    state = inspect(entity)
    if state.key is None:
        writes.states.append(ref(state))
        session = state.session
        if session is not None:  # pending, so the next flush would insert it again
            session.expunge(entity)
        make_transient_to_detached(entity)
        if session is not None:
            session.add(entity)


def new_id(prefix: str) -> str:
    """Return a new prefixed ULID such as `node_01J9ZQ4E8G3Q1M1V7W2T5K6X8Y` (github.com/ulid/spec)."""
    from ulid import ULID

    return f"{prefix}_{ULID()}"


def table_of(model: type[Base]) -> Table[Any]:
    """Return the table of a model."""
    return cast("Table[Any]", model.__table__)


@cache
def columns_of(model: type[Base]) -> tuple[Column[Any], ...]:
    """Return the columns that a model maps, in order; a subclass of a service's may have added others to its table."""
    mapped = {column for each in model.__mapper__.column_attrs for column in each.columns}
    return tuple(column for column in table_of(model).columns if column in mapped)


@cache
def attribute_names(model: type[Base]) -> tuple[str, ...]:
    """Return the names of the mapped attributes in column order."""
    mapper = model.__mapper__
    return tuple(mapper.get_property_by_column(column).key for column in columns_of(model))


def attribute_of(table: str, column: str) -> str | None:
    """Return the attribute that a column is mapped to, such as `Node.name`, or None if it is not mapped."""
    for mapper in Base.registry.mappers:
        model: type[Base] = mapper.class_
        columns = [each.name for each in columns_of(model)]
        if mapper.inherits is None and table_of(model).name == table and column in columns:
            return f"{model.__name__}.{attribute_names(model)[columns.index(column)]}"
    return None


def is_ours(table: str) -> bool:
    """Return whether a table is one of this library's."""
    return any(table_of(model).name == table for model in _LATE)


@cache
def version_name(model: type[Versioned]) -> str:
    """Return the name of the attribute with the version of the row."""
    return str(model.__mapper__.get_property_by_column(table_of(model).c.version).key)


@cache
def _given_names(model: type[Base]) -> tuple[str, ...]:
    """Return the names of the attributes that the database gives at each update."""
    return tuple(
        each.key
        for each in model.__mapper__.column_attrs
        if each.columns[0] is model.__mapper__.version_id_col
        or any(isinstance(column, Column) and (column.onupdate or column.server_onupdate) for column in each.columns)
    )


def public_name(name: str) -> str:
    """Return the name under which an attribute is read: a serialiser goes by what is mapped, and misses it."""
    return name.removeprefix("withheld_")


def unlisted(name: str) -> str:
    """Return where an aggregate keeps a deferred attribute: neither in `vars` nor in a pickle."""
    return f"_{name}"


class Unlisted:
    """A deferred attribute, which a session loads on request; what a repository returns has it from the beginning."""

    def __init__(self, attribute: InstrumentedAttribute[Any]) -> None:
        self._attribute = attribute

    def __get__(self, entity: Entity | None, owner: type[Entity]) -> Any:
        if entity is None:
            return self._attribute
        place = unlisted(self._attribute.key)
        if self._attribute.key not in vars(entity) and hasattr(entity, place):
            return getattr(entity, place)
        return self._attribute.__get__(entity, owner)

    def __set__(self, entity: Entity, value: Any) -> None:
        self._attribute.__set__(entity, value)

    def __delete__(self, entity: Entity) -> None:
        self._attribute.__delete__(entity)


WITHHELD = "withheld"


class StandIn(str):
    """What is shown in place of a value that is withheld; a repository that is given it stores that value."""

    __slots__ = ("stands_for",)
    stands_for: object

    def __reduce_ex__(self, _protocol: object) -> tuple[Any, ...]:
        return str, (WITHHELD,)


class Withheld(Unlisted):
    """A deferred attribute that is read under another name, and withheld from those who read whatever is mapped.

    They cannot write it either: a form would otherwise remove what it could not show, or a copy lack it.
    """

    def __get__(self, entity: Entity | None, owner: type[Entity]) -> Any:
        if entity is None:
            return self._attribute
        key = self._attribute.key
        shown = StandIn(WITHHELD)
        shown.stands_for = getattr(entity, unlisted(key), WITHHELD)
        return vars(entity).get(key, shown if inspect(entity).has_identity and shown.stands_for is not None else None)

    def __set__(self, entity: Entity, value: Any) -> None:
        """Leave it as it is."""


@cache
def deferred_names(model: type[Base]) -> frozenset[str]:
    """Return the names of our deferred attributes, which only a session loads, on request."""
    attributes = model.__mapper__.column_attrs
    return frozenset(each.key for each in attributes if each.deferred and hasattr(model, unlisted(each.key)))


def differ_unlisted(stored: Base, entity: Base) -> bool:
    """Return whether only deferred attributes have changed since an object was read, which an update leaves alone."""
    read, model = vars(entity) | inspect(entity).committed_state, type(stored)
    places = map(unlisted, deferred_names(model))
    return any(getattr(stored, place) != getattr(entity, place, None) for place in places) and all(
        value == read.get(name) for name, value in vars(stored).items() if name not in _given_names(model)
    )


@cache
def _key_names(mapper: Mapper[Any]) -> tuple[str, ...]:
    """Return the names of the primary key attributes, in order."""
    return tuple(mapper.get_property_by_column(column).key for column in mapper.primary_key)
