"""Run a random program with and without the precompiled writes, and compare what it can observe after each step."""

import random
import sys
import warnings
from collections import Counter
from contextlib import contextmanager, suppress
from copy import deepcopy
from dataclasses import dataclass, field
from importlib import import_module
from itertools import zip_longest
from typing import Any

import psycopg
import pytest
import sqlalchemy as sa
from psycopg import sql
from sqlalchemy import orm
from sqlalchemy.orm.collections import InstrumentedList
from sqlalchemy.orm.exc import FlushError

from mesh_storage import AlreadyExistsError, MeshStorageError, Node
from tests.mapping.write_listeners import ListenerError, Listeners
from tests.mapping.write_models import (
    FORBIDDEN,
    HIDDEN,
    KINDS,
    SKIPPED,
    VALUES_PER_STEP,
    VIOLATING,
    describe_library_models,
    quote,
)
from tests.support.both_apis import opener
from tests.support.helpers import Undo, run_on

STATUSES = ("transient", "pending", "persistent", "deleted", "detached", "was_deleted")
CLOCKED = ("created", "updated")
"""The columns of the library's models that show the time of a write."""
UNREPEATABLE_VERSIONS = ("xmin", "clock")
GIVEN_KEYS = ("given integer", "text", "composite", "node", "mesh")
DIRECT_STEPS = {"add": 2, "add_many": 2, "put": 3, "put_many": 3, "update": 5, "delete": 3, "get": 2, "interfere": 2}
BLOCK_STEPS = DIRECT_STEPS | {"edit": 6, "edit_all": 3, "list": 3, "commit": 3, "rollback": 1, "savepoint": 3}
SESSION_STEPS = BLOCK_STEPS | {"session_add": 7, "session_delete": 4, "flush": 6, "begin_nested": 3, "read": 2}


@contextmanager
def turning_path_off():
    """Leave every write to SQLAlchemy's flush."""
    with pytest.MonkeyPatch.context() as patch:
        for api in ("aio", "sync"):
            for module in ("_session.flusher", "_mapping.row_writer"):
                patch.setattr(f"mesh_storage.{api}.{module}.may_write_rows", lambda *_: False)
        yield


@contextmanager
def ordering_object_sets():
    """Make the order of SQLAlchemy's sets of objects repeatable. It would otherwise depend on their addresses."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(orm.InstanceState, "__hash__", lambda _: 0)
        yield


@contextmanager
def counting_pipelines():
    """Yield a list that gets an item whenever the precompiled writes send their statements."""
    calls = []

    def count(send):
        def send_counted(transaction, batches):
            calls.append(len(batches))
            return send(transaction, batches)

        return send_counted

    with pytest.MonkeyPatch.context() as patch:
        for api in ("aio", "sync"):
            for name in ("_session.flusher", "_mapping.row_writer"):
                module = import_module(f"mesh_storage.{api}.{name}")
                patch.setattr(module, "send_batches", count(module.send_batches))
        yield calls


def describe_error(error):
    """Return an error's class and attributes, but not its message, on which no caller can rely."""
    cause = getattr(error, "orig", None)
    details = {
        name: getattr(error, name, None) for name in ("field", "sqlstate", "constraint", "retryable", "committed")
    }
    if cause is not None:
        details |= {"orig": type(cause).__name__, "sqlstate": getattr(cause, "sqlstate", None)}
    return {"error": type(error).__name__} | {name: value for name, value in details.items() if value is not None}


@dataclass
class Observation:
    """One step, and everything that the program can see after it."""

    step: str
    arguments: list[Any] = field(default_factory=list)
    outcome: Any = None
    warnings: list[str] = field(default_factory=list)
    events: list[Any] = field(default_factory=list)
    objects: list[dict[str, Any]] = field(default_factory=list)
    rows: Any = None
    error: Exception | None = None
    maybe_expired: frozenset[int] = frozenset()
    """The positions of the objects that a block held when it, or one of its writes, failed."""


class Program:
    """Random steps on the models of a world. Equal seeds choose equal steps, as long as these have equal results."""

    def __init__(self, seed, world, storage, admin):
        self.chance = random.Random(f"program {seed}")
        self.world = world
        self.storage = storage
        self.admin = admin
        self.shapes = {shape.model: shape for shape in world.shapes}
        self.observations = []
        self.objects = []
        """Every object that the program has seen. Its position stands for its identity."""
        self.uow = None
        self.steps = DIRECT_STEPS
        self.depth = 0
        self.has_invalid_value = False
        self.serial = 0
        self.steps_begun = 0
        self.arguments = []
        self.versions = {}
        self.deleted = set()
        self.deleted_together = set()
        self.sessions = set()
        self.maybe_expired = frozenset()
        self.fault_rate = self.chance.choice([0, 0.01, 0.04])
        self.listeners = Listeners(seed, self)

    def run(self):
        with self.listeners.registered():
            return self.take_all_steps()

    def take_all_steps(self):
        if self.world.shapes[0].key == "mesh":
            self.admin.execute("DELETE FROM nodes; DELETE FROM mesh")
        else:
            self.admin.execute(f"TRUNCATE {', '.join(shape.table for shape in self.world.shapes)}")
        self.admin.execute("DELETE FROM audit")
        for shape in self.world.shapes:
            self.perform("add_many", lambda shape=shape: self.add_many(shape))
        for _ in range(4):
            if self.chance.random() < 0.3:
                self.take_steps(4)
            else:
                self.perform("block", self.run_block)
        return self.observations

    # Running and observing

    def perform(self, name, action):
        """Run one step and record it. Return its error, if any."""
        self.steps_begun += 1
        self.skip_gaps()
        observation = Observation(f"{'  ' * (self.depth + (self.uow is not None))}{name}")
        held = {position for position, entity in enumerate(self.objects) if sa.inspect(entity).persistent}
        known_count = len(self.objects)
        outer, self.arguments = self.arguments, observation.arguments
        with warnings.catch_warnings(record=True, action="always", category=sa.exc.SAWarning) as caught:
            try:
                observation.outcome = self.describe(action())
            except (MeshStorageError, sa.exc.SQLAlchemyError, Undo, ListenerError) as error:
                observation.error = error
                observation.outcome = describe_error(error)
        self.arguments = outer
        if observation.error is not None and not isinstance(observation.error, Undo):
            self.maybe_expired |= held
        if observation.error is not None and name == "block":
            self.maybe_expired |= {*range(known_count, len(self.objects))}
        observation.maybe_expired = self.maybe_expired
        observation.events = self.listeners.take_events()
        self.note_deletions()
        observation.warnings = sorted({warning.category.__name__ for warning in caught})
        observation.objects = [self.describe_object(entity) for entity in self.objects]  # This list grows meanwhile.
        if self.uow is None or name == "commit":
            observation.rows = self.read_rows()
        self.observations.append(observation)
        return observation.error

    def note_deletions(self):
        """Remember the objects that were deleted together. Chance decides whose parents SQLAlchemy loads for that."""
        deleted = {sa.inspect(entity) for entity in self.objects if sa.inspect(entity).was_deleted}
        if len(deleted - self.deleted) > 1:
            self.deleted_together |= deleted - self.deleted
        self.deleted = deleted

    def skip_gaps(self):
        """Start a new range of generated values, because a failed write may have used more of them in one run."""
        start = self.steps_begun * VALUES_PER_STEP
        self.world.start = start
        self.world.calls.clear()
        if sequences := self.world.sequences:
            positions = [start * direction for direction in sequences.values()]
            query = "SELECT setval(name, position) FROM unnest(%s::text[], %s::int[]) AS given (name, position)"
            self.admin.execute(query, [[*sequences], positions])

    def read_rows(self):
        rows = {}
        for shape in self.world.shapes:
            values = "to_jsonb(stored)"
            version = "NULL"
            if shape.version == "clock":
                values += " - 'created' - 'updated' - 'version'"
            if shape.version in UNREPEATABLE_VERSIONS:
                version = quote(sa.inspect(shape.model).version_id_col.name)
            found = self.admin.execute(f"SELECT ({values})::text, {version} FROM {shape.table} AS stored ORDER BY 1")
            rows[shape.model.__name__] = [(row, self.rank_version(version)) for row, version in found]
        query = "WITH events AS (DELETE FROM audit RETURNING *) SELECT event, detail FROM events ORDER BY id"
        events = self.admin.execute(query).fetchall()
        return rows | {"audit": sorted(events) if self.world.has_tree else events}

    def describe(self, value):
        if type(value) in self.shapes:
            return f"#{self.remember(value)}"
        if isinstance(value, list) and any(type(item) in self.shapes for item in value):
            return [*map(self.describe, value)]
        if isinstance(value, sa.ClauseElement):
            return str(value)
        return f"{type(value).__name__} {value!r}"

    def remember(self, entity):
        for position, known in enumerate(self.objects):
            if known is entity:
                return position
        self.objects.append(entity)
        return len(self.objects) - 1

    def describe_object(self, entity):
        """Return an object's state and loaded attributes, without loading any."""
        state = sa.inspect(entity)
        self.sessions.add(state.session)  # A deleted object would become detached whenever its session is collected.
        values = {name: self.describe(value) for name, value in vars(entity).items() if name in state.mapper.attrs}
        if state in self.deleted_together:
            values = {name: value for name, value in values.items() if name not in ("parent", "mesh")}
        for name in values.keys() & CLOCKED:
            values[name] = type(vars(entity)[name]).__name__
        if isinstance(labels := vars(entity).get("mesh_labels"), dict):  # jsonb does not keep the order of keys.
            values["mesh_labels"] = self.describe(dict(sorted(labels.items())))
        if state.transient:  # A failed flush leaves the values that it has generated so far, and a retry replaces them.
            values.pop("version", None)
        if self.shapes[type(entity)].version in UNREPEATABLE_VERSIONS:
            for name in values.keys() & {state.mapper.get_property_by_column(state.mapper.version_id_col).key}:
                values[name] = self.rank_version(vars(entity)[name])
        status = [name for name in STATUSES if getattr(state, name)]
        return values | {"(model)": type(entity), "(status)": status, "(identity)": state.identity}

    def rank_version(self, version):
        """Replace a version that differs between runs by the number of versions that the program has seen before."""
        return version and self.versions.setdefault(version, len(self.versions))

    def note(self, *arguments):
        self.arguments += arguments

    def take_steps(self, count):
        """Take random steps. In a savepoint, the error of one usually ends the savepoint."""
        for _ in range(count):
            (name,) = self.chance.choices([*self.steps], [*self.steps.values()])
            if self.depth and name in ("commit", "rollback"):
                continue
            error = self.perform(name, getattr(self, name))
            if error is None or self.uow is None:
                continue
            if self.depth and self.chance.random() < 0.8:
                raise error
            if not self.depth and self.chance.random() < 0.8:
                name = self.chance.choice(["commit", "commit", "rollback"])
                if self.perform(name, getattr(self, name)):
                    self.perform("rollback", self.rollback)

    def run_block(self):
        chance = self.chance
        try:
            with self.storage.begin() as self.uow:
                self.steps = chance.choice([BLOCK_STEPS, SESSION_STEPS])
                for shape in self.world.shapes:
                    if chance.random() < 0.7:
                        self.perform("list", lambda shape=shape: self.list(shape))
                self.take_steps(chance.randint(3, 9))
                self.skip_gaps()
                if chance.random() < 0.15:
                    raise Undo
        finally:
            self.uow = None
            self.steps = DIRECT_STEPS
            self.has_invalid_value = False

    # Choosing objects and values

    def repository(self, shape):
        return (self.storage if self.uow is None else self.uow).repository(shape.model)

    def in_session(self, work):
        return run_on(self.uow.session, work)

    def is_faulty(self):
        return self.chance.random() < self.fault_rate

    def claim_invalid_value(self):
        """Allow one invalid value in a block, because chance decides which of two objects a flush checks first."""
        is_allowed = not self.has_invalid_value
        self.has_invalid_value = self.uow is not None
        return is_allowed

    def choose_shape(self):
        return self.chance.choice(self.world.shapes)

    def choose_object(self, shape, *, is_outside_allowed=True):
        """Return a stored object, usually one of the block, or a recent one."""
        states = [sa.inspect(entity) for entity in self.objects if type(entity) is shape.model]
        stored = [state for state in states if state.has_identity and (not state.was_deleted or self.is_faulty())]
        candidates = [state for state in stored if state.persistent]
        if is_outside_allowed and (not candidates or self.chance.random() < 0.15):
            candidates = stored[-4:]
        return self.chance.choice(candidates).obj() if candidates else None

    def choose_key(self, shape):
        if (entity := self.choose_object(shape)) is not None:
            return sa.inspect(entity).identity
        return shape.create_key(1)

    def create_key(self, shape):
        """Return an unused key. The keys are not in ascending order, in which a flush would write their rows."""
        self.serial += 1
        return shape.create_key(self.serial * 37 % 991)

    def choose_value(self, shape, name):
        chance = self.chance
        if name == shape.number and name not in shape.kinds:
            if self.is_faulty() or (shape.features & {"skipping trigger", "row security"} and chance.random() < 0.1):
                return chance.choice([VIOLATING, SKIPPED, SKIPPED, HIDDEN, FORBIDDEN])
            return chance.randint(1, 9)
        if name == shape.unique:
            self.serial += 1
            return f"u{chance.randint(1, self.serial) if self.is_faulty() else self.serial}"
        kind = shape.kinds[name]
        if kind.invalid and self.is_faulty() and self.claim_invalid_value():
            return deepcopy(chance.choice(kind.invalid))
        # A flush converts labels of None as it checks each object, so an invalid one would stop that at a random point.
        if name not in (*shape.required, "mesh_labels") and chance.random() < 0.15:
            return None
        value = chance.choice(kind.values)
        return value if value is sa.JSON.NULL else deepcopy(value)

    def choose_names(self, shape):
        names = [shape.number, shape.unique, *shape.kinds]
        return [
            name for name in names if self.chance.random() < 0.6 or (name in shape.required and not self.is_faulty())
        ]

    def construct(self, shape, names=None, *, key=None, is_linked=True):
        """Return a new object, which may have a parent or children."""
        chance = self.chance
        values = {name: self.choose_value(shape, name) for name in names or self.choose_names(shape)}
        if key is None and self.is_faulty():
            key = self.choose_key(shape)
        elif key is None and (shape.key in GIVEN_KEYS or chance.random() < 0.05):
            key = self.create_key(shape)
        if key:
            values |= zip(shape.keys, key, strict=True)
        if is_linked and shape.parent is not None and chance.random() < 0.7:
            values |= self.choose_parent(shape)
        for child in self.world.shapes:
            name = self.name_children(child)
            if is_linked and child.parent is shape and hasattr(shape.model, name) and chance.random() < 0.2:
                values[name] = [self.construct(child, is_linked=False) for _ in range(chance.randint(0, 3))]
        shown = {name: self.describe(value) for name, value in values.items()}
        children = {name: values.pop(name) for name in [*values] if name.startswith("children")}
        entity = shape.model(**values)
        for name, members in children.items():  # A dataclass's constructor does not take a backref.
            setattr(entity, name, members)
        self.note(f"{self.describe(entity)} = {shape.model.__name__}", shown)
        return entity

    def name_children(self, shape):
        return "nodes" if shape.key == "node" else f"children_{shape.model.__name__}"

    def choose_parent(self, shape):
        link = "mesh" if shape.key == "node" else "parent"
        if hasattr(shape.model, link) and self.chance.random() < 0.35:
            parent = self.choose_object(shape.parent, is_outside_allowed=False)
            if parent is None or self.chance.random() < 0.3:
                parent = self.construct(shape.parent, is_linked=False)
            return {link: parent}
        if self.is_faulty():
            return dict(zip(shape.foreign_key, shape.parent.create_key(999), strict=True))
        if (parent := self.choose_object(shape.parent)) is None:
            return {}
        return dict(zip(shape.foreign_key, sa.inspect(parent).identity, strict=True))

    def construct_many(self, shape):
        names = self.choose_names(shape) if self.chance.random() < 0.6 else None
        is_linked = self.chance.random() < 0.6
        return [self.construct(shape, names, is_linked=is_linked) for _ in range(self.chance.randint(2, 5))]

    def construct_replacement(self, shape, by):
        """Return a new object that may match a stored row."""
        stored = self.choose_object(shape) if self.chance.random() < 0.6 else None
        is_linked = self.chance.random() < 0.4
        if by is None:
            key = None if stored is None else sa.inspect(stored).identity
            if key is None and self.chance.random() < 0.7:
                key = self.create_key(shape)
            return self.construct(shape, key=key, is_linked=is_linked)
        entity = self.construct(shape, key=None if shape.key in GIVEN_KEYS else (), is_linked=is_linked)
        value = f"u{self.chance.randint(1, 6)}" if stored is not None else self.choose_value(shape, shape.unique)
        setattr(entity, shape.unique, value)
        self.note({shape.unique: value})
        return entity

    def change(self, entity, names=None):
        """Assign attributes of an object, or change its JSON values and arrays in place."""
        chance = self.chance
        shape = self.shapes[type(entity)]
        self.note(self.describe(entity))
        for name in names or chance.sample([shape.number, shape.unique, *shape.kinds], 2):
            value = self.choose_value(shape, name)
            current = None
            if name not in shape.filled_early and self.remember(entity) not in self.maybe_expired:
                current = vars(entity).get(name)
            if chance.random() < 0.5 and isinstance(current, dict):
                current["edited"] = f"e{self.steps_begun}"
                self.note(f"{name} in place")
            elif chance.random() < 0.5 and isinstance(current, list):
                current.append(current[0] if current else None)
                self.note(f"{name} in place")
            else:
                self.assign(entity, {name: value})
        if names is None and shape.parent is not None and chance.random() < 0.12:
            self.assign(entity, self.choose_parent(shape))
        if names is None and chance.random() < 0.2 and self.remember(entity) not in self.maybe_expired:
            self.change_unusually(entity, shape)

    def change_unusually(self, entity, shape):
        """Make a change at the border of what the precompiled writes accept."""
        chance = self.chance
        collections = [value for _, value in sorted(vars(entity).items()) if isinstance(value, InstrumentedList)]
        choice = chance.choice(["expression", "del", "key", "append", "append", "remove"])
        self.note(choice)
        if choice == "expression" and shape.key != "mesh":
            setattr(entity, shape.number, sa.func.abs(-6))
        elif choice == "del" and shape.unique in vars(entity) and self.claim_invalid_value():
            delattr(entity, shape.unique)
        elif choice == "key":
            self.assign(entity, dict(zip(shape.keys, self.create_key(shape), strict=True)))
        elif choice == "remove" and collections and collections[0]:
            collections[0].pop()
        elif choice == "append":
            for child in self.world.shapes:
                if child.parent is shape and (members := vars(entity).get(self.name_children(child))) is not None:
                    members.append(self.construct(child, is_linked=False))

    def assign(self, entity, values):
        for name, value in values.items():
            self.note({name: self.describe(value)})
            setattr(entity, name, value)

    # Steps

    def add(self):
        shape = self.choose_shape()
        return self.repository(shape).add(self.choose_new(shape))

    def choose_new(self, shape):
        """Return a new object, or try again with one whose INSERT has failed or was rolled back."""
        transient = [entity for entity in self.objects if type(entity) is shape.model and sa.inspect(entity).transient]
        if transient and self.chance.random() < 0.15:
            self.note(self.describe(transient[-1]))
            return transient[-1]
        return self.construct(shape)

    def add_many(self, shape=None):
        shape = shape or self.choose_shape()
        return self.repository(shape).add_many(self.construct_many(shape))

    def choose_by(self, shape):
        by = [shape.unique] if shape.key != "node" and self.chance.random() < 0.3 else None
        self.note({"by": by})
        return by

    def put(self):
        shape = self.choose_shape()
        by = self.choose_by(shape)
        if self.chance.random() < 0.15 and (entity := self.choose_object(shape)) is not None:
            self.change(entity)
        else:
            entity = self.construct_replacement(shape, by)
        return self.repository(shape).put(entity, by=by)

    def put_many(self):
        shape = self.choose_shape()
        by = self.choose_by(shape)
        entities = [self.construct_replacement(shape, by) for _ in range(self.chance.randint(2, 4))]
        if not self.is_faulty():
            names = by or shape.keys
            keys = [tuple(vars(entity).get(name) or id(entity) for name in names) for entity in entities]
            entities = [*dict(zip(keys, entities, strict=True)).values()]
        self.note(self.describe(entities))
        return self.repository(shape).put_many(entities, by=by)

    def update(self):
        shape = self.choose_shape()
        if self.chance.random() < 0.1 or (entity := self.choose_object(shape)) is None:
            entity = self.construct(shape, key=self.choose_key(shape), is_linked=False)
        elif self.chance.random() < 0.9:
            self.change(entity)
        return self.repository(shape).update(entity)

    def delete(self):
        shape = self.choose_shape()
        if self.chance.random() < 0.5 or (entity := self.choose_object(shape)) is None:
            key = self.choose_key(shape)
            self.note(shape.model.__name__, key)
            return self.repository(shape).delete(*key)
        if self.chance.random() < 0.15:
            self.change(entity)
        self.note(self.describe(entity))
        return self.repository(shape).delete(entity)

    def get(self):
        shape = self.choose_shape()
        key = self.choose_key(shape)
        self.note(shape.model.__name__, key)
        return self.repository(shape).find(*key)

    def list(self, shape=None):
        shape = shape or self.choose_shape()
        links = [link.key for link in sa.inspect(shape.model).relationships if link.mapper.class_ in self.shapes]
        load = [getattr(shape.model, name) for name in sorted(links) if self.chance.random() < 0.2]
        self.note(shape.model.__name__, [link.key for link in load])
        return self.repository(shape).list(load=load)

    def edit(self):
        if (entity := self.choose_object(self.choose_shape(), is_outside_allowed=False)) is not None:
            self.change(entity)

    def edit_all(self):
        """Edit the same attributes of many objects, so that their rows share a statement."""
        shape = self.choose_shape()
        names = self.choose_names(shape)
        entities = [entity for entity in self.objects if type(entity) is shape.model and sa.inspect(entity).persistent]
        for entity in self.chance.sample(entities, len(entities)):
            self.change(entity, names)
        if len(entities) > 1 and self.chance.random() < 0.2:  # Only a deferred constraint allows this exchange.
            first, second, *_ = entities
            values = [vars(entity).get(shape.unique) for entity in (second, first)]
            for entity, value in zip((first, second), values, strict=True):
                self.note(self.describe(entity))
                self.assign(entity, {shape.unique: value})

    def interfere(self):
        """Change or delete a row on another connection, unless the program has locked it."""
        shape = self.choose_shape()
        key = self.choose_key(shape)
        literals = [sql.Literal(part).as_string() for part in key]
        condition = f"({', '.join(map(shape.quote_column, shape.keys))}) = ({', '.join(literals)})"
        changes = [f"{shape.quote_column(shape.number)} = '{self.chance.randint(10, 20)}'"]
        if shape.version in ("counter", "generator"):  # The server renews the other versions.
            version = sa.inspect(shape.model).version_id_col
            step = "|| '!'" if shape.version == "generator" else "+ 1"
            changes.append(f"{quote(version.name)} = {quote(version.name)} {step}")
        is_deletion = self.chance.random() < 0.35
        statement = f"DELETE FROM {shape.table}" if is_deletion else f"UPDATE {shape.table} SET {', '.join(changes)}"
        self.note(f"{statement} WHERE {condition}")
        with suppress(psycopg.errors.LockNotAvailable, psycopg.IntegrityError), self.admin.transaction():
            self.admin.execute("SET LOCAL lock_timeout = '20ms'")
            return self.admin.execute(f"{statement} WHERE {condition}").rowcount
        return "refused"

    def commit(self):
        self.uow.commit()

    def rollback(self):
        self.uow.rollback()

    def take_nested_steps(self):
        self.depth += 1
        try:
            self.take_steps(self.chance.randint(1, 4))
        finally:
            self.depth -= 1
            self.steps_begun += 1
            self.skip_gaps()
        if self.chance.random() < 0.35:
            raise Undo

    def savepoint(self):
        if self.depth < 2:
            with suppress(Undo), self.uow.savepoint():
                self.take_nested_steps()

    def begin_nested(self):
        if self.depth == 2:
            return
        nested = self.in_session(lambda session: orm.Session.begin_nested(session).__enter__())
        try:
            self.take_nested_steps()
        except Exception as error:
            details = (type(error), error, error.__traceback__)
            self.in_session(lambda _: nested.__exit__(*details))
            if not isinstance(error, Undo):
                raise
        else:
            self.in_session(lambda _: nested.__exit__(None, None, None))

    def session_add(self):
        for _ in range(self.chance.randint(1, 3)):
            shape = self.choose_shape()
            entities = self.construct_many(shape) if self.chance.random() < 0.4 else [self.choose_new(shape)]
            self.in_session(lambda session, entities=entities: session.add_all(entities))

    def session_delete(self):
        for _ in range(self.chance.randint(1, 3)):
            if (entity := self.choose_object(self.choose_shape(), is_outside_allowed=False)) is not None:
                self.note(self.describe(entity))
                self.in_session(lambda session, entity=entity: session.delete(entity))

    def flush(self):
        self.in_session(lambda session: session.flush())

    def read(self):
        """Load the expired attributes of an object."""
        shape = self.choose_shape()
        if (entity := self.choose_object(shape, is_outside_allowed=False)) is not None:
            self.note(self.describe(entity))
            self.flush()  # Otherwise, only the run in which an attribute has expired would flush.
            names = [name for name in sa.inspect(shape.model).column_attrs.keys() if name not in shape.filled_early]  # noqa: SIM118
            self.in_session(lambda _: [getattr(entity, name) for name in names] and None)


def find_differences(world, precompiled, flushed):
    """Yield the differences between two observations of a step, apart from the accepted ones."""
    names = ["step", "arguments", "outcome"]
    if not isinstance(flushed.error, AlreadyExistsError):
        names.append("warnings")
    for name in names:
        if getattr(precompiled, name) != getattr(flushed, name):
            yield f"{name}: {getattr(precompiled, name)} != {getattr(flushed, name)}"
    for one, other in zip_longest(precompiled.events, flushed.events):
        if one != other:
            yield f"event:\n    {one}\n != {other}"
            break
    if len(precompiled.objects) != len(flushed.objects):
        yield f"objects: {len(precompiled.objects)} != {len(flushed.objects)}"
    filled_early = {shape.model: shape.filled_early for shape in world.shapes}
    for position, (one, other) in enumerate(zip(precompiled.objects, flushed.objects, strict=False)):
        for name in sorted(one.keys() | other.keys()):
            may_expire = position in flushed.maybe_expired or name in filled_early[one["(model)"]]
            is_linked_early = name.startswith("parent_") and "transient" in one["(status)"]
            is_accepted = (may_expire or is_linked_early) and name not in other
            # To order a deletion, SQLAlchemy's flush looks up the parent in the session, and leaves it on the object.
            is_accepted |= "deleted" in one["(status)"] and name not in one and name in ("parent", "mesh")
            if not is_accepted and one.get(name) != other.get(name):
                yield f"#{position}.{name}: {one.get(name, 'unloaded')} != {other.get(name, 'unloaded')}"
    for table, rows in (precompiled.rows or {}).items():
        if flushed.rows is not None and rows != flushed.rows[table]:
            yield f"rows of {table}:\n    {rows}\n != {flushed.rows[table]}"


def compare_runs(seed, world, storage, admin):
    """Assert that a program sees the same with and without the precompiled writes, and count what it has done."""
    with ordering_object_sets(), counting_pipelines() as calls:
        precompiled = Program(seed, world, storage, admin).run()
    with ordering_object_sets(), turning_path_off(), counting_pipelines() as unexpected:
        flushed = Program(seed, world, storage, admin).run()
    assert unexpected == []
    report = [f"Seed {seed}", *map(repr, world.shapes)]
    for one, other in zip(precompiled, flushed, strict=False):
        report.append(f"{one.step} {' '.join(map(str, one.arguments))} -> {one.outcome}")
        differences = [*find_differences(world, one, other)]
        # SQLAlchemy notices a row that a trigger has skipped only after it has filled in the other new objects.
        is_skipped = isinstance(getattr(other.error, "__cause__", None), FlushError)
        is_partial = (world.has_tree or is_skipped) and one.error
        if is_partial and differences and all(text.startswith(("#", "event")) for text in differences):
            break  # Chance has decided which objects the flush wrote before it failed.
        if differences:
            report += ["Precompiled != flushed:", *differences, f"Errors: {one.error!r}, {other.error!r}"]
            raise AssertionError("\n".join(report))
    failures = sum(observation.error is not None for observation in precompiled)
    return Counter(programs=1, precompiled=bool(calls), steps=len(precompiled), failures=failures)


def compare_node_subclass(url, seeds):
    """Run programs for a subclass of Node, which permanently adds its columns to the metadata of the table."""

    class Device(Node):
        owner: orm.Mapped[str | None] = orm.mapped_column(sa.Text, default="nobody")
        slots: orm.Mapped[int | None] = orm.mapped_column("number", sa.Integer, server_default="7")
        data: orm.Mapped[dict[str, Any] | None] = orm.mapped_column(KINDS["nullable jsonb"].type)

    world = describe_library_models(Device, owner=KINDS["text"], slots=KINDS["integer"], data=KINDS["nullable jsonb"])
    with psycopg.connect(url, autocommit=True) as admin:
        admin.execute("ALTER TABLE nodes ADD owner text, ADD number integer DEFAULT 7, ADD data jsonb")
        for api, chosen in (("sync", seeds[::2]), ("asyncio", seeds[1::2])):
            with opener(api) as opens, opens(url) as storage:
                check_coverage([compare_runs(seed, world, storage, admin) for seed in chosen])


def check_coverage(counts):
    """Assert that the programs have tested something: most of them use the path, and most of their steps succeed."""
    total = sum(counts, Counter())
    assert total["precompiled"] > total["programs"] / 2, total
    assert total["failures"] < total["steps"] / 2, total


if __name__ == "__main__":
    compare_node_subclass(sys.argv[1], range(int(sys.argv[2])))
