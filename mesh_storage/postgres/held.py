"""What an ORM session holds, and SQLAlchemy does not look after: JSON changed in place, and rows that others write."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from functools import cache
from typing import Any
from weakref import WeakKeyDictionary

from sqlalchemy import JSON, inspect, select, tuple_
from sqlalchemy.orm import Mapper, Session
from sqlalchemy.orm.attributes import set_committed_value

from mesh_storage.models.base import Base
from mesh_storage.postgres.documents import form, note
from mesh_storage.postgres.statement import Parameters, Statement

_FEW = 1000
"""So many objects with JSON are kept before those are let go that nobody has any more."""


class Held:
    """The objects of a session that are stored."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._documents = WeakKeyDictionary[object, dict[str, tuple[Any, bytes]]]()
        """The JSON of each object as it was stored last."""
        self._kept: list[object] = []
        """The same objects: SQLAlchemy forgets one that it takes for unchanged as soon as the caller does."""
        self._most = _FEW

    def note(self, entity: object) -> None:
        """Note the JSON of an object, which is as it is stored."""
        values = vars(entity)
        documents = {
            name: values[name] for name in _json_attributes(inspect(entity).mapper) if values.get(name) is not None
        }
        if documents:
            forms = {name: form(value) for name, value in documents.items()}
            self._documents[entity] = {name: (value, forms[name]) for name, value in documents.items()}
            note(entity, forms)  # for a repository that is given it
            self._kept.append(entity)
            if len(self._kept) > self._most:
                self.sweep()

    def sweep(self) -> list[tuple[object, str]]:
        """Return all that `changed_in_place` yields, and let go of unchanged objects that nobody else has."""
        changed = list(self.changed_in_place())
        self._kept.clear()
        self._kept += self._documents
        self._most = max(_FEW, 2 * len(self._kept))
        return changed

    def changed_in_place(self, entities: Iterable[object] | None = None) -> Iterator[tuple[object, str]]:
        """Yield those of the objects, or of all, whose JSON was changed in place since, with its attribute's name."""
        for entity in list(self._documents) if entities is None else entities:
            values = vars(entity)
            for name, (value, stored) in self._documents.get(entity, {}).items():
                if values.get(name) is value and form(value) != stored:
                    yield entity, name

    def changed_ahead_of(self, statement: Statement, parameters: Parameters) -> bool:
        """Return whether JSON was changed in place that a statement of a repository may read or write."""
        return bool(self._documents) and any(self.changed_in_place(self.concerned(statement, parameters)))

    def concerned(self, statement: Statement, parameters: Parameters) -> list[Any]:
        """Return the objects whose rows a statement of a repository may read or write."""
        keys = parameters.get("id", parameters.get("key"))  # with an id, the key is that of deliveries
        if keys is None or "limit" in parameters:
            held: list[Any] = list(self._session.identity_map.values())
            return [each for each in held if inspect(each).mapper.local_table.name in statement.tables]
        keys = [keys] if isinstance(keys, (str, int)) else keys
        entities = (
            self._session.identity_map.get(mapper.identity_key_from_primary_key((key,)))
            for mapper in _mappers(statement.tables)
            for key in keys
        )
        return [each for each in entities if each is not None]

    def read_again(self, entities: Collection[Any]) -> None:
        """Read the columns of objects again, and let go what is deleted."""
        by_mapper = defaultdict[Mapper[Any], dict[Any, Any]](dict)
        for each in entities:
            state = inspect(each)
            by_mapper[state.mapper][state.identity] = each
        for mapper, held in by_mapper.items():
            key, names = mapper.primary_key, [each.key for each in mapper.column_attrs if not each.deferred]
            columns = [getattr(mapper.class_, name) for name in names]
            for row in self._session.execute(select(*key, *columns).where(tuple_(*key).in_(held))).all():
                values: tuple[Any, ...] = tuple(row)
                entity = held.pop(values[: len(key)])
                for name, value in zip(names, values[len(key) :], strict=True):
                    if name not in inspect(entity).expired_attributes:  # an expired one is read when it is needed
                        set_committed_value(entity, name, value)
                self.note(entity)
            for deleted in held.values():
                self._session.expunge(deleted)


@cache
def _json_attributes(mapper: Mapper[Any]) -> tuple[str, ...]:
    return tuple(each.key for each in mapper.column_attrs if isinstance(each.columns[0].type, JSON))


def _mappers(tables: frozenset[str]) -> list[Mapper[Any]]:
    """Return the mappers of tables with a single column as their key, those of a service's subclasses too."""
    mappers = [each for each in Base.registry.mappers if len(each.primary_key) == 1]
    return [each for each in mappers if getattr(each.local_table, "name", None) in tables]
