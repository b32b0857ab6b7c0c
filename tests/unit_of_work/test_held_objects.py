"""Random programs that hold objects across commits store the same rows as in a default Session, or raise.

The programs have a second writer between commits, filtered loads, shared JSON values and repeated `put` calls. Each
runs in a unit of work first, and a Session with `expire_on_commit=True` then repeats its steps, with `merge` for `put`
and `update`. These are the intended differences, which `BySession` makes up for:

1. An in-place JSON change needs no `flag_modified`, and a write or a commit copies an assigned value.
2. A held collection does not show the children that another writer has added, until a query returns its parent.
3. A collection keeps the filter of its last `load=`. A Session forgets `and_` when the collection expires.
4. Reading an object whose row is gone does not raise.
5. A rollback undoes the assignments to an argument of `put` that followed its first call.

To search for longer, set SEEDS_PER_CASE to a number of programs.
"""

import itertools
import os
import random
from collections import Counter, defaultdict
from contextlib import ExitStack, contextmanager, suppress
from copy import deepcopy
from typing import NamedTuple

import psycopg
import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.dialects.postgresql import JSONB
from sqlalchemy.orm.attributes import flag_modified

from mesh_storage import ConflictError, InvalidInputError
from tests.schema.alembic_environment import engine_of
from tests.support.app_migrations import migrate
from tests.support.both_apis import opener
from tests.support.helpers import Undo

SEEDS_PER_CASE = int(os.environ.get("SEEDS_PER_CASE", "50"))
FEATURES = (["writer"], ["filters"], ["sharing"], ["puts"], ["writer", "filters", "sharing", "puts"])
"""The steps that a program has besides edits, rollbacks and savepoints. Each kind also runs alone."""
HOSTS = (1, 2, 3)
TENANTS = ("ada", "bob")


class Base(orm.DeclarativeBase):
    pass


class Disk(Base):
    __tablename__ = "disks"
    id = orm.mapped_column(sa.Integer, primary_key=True)
    host_id = orm.mapped_column(sa.ForeignKey("hosts.id"), nullable=False)
    tenant = orm.mapped_column(sa.Text)
    size = orm.mapped_column(sa.Integer)
    data = orm.mapped_column(JSONB)
    host = orm.relationship("Host", back_populates="disks")


class Host(Base):
    """A model without a version column, so that only the comparison of its values can reveal another writer."""

    __tablename__ = "hosts"
    id = orm.mapped_column(sa.Integer, primary_key=True)
    port = orm.mapped_column(sa.Integer, server_default="1")
    size = orm.mapped_column(sa.Integer, server_default="1")
    data = orm.mapped_column(JSONB, server_default='{"log": []}')
    disks = orm.relationship(Disk, back_populates="host", cascade="all, delete-orphan")


MODELS = {"host": Host, "disk": Disk}
SAMPLE = """
    DELETE FROM disks;
    DELETE FROM hosts;
    INSERT INTO hosts (id) VALUES (1), (2), (3);
    INSERT INTO disks
    SELECT id, (id + 1) / 2, (ARRAY['ada', 'bob'])[id % 2 + 1], 1, '{"log": []}' FROM generate_series(1, 6) AS id
"""
OTHER_WRITES = {
    "resize host": "UPDATE hosts SET size = size + 100 WHERE id = %(host)s",
    "reconfigure host": "UPDATE hosts SET port = port + 100 WHERE id = %(host)s",
    "resize disk": "UPDATE disks SET size = size + 100 WHERE id = %(disk)s",
    "edit host": "UPDATE hosts SET data = data || jsonb_build_object('other', %(number)s) WHERE id = %(host)s",
    "edit disk": "UPDATE disks SET data = data || jsonb_build_object('other', %(number)s) WHERE id = %(disk)s",
    "move disk": "UPDATE disks SET host_id = %(host)s WHERE id = %(disk)s",
    "add disk": """INSERT INTO disks VALUES (%(number)s, %(host)s, %(tenant)s, 1, '{"log": []}')""",
    "delete disk": "DELETE FROM disks WHERE id = %(disk)s",
}


class Loader(NamedTuple):
    """How a query loads `Host.disks`."""

    kind: str = "whole"
    tenant: str | None = None
    strategy: str = "selectinload"

    def build_options(self):
        load = getattr(orm, self.strategy)
        if self.kind == "and":
            return [load(Host.disks.and_(Disk.tenant == self.tenant))]
        if self.kind == "criteria":
            return [load(Host.disks), orm.with_loader_criteria(Disk, Disk.tenant == self.tenant)]
        return [load(Host.disks)]


def dump(connection):
    return {table: connection.execute(f"SELECT * FROM {table} ORDER BY id").fetchall() for table in ("hosts", "disks")}


def get_key(entity):
    """Return the id of an object without loading it."""
    state = sa.inspect(entity)
    return state.identity[0] if state.identity else entity.id


def get_assigned(argument):
    return {name: value for name, value in vars(argument).items() if name in Host.__table__.columns}


def append_to_log(document, number):
    document["log"].append(number)


class Program:
    """Runs steps on fresh rows. A subclass makes the calls, whereas the edits of objects are the same for both."""

    def __init__(self, connection):
        connection.execute(SAMPLE)
        self.connection = connection
        self.committed = dump(connection)
        self.history = []
        """The result of each query, and the rows after each commit."""
        self.held = {}
        self.loaders = {}
        self.arguments = {}
        self.document = {"log": []}
        self.assigned_documents = []
        """A JSON value that the caller keeps, assigns and edits."""
        self.unseen = defaultdict(set)
        """The disks that the other writer has given to each host since a query last returned it."""
        self.gone = set()
        """The disks that the other writer has deleted."""
        self.savepoints = []

    def run(self, steps):
        with self.open() as self.unit, ExitStack() as self.blocks:
            for name, *arguments in steps:
                getattr(self, f"do_{name}")(*arguments)

    def do_read(self, key, loader, source):
        """Query a host. Without a loader, the collection keeps the filter that it has."""
        host = self.held["host", key] = self.query(key, loader, source)
        if loader is not None:
            self.loaders[key] = loader
        self.unseen.pop(key, None)
        disks = sorted(self.get_disks(key), key=get_key)
        self.held.update({("disk", get_key(disk)): disk for disk in disks})
        # A query need not flush an in-place change, so the other writer's JSON key may be missing until we raise.
        shown = [
            (get_key(entity), self.get(entity, "size"), [*self.get(entity, "data")["log"]]) for entity in (host, *disks)
        ]
        self.history.append(("read", shown))

    def do_increment(self, target, amount):
        if entity := self.find(target):
            entity.size = self.get(entity, "size") + amount

    def do_assign(self, target, size):
        if entity := self.find(target):
            entity.size = size

    def do_edit_json(self, target, number):
        if entity := self.find(target):
            append_to_log(self.get(entity, "data"), number)
            self.note_in_place(entity)

    def do_share(self, target, source, part, number):
        """Assign another object's JSON value or the caller's, and optionally edit it before the flush."""
        entity = self.find(target)
        owner = source and self.find(source)
        if source and not owner:
            return
        document = self.get(owner, "data") if owner else self.document
        if entity:
            self.get(entity, "data")  # A later load would flush.
            entity.data = document if part == "whole" else {"log": document["log"]}
        if number:
            append_to_log(document, number)
            if owner:
                self.note_in_place(owner)
        self.flush()
        if entity:
            self.note_shared(entity)
        if not owner:  # A stored object keeps this value until the commit, so the caller continues with a copy.
            self.assigned_documents.append(document)
            self.document = deepcopy(document)

    def reuse_assigned_documents(self):
        while self.assigned_documents:
            append_to_log(self.assigned_documents.pop(), "reused")

    def do_edit_document(self, number):
        append_to_log(self.document, number)

    def do_append(self, key, number, tenant, shares):
        disk = Disk(id=number, tenant=tenant, size=1, data=self.document if shares else {"log": []})
        self.get_disks(key).append(disk)
        self.held["disk", number] = disk
        if shares:
            self.flush()
            self.note_shared(disk)

    def do_move(self, number, key, side):
        disks = self.get_disks(key)
        if disk := self.find(("disk", number)):
            if side == "child" or disk in disks:
                disk.host = self.held["host", key]
            else:
                disks.append(disk)

    def do_put(self, key, values, method):
        """Pass the same outside object for a key each time, after assigning these values to it."""
        argument = self.arguments.setdefault(key, Host(id=key))
        for name, value in values.items():
            setattr(argument, name, self.document if name == "data" else value)
        self.held["host", key] = self.write(argument, method)
        self.loaders.setdefault(key, Loader())

    def do_edit_argument(self, key, port):
        self.arguments[key].port = port

    def do_flush(self):
        self.flush()

    def do_begin(self, method):
        self.savepoints.append(self.blocks.enter_context(ExitStack()))
        self.savepoints[-1].enter_context(self.savepoint(method))

    def do_release(self):
        self.savepoints.pop().close()

    def do_undo(self):
        with suppress(Undo), self.savepoints.pop():
            raise Undo
        self.drop_undone()

    def do_rollback(self):
        self.unit.rollback()
        self.drop_undone()

    def drop_undone(self):
        """Drop the objects without a row, which neither side can read after a rollback has expired them."""
        for target, entity in [*self.held.items()]:
            if target in self.gone or not sa.inspect(entity).persistent:
                del self.held[target]

    def do_commit(self):
        self.unit.commit()
        self.reuse_assigned_documents()
        self.committed = dump(self.connection)
        self.history.append(("commit", self.committed))

    def do_other(self, name, values):
        before = {row[:2] for row in self.committed["disks"]}
        self.connection.execute(OTHER_WRITES[name], values)
        self.committed = dump(self.connection)
        for number, key in {row[:2] for row in self.committed["disks"]} - before:
            self.unseen[key].add(number)
        if name == "delete disk":
            self.gone.add(("disk", values["disk"]))


class ByUnitOfWork(Program):
    def __init__(self, connection, storage, api):
        super().__init__(connection)
        self.open = storage.unit_of_work
        self.api = api
        self.cleared = []
        """The keys of the disks that each `clear` has removed."""
        self.queried = set()
        """The hosts whose collections a query has loaded since the last commit or rollback."""

    def get(self, entity, name):
        if self.api == "asyncio" and name not in vars(entity):
            self.unit.session.run_sync(lambda _: getattr(entity, name))  # As `awaitable_attrs` does after a rollback.
        return getattr(entity, name)

    def get_disks(self, key):
        return self.get(self.held["host", key], "disks")

    def find(self, target):
        return self.held[target]

    def query(self, key, loader, source):
        before = {*self.get_disks(key)} if key in self.queried else None
        options = loader.build_options() if loader else []
        if source == "session":
            host = self.unit.session.scalars(sa.select(Host).filter_by(id=key).options(*options)).unique().one()
        elif source == "list":
            [host] = self.unit.repository(Host).list(Host.id == key, load=options)
        else:
            host = self.unit.repository(Host).get(key, load=options)
        if before is not None:
            assert {*self.get(host, "disks")} == before, "a query has widened or shortened a loaded collection"
        if loader:
            self.queried.add(key)
        return host

    def write(self, argument, method):
        return getattr(self.unit.repository(Host), method)(argument)

    def flush(self):
        self.unit.session.flush()

    def savepoint(self, method):
        if method == "savepoint":
            return self.unit.savepoint()
        return self.begin_nested()

    @contextmanager
    def begin_nested(self):
        nested = self.unit.session.begin_nested()
        if self.api == "asyncio":
            nested.start()
        try:
            yield
        except BaseException:
            nested.rollback()
            raise
        nested.commit()

    def note_in_place(self, entity):
        """Do nothing, because the library notices the change."""

    def note_shared(self, entity):
        """Do nothing, because the flush has copied the value."""

    def do_remove(self, key, number):
        self.get_disks(key).remove(self.held.pop(("disk", number)))

    def do_clear(self, key):
        disks = self.get_disks(key)
        self.cleared.append({*map(get_key, disks)})
        disks.clear()
        for number in self.cleared[-1]:
            self.held.pop(("disk", number), None)

    def do_commit(self):
        super().do_commit()
        self.queried.clear()

    def drop_undone(self):
        super().drop_undone()
        self.queried.clear()


class BySession(Program):
    def __init__(self, connection, engine, cleared):
        super().__init__(connection)
        self.session = orm.Session(engine)
        self.cleared = iter(cleared)
        self.collections = {}
        """The collections that `query` has loaded, as opposed to a refresh that may have lost their filters."""
        self.former_arguments = [{}]
        """For the transaction and each savepoint, the values of the arguments that its rollback restores."""

    get = staticmethod(getattr)

    def open(self):
        return self.session

    def get_disks(self, key):
        host = self.held["host", key]
        if "disks" not in vars(host) or host.disks is not self.collections.get(key):
            self.query(key, self.loaders[key], "session")
        return host.disks

    def find(self, target):
        """Return None if the other writer has deleted the row. We must then raise, or store nothing for the step."""
        model, key = target
        entity = self.held.get(target)
        if entity is None or not sa.inspect(entity).pending:
            return self.session.get(MODELS[model], key)
        return entity

    def query(self, key, loader, _source):
        self.session.flush()
        if host := self.held.get(("host", key)):
            self.session.expire(host, ["disks"])
        options = (loader or self.loaders[key]).build_options()
        query = sa.select(Host).filter_by(id=key).options(*options).execution_options(populate_existing=True)
        host = self.session.scalars(query).unique().one()
        self.collections[key] = host.disks
        return host

    def write(self, argument, _method):
        for former in self.former_arguments:
            former.setdefault(argument.id, get_assigned(argument))
        host = self.session.merge(argument)
        self.session.flush()
        self.note_shared(host)
        if "data" in vars(argument):
            argument.data = deepcopy(argument.data)
        return host

    def flush(self):
        self.session.flush()

    def savepoint(self, _method):
        return self.session.begin_nested()

    def note_in_place(self, entity):
        flag_modified(entity, "data")

    def note_shared(self, entity):
        self.session.expire(entity, ["data"])

    def remember_arguments(self):
        self.former_arguments.append({key: get_assigned(argument) for key, argument in self.arguments.items()})

    def restore_arguments(self):
        self.arguments = {key: Host(**values) for key, values in self.former_arguments.pop().items()}

    def do_begin(self, method):
        super().do_begin(method)
        self.remember_arguments()

    def do_release(self):
        super().do_release()
        self.former_arguments.pop()

    def do_undo(self):
        super().do_undo()
        self.restore_arguments()

    def do_rollback(self):
        super().do_rollback()
        self.restore_arguments()
        self.remember_arguments()

    def do_commit(self):
        super().do_commit()
        self.former_arguments.pop()
        self.remember_arguments()

    def do_remove(self, key, number):
        self.remove_disks(key, lambda other: other == number)

    def do_clear(self, key):
        spared = self.unseen[key] - next(self.cleared)
        self.remove_disks(key, lambda number: number not in spared)

    def remove_disks(self, key, is_removed):
        disks = self.get_disks(key)
        for disk in [*disks]:
            if is_removed(get_key(disk)):
                disks.remove(disk)


class Generator:
    """Chooses each step of a program from the objects that the unit of work holds at that moment."""

    def __init__(self, seed, program, features):
        self.chance = random.Random(seed)
        self.program = program
        self.features = features
        self.steps = []
        self.numbers = itertools.count(10)
        self.tenants = {number: TENANTS[number % 2] for number in range(1, 7)}
        self.outdated_json = set()
        """The objects whose JSON values the other writer has changed."""
        self.may_be_refused = False
        """Whether a step has changed the filter of a collection, or has edited an argument after its `put`."""

    def __iter__(self):
        for step in self.choose_steps():
            self.steps.append(step)
            yield step

    def choose_steps(self):
        for key in HOSTS:
            yield "read", key, self.choose_loader(), self.choose_source()
        kinds = ["read", "increment", "increment", "assign", "edit_json", "append", "remove", "clear", "move"]
        kinds += ["flush", "savepoint", "savepoint", "rollback"]
        if "filters" in self.features:
            kinds += ["read", "read", "clear"]
        if "sharing" in self.features:
            kinds += ["share", "share", "share", "edit_json", "edit_json", "edit_document", "edit_document"]
        if "puts" in self.features:
            kinds += ["put"] * 5
        for transaction in range(self.chance.randint(2, 4)):
            chosen = self.chance.choices(kinds, k=self.chance.randint(1, 6))
            if transaction and "writer" in self.features:
                for _ in range(self.chance.randint(1, 3)):
                    yield self.choose_other_write()
                if self.chance.random() < 0.3:
                    chosen.insert(self.chance.randint(0, 2), "collision")
            for kind in chosen:
                yield from getattr(self, f"choose_{kind}")()
            while self.program.savepoints:
                yield (self.chance.choice(["release", "undo", "undo"]),)
            yield ("commit",)

    def pick_target(self, model=None):
        """Prefer the first host, so that steps often meet on one row."""
        model = model or self.chance.choice(["host", "host", "disk"])
        targets = sorted(target for target in self.program.held if target[0] == model) or [("host", 1)]
        return self.chance.choice([targets[0], *targets])

    def pick_host(self):
        return self.pick_target("host")[1]

    def choose_source(self):
        return self.chance.choice(["get", "list", "session"])

    def choose_loader(self):
        strategy = self.chance.choice(["selectinload", "selectinload", "joinedload"])
        if "filters" in self.features and self.chance.random() < 0.75:
            return Loader(self.chance.choice(["and", "criteria"]), self.chance.choice(TENANTS), strategy)
        return Loader(strategy=strategy)

    def choose_read(self):
        key = self.pick_host()
        source = self.choose_source()
        loader = self.chance.choice([None, self.program.loaders[key]])
        if self.steps[-1][0] in ("commit", "other") and self.chance.random() < 0.5:
            loader = self.choose_loader()
        elif source != "session" and self.chance.random() < 0.15:  # A Session's query would keep the former filter.
            loader = self.choose_loader()
            self.may_be_refused |= loader.tenant != self.program.loaders[key].tenant
        yield "read", key, loader, source

    def choose_increment(self):
        yield "increment", self.pick_target(), self.chance.randint(1, 3)

    def choose_assign(self):
        yield "assign", self.pick_target(), self.chance.randint(1, 2)

    def choose_edit_json(self):
        yield "edit_json", self.pick_target(), next(self.numbers)

    def choose_share(self):
        target = self.pick_target()
        source = self.pick_target()
        # A held object shows its old value after a commit, and a write checks only the column that it changes.
        if source == target or source in self.outdated_json or self.chance.random() < 0.3:
            source = None
        number = next(self.numbers) if self.chance.random() < 0.3 else None
        # An edit of an assigned value that two rows then share looks like a loop that reuses one dict.
        self.may_be_refused |= bool(source and number and source[0] == target[0])
        yield "share", target, source, self.chance.choice(["whole", "whole", "nested"]), number

    def choose_edit_document(self):
        yield "edit_document", next(self.numbers)

    def choose_append(self):
        key = self.pick_host()
        number = next(self.numbers)
        self.tenants[number] = self.program.loaders[key].tenant or self.chance.choice(TENANTS)
        yield "append", key, number, self.tenants[number], "sharing" in self.features and self.chance.random() < 0.5

    def choose_remove(self):
        key = self.pick_host()
        numbers = sorted(map(get_key, self.program.get_disks(key)))
        if numbers := [number for number in numbers if ("disk", number) in self.program.held]:
            yield "remove", key, self.chance.choice(numbers)

    def choose_clear(self):
        yield "clear", self.pick_host()

    def choose_move(self):
        model, number = self.pick_target("disk")
        key = self.pick_host()
        if model == "disk" and self.program.loaders[key].tenant in (None, self.tenants[number]):
            if sa.inspect(self.program.held["disk", number]).pending:
                yield ("flush",)  # SQLAlchemy itself expunges a pending child that leaves its parent.
            is_member = number in map(get_key, self.program.get_disks(key))
            yield "move", number, key, self.chance.choice(["parent", "child"])
            if is_member:
                # Otherwise a removal would cancel the assignment, and leave the disk where the other writer has put it.
                yield ("flush",)

    def choose_put(self):
        key = self.chance.choice([1, 1, 1, 2, 4])
        values = {}
        if key not in self.program.arguments or self.chance.random() < 0.6:
            values["port"] = self.chance.randint(1, 3)
        if "sharing" in self.features and self.chance.random() < 0.2:
            values["data"] = "the caller's"
        method = "put"
        if ("host", key) in self.program.held and self.chance.random() < 0.2:
            # Unlike `put` and `merge`, `update` does not repeat an assignment that an earlier call has written.
            method = "update"
            values["port"] = self.chance.randint(1, 3)
            if any(step[:2] == ("put", key) and "data" in step[2] for step in self.steps):
                values["data"] = "the caller's"
        yield "put", key, values, method
        if self.chance.random() < 0.3:  # The argument does not set this column, so the next call must leave it.
            yield "increment", ("host", key), 1
        if self.chance.random() < 0.05:
            self.may_be_refused = True
            yield "edit_argument", key, next(self.numbers)

    def choose_flush(self):
        yield ("flush",)

    def choose_savepoint(self):
        if len(self.program.savepoints) > self.chance.choice([0, 0, 1]):
            yield (self.chance.choice(["release", "undo", "undo"]),)
        else:
            yield "begin", self.chance.choice(["savepoint", "begin_nested"])

    def choose_rollback(self):
        yield ("undo" if self.program.savepoints else "rollback",)

    def choose_collision(self):
        """Change what the other writer has changed last, because random steps seldom do."""
        _, name, values = next(step for step in reversed(self.steps) if step[0] == "other")
        action, model = name.split()
        target = model, values[model]
        if target not in self.program.held:
            return
        if action == "resize":
            yield "increment", target, 1
        elif action == "edit":
            yield "edit_json", target, next(self.numbers)
        elif model == "disk":
            for key in HOSTS:
                if self.program.held[target] in self.program.get_disks(key):
                    yield self.chance.choice([("remove", key, values[model]), ("clear", key)])
                    return

    def choose_other_write(self):
        name = self.chance.choice([*OTHER_WRITES, "move disk"])
        number = next(self.numbers)
        self.tenants[number] = self.chance.choice(TENANTS)
        values = {"host": self.pick_host(), "disk": self.pick_target("disk")[1], "number": number}
        if name.startswith("edit"):
            model = name.removeprefix("edit ")
            self.outdated_json.add((model, values[model]))
        return "other", name, values | {"tenant": self.tenants[number]}


def compare(ours, engine, steps):
    """Assert that a unit of work and a Session agree until we refuse a step, and return our error or None."""
    done = []
    error = None

    def record_steps():
        for step in steps:
            yield step
            done.append(step)

    try:
        ours.run(record_steps())
    except (ConflictError, InvalidInputError) as caught:
        error = caught
    assert dump(ours.connection) == ours.committed, "a part of the refused transaction was stored"
    theirs = BySession(ours.connection, engine, ours.cleared)
    theirs.run(done)
    for our_event, their_event in zip(ours.history, theirs.history, strict=True):
        assert our_event == their_event, f"{our_event[0]} differs: {our_event[1]} != {their_event[1]}"
    return error


def check_seed(seed, features, ours, engine):
    """Compare one program, and return the name of its outcome."""
    generator = Generator(seed, ours, features)
    try:
        error = compare(ours, engine, generator)
        if isinstance(error, ConflictError):
            assert any(step[0] == "other" for step in generator.steps), f"there is no second writer: {error}"
        if isinstance(error, InvalidInputError):
            assert generator.may_be_refused, f"the program is valid: {error}"
    except Exception as failure:
        failure.add_note("\n".join([f"Seed {seed} with {features}:", *map(repr, generator.steps)]))
        raise
    return "same rows" if error is None else type(error).__name__


@pytest.fixture(scope="module")
def url(mesh_storage_databases):
    with mesh_storage_databases.fresh() as made:
        migrate(made, lambda op: Base.metadata.create_all(op.get_bind()))
        yield made


@pytest.fixture(scope="module")
def engine(url):
    engine = sa.create_engine(engine_of(url).url)
    yield engine
    engine.dispose()


@pytest.mark.parametrize("case", [0, *(pytest.param(case, marks=pytest.mark.heavy) for case in range(1, 8))])
@pytest.mark.parametrize("api", ["sync", "asyncio"])
def test_held_objects_store_the_rows_of_a_default_session_or_raise(url, engine, api, case):
    outcomes = Counter()
    first_seed = (2 * case + (api == "asyncio")) * SEEDS_PER_CASE
    with opener(api) as opens, opens(url) as storage, psycopg.connect(url, autocommit=True) as connection:
        for seed in range(first_seed, first_seed + SEEDS_PER_CASE):
            features = FEATURES[seed % len(FEATURES)]
            outcomes[check_seed(seed, features, ByUnitOfWork(connection, storage, api), engine)] += 1
    assert outcomes["same rows"] >= SEEDS_PER_CASE * 0.6, outcomes


REDUCED_PROGRAMS = {
    "filter after a rollback": [
        ("read", 1, Loader("and", "ada", "joinedload"), "get"),
        ("rollback",),
        ("clear", 1),
        ("commit",),
    ],
    "replaced filter after a rollback": [
        ("read", 1, Loader("criteria", "bob"), "get"),
        ("commit",),
        ("read", 1, Loader("criteria", "ada"), "get"),
        ("rollback",),
        ("clear", 1),
        ("commit",),
    ],
    "JSON edit before the rollback of an idle transaction": [
        ("read", 1, Loader(), "get"),
        ("commit",),
        ("edit_json", ("host", 1), 10),
        ("rollback",),
        ("commit",),
    ],
    "increment after the rollback of an idle transaction": [
        ("read", 1, Loader(), "get"),
        ("commit",),
        ("other", "resize host", {"host": 1}),
        ("rollback",),
        ("increment", ("host", 1), 1),
        ("commit",),
    ],
}
"""The shortest forms of random programs that have stored wrong rows. The default seeds may not include them."""


@pytest.mark.parametrize("name", REDUCED_PROGRAMS)
@pytest.mark.parametrize("api", ["sync", "asyncio"])
def test_reduced_program_stores_the_rows_of_a_default_session_or_raises(url, engine, api, name):
    with opener(api) as opens, opens(url) as storage, psycopg.connect(url, autocommit=True) as connection:
        compare(ByUnitOfWork(connection, storage, api), engine, REDUCED_PROGRAMS[name])
