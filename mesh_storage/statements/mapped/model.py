"""What is known of a mapped class: its columns and its key, and how objects are made of its rows."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import cache, cached_property
from typing import Any, Generic
from uuid import UUID

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import CITEXT
from sqlalchemy.orm import Mapper
from sqlalchemy.sql import visitors

from mesh_storage.errors import InvalidInputError, NotFoundError
from mesh_storage.models.base import Base
from mesh_storage.models.mapping import OURS, deferred_names, public_name, table_of
from mesh_storage.models.writes import Writes
from mesh_storage.postgres import documents
from mesh_storage.postgres.statement import IDENTITIES, IdentitiesOf, Identity, Row
from mesh_storage.statements import checks
from mesh_storage.statements.loading import Loader, M
from mesh_storage.statements.mapped.names import internal
from mesh_storage.statements.mapped.queries import Bound, Expressions, Query, Rows, kept
from mesh_storage.statements.mapped.values import Values, reader, stored_type

_FIRST_KEY = internal("key", 0)


class Model(Generic[M]):
    """A class that is mapped to one table."""

    def __init__(self, model: type[M]) -> None:
        self.model, self.name = model, model.__name__
        self.mapper: Mapper[Any] = model.__mapper__
        self.mapper.registry.configure()
        self.table = table_of(model)
        mapped: dict[str, Any] = {each.key: each.columns[0] for each in self.mapper.column_attrs}
        self.columns: dict[str, sa.Column[Any]] = {
            name: column for name, column in mapped.items() if self.table.c.contains_column(column)
        }
        """The columns of its table, by the names of their attributes."""
        self._read = self.columns | mapped  # behind these, what `column_property` computes
        self._computed = [name for name in mapped if name not in self.columns]
        self.unlisted = deferred_names(model)
        self.keys = tuple(self.mapper.get_property_by_column(column).key for column in self.mapper.primary_key)
        self.ties: list[sa.Column[Any]] = [self.columns[name] for name in self.keys]
        """What tells rows apart that are equal in an order."""
        self.values = {name: _values(f"{self.name}.{public_name(name)}", each) for name, each in self.columns.items()}
        self._keys = [_values(f"{self.name}.{name}", self.columns[name], is_key=True) for name in self.keys]
        self.documents = [name for name, each in self.columns.items() if documents.is_one(stored_type(each.type))]
        """The attributes whose values can be changed in place."""
        # Of a service's columns, the server may have other types than the model, which psycopg reads as text alone.
        self.is_binary = not self.documents and OURS.issuperset(self._read.values())
        readers = [] if self.is_binary else [reader(each.type) for each in self._read.values()]
        self._readers = [(number, read) for number, read in enumerate(readers) if read is not None]
        self.selected: Rows = sa.select(*self._read.values()).select_from(self.table)
        """All its rows."""
        if self.mapper.polymorphic_on is not None:
            self.selected = self.selected.where(self.mapper.polymorphic_on == self.mapper.polymorphic_identity)

    def query(
        self,
        element: Any,
        form: Any = None,
        *,
        writes: bool = False,
        of_arrays: bool = False,
        returned: IdentitiesOf | None = None,
    ) -> Query:
        """Compile a statement on the model's table; `returned` finds the identities in the rows of a write."""
        return Query(
            element, self.table.name, form, binary=self.is_binary, writes=writes, of_arrays=of_arrays, returned=returned
        )

    def identities(self, rows: Sequence[Row]) -> list[Identity]:
        """Return the identities of rows that begin with the `columns`."""
        positions = [list(self.columns).index(name) for name in self.keys]
        return self._identities_of_keys([tuple(row[position] for position in positions) for row in rows])

    def _identities_of_keys(self, keys: Sequence[Row]) -> list[Identity]:
        readers = [None if self.is_binary else reader(column.type) for column in self.ties]
        return [tuple(read(value) if read else value for read, value in zip(readers, key, strict=True)) for key in keys]

    def key(self, key: Sequence[Any]) -> dict[str, Any]:
        """Return the parameters for a primary key.

        Raises:
            InvalidInputError: It has another number of values, or one that no row can have.
        """
        if len(key) != len(self.keys):
            raise InvalidInputError(f"the key of {self.name} is ({', '.join(self.keys)})", field="key")
        if self._has_plain_key:
            return {_FIRST_KEY: self._keys[0].send(key[0]), IDENTITIES: ((key[0],),)}
        sent = {internal("key", number): each.send(key[number]) for number, each in enumerate(self._keys)}
        identity = tuple(map(_as_in_identity_map, (column.type for column in self.ties), sent.values()))
        return sent | {IDENTITIES: None if None in identity else (identity,)}

    def describe_key(self, key: Sequence[Any]) -> str:
        """Return a primary key for an error message. A key of an application table may be a secret, such as a token."""
        if self._may_show(key):
            return repr(key[0] if len(key) == 1 else tuple(key))
        return f"with this {' and '.join(self.keys)}"

    def not_found(self, key: Sequence[Any]) -> NotFoundError:
        message = None if self._may_show(key) else f"there is no {self.name} {self.describe_key(key)}"
        return NotFoundError(self.name, key[0] if len(key) == 1 else tuple(key), message=message)

    def no_match(self, criteria: Sequence[Any]) -> NotFoundError:
        """Return the error for criteria that match no row. It names their attributes, without SQL or values."""
        used = {each for criterion in Expressions(criteria).criteria for each in visitors.iterate(criterion)}
        names = ", ".join(f"{self.name}.{public_name(name)}" for name, each in self._read.items() if each in used)
        return NotFoundError(
            self.name, names, message=f"no {self.name} matches the criteria{f' on {names}' if names else ''}"
        )

    def _may_show(self, key: Sequence[Any]) -> bool:
        return OURS.issuperset(self.ties) or all(isinstance(each, int) for each in key)

    @cached_property
    def _has_plain_key(self) -> bool:
        return len(self.ties) == 1 and _has_one_spelling(self.ties[0].type)

    @cached_property
    def has_key(self) -> sa.ColumnElement[bool]:
        """Whether a row is that of the parameters of `key`."""
        sent = [
            each.received(sa.bindparam(internal("key", n), type_=each.sent_as)) for n, each in enumerate(self._keys)
        ]
        return sa.and_(*(self.columns[name] == value for name, value in zip(self.keys, sent, strict=True)))

    @cached_property
    def find(self) -> Query:
        """Selects the row of a key."""
        return self.query(self.selected.where(self.has_key))

    @cached_property
    def delete(self) -> Query:
        """Deletes the row of a key."""
        return self._deleting(self.selected.where(self.has_key), returns_keys=not self._has_plain_key)

    def matching(self, purpose: str, criteria: Sequence[Any]) -> Bound:
        """Return the statement that does `find`, `count`, `delete` or `delete_returning` of the rows that match."""
        expressions = Expressions(criteria)

        def make() -> Query:
            rows = self.selected.where(*expressions.conditions(self.selected))
            if purpose.startswith("delete"):
                return self._deleting(rows, expressions.form, returns_keys=purpose == "delete_returning")
            two = rows.limit(sa.literal_column("2"))
            return self.query(rows.with_only_columns(sa.func.count()) if purpose == "count" else two, expressions.form)

        return expressions.kept((self, purpose), make).bound({IDENTITIES: None}, expressions.form)

    def named(self, name: str, **others: str) -> Bound:
        """Return the statement that finds rows by their name, and by the values of other attributes."""
        values = {"name": checks.text("name", name, 255), **others}

        def make() -> Query:
            return self.query(self.selected.where(*(self.columns[each] == sa.bindparam(each) for each in values)))

        return kept((self, "named", *others), make).bound(values)

    def read(self, rows: Sequence[Row]) -> Sequence[Row]:
        """Return the values of the attributes in rows that begin with the `columns`."""
        if not self._readers or not rows:
            return rows
        columns = list(zip(*rows, strict=True))
        for number, read in self._readers:
            if number < len(columns):
                columns[number] = tuple(map(read, columns[number]))
        return list(zip(*columns, strict=True))

    def load(self, rows: Sequence[Row]) -> Iterator[M]:
        """Yield the objects of rows that begin with what is `selected`, or that have the `columns` alone."""
        if not rows:
            return iter(())
        entities = self._loader(min(len(rows[0]), len(self._read))).many_of_values(self.read(rows))
        return map(self._loaded, entities) if self.documents or self._computed or self._listens("load") else entities

    def one(self, row: Row) -> M:
        return self._loader(len(row)).of_values(row) if self.is_binary else next(self.load([row]))

    def note_stored(self, entity: M, writes: Writes) -> None:
        """Note that an object is as it is stored; tell composites and mutable types, which wrap its values."""
        if self._listens("refresh"):
            self.mapper.class_manager.dispatch.refresh(sa.inspect(entity), None, None)
        if self.documents:
            writes.before.append(self._note_documents(entity))
        for name in self._computed:
            vars(entity).pop(name, None)
        self._lacks_computed(entity)

    def _loaded(self, entity: M) -> M:
        if self._listens("load"):
            self.mapper.class_manager.dispatch.load(sa.inspect(entity), None)
        if self.documents:
            self._note_documents(entity)
        self._lacks_computed(entity)
        return entity

    def _note_documents(self, entity: M) -> Callable[[], Any]:
        return documents.note(entity, {name: documents.form(vars(entity).get(name)) for name in self.documents})

    def _lacks_computed(self, entity: M) -> None:
        """Let what a `column_property` computes raise where it was not read: it would be None."""
        if self._computed and self._computed[0] not in vars(entity):
            sa.inspect(entity).expired_attributes.update(self._computed)

    def _listens(self, event: str) -> bool:
        """Return whether a service's model has listeners: only for them is the state of an object made at once."""
        return not self.is_binary and bool(getattr(self.mapper.class_manager.dispatch, event))

    @cache  # noqa: B019 - a model lives as long as the process
    def _loader(self, width: int) -> Loader[M]:
        return Loader(self.model, tuple(self._read)[:width])

    def _deleting(self, rows: Rows, form: Any = None, *, returns_keys: bool) -> Query:
        assert rows.whereclause is not None, "there is a key or a criterion"
        delete = sa.delete(self.table).where(rows.whereclause)
        if returns_keys:
            return self.query(delete.returning(*self.ties), form, writes=True, returned=self._identities_of_keys)
        return self.query(delete, form, writes=True)


def _has_one_spelling(kind: sa.types.TypeEngine[Any]) -> bool:
    """Return whether two values of a type are equal in Python exactly if they are equal on the server."""
    is_text = isinstance(kind, sa.String) and not isinstance(kind, (sa.Enum, sa.CHAR, CITEXT)) and not kind.collation
    return is_text or isinstance(kind, sa.Integer)


def _as_in_identity_map(kind: sa.types.TypeEngine[Any], sent: Any) -> Any:
    """Return a sent key value as a session would have read it, or None if only the server can tell."""
    if isinstance(kind, sa.Uuid):
        return UUID(sent) if kind.as_uuid else str(UUID(sent))
    return sent if _has_one_spelling(kind) else None


def _values(field: str, column: sa.Column[Any], *, is_key: bool = False) -> Values:
    check = checks.of_key if is_key else checks.of_column
    is_json = isinstance(column.type, sa.JSON)
    return Values(field, column.type, check(field, column) if column in OURS and not is_json else None)


_MODELS: dict[object, Model[Any]] = {}


def model_of(model: type[M]) -> Model[M]:
    """Return what is known of a class.

    Raises:
        InvalidInputError: It is not mapped on `Base`, or not to one table with a key.
    """
    anything: Any = model
    known = _MODELS.get(model) if isinstance(anything, type) else None
    if known is not None:
        return known
    name = anything.__name__ if isinstance(anything, type) else f"this {type(anything).__name__}"
    if not isinstance(anything, type) or not issubclass(anything, Base):
        reason = "is no class that derives from mesh_storage.models.Base"
    elif "__mapper__" not in vars(model):
        reason = "is not mapped: it needs a __tablename__ and a primary key"
    elif not isinstance(model.__mapper__.persist_selectable, sa.Table):
        reason = "is mapped to more than one table: let it refer to the other by a foreign key, or use uow.session"
    elif model.__mapper__.polymorphic_on is not None and len(model.__mapper__.self_and_descendants) > 1:
        reason = "stands for several classes: use the repository of each, or uow.session"
    else:
        return _MODELS.setdefault(model, Model(model))
    raise InvalidInputError(f"{name} {reason}", field="model")
