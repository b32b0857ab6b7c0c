"""Work on write-only and dynamic collections, and on orphans, is rolled back and repeated as in a plain Session."""

from contextlib import suppress
from functools import cache
from types import SimpleNamespace

import psycopg
import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from mesh_storage import AlreadyExistsError, InvalidInputError, SerializationError
from tests.support import both_apis
from tests.support.app_migrations import migrate
from tests.support.helpers import Undo, trigger

SAMPLE = """
    DELETE FROM audits; DELETE FROM readings; DELETE FROM disks; DELETE FROM hosts;
    INSERT INTO hosts (id) VALUES (-1), (-2);
    INSERT INTO disks (id, size, host_id) VALUES (-1, 1, -1), (-8, 8, -1);
    INSERT INTO readings (id, value, host_id) VALUES (-1, 1, -1)
"""
ORPHANS = "all, delete-orphan"


@cache
def define_models(lazy, *, has_backref=True):
    class Base(orm.DeclarativeBase):
        id = sa.Column(sa.Integer, primary_key=True)

    class Host(Base):
        __tablename__ = "hosts"
        name = sa.Column(sa.Text)

    class Disk(Base):
        __tablename__ = "disks"
        size = sa.Column(sa.Integer)
        host_id = sa.Column(sa.ForeignKey("hosts.id"))

    class Reading(Base):
        __tablename__ = "readings"
        value = sa.Column(sa.Integer)
        host_id = sa.Column(sa.ForeignKey("hosts.id"))

    class Audit(Base):
        __tablename__ = "audits"
        host_id = sa.Column(sa.ForeignKey("hosts.id"))
        disk_id = sa.Column(sa.ForeignKey("disks.id"))
        reading_id = sa.Column(sa.ForeignKey("readings.id"))
        host = orm.relationship(Host)
        disk = orm.relationship(Disk)
        reading = orm.relationship(Reading)

    backref = "host" if has_backref else None
    Host.disks = orm.relationship(Disk, backref=backref, cascade=ORPHANS)
    Host.readings = orm.relationship(Reading, backref=backref, cascade=ORPHANS, lazy=lazy, passive_deletes=True)
    Base.registry.configure()
    return SimpleNamespace(Base=Base, Host=Host, Disk=Disk, Reading=Reading, Audit=Audit)


@pytest.fixture(params=["write_only", "dynamic"])
def models(request):
    return define_models(request.param)


@pytest.fixture(scope="module")
def url(mesh_storage_databases):
    with mesh_storage_databases.fresh() as made:
        migrate(made, lambda op: define_models("dynamic").Base.metadata.create_all(op.get_bind()))
        yield made


@pytest.fixture(scope="module")
def raw(url):
    with psycopg.connect(url, autocommit=True) as connection:
        yield connection


@pytest.fixture(scope="module")
def engine(url):
    made = sa.create_engine(sa.make_url(url).set(drivername="postgresql+psycopg"))
    yield made
    made.dispose()


@pytest.fixture(scope="module", params=["sync", "asyncio"])
def opened(request, url):
    with both_apis.opener(request.param) as opens, opens(url) as storage:
        yield storage


@pytest.fixture
def storage(opened, raw):
    raw.execute(SAMPLE)
    return opened


class PlainUnitOfWork:
    """Offers the calls of a unit of work and of its repositories on a plain Session."""

    def __init__(self, session, model=None):
        self.session = session
        self.savepoint = session.begin_nested
        self.rollback = session.rollback
        self._model = model

    def repository(self, model):
        return PlainUnitOfWork(self.session, model)

    def get(self, key, load=()):
        return self.session.get(self._model, key, options=list(map(orm.selectinload, load)))

    def add(self, entity):
        self.session.add(entity)
        self.session.flush()

    update = add


class PlainStorage:
    def __init__(self, engine):
        self._sessions = orm.sessionmaker(engine)

    def run(self, work, **_options):
        while True:
            with suppress(SerializationError), self._sessions() as session:
                work(PlainUnitOfWork(session))
                session.commit()
                return


def repeat(storage, work, rollback, *, times=1):
    """Roll the work back twice, run it another `times` times, and commit."""
    errors = [SerializationError(), SerializationError()]

    def attempt(uow):
        while errors:
            error = errors.pop()
            if rollback == "savepoint":
                with suppress(Undo), uow.savepoint():
                    work(uow)
                    raise Undo
                continue
            work(uow)
            if rollback == "retry":
                raise error
            uow.rollback()
        for _ in range(times):
            work(uow)

    storage.run(attempt)


def read_host(source, models, key=-1):
    return source.repository(models.Host).get(key, load=[models.Host.disks])


def list_disks(raw):
    return raw.execute("SELECT size, host_id FROM disks ORDER BY 1").fetchall()


def list_readings(raw):
    return raw.execute("SELECT value, host_id FROM readings ORDER BY 1").fetchall()


def add_child(uow, models, host):
    uow.repository(models.Reading).add(models.Reading(value=2, host=host))


def add_children_in_turn(uow, models, host):
    for reading in [models.Reading(value=value, host=host) for value in (2, 3)]:
        uow.repository(models.Reading).add(reading)


def add_child_indirectly(uow, models, host):
    uow.repository(models.Audit).add(models.Audit(reading=models.Reading(value=2, host=host)))


def remove_child(uow, models, host):
    host.readings.remove(uow.repository(models.Reading).get(-1))
    uow.repository(models.Host).update(host)


def replace_with_own_reads(uow, models, host):
    host.disks = [disk for disk in host.disks if disk.size > 4]
    uow.repository(models.Host).update(host)


def replace_with_new_reads(uow, models, host):
    host.disks = [uow.session.get(models.Disk, -8)]
    uow.repository(models.Host).update(host)


ADDITIONS = [add_child, add_children_in_turn, add_child_indirectly]
REMOVALS = [remove_child, replace_with_own_reads, replace_with_new_reads]


@pytest.mark.filterwarnings("ignore:Object of type <Reading> not in session")  # A plain Session warns too.
@pytest.mark.parametrize("rollback", ["rollback", "savepoint", "retry"])
@pytest.mark.parametrize("origin", ["inside", "outside"])
@pytest.mark.parametrize("edit", ADDITIONS + REMOVALS)
def test_rolled_back_and_repeated_work_stores_the_rows_of_a_plain_session(
    storage, engine, raw, models, edit, origin, rollback
):
    def store(target, origin, **options):
        raw.execute(SAMPLE)
        outside = read_host(storage, models) if origin == "outside" else None

        def work(uow):
            # Under asyncio, an object that `uow.rollback()` has expired must be read again.
            is_usable = outside is not None and not (sa.inspect(outside).persistent and rollback == "rollback")
            edit(uow, models, outside if is_usable else read_host(uow, models))

        repeat(target, work, rollback, **options)
        return list_disks(raw), list_readings(raw)

    for times in (0, 1):
        # A Session refuses a second read of a row, so its host always comes from inside.
        expected = store(PlainStorage(engine), "inside", times=times)
        assert store(storage, origin, times=times) == expected


@pytest.mark.parametrize("rollback", ["rollback", "savepoint", "retry"])
@pytest.mark.parametrize("edit", ["add", "remove", "move"])
def test_collection_keeps_its_changes_from_before_the_work(storage, raw, models, edit, rollback):
    key = -2 if edit == "move" else -1
    host = read_host(storage, models, key)
    stored = storage.repository(models.Reading).get(-1, load=[models.Reading.host] if edit == "move" else [])
    if edit == "remove":
        host.readings.remove(stored)
    else:
        host.readings.add(stored if edit == "move" else models.Reading(value=3))

    def work(uow):
        add_child(uow, models, host)
        uow.repository(models.Host).update(host)

    repeat(storage, work, rollback)
    values = {"add": [1, 2, 3], "remove": [2], "move": [1, 2]}[edit]
    assert list_readings(raw) == [(value, key) for value in values]


@pytest.mark.parametrize("rollback", ["rollback", "savepoint", "retry"])
def test_update_repeats_a_removal_from_before_the_work(storage, raw, models, rollback):
    reading = storage.repository(models.Reading).get(-1, load=[models.Reading.host])
    host = reading.host
    host.readings.remove(reading)
    repeat(storage, lambda uow: uow.repository(models.Host).update(host), rollback)
    assert list_readings(raw) == []


def test_child_without_a_backref_keeps_its_parent_if_the_flush_fails_before_it(storage, raw):
    models = define_models("write_only", has_backref=False)
    host = read_host(storage, models)
    reading = models.Reading(value=2)
    host.readings.add(reading)
    host.name = "new"
    conflict = "IF nextval('calls') = 1 THEN RAISE serialization_failure; END IF; RETURN NULL;"
    with trigger(raw, conflict, "TRIGGER conflict AFTER UPDATE ON hosts"):
        storage.run(lambda uow: uow.repository(models.Audit).add(models.Audit(host=host, reading=reading)))
    assert list_readings(raw) == [(1, -1), (2, -1)]


def test_retry_stores_one_child_that_it_constructs_without_a_backref(storage, raw):
    models = define_models("write_only", has_backref=False)
    host = read_host(storage, models)

    def work(uow):
        reading = models.Reading(value=2)
        host.readings.add(reading)
        uow.repository(models.Audit).add(models.Audit(host=host, reading=reading))

    repeat(storage, work, "retry")
    assert list_readings(raw) == [(1, -1), (2, -1)]


def test_child_that_the_work_only_appends_is_stored_once(storage, raw, models):
    host = read_host(storage, models)

    def work(uow):
        host.readings.add(models.Reading(value=9))
        add_child(uow, models, host)
        add_child(uow, models, host)

    repeat(storage, work, "retry")
    assert [value for value, _ in list_readings(raw)] == [1, 2, 2, 9]


def test_savepoint_reports_a_duplicate_child_of_a_detached_parent(storage, raw, models):
    host = read_host(storage, models)

    def work(uow):
        with pytest.raises(AlreadyExistsError), uow.savepoint():
            uow.repository(models.Reading).add(models.Reading(id=-1, value=5, host=host))
        add_child(uow, models, host)

    storage.run(work)
    assert list_readings(raw) == [(1, -1), (2, -1)]


def test_block_ends_normally_after_the_rollback_of_an_unflushed_child(storage, raw, models):
    with storage.unit_of_work() as uow:
        host = read_host(uow, models)
        host.readings.add(models.Reading(value="high"))
        with pytest.raises(InvalidInputError):
            uow.commit()
        uow.rollback()
    assert (host.id, list_readings(raw)) == (-1, [(1, -1)])


def test_block_keeps_its_error_after_the_session_has_deleted_an_updated_object(storage, models):
    host = read_host(storage, models, -2)
    host.disks.append(models.Disk(size=2))
    with suppress(Undo), storage.begin() as uow:
        uow.repository(models.Host).update(host)
        uow.session.delete(host)
        uow.session.flush()
        raise Undo
    assert storage.repository(models.Host).count() == 2


def test_update_after_a_failed_block_keeps_the_parent_of_the_children(storage, raw, models):
    host = read_host(storage, models)

    def work(uow):
        replace_with_new_reads(uow, models, host)
        raise Undo

    with suppress(Undo):
        storage.run(work)
    storage.repository(models.Host).update(host)
    assert list_disks(raw) == [(1, -1), (8, -1)]


@pytest.mark.filterwarnings("ignore:Object of type <Host> not in session")
def test_update_after_a_flush_keeps_the_parent_of_the_children(storage, raw, models):
    host = read_host(storage, models)
    with storage.begin() as uow:
        host.disks = [uow.session.get(models.Disk, key) for key in (-1, -8)]
        uow.session.flush()
        uow.repository(models.Host).update(host)
    assert list_disks(raw) == [(1, -1), (8, -1)]


@pytest.mark.parametrize("rollback", ["rollback", "savepoint", "retry"])
@pytest.mark.parametrize("has_backref", [True, False])
def test_retry_stores_the_move_of_a_detached_child(storage, raw, has_backref, rollback):
    models = define_models("write_only", has_backref=has_backref)
    disk = storage.repository(models.Disk).get(-8, load=[models.Disk.host] if has_backref else [])
    other = read_host(storage, models, -2)
    other.disks.append(disk)
    related = {"disk": disk} if has_backref else {"host": other}
    repeat(storage, lambda uow: uow.repository(models.Audit).add(models.Audit(**related)), rollback)
    assert list_disks(raw) == [(1, -1), (8, -2)]


def test_rollback_discards_a_foreign_key_that_the_block_has_assigned(storage, raw, models):
    disk = storage.repository(models.Disk).get(-8)
    with suppress(Undo), storage.begin() as uow:
        uow.repository(models.Audit).add(models.Audit(disk=disk))
        disk.host_id = -2
        raise Undo
    assert storage.repository(models.Disk).update(disk).host_id == -1
    assert list_disks(raw) == [(1, -1), (8, -1)]


@pytest.mark.parametrize("has_backref", [True, False])
def test_child_that_only_a_failed_attempt_removes_is_no_orphan(storage, raw, has_backref):
    models = define_models("write_only", has_backref=has_backref)
    host = read_host(storage, models)
    disk = min(host.disks, key=lambda disk: disk.size)
    errors = [SerializationError()]

    def work(uow):
        if errors:
            host.disks.remove(disk)
            uow.repository(models.Host).update(host)
            raise errors.pop()
        disk.size = 2
        uow.repository(models.Host).update(host)

    storage.run(work)
    assert list_disks(raw) == [(2, -1), (8, -1)]
