"""A write that repeats an edit from before a rollback logs `kept_edit`, and working programs log nothing."""

import gc
import tracemalloc
import weakref
from collections import Counter
from contextlib import ExitStack, suppress
from datetime import UTC, datetime
from functools import partial

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.dialects.postgresql import ARRAY
from sqlalchemy.ext.mutable import MutableList

from mesh_storage import SerializationError, UnavailableError
from mesh_storage._util import call_sites
from tests.support import both_apis
from tests.support.helpers import logged


class Base(orm.DeclarativeBase):
    pass


class Account(Base):
    __tablename__ = "accounts"
    id = sa.Column(sa.Integer, primary_key=True)
    balance = sa.Column(sa.Integer, default=100)
    status = sa.Column(sa.Text)
    seen = sa.Column(sa.DateTime(timezone=True))
    tags = sa.Column(MutableList.as_mutable(ARRAY(sa.Text)), default=list)
    owners = sa.Column(sa.PickleType)
    fees = orm.relationship("Fee", back_populates="account")
    notices = orm.relationship("Notice", lazy="write_only")


class Notice(Base):
    __tablename__ = "notices"
    id = sa.Column(sa.Integer, primary_key=True)
    account_id = sa.Column(sa.ForeignKey("accounts.id"))


class Fee(Base):
    __tablename__ = "fees"
    id = sa.Column(sa.Integer, primary_key=True)
    account_id = sa.Column(sa.ForeignKey("accounts.id"))
    account = orm.relationship(Account, back_populates="fees")


@pytest.fixture(scope="module", params=["sync", "asyncio"])
def connect(request, mesh_storage_databases):
    with mesh_storage_databases.fresh() as url, both_apis.opener(request.param) as opens:
        engine = sa.create_engine(sa.make_url(url).set(drivername="postgresql+psycopg"), poolclass=sa.NullPool)
        Base.metadata.create_all(engine)
        yield partial(opens, url)


@pytest.fixture(scope="module")
def opened(connect):
    with connect() as storage:
        yield storage


@pytest.fixture
def storage(opened, monkeypatch):
    monkeypatch.setattr(call_sites, "_reported", Counter())
    with opened.begin() as uow:
        uow.session.execute(sa.text("DELETE FROM notices; DELETE FROM fees; DELETE FROM accounts"))
        uow.session.add(Account(id=1))
    return opened


@pytest.fixture(params=["default", "tracked", "session"])
def mode(request):
    return request.param


@pytest.fixture
def save(mode):
    def write(uow, entity):
        if mode == "session":
            uow.session.add(entity)
            uow.session.flush()
        else:
            repository = uow.repository(type(entity))
            (repository.update if sa.inspect(entity).key else repository.add)(entity)

    return write


@pytest.fixture
def retry(storage, mode):
    """Return a function that runs work whose first attempt fails at its end."""

    def run(work):
        errors = [SerializationError()]

        def attempt(uow):
            work(uow)
            if errors:
                raise errors.pop()

        storage.run(attempt, track_changes=mode == "tracked")

    return run


def read(source):
    return source.repository(Account).get(1, load=[Account.fees])


def list_warned(caplog):
    return [record["args"][0] for record in logged(caplog, "kept_edit")]


@pytest.mark.parametrize("is_stored", [True, False], ids=["stored parent", "new parent"])
def test_retry_warns_of_a_second_child(storage, retry, save, caplog, is_stored):
    account = read(storage) if is_stored else Account(id=2)
    retry(lambda uow: save(uow, Fee(account=account)))
    assert (storage.repository(Fee).count(), list_warned(caplog)) == (2, ["Account.fees"])


def test_retry_warns_of_a_child_that_is_appended_in_the_session(storage, retry, caplog):
    account = read(storage)

    def charge(uow):
        uow.session.add(account)
        account.fees.append(Fee())
        uow.session.flush()

    retry(charge)
    assert (storage.repository(Fee).count(), list_warned(caplog)) == (2, ["Account.fees"])


@pytest.mark.parametrize("appends", [False, True])
def test_retry_warns_of_a_child_that_the_failed_attempt_has_not_flushed(storage, retry, caplog, appends):
    account = read(storage)

    def charge(uow):
        uow.state.find("rate")
        if appends:
            uow.session.add(account)
            account.fees.append(Fee())
        else:
            uow.session.add(Fee(account=account))

    retry(charge)
    assert (storage.repository(Fee).count(), list_warned(caplog)) == (2, ["Account.fees"])


class Owner(str):
    __slots__ = ()
    __hash__ = None

    def __repr__(self):
        raise orm.exc.DetachedInstanceError


class Team:
    __repr__ = Owner.__repr__


def test_retry_stores_values_that_cannot_be_printed_or_hashed(storage, retry, caplog):
    account = read(storage)
    account.status = Owner("ops")
    account.owners = [Team(), Owner("ops")]
    retry(lambda uow: uow.session.add(account))
    stored = read(storage)
    assert (stored.status, len(stored.owners), list_warned(caplog)) == ("ops", 2, [])


def test_add_after_a_savepoint_warns_of_its_child(storage, caplog):
    with storage.begin() as uow:
        account = read(uow)
        with suppress(KeyError), uow.savepoint():
            uow.repository(Fee).add(Fee(account=account))
            raise KeyError
        uow.repository(Fee).add(Fee(account=account))
    assert (storage.repository(Fee).count(), list_warned(caplog)) == (2, ["Account.fees"])


def test_outside_children_are_stored_once_without_a_warning(storage, retry, save, caplog):
    account = read(storage)
    fees = [Fee(), Fee()]

    def charge(uow):
        for fee in fees:
            fee.account = account
            save(uow, fee)

    retry(charge)
    assert (storage.repository(Fee).count(), list_warned(caplog)) == (2, [])


@pytest.mark.parametrize("mode", ["default"])  # A Session would also insert the child's earlier parent.
def test_new_parent_of_outside_children_logs_nothing(storage, retry, save, caplog):
    fee = Fee()
    retry(lambda uow: save(uow, Account(id=2, fees=[fee, Fee()])))
    assert (storage.repository(Fee).count(), list_warned(caplog)) == (2, [])


@pytest.mark.parametrize("reads", [True, False], ids=["new read", "key"])
def test_advice_of_the_manual_stores_one_child(storage, retry, save, caplog, reads):
    account = read(storage)
    retry(lambda uow: save(uow, Fee(account=read(uow)) if reads else Fee(account_id=account.id)))
    assert (storage.repository(Fee).count(), list_warned(caplog)) == (1, [])


def test_retry_may_rely_on_the_kept_child(storage, retry, save, caplog):
    account = read(storage)

    def activate(uow):
        if account.status is None:
            account.status = "open"
            save(uow, Fee(account=account))
        save(uow, account)

    retry(activate)
    assert (storage.repository(Fee).count(), list_warned(caplog)) == (1, [])


EDITS = {
    "subtraction": (lambda account: setattr(account, "balance", account.balance - 10), ["Account.balance"]),
    "append": (lambda account: account.tags.append("paid"), ["Account.tags"]),
    "text": (lambda account: setattr(account, "status", f"{account.status}!"), ["Account.status"]),
    "assignment": (lambda account: setattr(account, "status", "open"), []),
    "guarded append": (lambda account: "paid" in account.tags or account.tags.append("paid"), []),
    "current time": (lambda account: setattr(account, "seen", datetime.now(UTC)), []),
    "SQL": (lambda account: setattr(account, "balance", Account.balance - 10), []),
}


@pytest.mark.parametrize("edits_first", [False, True])
@pytest.mark.parametrize("name", EDITS)
def test_retry_warns_only_if_it_changes_a_kept_value_again(storage, retry, caplog, name, edits_first):
    edit, expected = EDITS[name]
    account = read(storage)

    def work(uow):
        steps = [uow.session.add, edit]
        for step in reversed(steps) if edits_first else steps:
            step(account)
        uow.session.flush()

    retry(work)
    assert list_warned(caplog) == expected


def test_retry_of_a_status_in_two_steps_logs_nothing(storage, retry, caplog):
    account = read(storage)

    def work(uow):
        uow.session.add(account)
        for status in ("processing", "done"):
            account.status = status
            uow.session.flush()

    retry(work)
    assert (read(storage).status, list_warned(caplog)) == ("done", [])


@pytest.mark.heavy
def test_stream_of_parents_does_not_grow_the_undo_log(storage):
    with storage.unit_of_work() as uow:
        for start in range(2, 3002, 250):
            uow.session.add_all([Account(id=key, fees=[Fee()]) for key in range(start, start + 250)])
            uow.session.flush()
            uow.session.expunge_all()
            gc.collect()
        assert len(both_apis.unwrapped(uow)._transaction.undo_log.before) < 2000


def test_edit_from_before_the_run_is_stored_without_a_warning(storage, retry, save, caplog):
    account = read(storage)
    account.balance -= 10
    retry(lambda uow: save(uow, account))
    assert (read(storage).balance, list_warned(caplog)) == (90, [])


def test_rolled_back_objects_are_released(storage, save, mode):
    account = read(storage)
    with storage.unit_of_work(track_changes=mode == "tracked") as uow:
        save(uow, Fee(account=account))
        uow.rollback()
    reference = weakref.ref(account)
    del account, uow
    storage.state.find("replace the last result of the event loop")
    gc.collect()
    gc.collect()
    assert reference() is None


def append_in_session(uow, account):
    uow.session.add(account)
    account.fees.append(Fee())
    uow.state.find("rate")


def append_and_update(uow, account):
    account.fees.append(Fee())
    uow.repository(Account).update(account)


CHARGES = {
    "add": lambda uow, account: uow.repository(Fee).add(Fee(account=account)),
    "session": append_in_session,
    "update": append_and_update,
    "key": lambda uow, account: uow.repository(Fee).add(Fee(account_id=account.id)),
}


@pytest.mark.parametrize("track_changes", [False, True])
@pytest.mark.parametrize("charge", CHARGES)
def test_retry_warns_of_the_children_of_attempts_without_a_connection(storage, connect, caplog, charge, track_changes):
    account = read(storage)
    attempts = []

    def work(uow):
        attempts.append(1)
        if len(attempts) == 3:
            blocker.close()
        CHARGES[charge](uow, account)

    with connect(pool_size=1, pool_timeout=0.05) as small, ExitStack() as blocker:
        blocker.enter_context(small.unit_of_work()).state.find("key")
        small.run(work, within=30, track_changes=track_changes)
    expected = (1, []) if charge == "key" else (len(attempts), ["Account.fees"])
    assert (storage.repository(Fee).count(), list_warned(caplog)) == expected


def test_replacing_a_collection_during_an_outage_needs_no_memory_per_attempt(storage, connect):
    account = read(storage)

    def measure():
        for _ in range(10):
            account.fees = [Fee() for _ in range(200)]
            with pytest.raises(UnavailableError), small.begin() as uow:
                uow.repository(Account).update(account)
        gc.collect()
        return tracemalloc.get_traced_memory()[0]

    with connect(pool_size=1, pool_timeout=0.01) as small, small.unit_of_work() as blocker:
        blocker.state.find("key")
        tracemalloc.start()
        try:
            first, second = measure(), measure()
        finally:
            tracemalloc.stop()
    assert (second - first) / 2000 < 50


@pytest.mark.parametrize("track_changes", [False, True])
def test_retry_warns_of_a_child_if_the_collection_loads_after_the_flush(storage, caplog, track_changes):
    account = storage.repository(Account).get(1)
    errors = [SerializationError()]

    def charge(uow):
        fee = Fee(account=account)
        uow.session.add(fee)
        uow.session.flush()
        if isinstance(uow, both_apis.Blocking):
            uow.session.run_sync(lambda _: account.fees)
        assert fee in account.fees
        if errors:
            raise errors.pop()

    storage.run(charge, track_changes=track_changes)
    assert (storage.repository(Fee).count(), list_warned(caplog)) == (2, ["Account.fees"])


def test_retry_with_a_collection_that_is_not_loaded_logs_nothing(storage, retry, caplog):
    account = storage.repository(Account).get(1)

    def charge(uow):
        uow.session.add(Fee(account=account))
        uow.session.flush()

    retry(charge)
    assert (storage.repository(Fee).count(), list_warned(caplog)) == (1, [])


@pytest.mark.parametrize("link", ["backref", "write_only"])
def test_stream_of_children_of_one_parent_needs_no_memory_per_child(storage, link):
    def measure(uow, account):
        for _ in range(4):
            for _ in range(500):
                account.notices.add(Notice()) if link == "write_only" else session.add(Fee(account=account))
            uow.session.flush()
        gc.collect()
        return tracemalloc.get_traced_memory()[0]

    with storage.unit_of_work() as uow:
        session = both_apis.unwrapped(uow.session)
        account = uow.session.get(Account, 1)
        tracemalloc.start()
        try:
            first, second = measure(uow, account), measure(uow, account)
        finally:
            tracemalloc.stop()
    assert (second - first) / 2000 < 30


@pytest.mark.parametrize("track_changes", [False, True])
def test_run_releases_its_work_without_a_garbage_collection(storage, track_changes):
    def charge(uow):
        uow.session.add(Fee(account_id=1))

    async def charge_async(uow):
        uow.session.add(Fee(account_id=1))

    is_async = isinstance(storage, both_apis.Blocking)
    reference = weakref.ref(charge_async if is_async else charge)
    gc.disable()
    try:
        result = both_apis.unwrapped(storage).run(reference(), track_changes=track_changes)
        if is_async:
            storage._wait(result)
        storage.state.find("next")  # The event loop holds on to its last task until it runs another.
        del charge, charge_async
        assert reference() is None
    finally:
        gc.enable()


def test_run_accepts_a_callable_with_dynamic_attributes(storage):
    class Job:
        def __getattr__(self, name):
            return ""

        def __call__(self, uow):
            return uow.repository(Account).count()

    is_async = isinstance(storage, both_apis.Blocking)
    result = both_apis.unwrapped(storage).run(Job())
    assert (storage._wait(result) if is_async else result) == 1
