"""Compare a write that is rolled back and repeated with a single attempt."""

from contextlib import contextmanager, suppress
from itertools import product

from sqlalchemy import inspect, select

from mesh_storage import InvalidInputError, MeshStorageError

ROLLBACKS = ["block", "rollback", "savepoint", "begin_nested"]
_KEYED = ["constructed with its key", "inspected", "read"]
_CALLS = [
    *product(["add", "add_many"], ["new"]),
    *product(["put", "put_many"], ["new", "constructed", *_KEYED]),
    *product(["update"], _KEYED),
]
CASES = [*product(_CALLS, ["unset", "None", "new"], ROLLBACKS, [False, True])]
"""Each case has a call, the object's values, a way to roll back, and whether another client writes."""


class RolledBackError(Exception):
    pass


def repeat(storage, write, rollback, *, meanwhile=lambda: None):
    """Roll back two attempts of `write`, or none if `rollback` is None. Commit one, and return its error's class."""

    def attempt(uow):
        with suppress(InvalidInputError):  # The last attempt must then raise it too.
            write(uow)

    @contextmanager
    def rolled_back(uow):
        if rollback == "rollback":
            yield
            uow.rollback()
            return
        with suppress(RolledBackError), (uow.savepoint if rollback == "savepoint" else uow.session.begin_nested)():
            yield
            raise RolledBackError

    for _ in range(2 if rollback == "block" else 0):
        with suppress(RolledBackError), storage.begin() as uow:
            attempt(uow)
            raise RolledBackError
    try:
        with storage.begin() as uow:
            for _ in range(0 if rollback in (None, "block") else 2):
                with rolled_back(uow):
                    attempt(uow)
            meanwhile()
            write(uow)
    except MeshStorageError as error:
        return type(error)
    return None


class ModelWrites:
    """The writes of one model. `columns` maps each optional attribute to a stored, a new and another client's value."""

    def __init__(self, storage, model, columns, *, key, required=None, by=None):
        self._storage = storage
        self._repository = storage.repository(model)
        self._model = model
        self._columns = columns
        self._key = key
        self._required = required or {}
        self._by = {"by": by} if by else {}

    def find_differences(self, cases):
        differences = []
        for call, values, rollback, has_other_client in cases:
            if call[1] == "read" and values == "unset" and rollback != "block" and has_other_client:
                continue  # An unchanged object stays in the session, and then shows the other client's values.
            first = self._store(*call, values, None, has_other_client)
            repeated = self._store(*call, values, rollback, has_other_client)
            if first != repeated:
                differences.append(f"{call}, {values}, {rollback}, {has_other_client}: {first} != {repeated}")
        return differences

    def _store(self, method, origin, values, rollback, has_other_client):
        entity = self._prepare(
            origin, {"unset": {}, "None": dict.fromkeys(self._columns), "new": self._pick(1)}[values]
        )

        def write(uow):
            options = self._by if method.startswith("put") else {}
            getattr(uow.repository(self._model), method)([entity] if method.endswith("many") else entity, **options)

        def write_as_other_client():
            if has_other_client and method.startswith("put"):
                self._repository.put(self._construct(self._pick(2)), **self._by)

        error = repeat(self._storage, write, rollback, meanwhile=write_as_other_client)
        with self._storage.begin() as uow:
            query = select(*(getattr(self._model, name) for name in self._columns)).filter_by(**self._key)
            return error, uow.session.execute(query).all()

    def _prepare(self, origin, values):
        self._repository.delete_many(*(getattr(self._model, name) == value for name, value in self._key.items()))
        if origin == "new":
            return self._construct(values)
        stored = self._repository.add(self._construct(self._pick(0)))
        key = {
            name: getattr(stored, name) for name, column in inspect(self._model).columns.items() if column.primary_key
        }
        if origin == "constructed":
            return self._construct(values)
        if origin == "read":
            entity = self._repository.get(*key.values())
            for name, value in values.items():
                setattr(entity, name, value)
            return entity
        entity = self._construct(values | key)
        if origin == "inspected":  # This gives a library object its instance state.
            inspect(entity)
        return entity

    def _construct(self, values):
        return self._model(**self._key | self._required | values)

    def _pick(self, index):
        return {name: choices[index] for name, choices in self._columns.items()}
