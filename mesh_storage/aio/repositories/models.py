"""The repository of any mapped class, which those of meshes, nodes and routes are too; its reads are in reading.py."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from itertools import groupby
from typing import Any, TypeVar

from sqlalchemy.orm import QueryableAttribute

from mesh_storage.aio.repositories.reading import AsyncModelReader
from mesh_storage.errors import ConflictError, InvalidInputError, MeshStorageError
from mesh_storage.models.base import UNDONE
from mesh_storage.models.deferred import differ_unlisted
from mesh_storage.postgres.statement import Row
from mesh_storage.statements import checks
from mesh_storage.statements.loading import M
from mesh_storage.statements.mapped.columns import Names
from mesh_storage.statements.mapped.objects import objects_of
from mesh_storage.statements.mapped.queries import Bound, Criterion
from mesh_storage.statements.mapped.rejections import with_field
from mesh_storage.statements.mapped.writing import Deferrable, Sent

_ROUNDS = 5
"""How often `put` looks for rows that others are adding and deleting."""
_TURN = 1_000
T = TypeVar("T")


async def _by_turns(length: int, work: Callable[[slice], list[T]]) -> list[T]:
    """Work through many rows in parts, and let other tasks go on in between."""
    done = work(slice(_TURN))
    for begin in range(_TURN, length, _TURN):
        await asyncio.sleep(0)
        done += work(slice(begin, begin + _TURN))
    return done


class AsyncModelRepository(AsyncModelReader[M]):
    """The repository of a mapped class, as `uow.repository(Device)` returns it."""

    async def add(self, entity: M) -> M:
        """Add an object, and return it with its key, its defaults and all else that the database gives.

        Raises:
            AlreadyExistsError: Its key is taken, or another value that is unique.
            MissingReferenceError: It refers to a row that does not exist.
            InvalidInputError: A value is invalid; names the field.
        """
        return (await self.add_many([entity]))[0]

    async def add_many(self, entities: Iterable[M]) -> list[M]:
        """Add many objects by one statement, all or none, and return them as `add` does."""
        objects, listed = objects_of(self._model), checks.many("entities", entities)
        held = objects.checked(listed, are_new=True)
        rows = await _by_turns(len(held), lambda part: objects.new(held[part]))
        with self._transaction.apart(listed):
            stored = await self._insert(rows)
        if len(listed) <= _TURN:
            return self._take(listed, stored, is_added=True)

        def take(part: slice) -> list[M]:
            return self._take(listed[part], stored[part], is_added=True)

        # As a part of the statement: if it is cancelled half-way, the unit of work can only be rolled back.
        return await self._transaction.perform(_by_turns, len(listed), take)

    async def put(self, entity: M, *, by: Iterable[QueryableAttribute[Any]] | None = None) -> M:
        """Add an object, or replace the attributes that it holds in the stored one; return it as it is stored.

        Any number of processes may do so at once. No version is compared, and nothing is written if nothing differs.

        Args:
            entity: The object.
            by: The attributes of a unique key by which it is found, in place of the primary key, which then stays.

        Raises:
            AlreadyExistsError, MissingReferenceError, InvalidInputError: As for `add`.
        """
        return (await self.put_many([entity], by=by))[0]

    async def put_many(self, entities: Iterable[M], *, by: Iterable[QueryableAttribute[Any]] | None = None) -> list[M]:
        """Put many objects, all or none, and return them as `put` does; no two may have the same key."""
        objects, listed = objects_of(self._model), checks.many("entities", entities)
        held = objects.checked(listed, are_new=False)
        keys, rows = objects.identified(held, by)
        self._transaction.keep_together()
        with self._transaction.apart(listed):
            stored = await self._put(held, rows, keys)
        return self._take(listed, [stored[number] for number in range(len(listed))])

    async def update(self, entity: M) -> M:
        """Store what was changed of an object, and return it with its new version and what else the database sets.

        It is found by its primary key. One that was never read, and so has no version, replaces what is stored.

        Raises:
            NotFoundError: It does not exist.
            ConflictError: It was changed since it was read, so it has another version; see `actual`.
            AlreadyExistsError, MissingReferenceError, InvalidInputError: As for `add`.
        """
        objects = objects_of(self._model)
        objects.checked([entity], are_new=False)
        key, values, expected = objects.changes(entity)
        with self._transaction.apart([entity]):
            while not (rows := await self._write(objects.sql.update(key, values, expected), [values])):
                expected = self._own_version(entity, await self.get(*key), key, expected)
        return self._take([entity], rows)[0]

    async def delete(self, key: Any, *more: Any) -> None:
        """Delete the object with this primary key.

        Raises:
            NotFoundError: There is none.
            MissingReferenceError: A row refers to it whose foreign key does not cascade.
        """
        if not await self._transaction.execute(*self._model.delete.bound(self._model.key((key, *more)))):
            raise self._model.not_found((key, *more))

    async def delete_many(self, *criteria: Criterion) -> int:
        """Delete the objects that match all criteria, of which there must be one, and return how many."""
        if not criteria:
            raise InvalidInputError("delete_many takes at least one criterion; for all, true()", field="criteria")
        session = self._transaction.session  # it needs the keys of the deleted rows if it has objects
        purpose = "delete_returning" if session is not None and session.identity_map else "delete"
        return await self._transaction.execute(*self._model.matching(purpose, criteria))

    async def _write(self, statement: Bound, rows: Sequence[Sent]) -> list[Row]:
        """Execute a statement that sends these rows; if the server rejects a value, name its attribute."""
        try:
            return await self._transaction.fetch_all(*statement)
        except InvalidInputError as error:
            named = with_field(error, self._model.values, rows)
            if named is None:
                raise
            raise self._transaction.fail(named) from error.__cause__

    async def _insert(self, rows: list[Sent], *, skip_existing: bool = False, by: Names = ()) -> list[Row]:
        """Insert rows by one statement; by another from where they begin or cease to bring a key that is counted."""
        objects = objects_of(self._model)
        stored: list[Row] = []
        runs = [list(run) for _, run in groupby(rows, objects.columns.counted.intersection)]
        runs = [each for run in runs for each in ([run] if any(run) else [[row] for row in run])]  # of defaults alone
        if len(runs) > 1:
            self._transaction.keep_together()
        for run in runs:
            stored += await self._write(objects.sql.insert(run, skip_existing=skip_existing, by=by), run)
        if len(stored) < len(rows) and not skip_existing:
            raise self._transaction.fail(MeshStorageError(f"a trigger or a rule has left out a {self._model.name}"))
        return stored

    async def _put(self, held: list[dict[str, Any]], rows: list[Sent], by: Names) -> dict[int, Row]:
        """Replace the rows that are there and add the others; return all by their numbers.

        Not by ON CONFLICT DO UPDATE, which fails now and then if two add the same row and it has a second unique key.
        """
        objects = objects_of(self._model)
        alike = defaultdict[object, list[int]](list)
        for number, row in enumerate(rows):
            alike[(*row, *(row[name] is None for name in by)) if row else None].append(number)
        keyless = alike.pop(None, [])
        added = await self._insert(objects.new([held[number] for number in keyless], as_held=True))
        stored = dict(zip(keyless, added, strict=True))
        groups = [numbers for _, numbers in sorted(alike.items(), key=repr)]
        keys = {number: objects.canonical_key(row, by) for number, row in enumerate(rows) if row}
        is_locked = False
        for left in reversed(range(_ROUNDS)):
            differing, deferrable = await self._compare(rows, groups, by, stored)
            # Nothing is locked before all are there, and all add in one order: so no two wait for each other.
            new = sorted(keys.keys() - {*stored, *differing}, key=lambda number: repr(keys[number]))
            if new and deferrable is Deferrable.KEY and not is_locked:  # locks take the place of ON CONFLICT
                await self._transaction.fetch_all(*objects.sql.lock_keys([keys[number] for number in new]))
                is_locked = True
                continue
            sent = objects.new([held[number] for number in new], as_held=True)
            sent = [row | {name: rows[number][name] for name in by} for row, number in zip(sent, new, strict=True)]
            # In the last round, the server reports which constraint is violated.
            skips = left > 0 and deferrable is not Deferrable.KEY
            added = await self._insert(sent, skip_existing=skips, by=by if deferrable else ())
            if len(added) == len(new):
                stored |= zip(new, added, strict=True)
                for numbers in groups:
                    changes = {n: objects.renewed(held[n], differing[n]) | rows[n] for n in numbers if n in differing}
                    if changes:
                        listed, sent = [*changes], [*changes.values()]
                        replace = objects.sql.replace(sent, by, [differing[number] for number in changes])
                        stored |= {listed[row[-1]]: row[:-1] for row in await self._write(replace, sent)}
            if len(stored) == len(rows):
                return stored
        raise self._transaction.fail(
            ConflictError(f"a {self._model.name} is deleted as often as it is put", retryable=True)
        )

    async def _compare(
        self, rows: list[Sent], groups: list[list[int]], by: Names, stored: dict[int, Row]
    ) -> tuple[dict[int, Row], Deferrable]:
        """Add the rows that are stored unchanged to `stored`.

        Returns the stored rows that differ, and which constraints of the table are deferrable.

        Raises:
            InvalidInputError: The server finds two of the keys equal, as it may under a collation that ignores case.
        """
        objects = objects_of(self._model)
        differing: dict[int, Row] = {}
        deferrable = Deferrable.NONE
        for numbers in groups:
            missing = [number for number in numbers if number not in stored]
            sent = [rows[number] for number in missing]
            for row in await self._write(objects.sql.compare(sent, by), sent) if sent else ():
                differs, position = row[-2:]
                if position < 0:
                    deferrable = min(deferrable, Deferrable(position))
                else:
                    (differing if differs else stored)[missing[position]] = row[:-2]
        found = [*stored.values(), *differing.values()]
        if len(found) > 1 and len(set(map(repr, self._model.identities(found)))) < len(found):
            raise self._transaction.fail(objects.duplicate_key(by))
        return differing, deferrable

    def _take(self, entities: list[M], rows: list[Row], *, is_added: bool = False) -> list[M]:
        objects, writes = objects_of(self._model), self._transaction.writes
        for entity, row in zip(entities, self._model.read(rows), strict=True):
            objects.take(entity, row, writes, is_added=is_added)
        return entities

    def _own_version(self, entity: M, stored: M, key: list[Any], expected: object) -> Any:
        """Return the stored version, if it is not the expected one because of what the object does not hold.

        Raises:
            ConflictError: Somebody has changed what it holds.
        """
        name, version = self._model.name, objects_of(self._model).columns.version
        described = f"the {name} {self._model.describe_key(key)}"
        actual: Any = version and getattr(stored, version)
        if expected is None or actual == expected:
            raise ConflictError(f"{described} was added anew meanwhile, or a policy keeps it as it is")
        if actual == getattr(entity, UNDONE, None) or differ_unlisted(stored, entity):
            return actual
        raise ConflictError(
            f"{described} was read in version {expected}, but has version {actual}; read it and change it again",
            actual=actual,
            compared=(name, key[0] if len(key) == 1 else (*key,), expected),
        )
