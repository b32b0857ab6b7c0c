"""The base class of the three infrastructure repositories, whose aggregates have their own id and are written whole."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain, repeat
from typing import Any

from sqlalchemy import func, inspect, select
from sqlalchemy.orm.attributes import set_committed_value

from mesh_storage.aio.repositories.base import AsyncKeyedRepository
from mesh_storage.errors import ConflictError, InvalidInputError
from mesh_storage.models.base import UNDONE, mark_written, new_id
from mesh_storage.postgres.statement import Statement
from mesh_storage.statements import checks
from mesh_storage.statements.aggregates import TIMES, Infrastructure
from mesh_storage.statements.loading import M

_NOW = Statement(lambda: select(func.now()), writes=True)  # asked for only ahead of a write


class AsyncInfrastructureRepository(AsyncKeyedRepository[M]):
    """A kind of infrastructure that administrators define."""

    _infrastructure: Infrastructure[M]

    async def add(self, entity: M) -> M:
        """Add an aggregate and return it with its id (generated if it has none), its defaults and its times.

        Raises:
            AlreadyExistsError: The id or the name is taken.
            MissingReferenceError: It refers to an aggregate that does not exist.
            InvalidInputError: A value is invalid; names the field.
        """
        kind = self._infrastructure
        [instance] = kind.new(kind.name, [entity])
        id_ = instance.get("id")
        values = kind.values({**instance, "id": new_id(kind.prefix) if id_ is None else id_})
        with self._transaction.apart([entity]):
            given = await self._transaction.fetch_one(kind.add, values)
        assert given is not None, "a row was added"
        lacking = kind.lacking(instance)
        *times, instance[kind.version_name] = given
        values.update(zip(TIMES, times, strict=True))
        instance.update((name, value) for name, value in values.items() if instance.get(name) is None)
        kind.unlist(entity)
        mark_written(entity, self._transaction.writes, lacking)
        return entity

    async def add_many(self, entities: Iterable[M]) -> list[M]:
        """Add many aggregates by COPY, all or none, and return them as `add` does."""
        kind = self._infrastructure
        given = checks.many("entities", entities)
        instances = kind.new(kind.name, given)
        if len(set(map(id, given))) < len(given):  # it would be stored twice, under two ids
            raise InvalidInputError(f"entities must not contain the same {kind.name} twice", field="entities")
        if not given:
            return given
        named = set(chain.from_iterable(instances))
        ids = [instance.get("id") for instance in instances]
        with_id = [instance for instance in instances if instance.get("id") is not None]
        kind.checks["id"].column([instance["id"] for instance in with_id], with_id)
        # An attribute that no entity sets has the same value in all rows; a time defaults to now() in the database.
        shared = {name: kind.column(name, [None])[0] for name in kind.others if name not in named}
        columns = {
            name: kind.column(name, [instance.get(name) for instance in instances], instances)
            for name in kind.others
            if name in named
        }
        with self._transaction.apart(given):
            now = await self._fetch_value(_NOW)
            for name in TIMES:
                if name in columns:
                    columns[name] = [now if value is None else value for value in columns[name]]
            sent: dict[str, Iterable[Any]] = {
                **{name: repeat(value) for name, value in shared.items() if value is not None},
                **columns,
            }
            shared |= {name: now for name in TIMES if name in shared}
            columns["id"] = []
            rows = zip(_ids(kind.prefix, ids, columns["id"]), *sent.values(), strict=False)
            await self._transaction.copy(kind.table.name, [kind.columns[name].name for name in ("id", *sent)], rows)
            versions: dict[str, int] = dict(await self._transaction.fetch_all(kind.versions, {"id": columns["id"]}))
        columns[kind.version_name] = [versions[id_] for id_ in columns["id"]]
        lacking = list(map(kind.lacking, instances))
        for name, values in columns.items():
            for instance, value in zip(instances, values, strict=True):
                if instance.get(name) is None:
                    instance[name] = value
        for instance, entity, names in zip(instances, given, lacking, strict=True):
            instance.update(shared)
            kind.unlist(entity)
            mark_written(entity, self._transaction.writes, names)
        return given

    async def update(self, entity: M) -> M:
        """Update an aggregate, identified by its id, and return it with its new version and `updated`.

        `created` keeps its stored value; None is replaced by the default, as in `add`. One that was never read, and so
        has no version, replaces what is stored.

        Raises:
            NotFoundError: The aggregate does not exist.
            ConflictError: It was changed since it was read, so it has another version; see `actual`.
            AlreadyExistsError, MissingReferenceError, InvalidInputError: As for `add`.
        """
        kind = self._infrastructure
        kind.attributes(kind.name, [entity])
        values = kind.values({name: getattr(entity, name) for name in kind.columns if name not in kind.deferred})
        expected = getattr(entity, kind.version_name)
        with self._transaction.apart([entity]):
            row = await self._transaction.fetch_one(kind.update, {**values, "expected_version": expected})
            while row is None:
                own = await self._own_version(entity, values["id"], expected)
                row = await self._transaction.fetch_one(kind.update, {**values, "expected_version": own})
        self._transaction.writes.note_change(entity)
        # Mark the attributes as committed, so that a session does not flush them again.
        history = inspect(entity).committed_state
        for name in kind.changed:
            given = getattr(entity, name)
            if name in history or name not in vars(entity) or (given is None and values[name] is not None):
                set_committed_value(entity, name, values[name] if given is None else given)
        for name, value in zip((*TIMES, kind.version_name), row, strict=True):
            set_committed_value(entity, name, value)
        mark_written(entity, self._transaction.writes)
        return entity

    async def _own_version(self, entity: M, id_: str, expected: int | None) -> int:
        """Return the stored version, if it is not the expected one because of what this aggregate does not hold.

        Raises:
            NotFoundError: The aggregate does not exist.
            ConflictError: Somebody has changed what it holds.
        """
        kind = self._infrastructure
        stored = await self.get(id_)
        actual: int = getattr(stored, kind.version_name)
        if actual == getattr(entity, UNDONE, None) or kind.differ_unlisted(stored, entity):
            return actual
        raise ConflictError(
            f"the {kind.name} {id_!r} was read in version {expected}, but has version {actual}; read it and "
            "change it again",
            actual=actual,
            compared=(kind.name, id_, expected),
        )


def _ids(prefix: str, given: Iterable[str | None], used: list[str]) -> Iterator[str]:
    """Yield an id for each row, generated if none is given, and append it to `used`."""
    for id_ in given:
        used.append(new_id(prefix) if id_ is None else id_)
        yield used[-1]
