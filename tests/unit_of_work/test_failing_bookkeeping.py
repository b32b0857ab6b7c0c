"""The stored rows are right even if a function that looks after objects fails while a transaction or savepoint ends.

A profiler finds the functions of `_mapping/` and `models/` that each ending calls, and makes them fail in turn.
"""

import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import psycopg
import pytest
import sqlalchemy as sa
from sqlalchemy import orm

import mesh_storage
from mesh_storage import AlreadyExistsError, Node
from tests.support import both_apis
from tests.support.app_migrations import migrate
from tests.support.helpers import Undo

pytestmark = pytest.mark.one_server

FOLDERS = tuple(str(Path(mesh_storage.__file__).with_name(name)) for name in ("_mapping", "models"))
RESET = """
    DELETE FROM mesh_state; DELETE FROM nodes; DELETE FROM disks; DELETE FROM hosts;
    INSERT INTO hosts VALUES (1, 'old'); INSERT INTO disks VALUES (-1, 1)
"""
WORK = """
    SELECT EXISTS (SELECT FROM mesh_state WHERE key = 'work'), EXISTS (SELECT FROM nodes),
        EXISTS (SELECT FROM hosts WHERE name = 'new'), EXISTS (SELECT FROM disks WHERE id > 0),
        NOT EXISTS (SELECT FROM disks WHERE id < 0)
"""


class Base(orm.DeclarativeBase):
    pass


class Disk(Base):
    __tablename__ = "disks"
    id = sa.Column(sa.Integer, primary_key=True)
    host_id = sa.Column(sa.ForeignKey("hosts.id"))


class Host(Base):
    __tablename__ = "hosts"
    id = sa.Column(sa.Integer, primary_key=True)
    name = sa.Column(sa.Text)
    disks = orm.relationship(Disk, cascade="all, delete-orphan")


class InjectedError(Exception):
    pass


class Interrupt(BaseException):
    """Like a cancellation, this is not an `Exception`."""


class Injector:
    """Lists the calls of the bookkeeping by function and caller, and raises in the first one that is `target`."""

    def __init__(self, storage, target=None, kind=None):
        self.calls = {}
        self.has_raised = False
        self._storage = storage
        self._target = target
        self._kind = kind

    def start(self):
        self._set_profile(self._observe)

    def stop(self):
        self._set_profile(None)

    def _set_profile(self, function):
        if isinstance(self._storage, both_apis.Blocking):  # The event loop has its own thread.
            self._storage._loop.call_soon_threadsafe(sys.setprofile, function)
        else:
            sys.setprofile(function)

    def _observe(self, frame, event, _argument):
        code = frame.f_code
        if event == "call" and code.co_filename.startswith(FOLDERS) and not code.co_name.startswith("<"):
            call = code.co_qualname, frame.f_back.f_code.co_qualname
            self.calls[call] = None
            if call == self._target:
                self.has_raised = True
                raise self._kind  # This also removes the profiler.


class Attempt:
    """One unit of work, with a method for each way to end its work."""

    def __init__(self, uow, mode, host, injector):
        self.uow = uow
        self.mode = mode
        self.host = host
        self.node = Node(name="work", ip_address="10.0.0.1")
        self.injector = injector

    def write(self):
        """Add a state entry, a node and a disk, rename the host, and delete its old disk as an orphan."""
        uow = self.uow
        self.host.name = "new"
        self.host.disks = [Disk()]
        if self.mode == "unflushed":  # The unit of work has no connection yet.
            uow.session.add_all([self.node, self.host])
            return
        uow.state.put("work", b"1")
        if self.mode == "session":
            uow.session.add_all([self.node, self.host])
            uow.session.flush()
        else:
            uow.nodes.add(self.node)
            uow.repository(Host).update(self.host)

    @contextmanager
    def catching(self):
        """Catch the errors of the block, as a caller might."""
        with suppress(Exception, Interrupt):
            yield
        self.injector.stop()

    def commit_rest(self):
        self.uow.state.put("rest", b"1")
        self.uow.commit()

    def fail_in(self, savepoint):
        with self.catching(), savepoint:
            self.write()
            self.injector.start()
            raise Undo

    def rollback(self):
        self.write()
        with self.catching():
            self.injector.start()
            self.uow.rollback()
        self.commit_rest()

    def session_rollback(self):
        self.write()
        session = self.uow.session
        with self.catching():
            self.injector.start()
            session.rollback()
        self.commit_rest()

    def savepoint(self):
        self.uow.state.put("before", b"1")
        self.fail_in(self.uow.savepoint())
        self.commit_rest()

    def inner_savepoint(self):
        self.uow.state.put("before", b"1")
        with self.uow.savepoint():
            self.fail_in(self.uow.savepoint())
        self.commit_rest()

    def begin_nested(self):
        self.uow.state.put("before", b"1")
        nested = self.uow.session.begin_nested()
        self.fail_in(nested._enter(nested._wrapped) if isinstance(nested, both_apis.Blocking) else nested)
        self.commit_rest()

    def error(self):
        self.write()
        self.injector.start()
        raise Undo

    def rejected_commit(self):
        self.write()
        with suppress(AlreadyExistsError):
            self.uow.nodes.add(Node(name="work", ip_address="10.0.0.1"))
        with self.catching():
            self.injector.start()
            self.uow.commit()
        self.commit_rest()

    def commit(self):
        self.write()
        self.injector.start()
        self.uow.commit()

    def released_savepoint(self):
        with self.uow.savepoint():
            self.write()
            self.injector.start()
        self.injector.stop()
        self.uow.commit()


COMMITS = ["commit", "released_savepoint"]
SAVEPOINTS = ["savepoint", "inner_savepoint", "begin_nested"]
CASES = [
    *(
        (ending, mode)
        for ending in ["rollback", "session_rollback", "error", "rejected_commit", "commit", *SAVEPOINTS]
        for mode in ["repositories", "session"]
    ),
    ("released_savepoint", "session"),
    ("released_savepoint", "repositories"),
    ("rollback", "unflushed"),
    ("savepoint", "unflushed"),
]


@pytest.fixture(scope="module")
def url(mesh_storage_databases):
    with mesh_storage_databases.fresh() as made:
        migrate(made, lambda op: Base.metadata.create_all(op.get_bind()))
        yield made


@pytest.fixture(scope="module", params=["sync", "asyncio"])
def storage(request, url):
    # With one connection, the next read fails if a unit of work has not returned it.
    with both_apis.opener(request.param) as opens, opens(url, pool_size=1, pool_timeout=5) as opened:
        yield opened


@pytest.fixture(scope="module")
def raw(url):
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute("SET lock_timeout = '5s'")
        yield connection


def find_problem(storage, raw, ending, mode, injector):
    """Run one unit of work, and describe what is wrong with the stored rows, if anything."""
    raw.execute(RESET)
    host = storage.repository(Host).get(1, load=[Host.disks])
    error = None
    try:
        with storage.unit_of_work() as uow:
            getattr(Attempt(uow, mode, host, injector), ending)()
    except (Exception, Interrupt) as caught:  # noqa: BLE001 - the stored rows must agree with any error
        error = caught
    finally:
        injector.stop()
    work = raw.execute(WORK).fetchone()
    before, rest = (storage.state.find(key) is not None for key in ("before", "rest"))
    problems = {
        "rolled-back work is stored": ending not in COMMITS and any(work),
        "a part of the work is stored": any(work) != all(work) or (ending in SAVEPOINTS and before != rest),
        "a successful commit is lost": error is None and not (any(work) if ending in COMMITS else rest),
        'a stored commit reports "no"': (any(work) or rest) and getattr(error, "committed", None) == "no",
        "the work fails by itself": error is not None and not injector.has_raised and ending != "error",
    }
    return next((problem for problem, applies in problems.items() if applies), None)


@pytest.mark.parametrize(("ending", "mode"), CASES)
def test_failure_of_the_bookkeeping_does_not_change_what_is_stored(storage, raw, ending, mode):
    survey = Injector(storage)
    assert find_problem(storage, raw, ending, mode, survey) is None
    problems = {}
    injected = 0
    for call in survey.calls:
        for kind in (InjectedError, Interrupt):
            injector = Injector(storage, call, kind)
            if problem := find_problem(storage, raw, ending, mode, injector):
                problems[*call, kind.__name__] = problem
            injected += injector.has_raised
    assert problems == {}
    assert injected > 0
