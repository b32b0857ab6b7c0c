"""Random programs store the same rows in a unit of work as in a plain Session.

A model of the rows decides what is right. Where the Session stores the right rows, the unit of work must too. Where the
Session raises or is wrong, the unit of work may raise instead, and must then keep the rows of its last commit.
"""

import os
import random
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field
from functools import partial

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from mesh_storage import MeshStorageError, Node, Route
from tests.schema.alembic_environment import engine_of
from tests.support.app_migrations import migrate
from tests.support.both_apis import opener

KEYS = range(1, 5)
SEEDS_PER_CASE = int(os.environ.get("SEEDS_PER_CASE", "15"))


class Base(orm.DeclarativeBase):
    pass


class Disk(Base):
    __tablename__ = "disks"
    id = orm.mapped_column(sa.Integer, primary_key=True)
    host_id = orm.mapped_column(sa.ForeignKey("hosts.id"), nullable=False)
    cost = orm.mapped_column(sa.Integer)
    version = orm.mapped_column(sa.Integer)
    source = orm.relationship("Host", back_populates="routes_out")
    __mapper_args__ = {"version_id_col": version}  # noqa: RUF012


class Host(Base):
    """An application model with the attribute names of a node, so that one program runs on both."""

    __tablename__ = "hosts"
    id = orm.mapped_column(sa.Integer, primary_key=True)
    port = orm.mapped_column(sa.Integer)
    description = orm.mapped_column(sa.Text, default="")
    version = orm.mapped_column(sa.Integer)
    routes_out = orm.relationship(Disk, back_populates="source", cascade="all, delete-orphan")
    __mapper_args__ = {"version_id_col": version}  # noqa: RUF012


class Hosts:
    parent, child, foreign_key = Host, Disk, "host_id"
    parent_id = child_id = int

    def build_parent(self, key, **values):
        return Host(id=key, **values)

    def build_child(self, key):
        return Disk(id=key, cost=1)

    def clear(self, session):
        session.execute(sa.text("DELETE FROM disks; DELETE FROM hosts"))


class Nodes:
    parent, child, foreign_key = Node, Route, "source_node_id"
    parent_id = staticmethod("node_{:026}".format)
    child_id = staticmethod("route_{:026}".format)

    def build_parent(self, key, **values):
        return Node(id=self.parent_id(key), name=str(key), ip_address="::1", **values)

    def build_child(self, key):
        return Route(id=self.child_id(key), target_node_id=self.parent_id(100 + key), cost=1)

    def clear(self, session):
        session.execute(sa.text("DELETE FROM nodes"))
        session.add_all(self.build_parent(100 + key, description="target") for key in KEYS)
        session.flush()


@dataclass
class Rows:
    parents: dict = field(default_factory=lambda: {key: [1, ""] for key in (1, 2, 3)})
    """The port and the description of each parent."""
    children: dict = field(default_factory=lambda: {1: [1, 1], 2: [1, 1], 3: [2, 1]})
    """The parent and the cost of each child."""
    unwritten: set = field(default_factory=lambda: {1}, compare=False)
    """The outside objects with an edit from before the block."""


class Generator:
    """Chooses the steps of a program, and applies them to the model of the rows."""

    def __init__(self, seed):
        self.chance = random.Random(seed)
        self.rows = Rows()
        self.commits = [deepcopy(self.rows)]
        self.held = set()
        self.has_rolled_back = False
        self.outside = {1, 2, 3}
        self.passed = set()
        self.steps = self.choose_steps(self.chance.randint(4, 14), depth=0)
        self.fails = self.chance.random() < 0.1
        if not self.fails:
            self.commits.append(self.rows)

    def choose_steps(self, count, depth):
        steps = []
        while len(steps) < count:
            steps += (chosen := self.choose_step(depth))
            for kind, *arguments in chosen:
                if kind == "outside":
                    self.passed.add(arguments[0])
                elif kind in ("increment", "assign", "put", "bulk") and arguments[0] in self.passed:
                    # Unlike the object that a Session has added, the argument of `update` does not follow its row.
                    self.outside.discard(arguments[0])
        return steps

    def choose_step(self, depth):  # noqa: PLR0912 - one branch for each kind of step
        chance, rows = self.chance, self.rows
        kinds = "read read increment assign add put delete append remove move edit outside bulk flush savepoint end"
        kind = chance.choice(kinds.split())
        key, child, port = chance.choice(KEYS), chance.choice(KEYS), chance.randint(1, 5)
        is_held = key in self.held
        has_child = child in rows.children and rows.children[child][0] == key
        if kind == "read" and key in rows.parents:
            self.held.add(key)
            return [("read", key, chance.random() < 0.5)]
        if kind in ("increment", "assign") and is_held:
            rows.parents[key][0] = port + rows.parents[key][0] * (kind == "increment")
            return [(kind, key, port)]
        if kind == "put" or (kind == "add" and key not in rows.parents):
            rows.parents.setdefault(key, [0, ""])[0] = port
            self.held.add(key)
            return [(kind, key, port)]
        if kind == "delete" and is_held:
            del rows.parents[key]
            rows.children = {number: row for number, row in rows.children.items() if row[0] != key}
            self.held.remove(key)
            self.outside.discard(key)
            return [("delete", key)]
        if kind == "append" and is_held and child not in rows.children:
            rows.children[child] = [key, 1]
            return [("flush",), ("append", key, child)]  # A flush inserts before it deletes an orphan with that key.
        if kind == "remove" and is_held and has_child:
            del rows.children[child]
            return [("remove", key, child)]
        if kind == "edit" and is_held and has_child:
            rows.children[child][1] += 1
            return [("edit", key, child)]
        if kind == "move" and is_held and has_child and (others := sorted(self.held - {key})):
            rows.children[child][0] = other = chance.choice(others)
            return [("move", key, child, other)]
        if kind == "outside" and key in self.outside:
            rows.parents[key][0] += port
            if key in rows.unwritten:
                rows.unwritten.remove(key)
                rows.parents[key][1] = "before"
            return [("outside", key, port)]
        if kind == "bulk" and key in rows.parents:
            rows.parents[key][0] += 10
            return [("bulk", key)]
        if kind == "savepoint" and depth < 2:
            before, fails = deepcopy(rows), chance.random() < 0.7
            steps = self.choose_steps(chance.randint(1, 4), depth + 1)
            if fails:
                self.go_back(before)
            return [("savepoint", steps, fails)]
        if kind == "end" and not depth:
            if chance.random() < 0.5:
                self.go_back(self.commits[-1])
                return [("rollback",)]
            changed = [key] if key in rows.parents and chance.random() < 0.5 else []
            for number in changed:
                rows.parents[number][0] += 100
            if self.has_rolled_back:  # Only our commit loads an expired object, which then reports the conflict.
                self.held -= {*changed}
                self.outside -= {*changed}
            self.commits.append(deepcopy(rows))
            return [("commit", changed)]
        return [("flush",)] if kind == "flush" else []

    def go_back(self, earlier):
        self.rows = deepcopy(earlier)
        self.has_rolled_back = True
        # The held object may have been inserted since then, or may be the outside object with its restored edit.
        self.held &= self.rows.parents.keys() - self.rows.unwritten
        self.held -= self.inserted

    @property
    def inserted(self):
        return {*KEYS} - self.outside


class Program:
    """Runs the steps. A subclass makes the calls, whereas the edits of objects are the same for both."""

    def __init__(self, family, engine):
        self.family, self.engine = family, engine
        self.held, self.commits = {}, 0
        with orm.Session(engine) as session:
            query = sa.select(family.parent).options(orm.selectinload(family.parent.routes_out))
            self.outside = {key: session.scalar(query.filter_by(id=family.parent_id(key))) for key in (1, 2, 3)}
        self.outside[1].description = "before"

    def run(self, steps):
        for name, *arguments in steps:
            getattr(self, f"do_{name}")(*arguments)

    def find_child(self, key, child):
        return next(item for item in self.held[key].routes_out if item.id == self.family.child_id(child))

    def build_new(self, key, port):
        """A node without a collection takes the array writes."""
        return self.family.build_parent(key, port=port, **{"routes_out": []} if port % 2 else {})

    def do_increment(self, key, amount):
        self.held[key].port += amount

    def do_assign(self, key, port):
        self.held[key].port = port

    def do_append(self, key, child):
        self.held[key].routes_out.append(self.family.build_child(child))

    def do_remove(self, key, child):
        self.held[key].routes_out.remove(self.find_child(key, child))

    def do_edit(self, key, child):
        self.find_child(key, child).cost += 1

    def do_move(self, key, child, other):
        self.find_child(key, child).source = self.held[other]

    def do_outside(self, key, amount):
        self.outside[key].port += amount
        self.update(self.outside[key])

    def do_flush(self):
        self.session.flush()

    def do_savepoint(self, steps, fails):
        with suppress(ZeroDivisionError), self.savepoint():
            self.run(steps)
            if fails:
                raise ZeroDivisionError

    def do_commit(self, changed):
        self.unit.commit()
        self.commits += 1
        with orm.Session(self.engine) as other, other.begin():
            for key in changed:
                other.get(self.family.parent, self.family.parent_id(key)).port += 100

    def do_rollback(self):
        self.unit.rollback()


class BySession(Program):
    def open(self):
        self.unit = self.session = orm.Session(self.engine, expire_on_commit=False)
        self.savepoint = self.session.begin_nested
        return self.session

    def do_read(self, key, loads):
        model = self.family.parent
        query = sa.select(model).options(*[orm.selectinload(model.routes_out)] * loads)
        self.held[key] = self.session.scalar(query.filter_by(id=self.family.parent_id(key)))

    def do_add(self, key, port):
        self.held[key] = self.build_new(key, port)
        self.session.add(self.held[key])
        self.session.flush()

    def do_put(self, key, port):
        self.held[key] = self.session.merge(self.family.build_parent(key, port=port))
        self.session.flush()

    def do_delete(self, key):
        self.session.flush()
        self.session.delete(self.held[key])
        self.session.flush()

    def do_bulk(self, key):
        model = self.family.parent
        counted = {"version": Host.version + 1} if model is Host else {}
        matching = sa.update(model).where(model.id == self.family.parent_id(key))
        self.session.execute(matching.values(port=model.port + 10, **counted))

    def update(self, entity):
        self.session.add(entity)
        self.session.flush()


class ByUnitOfWork(Program):
    def __init__(self, family, engine, storage, always_loads):
        super().__init__(family, engine)
        self.open = storage.unit_of_work
        self.always_loads = always_loads

    session = property(lambda self: self.unit.session)
    savepoint = property(lambda self: self.unit.savepoint)
    parents = property(lambda self: self.unit.repository(self.family.parent))

    def do_read(self, key, loads):
        load = [self.family.parent.routes_out] * (loads or self.always_loads)
        self.held[key] = self.parents.get(self.family.parent_id(key), load=load)

    def do_add(self, key, port):
        self.held[key] = self.parents.add(self.build_new(key, port))

    def do_put(self, key, port):
        self.held[key] = self.parents.put(self.family.build_parent(key, port=port))

    def do_delete(self, key):
        self.parents.delete(self.held[key])

    def do_bulk(self, key):
        model = self.family.parent
        self.parents.update_many(model.id == self.family.parent_id(key), values={"port": model.port + 10})

    def update(self, entity):
        self.parents.update(entity)


def read_rows(family, engine):
    parent, child = family.parent, family.child
    keys = {convert(key): key for key in KEYS for convert in (family.parent_id, family.child_id)}
    with orm.Session(engine) as session:
        parents = session.execute(sa.select(parent.id, parent.port, parent.description))
        children = session.execute(sa.select(child.id, getattr(child, family.foreign_key), child.cost))
        return Rows(
            {keys[key]: values for key, *values in parents if key in keys},
            {keys[key]: [keys[owner], cost] for key, owner, cost in children},
        )


def observe(create, family, engine, generated):
    """Run a program on fresh rows, and return its error, its rows, and the rows that would be right."""
    with orm.Session(engine) as session, session.begin():
        family.clear(session)
        parents = {key: family.build_parent(key, port=1) for key in Rows().parents}
        for key, (owner, _) in Rows().children.items():
            parents[owner].routes_out.append(family.build_child(key))
        session.add_all(parents.values())
    program, error = create(family, engine), None
    try:
        with program.open() as program.unit:
            program.run(generated.steps)
            if not generated.fails:
                program.do_commit([])
    except (MeshStorageError, sa.exc.SQLAlchemyError, sa.exc.SAWarning, StopIteration) as caught:
        error = caught
    return error, read_rows(family, engine), generated.commits[program.commits]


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
@pytest.mark.parametrize("family", [Hosts(), Nodes()], ids=["hosts", "nodes"])
@pytest.mark.parametrize("api", ["sync", "asyncio"])
def test_unit_of_work_stores_the_right_rows_whenever_a_session_does(url, engine, api, family, case):
    completed = 0
    with opener(api) as opens, opens(url) as storage:
        create = partial(ByUnitOfWork, storage=storage, always_loads=api == "asyncio")
        for seed in range(case * SEEDS_PER_CASE, (case + 1) * SEEDS_PER_CASE):
            generated = Generator(seed)
            error, rows, right = observe(create, family, engine, generated)
            assert rows == right, f"{seed}: {error!r} {generated.steps}"
            completed += error is None
            # An AsyncSession cannot load an attribute without `await` either.
            if error is not None and not isinstance(error, sa.exc.MissingGreenlet):
                session_error, rows, right = observe(BySession, family, engine, generated)
                assert session_error is not None or rows != right, f"{seed}: {error!r} {generated.steps}"
    assert completed >= SEEDS_PER_CASE // 3
