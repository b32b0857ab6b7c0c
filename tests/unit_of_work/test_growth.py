"""The cost of a write grows linearly with a parent's children. The tests count lines, because timings are noisy."""

import itertools
import sys

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from tests.support.app_migrations import migrate


class Base(orm.DeclarativeBase):
    pass


class Host(Base):
    __tablename__ = "hosts"
    id = sa.Column(sa.Integer, primary_key=True)
    disks = orm.relationship("Disk", back_populates="host")


class Disk(Base):
    __tablename__ = "disks"
    id = sa.Column(sa.Integer, primary_key=True)
    host_id = sa.Column(sa.ForeignKey("hosts.id"))
    host = orm.relationship(Host, back_populates="disks")


@pytest.fixture(scope="module")
def storage(shared):
    migrate(shared.url, lambda op: Base.metadata.create_all(op.get_bind()))
    return shared


def read_new_host(storage, count):
    hosts = storage.repository(Host)
    return hosts.get(hosts.add(Host(disks=[Disk() for _ in range(count)])).id, load=[Host.disks])


def count_lines(function, *arguments):
    lines = itertools.count()

    def trace(*_event):
        next(lines)
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        function(*arguments)
    finally:
        sys.settrace(before)
    return next(lines)


def assert_linear(measure):
    measure(2)  # This fills the caches.
    assert measure(200) < 5 * measure(50)


@pytest.mark.parametrize("parent", ["new", "detached", "new with stored children"])
def test_tracked_add_many_of_the_children_of_one_parent_is_linear(storage, parent):
    def measure(count):
        old = read_new_host(storage, count)
        with storage.begin() as uow:
            if parent == "new with stored children":
                disks = uow.repository(Disk).list(Disk.host_id == old.id)
                host = Host(disks=disks)
                uow.session.add(host)
            else:
                host = Host() if parent == "new" else old
                disks = [Disk(host=host) for _ in range(count)]
            lines = count_lines(uow.repository(Disk).add_many, disks)
        assert storage.repository(Disk).count(Disk.host_id == host.id) == count * (2 if host is old else 1)
        return lines

    assert_linear(measure)


@pytest.mark.filterwarnings("ignore:Object of type <Host> not in session")
def test_move_of_flushed_children_of_the_session_is_linear(storage):
    def measure(count):
        old, new = read_new_host(storage, count), read_new_host(storage, 0)
        with storage.begin() as uow:
            new.disks = list(uow.session.scalars(sa.select(Disk).where(Disk.host_id == old.id)))
            uow.session.flush()
            old.disks = []
            lines = count_lines(uow.repository(Host).put_many, [old, new])
        assert storage.repository(Disk).count(Disk.host_id == new.id) == count
        return lines

    assert_linear(measure)
