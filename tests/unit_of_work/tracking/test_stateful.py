"""Apply the same random habits to a plain Session and to the repositories, and compare the databases.

They must be equal. These are all the intended differences.
`BySession` and `EventLog` make up for them:

1. A commit does not expire objects, but a repository's read and a cascading delete read the database again.
2. `add` and `delete` flush at once, and a bulk call flushes first.
3. An in-place JSON change needs no `flag_modified`, and a query flushes it only if its result may depend on it.
4. `after_begin` runs again for a bulk call, and after a failed savepoint in which it followed a write.

To search for longer, set STATEFUL_EXAMPLES to a number of examples.
"""

import itertools
import os
from contextlib import ExitStack, suppress
from functools import partial

import psycopg
import pytest
import sqlalchemy as sa
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule
from sqlalchemy.orm import selectinload, sessionmaker
from sqlalchemy.orm.attributes import flag_modified

from tests.support.app_migrations import migrate
from tests.support.both_apis import opener
from tests.support.helpers import Undo
from tests.support.state_machines import run_state_machine_as_test
from tests.unit_of_work.tracking.models import SAMPLE, Rack, Report, Site, Tag, Unit, create_tables

WHOLE_SITE = [selectinload(Site.racks).options(selectinload(Rack.units), selectinload(Rack.tags))]
TABLES = ("sites", "tags", "racks", "units", "rack_tags")
CHILDREN = {Site: "racks", Rack: "units"}

choices = st.integers(0, 11)
parents = st.sampled_from([Site, Rack])


def dump(connection):
    return {table: sorted(connection.execute(f"SELECT * FROM {table}")) for table in TABLES}


class Side:
    """One way to work with the sites, which are read once and then kept, as a long request would keep them."""

    def __init__(self):
        self.savepoints = []

    def list_objects(self, model):
        """Return the objects of a model, each with its site, in the order of their ids."""
        racks = [(rack, site) for site in self.sites for rack in site.racks]
        found = {
            Site: [(site, site) for site in self.sites],
            Rack: racks,
            Unit: [(unit, site) for rack, site in racks for unit in rack.units],
        }
        return sorted(found[model], key=lambda pair: pair[0].id)

    def choose(self, model, number):
        found = self.list_objects(model)
        return found[number % len(found)] if found else (None, None)

    def end_savepoint(self, *, is_kept):
        with suppress(Undo), self.savepoints.pop():
            if not is_kept:
                raise Undo

    def begin_savepoint(self):
        self.savepoints.append(ExitStack())
        self.savepoints[-1].enter_context(self.savepoint())

    def save(self, *entities):
        """Do nothing, because a flush finds the changes."""


class BySession(Side):
    def __init__(self, session):
        super().__init__()
        self.session = session
        self.commit = session.commit
        self.rollback = session.rollback
        self.savepoint = session.begin_nested
        self.flush = session.flush

    def get(self, model, key, *load):
        self.forget()
        return self.session.scalar(sa.select(model).filter_by(id=key).options(*map(selectinload, load)))

    def forget(self):
        self.session.flush()
        self.session.expire_all()

    def update_many(self, model, criterion, values):
        self.session.execute(sa.update(model).where(criterion).values(values))

    def delete_many(self, model, criterion):
        self.session.flush()
        self.session.execute(sa.delete(model).where(criterion))

    def note_in_place(self, entity, name):
        flag_modified(entity, name)

    def read(self):
        self.forget()
        self.sites = self.session.scalars(sa.select(Site).options(*WHOLE_SITE).order_by(Site.id)).all()
        self.tags = self.session.scalars(sa.select(Tag).order_by(Tag.id)).all()

    def add(self, site):
        self.session.add(site)
        self.session.flush()

    def delete(self, site):
        self.forget()
        self.session.delete(site)
        self.read()


class ByRepositories(Side):
    def __init__(self, uow):
        super().__init__()
        self.uow = uow
        self.commit = uow.commit
        self.rollback = uow.rollback
        self.savepoint = uow.savepoint

    @property
    def session(self):
        return self.uow.session

    def get(self, model, key, *load):
        return self.uow.repository(model).get(key, load=load)

    def update_many(self, model, criterion, values):
        self.uow.repository(model).update_many(criterion, values=values)

    def delete_many(self, model, criterion):
        self.uow.repository(model).delete_many(criterion)

    def note_in_place(self, entity, name):
        """Do nothing, because the library notices the change."""

    def read(self):
        self.sites = self.uow.repository(Site).list(load=WHOLE_SITE)
        self.tags = self.uow.repository(Tag).list()

    def flush(self):
        self.uow.repository(Tag).exists()

    def add(self, site):
        self.uow.repository(Site).add(site)

    def delete(self, site):
        self.uow.repository(Site).delete(site, cascade=True)


class ByUpdates(ByRepositories):
    def save(self, *entities):
        for entity in entities:
            if sa.inspect(entity).has_identity:
                self.uow.repository(type(entity)).update(entity)


class Habits(RuleBasedStateMachine):
    def __init__(self, storage, sessions, ours, theirs, side_class):
        super().__init__()
        self.databases = ours, theirs
        for connection in self.databases:
            connection.execute(SAMPLE)
        self.stack = ExitStack()
        self.storage = storage
        self.sessions = sessions
        self.blocks = self.stack.enter_context(ExitStack())
        self.side_class = side_class
        self.numbers = itertools.count(10)
        self.open_blocks()
        self.read()

    def open_blocks(self):
        self.blocks.close()
        uow = self.blocks.enter_context(self.storage.unit_of_work())
        self.ours = self.side_class(uow)
        self.sides = self.ours, BySession(self.blocks.enter_context(self.sessions()))

    def teardown(self):
        with self.stack:
            self.finish()

    def finish(self):
        while self.ours.savepoints:
            self.end_savepoint(is_kept=True)
        self.commit(reads_again=False)

    def apply(self, change, *, saves):
        """Make a change in both databases. It returns the objects that a user may pass to `update`."""
        for side in self.sides:
            changed = change(side)
            if saves and changed:
                side.save(*changed)

    def read(self):
        for side in self.sides:
            side.read()

    @rule()
    def read_again(self):
        self.read()

    @rule(model=st.sampled_from([Site, Rack, Unit]), number=choices, saves=st.booleans())
    def edit(self, model, number, saves):
        name = str(next(self.numbers))

        def change(side):
            entity, _ = side.choose(model, number)
            if entity is not None:
                entity.name = name
                return [entity]
            return []

        self.apply(change, saves=saves)

    @rule(model=parents, number=choices, saves=st.booleans())
    def add_child(self, model, number, saves):
        key = next(self.numbers)

        def change(side):
            parent, site = side.choose(model, number)
            if parent is not None:
                child = Unit(id=key) if model is Rack else Rack(id=key, units=[Unit(id=key)], tags=[])
                getattr(parent, CHILDREN[model]).append(child)
                return [site]
            return []

        self.apply(change, saves=saves)

    @rule(model=parents, number=choices, saves=st.booleans())
    def remove_child(self, model, number, saves):
        def change(side):
            side.flush()  # SQLAlchemy itself cannot delete an orphan that has a pending child.
            parent, site = side.choose(model, number)
            if parent is not None and (children := getattr(parent, CHILDREN[model])):
                children.remove(min(children, key=lambda child: child.id))
                return [site]
            return []

        self.apply(change, saves=saves)

    @rule(model=parents, source=choices, destination=choices, saves=st.booleans())
    def move_child(self, model, source, destination, saves):
        def change(side):
            former, former_site = side.choose(model, source)
            parent, site = side.choose(model, destination)
            if former is not parent and (children := getattr(former, CHILDREN[model])):
                child = min(children, key=lambda child: child.id)
                children.remove(child)
                getattr(parent, CHILDREN[model]).append(child)
                return [site, former_site]
            return []

        self.apply(change, saves=saves)

    @rule(number=choices, tag_number=st.integers(0, 1), saves=st.booleans())
    def toggle_tag(self, number, tag_number, saves):
        def change(side):
            rack, site = side.choose(Rack, number)
            if rack is not None:
                tag = side.tags[tag_number]
                others = [other for other in rack.tags if other.id != tag.id]
                rack.tags = others if len(others) < len(rack.tags) else [*others, tag]
                return [site]
            return []

        self.apply(change, saves=saves)

    @rule()
    def add_site(self):
        key = next(self.numbers)

        def change(side):
            site = Site(id=key, racks=[Rack(id=key, units=[], tags=[side.tags[0]])])
            side.add(site)
            side.sites = [*side.sites, site]

        self.apply(change, saves=True)

    @rule(number=choices)
    def delete_site(self, number):
        def change(side):
            site, _ = side.choose(Site, number)
            if site is not None:
                side.delete(site)
                side.sites = [other for other in side.sites if other is not site]

        self.apply(change, saves=True)

    @precondition(lambda self: len(self.ours.savepoints) < 2)
    @rule()
    def begin_savepoint(self):
        for side in self.sides:
            side.begin_savepoint()

    @precondition(lambda self: self.ours.savepoints)
    @rule(is_kept=st.booleans())
    def end_savepoint(self, is_kept):
        for side in self.sides:
            side.end_savepoint(is_kept=is_kept)
        if not is_kept:
            self.read()

    @precondition(lambda self: not self.ours.savepoints)
    @rule()
    def rollback(self):
        for side in self.sides:
            side.rollback()
        self.read()

    @precondition(lambda self: not self.ours.savepoints)
    @rule(reads_again=st.booleans())
    def commit(self, reads_again):
        for side in self.sides:
            side.commit()
        ours, theirs = map(dump, self.databases)
        assert ours == theirs
        if reads_again:
            self.read()


class EventLog:
    """A session maker that selects a tenant, and records the events of its sessions with the objects that they see."""

    def __init__(self, engine=None):
        self.sessions = sessionmaker(engine, expire_on_commit=False)
        self.events = []
        sa.event.listen(self.sessions, "after_begin", self.select_tenant)
        for name in ("before_flush", "after_flush", "before_commit", "after_commit", "after_rollback"):
            sa.event.listen(self.sessions, name, partial(self.record, name))

    def select_tenant(self, _session, _transaction, connection):
        connection.exec_driver_sql("SET LOCAL app.tenant = 'red'")

    def record(self, name, session, *_):
        seen = [
            sorted(
                (type(entity).__name__, sa.inspect(entity).identity or (entity.id,))
                for entity in group
                if not isinstance(entity, Report)
            )
            for group in (session.new, session.dirty, session.deleted)
        ]
        if any(seen) or "flush" not in name:
            self.events.append((name, *seen))


class SessionHabits(Habits):
    """Adds the habits that use the session, and compares the events and the objects too."""

    def __init__(self, storage, logs, ours, theirs):
        self.logs = logs
        self.held = []
        for connection, log in zip((ours, theirs), logs, strict=True):
            connection.execute("DELETE FROM reports; INSERT INTO reports VALUES (1, '', '', '{}', '{}')")
            log.events.clear()
        super().__init__(storage, logs[1].sessions, ours, theirs, ByRepositories)

    def read(self):
        for side in self.sides:
            side.report = side.get(Report, 1)
        super().read()
        ours, theirs = (
            [
                (entity.id, entity.name, site.id)
                for model in (Site, Rack, Unit)
                for entity, site in side.list_objects(model)
            ]
            for side in self.sides
        )
        assert ours == theirs, "the objects differ"

    @invariant()
    def objects_outlive_a_savepoint(self):
        """SQLAlchemy's rollback would not expire an object that was freed and read again inside the savepoint."""
        self.held = [self.held, self.ours.session.identity_map.values()] if self.ours.savepoints else []

    @invariant()
    def events_are_equal(self):
        ours, theirs = self.logs
        assert ours.events == theirs.events, "the events differ"
        for log in self.logs:
            log.events.clear()

    @invariant()
    def committed_json_is_equal(self):
        ours, theirs = (database.execute("SELECT data, readers FROM reports").fetchall() for database in self.databases)
        assert ours == theirs, "the JSON values differ"

    @rule(
        first=st.sampled_from(["nothing", "assign", "refresh", "expire", "merge"]),
        name=st.sampled_from(["data", "readers"]),
    )
    def change_in_place(self, first, name):
        item = str(next(self.numbers))
        for side in self.sides:
            report = side.report
            side.flush()
            value = getattr(report, name)
            if first == "assign":
                setattr(report, name, value.copy())
            elif first == "merge":
                side.session.merge(Report(id=1, **{name: value.copy()}))
            elif first != "nothing":
                side.session.flush()
                getattr(side.session, first)(report)
                side.session.scalars(sa.select(Report)).all()
            side.flush()
            if name == "data":
                report.data.setdefault("items", []).append(item)
            else:
                report.readers.append(item)
            side.note_in_place(report, name)

    @rule(
        model=st.sampled_from([Site, Rack, Unit]),
        number=choices,
        call=st.sampled_from(["refresh", "expire", "merge", "assign"]),
    )
    def use_session(self, model, number, call):
        name = str(next(self.numbers))
        for side in self.sides:
            side.flush()
            entity, _ = side.choose(model, number)
            if entity is None:
                continue
            if call == "assign":
                entity.name = entity.name
            else:
                getattr(side.session, call)(model(id=entity.id, name=name) if call == "merge" else entity)
        self.read()

    @rule(source=choices, destination=choices, deletes_site=st.booleans())
    def move_or_delete_in_bulk(self, source, destination, deletes_site):
        for side in self.sides:
            former, site = side.choose(Rack, source)
            rack, _ = side.choose(Rack, destination)
            if former is not rack:
                side.update_many(Unit, Unit.rack_id == former.id, {"rack_id": rack.id})
                if deletes_site:
                    side.delete(site)
            elif rack is not None:
                side.delete_many(Unit, Unit.rack_id == rack.id)
        self.read()

    @precondition(lambda self: not self.ours.savepoints and self.ours.sites)
    @rule(number=choices)
    def let_another_client_write(self, number):
        self.commit(reads_again=False)
        key = next(self.numbers)
        site, _ = self.ours.choose(Site, number)
        for side, database in zip(self.sides, self.databases, strict=True):
            database.execute(f"""
                UPDATE sites SET name = '{key}'; INSERT INTO racks VALUES ({key}, '', {site.id});
                UPDATE units SET rack_id = {key}, name = '{key}' WHERE id = (SELECT min(id) FROM units);
                UPDATE reports SET readers = readers || '{{theirs}}'
            """)
            side.get(Rack, key, Rack.site).site.name += "!"
        self.read()

    @precondition(lambda self: not self.ours.savepoints and self.ours.list_objects(Rack))
    @rule(source=choices, destination=choices, as_orphan=st.booleans())
    def delete_after_another_client_has_moved_units(self, source, destination, as_orphan):
        self.commit(reads_again=False)
        for side, database in zip(self.sides, self.databases, strict=True):
            former, site = side.choose(Rack, source)
            rack, _ = side.choose(Rack, destination)
            database.execute("UPDATE units SET rack_id = %s WHERE rack_id = %s", [rack.id, former.id])
            if side is not self.ours:
                side.forget()
            if as_orphan:
                site.racks.remove(former)
            else:
                side.session.delete(site)
        self.read()

    @precondition(lambda self: not self.ours.savepoints)
    @rule()
    def begin_with_a_savepoint_that_fails(self):
        self.commit(reads_again=False)
        self.events_are_equal()
        self.open_blocks()
        for side, log in zip(self.sides, self.logs, strict=True):
            log.events.clear()
            with suppress(Undo), side.savepoint():
                side.add(Site(id=0))
                raise Undo
            assert side.session.scalar(sa.text("SHOW app.tenant")) == "red", "the tenant is lost"
        self.read()


@pytest.fixture(scope="module")
def other_url(mesh_storage_databases):
    with mesh_storage_databases.fresh() as made:
        migrate(made, create_tables)
        yield made


@pytest.mark.heavy
@pytest.mark.timeout(0 if "STATEFUL_EXAMPLES" in os.environ else 1200)
@pytest.mark.parametrize("mode", ["updates", "listeners"])
@pytest.mark.parametrize(
    ("api", "examples"),
    [
        pytest.param("sync", 8, marks=pytest.mark.guarantee(name="Session equivalence")),
        ("sync", 100),
        ("asyncio", 30),
    ],
)
def test_repositories_match_plain_session(url, other_url, api, examples, mode):
    engine = sa.create_engine(sa.make_url(other_url).set(drivername="postgresql+psycopg"))
    logs = EventLog(), EventLog(engine)

    def create_machine():
        if mode == "listeners":
            return SessionHabits(storage, logs, ours, theirs)
        return Habits(storage, sessionmaker(engine), ours, theirs, ByUpdates)

    with (
        opener(api) as opens,
        opens(url, session_class=logs[0].sessions if mode == "listeners" else None) as storage,
        psycopg.connect(url, autocommit=True) as ours,
        psycopg.connect(other_url, autocommit=True) as theirs,
        ExitStack() as stack,
    ):
        stack.callback(engine.dispose)
        run_state_machine_as_test(
            create_machine,
            settings=settings(
                max_examples=int(os.environ.get("STATEFUL_EXAMPLES", examples)),
                stateful_step_count=25,
                derandomize=True,
                database=None,
                phases=[Phase.generate],
                suppress_health_check=list(HealthCheck),
            ),
        )
