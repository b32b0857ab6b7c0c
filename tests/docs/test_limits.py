"""The rare cases that the manual states for deletions, unchanged updates, bulk calls, rollbacks and retries."""

import threading
from contextlib import nullcontext, suppress

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from mesh_storage import (
    AlreadyExistsError,
    InvalidInputError,
    MissingReferenceError,
    Node,
    SerializationError,
)
from tests.support.app_migrations import migrate
from tests.support.helpers import Undo, at_once, listening, node

pytestmark = pytest.mark.one_server


def define_models(storage, on_delete=None, cascade="all, delete-orphan", **options):
    class Base(orm.DeclarativeBase):
        id = sa.Column(sa.Integer, primary_key=True)

    class Reading(Base):
        __tablename__ = "readings"
        host_id = sa.Column(sa.ForeignKey("hosts.id", ondelete=on_delete))

    class Host(Base):
        __tablename__ = "hosts"
        name = sa.Column(sa.Text)
        shout = orm.query_expression()
        readings = orm.relationship(Reading, cascade=cascade, **options)

    migrate(storage.url, lambda op: Base.metadata.create_all(op.get_bind()))
    return Host, Reading


def test_delete_follows_a_dynamic_relationship(storage):
    host, reading = define_models(storage, lazy="dynamic")
    storage.repository(host).add(host(id=1, readings=[reading()]))
    storage.repository(host).delete(1)
    assert storage.repository(reading).count() == 0


def test_delete_refuses_a_write_only_relationship(storage):
    host, _ = define_models(storage, lazy="write_only")
    storage.repository(host).add(host(id=1))
    with pytest.raises(InvalidInputError, match="passive_deletes"):
        storage.repository(host).delete(1)


@pytest.mark.parametrize("lazy", ["dynamic", "write_only"])
@pytest.mark.parametrize("on_delete", [None, "CASCADE"])
def test_passive_deletes_leaves_the_children_to_the_foreign_key(storage, lazy, on_delete):
    host, reading = define_models(storage, on_delete, lazy=lazy, passive_deletes=True)
    storage.repository(host).add(host(id=1, readings=[reading()]))
    with nullcontext() if on_delete else pytest.raises(MissingReferenceError):
        storage.repository(host).delete(1)
    assert storage.repository(reading).count() == (0 if on_delete else 1)


@pytest.mark.parametrize("method", ["update", "put"])
def test_write_of_an_unchanged_node_makes_no_other_writer_conflict(storage, method):
    key = storage.nodes.add(node()).id
    other = storage.nodes.get(key)
    getattr(storage.nodes, method)(storage.nodes.get(key))
    other.port = 22
    storage.nodes.update(other)
    assert storage.nodes.get(key).port == 22


def test_run_repeats_bulk_calls_that_deadlock(storage):
    keys = [added.id for added in storage.nodes.add_many([node("a"), node("b")])]
    orders = [keys, keys[::-1]]
    both_have_locked = threading.Barrier(2)
    attempts = []

    def write():
        first, second = orders.pop()

        def work(uow):
            attempts.append(first)
            uow.session.execute(sa.text("SET LOCAL deadlock_timeout = 20"))
            uow.nodes.update_many(Node.id == first, values={"port": 22})
            if attempts.count(first) == 1:
                both_have_locked.wait(30)
            uow.nodes.update_many(Node.id.in_([first, second]), values={"port": 23})

        storage.run(work)

    at_once(2, write)
    assert len(attempts) > 2
    assert [stored.port for stored in storage.nodes.list()] == [23, 23]


def test_retry_of_add_keeps_the_write_only_children_of_an_outside_object(storage):
    host, reading = define_models(storage, lazy="write_only")
    outside = host(readings=[reading()])
    errors = [SerializationError()]

    def work(uow):
        uow.repository(host).add(outside)
        if errors:
            raise errors.pop()

    storage.run(work)
    assert (storage.repository(host).count(), storage.repository(reading).count()) == (1, 1)


def test_expression_is_none_after_a_savepoint_has_rolled_back(storage):
    host, _ = define_models(storage)
    storage.repository(host).add(host(id=1, name="a"))
    with storage.begin() as uow:
        read = uow.repository(host).get(1, load=[orm.with_expression(host.shout, sa.func.upper(host.name))])
        assert read.shout == "A"
        with suppress(Undo), uow.savepoint():
            read.name = "b"
            raise Undo
        assert read.shout is None


def test_equal_value_after_a_commit_is_a_change_for_listeners(storage):
    host, _ = define_models(storage)
    storage.repository(host).add(host(id=1, name="a"))
    changes = []

    def record(_mapper, _connection, target):
        changes.append(sa.inspect(target).attrs.name.history.has_changes())

    with listening("before_update", record, host), storage.begin() as uow:
        read = uow.repository(host).get(1)
        uow.commit()
        read.name = "a"
    assert changes == [True]


@pytest.mark.parametrize("is_flagged", [False, True])
def test_node_gets_a_new_version_only_if_it_is_flagged(storage, is_flagged):
    added = storage.nodes.add(node())
    with storage.begin() as uow:
        read = uow.nodes.get(added.id)
        if is_flagged:
            orm.attributes.flag_modified(read, "name")
        uow.nodes.update(read)
    assert (storage.nodes.get(added.id).row_version != added.row_version) is is_flagged


@pytest.mark.parametrize(("flushes", "error"), [(True, sa.exc.IntegrityError), (False, AlreadyExistsError)])
def test_only_the_last_flush_of_a_savepoint_raises_the_errors_of_the_library(storage, flushes, error):
    host, _ = define_models(storage)
    storage.repository(host).add(host(id=1))

    def add_duplicate(uow):
        uow.session.add(host(id=1))
        if flushes:
            uow.session.flush()

    with storage.begin() as uow, pytest.raises(error), uow.savepoint():
        add_duplicate(uow)


def test_update_deletes_a_detached_orphan(storage):
    host, reading = define_models(storage, backref="host")
    storage.repository(host).add(host(id=1, readings=[reading(id=1)]))
    orphan = storage.repository(reading).get(1, load=[reading.host])
    orphan.host = None
    storage.repository(reading).update(orphan)
    assert storage.repository(reading).count() == 0


@pytest.mark.parametrize("is_detached", [True, False])
def test_replaced_child_keeps_its_key_in_a_retry(storage, is_detached):
    host, reading = define_models(storage, cascade="save-update", backref="host")
    storage.repository(host).add(host(id=1, readings=[reading(id=1)]))
    with storage.begin() as uow:
        parent = (storage if is_detached else uow).repository(host).get(1, load=[host.readings])
        (child,) = parent.readings
        for is_first in (True, False):
            with suppress(Undo), uow.savepoint():
                uow.repository(reading).update(child)
                parent.readings = [uow.session.get(reading, 1)]
                uow.repository(host).update(parent)
                if is_first:
                    raise Undo
    assert storage.repository(reading).get(1).host_id == 1


@pytest.mark.parametrize("reads_inside", [False, True])
def test_retry_of_a_one_to_one_move_leaves_one_child(storage, reads_inside):
    host, reading = define_models(storage, cascade="save-update", backref="host", uselist=False)
    storage.repository(host).add_many([host(id=key, readings=reading(id=key)) for key in (1, 2)])
    errors = [SerializationError()]

    def read(source):
        first, second = source.repository(host).list(load=[host.readings])
        return first, second, second.readings

    outside = read(storage)

    def work(uow):
        first, second, moved = read(uow) if reads_inside else outside
        uow.repository(host).update(second)
        moved.host = first
        uow.repository(reading).update(moved)
        if errors:
            raise errors.pop()

    storage.run(work)
    assert [stored.host_id for stored in storage.repository(reading).list()] == [None, 1]
