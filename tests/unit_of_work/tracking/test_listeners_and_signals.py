"""The application's listeners and signal handlers behave in a unit of work as they do with a plain Session."""

import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import psycopg
import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

from mesh_storage import MeshStorage, MeshStorageError
from tests.support.both_apis import unwrapped
from tests.support.helpers import Undo
from tests.support.platforms import needs_posix
from tests.support.processes import eventually
from tests.unit_of_work.tracking.models import Report, Site


def fail(*_):
    raise Undo


@pytest.fixture
def listen(request):
    def register(*arguments):
        sa.event.listen(*arguments)
        request.addfinalizer(lambda: sa.event.remove(*arguments))

    return register


@pytest.mark.parametrize("target", ["class", "instance"])
def test_tenant_outlasts_a_savepoint_that_fails_first(storage, listen, target):
    def select_tenant(_session, _transaction, connection):
        connection.exec_driver_sql("SET LOCAL app.tenant = 'red'")

    if target == "class":
        listen(Session, "after_begin", select_tenant)
    with storage.begin() as uow:
        with suppress(Undo), uow.savepoint():
            if target == "instance":
                sa.event.listen(
                    unwrapped(getattr(uow.session, "sync_session", uow.session)), "after_begin", select_tenant
                )
            uow.session.get(Site, 1)
            raise Undo
        assert uow.session.scalar(sa.text("SHOW app.tenant")) == "red"


def test_first_savepoint_may_select_the_tenant(storage, listen):
    def select_tenant(session, _transaction, connection):
        connection.execute(sa.select(sa.func.set_config("app.tenant", session.info["tenant"], True)))

    listen(Session, "after_begin", select_tenant)
    with storage.begin() as uow:
        with suppress(Undo), uow.savepoint():
            uow.session.info["tenant"] = "red"
            uow.repository(Site).get(1)
            raise Undo
        assert uow.session.scalar(sa.text("SHOW app.tenant")) == "red"


def test_runtime_repository_keeps_the_role_after_a_savepoint_that_fails_first(storage, listen):
    listen(Session, "after_begin", lambda *event: event[2].exec_driver_sql("SET LOCAL ROLE pg_read_all_data"))
    with storage.unit_of_work() as uow:
        with suppress(Undo), uow.savepoint():
            uow.repository(Site).get(1)
            raise Undo
        with pytest.raises(MeshStorageError) as raised:
            uow.state.put("key", b"")
    assert raised.value.sqlstate == "42501"


@pytest.mark.parametrize("selected", ["only inside", "inside, after a write", "afterward"])
def test_failed_savepoint_undoes_its_writes_but_not_the_tenant(storage, listen, selected):
    tenants = []

    def select_tenant(_session, _transaction, connection):
        for tenant in tenants:
            connection.exec_driver_sql(f"SET LOCAL app.tenant = '{tenant}'")

    listen(Session, "after_begin", select_tenant)
    with storage.begin() as uow:
        with suppress(Undo), uow.savepoint():
            if selected != "only inside":
                uow.state.put("before", b"")
            if selected != "afterward":
                tenants.append("red")
                uow.repository(Site).add(Site(id=9))
            if selected == "only inside":
                tenants.clear()
            uow.state.put("after", b"")
            raise Undo
        tenants[:] = ["red"] if selected == "afterward" else []
        assert uow.session.scalar(sa.text("SHOW app.tenant")) == "red"
    assert (storage.state.count(), storage.repository(Site).find(9)) == (0, None)


@pytest.mark.parametrize("error", [Undo, MeshStorageError])
def test_transaction_fails_if_its_tenant_cannot_be_selected_again(storage, listen, error):
    def refuse(*_):
        raise error("no tenant")

    listen(Session, "after_begin", lambda *_: None)
    with storage.unit_of_work() as uow:
        with suppress(Undo), uow.savepoint():
            uow.state.put("key", b"")
            uow.repository(Site).get(1)
            listen(Session, "after_begin", refuse)
            raise Undo
        with pytest.raises(MeshStorageError):
            uow.repository(Site).list()


@pytest.mark.parametrize("name", ["before_flush", "after_flush", "before_commit"])
def test_commit_raises_the_exception_of_a_session_listener(storage, listen, name):
    with pytest.raises(Undo), storage.begin() as uow:
        uow.repository(Site).get(1).name = "changed"
        listen(Session, name, fail)
    assert storage.repository(Site).get(1).name == ""


def test_commit_wraps_the_exception_of_a_statement_listener(storage):
    with pytest.raises(MeshStorageError), storage.begin() as uow:
        uow.repository(Site).get(1).name = "changed"
        connection = uow.session.connection()
        sa.event.listen(getattr(connection, "sync_connection", connection), "before_cursor_execute", fail, once=True)


def test_before_commit_sees_an_in_place_change(storage, listen):
    report = storage.repository(Report).add(Report())
    seen = []
    listen(Session, "before_commit", lambda session: seen.extend(session.dirty))
    with storage.begin() as uow:
        report = uow.repository(Report).get(report.id)
        report.data["read"] = True
    assert seen == [report]
    assert report.changed is not None


CALLS = {
    "run": lambda storage: storage.run(lambda uow: uow.repository(Site).delete(1)),
    "direct": lambda storage: storage.repository(Site).delete(1),
    "flush": lambda storage: storage.run(lambda uow: uow.session.add(Site(id=9))),
    "add": lambda storage: storage.run(lambda uow: uow.repository(Site).add(Site(id=9))),
}


@needs_posix("signals")
@pytest.mark.parametrize("error", [Undo, TimeoutError, RuntimeError])
@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_exception_of_a_signal_handler_ends_a_waiting_call(url, raw, request, call, error):
    def expire(*_):
        raise error

    def interrupt(thread):
        waiting = "SELECT FROM pg_locks WHERE relation = 'sites'::regclass AND waitstart < now() - interval '0.1 s'"
        assert eventually(lambda: bool(raw.execute(waiting).fetchall()))
        signal.pthread_kill(thread, signal.SIGUSR1)

    previous = signal.signal(signal.SIGUSR1, expire)
    request.addfinalizer(lambda: signal.signal(signal.SIGUSR1, previous))
    with MeshStorage.open(url) as storage, psycopg.connect(url) as holder, ThreadPoolExecutor(1) as threads:
        holder.execute("LOCK sites IN EXCLUSIVE MODE")
        threads.submit(interrupt, threading.get_ident())
        with pytest.raises(error) as raised:
            call(storage)
        assert type(raised.value) is error
        assert storage.health().ok
