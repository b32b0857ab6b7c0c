"""After a failed flush, a failed commit or a rollback, `uow.session` behaves like a plain Session."""

import warnings
from contextlib import suppress

import pytest
import sqlalchemy as sa
from sqlalchemy import event
from sqlalchemy.exc import (
    IntegrityError,
    InvalidRequestError,
    OperationalError,
    PendingRollbackError,
    ResourceClosedError,
    SAWarning,
)
from sqlalchemy.orm import make_transient
from sqlalchemy.orm.exc import FlushError, StaleDataError, UnmappedInstanceError

from mesh_storage import AlreadyExistsError, InvalidInputError, MeshStorageError, Node, UnavailableError
from tests.unit_of_work.parity.conftest import run_in
from tests.unit_of_work.parity.models import Disk, Event, Grant, Host, Role, Wallet

NAMES = "SELECT name FROM hosts ORDER BY name"
NEW_HOST = sa.insert(Host).values(id=7, name="web").returning(Host)
COUNT = sa.select(sa.func.count(Host.id))
DUPLICATES = {"in the flush": {"name": "db-1"}, "at the COMMIT": {"name": "web", "alias": "a"}}


def get_sync_session(uow):
    return getattr(uow.session, "sync_session", uow.session)


def test_object_that_is_edited_after_a_failed_flush_stays_in_the_session(in_session, read):
    @in_session
    def _(session):
        host = session.get(Host, 102)
        session.add(Host(name="db-1"))
        with pytest.raises(IntegrityError):
            session.flush()
        host.name = "discarded"
        with pytest.warns(SAWarning, match="non-active transaction"):
            session.rollback()
        assert host.name == "db-2"
        host.name = "web"

    assert read(NAMES) == ["db-1", "web"]


@pytest.mark.parametrize("change", ["edit", "add", "add a child"])
def test_rollback_of_the_unit_of_work_discards_a_late_change_without_a_warning(storage, read, change):
    with storage.begin() as uow, warnings.catch_warnings(action="error"):
        host = uow.repository(Host).get(102)
        host.name = "db-1"
        with pytest.raises(AlreadyExistsError):
            uow.commit()
        if change == "edit":
            host.name = "db-2"
        elif change == "add":
            run_in(uow, lambda session: session.add(Role(id=3, name="guest")))
        else:
            run_in(uow, lambda session: session.add(Disk(id=7, host=host)))
        uow.rollback()
        host.name = "web"
    assert read(NAMES) == ["db-1", "web"]
    assert read("SELECT (SELECT count(*) FROM disks) + (SELECT count(*) FROM roles)") == [4]


def test_object_that_is_deleted_after_a_failed_commit_stays_in_the_session(storage, read):
    with storage.begin() as uow:
        wallet = uow.repository(Wallet).get(1)
        uow.session.add(Host(name="db-1"))
        with pytest.raises(AlreadyExistsError):
            uow.commit()
        uow.session.delete(wallet)
        uow.rollback()
        wallet.balance = 5
    assert read("SELECT balance FROM wallets") == [5]


def test_get_after_a_rollback_finds_only_the_rows_that_exist(in_session, raw, read):
    @in_session
    def _(session):
        held = session.scalars(NEW_HOST).one(), session.get(Host, 102), session.get(Grant, (101, 1))
        session.rollback()
        raw.execute("DELETE FROM orders; DELETE FROM hosts WHERE id = 102; DELETE FROM grants")
        assert [session.get(Host, 7), session.get(Host, 102), session.get(Grant, (101, 1))] == [None] * len(held)
        session.add(Host(id=7, name="web"))

    assert read(NAMES) == ["db-1", "web"]


def test_get_after_a_rollback_loads_the_object(storage):
    with storage.begin() as uow:
        host = uow.session.get(Host, 102)
        uow.rollback()
        assert uow.session.get(Host, host.id).name == "db-2"


def test_get_after_a_failed_savepoint_does_not_find_its_row(storage):
    with storage.begin() as uow:
        with suppress(KeyError), uow.savepoint():
            held = uow.session.scalars(NEW_HOST).one()
            raise KeyError
        assert uow.session.get(Host, sa.inspect(held).identity) is None


def test_object_that_is_deleted_after_a_rollback_can_be_added_again(in_session, read):
    @in_session
    def _(session):
        wallet = session.get(Wallet, 1)
        role = session.get(Role, 2)
        session.rollback()
        session.delete_all([wallet, role])
        session.commit()
        make_transient(role)
        session.add(role)

    assert read("SELECT name FROM roles ORDER BY id") == ["reader", "admin"]


@pytest.mark.parametrize("place", DUPLICATES)
def test_session_commit_raises_integrity_error(in_session, read, place):
    @in_session
    def _(session):
        session.add(Host(**DUPLICATES[place]))
        with pytest.raises(IntegrityError) as raised:
            session.commit()
        assert raised.value.orig.sqlstate == "23505"
        session.rollback()
        session.add(Host(name="web"))

    assert read(NAMES) == ["db-1", "db-2", "web"]


def test_session_commit_raises_stale_data_error(in_session, raw):
    @in_session
    def _(session):
        wallet = session.get(Wallet, 1)
        raw.execute("UPDATE wallets SET version = 2")
        wallet.balance += 1
        with pytest.raises(StaleDataError):
            session.commit()
        session.rollback()


@pytest.mark.parametrize("place", DUPLICATES)
@pytest.mark.parametrize("by_session", [False, True])
def test_error_of_a_commit_is_the_librarys_outside_the_block(storage, place, by_session):
    with pytest.raises(AlreadyExistsError), storage.unit_of_work() as uow:
        uow.session.add(Host(**DUPLICATES[place]))
        (uow.session if by_session else uow).commit()


def test_lost_commit_of_the_session_keeps_its_unknown_outcome_outside_the_block(storage, raw):
    with pytest.raises(UnavailableError) as raised, storage.unit_of_work() as uow:
        uow.repository(Host).add(Host(name="web"))
        raw.execute("SELECT pg_terminate_backend(%s, 5000)", [uow.session.scalar(sa.select(sa.func.pg_backend_pid()))])
        with pytest.raises(OperationalError) as lost:
            uow.session.commit()
        uow.session.rollback()
        raise lost.value
    assert raised.value.committed == "unknown"


def test_error_of_a_repository_in_a_commit_listener_stays_the_librarys(storages, raw):  # noqa: ARG001 - it restores the rows
    with storages["sync"].unit_of_work() as uow:
        event.listen(uow.session, "before_commit", lambda _: uow.repository(Host).add(Host(name="db-1")))
        with pytest.raises(AlreadyExistsError):
            uow.session.commit()


def test_session_refuses_all_work_until_its_failed_flush_is_rolled_back(in_session):
    @in_session
    def _(session):
        session.add(Host(name="db-1"))
        with pytest.raises(IntegrityError):
            session.flush()
        for use in (session.commit, session.commit, session.connection, lambda: session.scalar(COUNT)):
            with pytest.raises(PendingRollbackError):
                use()
        session.rollback()


def test_pending_rollback_error_is_the_librarys_outside_the_block(storage):
    with pytest.raises(MeshStorageError, match="an earlier call") as raised, storage.begin() as uow:
        uow.session.add(Host(name="db-1"))
        with suppress(IntegrityError):
            uow.session.flush()
        uow.session.scalar(COUNT)
    assert isinstance(raised.value.__cause__, AlreadyExistsError)


@pytest.mark.parametrize("place", DUPLICATES)
def test_loop_of_begin_blocks_skips_only_the_duplicate(in_session, read, place):
    @in_session
    def _(session):
        for values in ({"name": "web-1"}, DUPLICATES[place], {"name": "web-2"}):
            with suppress(IntegrityError), session.begin():
                session.add(Host(**values))

    assert read(NAMES) == ["db-1", "db-2", "web-1", "web-2"]


def test_failed_begin_block_does_not_hide_the_loss_of_earlier_work(storage, read):
    def work(session):
        with suppress(IntegrityError), session.begin():
            session.add(Host(name="db-1"))

    with pytest.raises(MeshStorageError, match="rolled back"), storage.begin() as uow:
        uow.repository(Host).add(Host(name="web"))
        run_in(uow, work)
    assert read(NAMES) == ["db-1", "db-2"]


def test_ended_begin_block_cannot_commit_later_work(in_session):
    @in_session
    def _(session):
        block = session.begin()
        block.rollback()
        with pytest.raises(ResourceClosedError):
            block.commit()


def test_failed_commit_inside_begin_nested_keeps_the_earlier_work(in_session, read):
    @in_session
    def _(session):
        session.add(Host(name="web"))
        with pytest.raises(IntegrityError), session.begin_nested():
            session.add(Host(name="db-1"))
            session.commit()

    assert read(NAMES) == ["db-1", "db-2", "web"]


@pytest.mark.parametrize("entity", [lambda: Role(id=3, name="guest"), lambda: Node(name="a", ip_address="::1")])
@pytest.mark.parametrize("method", ["add", "put"])
def test_call_that_an_ended_begin_nested_block_refuses_stores_nothing(storages, read, entity, method):
    with storages["sync"].begin() as uow, uow.session.begin_nested():
        uow.session.rollback()
        given = entity()
        with pytest.raises(InvalidInputError, match="closed transaction"):
            getattr(uow.repository(type(given)), method)(given)
    assert read("SELECT (SELECT count(*) FROM roles) + (SELECT count(*) FROM nodes)") == [2]


@pytest.mark.parametrize("name", ["after_soft_rollback", "after_transaction_end"])
def test_listener_may_query_after_a_rollback(in_session, name):
    @in_session
    def _(session):
        counts = []
        session.add(Host(name="web"))
        session.flush()
        event.listen(session, name, lambda *_: counts.append(session.scalar(COUNT)), once=True)
        session.rollback()
        assert counts == [2]


def test_query_of_a_listener_during_a_rollback_is_refused(storage):
    with storage.unit_of_work() as uow:
        uow.repository(Host).get(101)
        event.listen(get_sync_session(uow), "after_rollback", lambda session: session.scalar(COUNT), once=True)
        with pytest.raises(MeshStorageError, match="use the event after_soft_rollback"):
            uow.rollback()


@pytest.mark.parametrize("end", ["rollback", "exception"])
def test_commit_of_a_rollback_listener_does_not_store_the_discarded_writes(storage, read, end):
    def record(session, _):
        session.add(Event(text="rolled back"))
        session.commit()

    with suppress(KeyError), storage.begin() as uow:
        uow.repository(Host).add(Host(name="web"))
        event.listen(get_sync_session(uow), "after_soft_rollback", record, once=True)
        if end == "exception":
            raise KeyError
        uow.rollback()
    assert (read(NAMES), read("SELECT text FROM events")) == (["db-1", "db-2"], ["rolled back"])


def test_listener_may_query_after_a_failed_savepoint(storage):
    counts = []

    def count(session, _):
        if session.is_active:
            counts.append(session.scalar(COUNT))

    with storage.begin() as uow:
        uow.repository(Host).get(101)
        event.listen(get_sync_session(uow), "after_soft_rollback", count)
        with suppress(KeyError), uow.savepoint():
            uow.repository(Host).add(Host(name="web"))
            raise KeyError
    assert counts == [2]


@pytest.mark.parametrize("is_stored", [False, True])
@pytest.mark.parametrize("name", ["disks", "roles"])
def test_none_in_a_collection_is_refused(in_session, name, is_stored):
    @in_session
    def _(session):
        host = session.get(Host, 101) if is_stored else Host(name="web")
        assert None not in getattr(host, name)
        session.commit()
        getattr(host, name).append(None)
        session.add(host)
        with pytest.raises(FlushError, match="None"):
            session.commit()
        session.rollback()


@pytest.mark.parametrize("value", [{"id": 101}, Host])
def test_merge_names_an_unmapped_argument(in_session, value):
    @in_session
    def _(session):
        with pytest.raises(UnmappedInstanceError):
            session.merge(value)


def test_flush_in_a_flush_listener_is_refused(in_session):
    @in_session
    def _(session):
        event.listen(session, "before_flush", lambda *_: session.flush(), once=True)
        session.add(Host(name="web"))
        with pytest.raises(InvalidRequestError, match="already flushing"):
            session.flush()
        session.rollback()


def test_savepoint_that_has_caught_its_failed_flush_is_rolled_back(storage, read):
    with storage.begin() as uow:
        uow.session.add(Role(id=3, name="guest"))
        with pytest.raises(MeshStorageError, match="aborted"), uow.savepoint():
            uow.session.add(Host(id=101, roles=[Role(id=4, name="lost")]))
            with pytest.raises(IntegrityError):
                uow.session.flush()
    assert read("SELECT id FROM roles ORDER BY id") == [1, 2, 3]
