"""Apply the same random habits to a plain Session and to the repositories, and compare the databases.

With tracking, they must be equal. Without it, they may differ only after a warning or an error.
"""

from __future__ import annotations

import itertools
import logging
from contextlib import ExitStack, suppress

import psycopg
import pytest
import sqlalchemy as sa
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, precondition, rule, run_state_machine_as_test
from sqlalchemy.orm import Session, selectinload

from mesh_storage import ConflictError, InvalidInputError, MeshStorageError, MissingReferenceError, NotFoundError
from mesh_storage._util import call_sites
from tests.support.app_migrations import migrate
from tests.support.both_apis import opener
from tests.support.helpers import Undo
from tests.unit_of_work.tracking.models import SAMPLE, Rack, Site, Tag, Unit, create_tables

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
        """Do nothing, because the changes are tracked."""


class BySession(Side):
    def __init__(self, session):
        super().__init__()
        self.session = session
        self.commit = session.commit
        self.rollback = session.rollback
        self.savepoint = session.begin_nested
        self.flush = session.flush

    def read(self):
        self.sites = self.session.scalars(sa.select(Site).options(*WHOLE_SITE).order_by(Site.id)).all()
        self.tags = self.session.scalars(sa.select(Tag).order_by(Tag.id)).all()

    def add(self, site):
        self.session.add(site)
        self.session.flush()

    def delete(self, site):
        self.session.flush()
        self.session.delete(site)
        self.session.flush()


class ByRepositories(Side):
    def __init__(self, uow):
        super().__init__()
        self.uow = uow
        self.commit = uow.commit
        self.rollback = uow.rollback
        self.savepoint = uow.savepoint

    def read(self):
        self.sites = self.uow.repository(Site).list(load=WHOLE_SITE)
        self.tags = self.uow.repository(Tag).list()

    def flush(self):
        self.uow.repository(Tag).exists()

    def is_aborted(self):
        try:
            self.flush()
        except MeshStorageError:
            return True
        return False

    def add(self, site):
        self.uow.repository(Site).add(site)

    def delete(self, site):
        self.uow.repository(Site).delete(site, cascade=True)


class ByUpdates(ByRepositories):
    def save(self, *entities):
        for entity in entities:
            if sa.inspect(entity).has_identity:
                self.uow.repository(type(entity)).update(entity)


class Warnings(logging.Handler):
    count = 0

    def emit(self, record):
        self.count += getattr(record, "event", None) == "unsaved_changes"


class Habits(RuleBasedStateMachine):
    def __init__(self, storage, engine, ours, theirs, *, track_changes):
        super().__init__()
        self.databases = ours, theirs
        for connection in self.databases:
            connection.execute(SAMPLE)
        self.stack = ExitStack()
        self.warnings = Warnings()
        logging.getLogger("mesh_storage").addHandler(self.warnings)
        self.stack.callback(logging.getLogger("mesh_storage").removeHandler, self.warnings)
        uow = self.stack.enter_context(storage.unit_of_work(track_changes=track_changes))
        self.ours = (ByRepositories if track_changes else ByUpdates)(uow)
        self.sides = self.ours, BySession(self.stack.enter_context(Session(engine)))
        self.track_changes = track_changes
        self.numbers = itertools.count(10)
        self.has_skipped_update = False
        self.is_excused = False
        self.read()

    def teardown(self):
        with self.stack:
            self.finish()

    def finish(self):
        while self.ours.savepoints:
            self.end_savepoint(is_kept=True)
        self.commit(reads_again=False)

    def apply(self, change, *, saves):
        """Make a change in both databases. It returns the objects that a careful user passes to `update`."""
        for side in self.sides:
            try:
                changed = change(side)
                if saves and changed:
                    side.save(*changed)
            except (ConflictError, InvalidInputError, MissingReferenceError, NotFoundError):
                assert not self.track_changes
                assert self.has_skipped_update, "a careful user was refused"
                self.is_excused = True
        if self.is_excused and self.ours.is_aborted():
            self.start_over()
            return
        self.has_skipped_update |= not saves and not self.track_changes

    def start_over(self):
        """Roll back after a refusal that came from a flush, which also aborts the transaction of a plain Session."""
        while self.ours.savepoints:
            for side in self.sides:
                side.end_savepoint(is_kept=False)
        self.rollback()

    def read(self):
        for side in self.sides:
            side.read()

    @precondition(lambda self: self.track_changes or not self.has_skipped_update)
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
            # The objects must be read again, and then lack the earlier unsaved changes that the Session has flushed.
            if self.has_skipped_update:
                self.finish()
            self.read()

    @precondition(lambda self: not self.ours.savepoints)
    @rule()
    def rollback(self):
        for side in self.sides:
            side.rollback()
        self.has_skipped_update = self.is_excused = False
        self.read()

    @precondition(lambda self: not self.ours.savepoints)
    @rule(reads_again=st.booleans())
    def commit(self, reads_again):
        call_sites._reported.clear()
        self.warnings.count = 0
        for side in self.sides:
            side.commit()
        ours, theirs = map(dump, self.databases)
        if not self.has_skipped_update:
            assert self.warnings.count == 0, "a careful user was warned"
        if not (self.warnings.count or self.is_excused):
            assert ours == theirs
        elif ours != theirs:
            self.copy_rows(ours)
        if reads_again or self.has_skipped_update:
            self.read()
        self.has_skipped_update = self.is_excused = False

    def copy_rows(self, rows):
        """Let the Session continue from the rows that the repositories have stored."""
        _, theirs = self.databases
        theirs.execute("; ".join(f"DELETE FROM {table}" for table in reversed(TABLES)))
        for table in TABLES:
            for row in rows[table]:
                theirs.execute(f"INSERT INTO {table} VALUES ({', '.join(['%s'] * len(row))})", row)
        self.sides[1].session.expunge_all()


@pytest.fixture(scope="module")
def other_url(mesh_storage_databases):
    with mesh_storage_databases.fresh() as made:
        migrate(made, create_tables)
        yield made


@pytest.mark.heavy
@pytest.mark.parametrize("track_changes", [True, False])
@pytest.mark.parametrize(
    ("api", "examples"),
    [
        pytest.param("sync", 8, marks=pytest.mark.guarantee("Session equivalence")),
        ("sync", 100),
        ("asyncio", 30),
    ],
)
def test_repositories_match_plain_session_or_report_the_difference(url, other_url, api, examples, track_changes):
    engine = sa.create_engine(sa.make_url(other_url).set(drivername="postgresql+psycopg"))
    with (
        opener(api) as opens,
        opens(url) as storage,
        psycopg.connect(url, autocommit=True) as ours,
        psycopg.connect(other_url, autocommit=True) as theirs,
        ExitStack() as stack,
    ):
        stack.callback(engine.dispose)
        run_state_machine_as_test(
            lambda: Habits(storage, engine, ours, theirs, track_changes=track_changes),
            settings=settings(
                max_examples=examples,
                stateful_step_count=25,
                derandomize=True,
                database=None,
                phases=[Phase.generate],
                suppress_health_check=list(HealthCheck),
            ),
        )
