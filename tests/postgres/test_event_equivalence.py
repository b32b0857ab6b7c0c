"""Compare every engine and pool event of a storage with those of a plain SQLAlchemy engine."""

import re
from contextlib import ExitStack, contextmanager, suppress
from functools import partial

import pytest
import sqlalchemy as sa
from sqlalchemy.events import ConnectionEvents, DialectEvents, PoolEvents

from mesh_storage import MeshStorageError, UnavailableError
from tests.support import both_apis, reusable_database
from tests.support.helpers import listening, logged

mesh_storage_url = reusable_database.mesh_storage_url
storage = both_apis.storage
pytestmark = both_apis.without_pooler

EVENTS = {name for kind in (ConnectionEvents, DialectEvents, PoolEvents) for name in kind.dispatch._event_names}
NEVER_FIRED = {"do_connect", "engine_disposed"}
"""The events that the plain engine fires in these scenarios, and that cannot apply to a storage."""


class Library:
    def __init__(self, storage):
        self.begin = storage.begin
        self.direct_write = partial(storage.state.put, "k", b"")
        self.direct_read = partial(storage.state.find, "k")

    def write(self, uow):
        uow.state.put("k", b"")

    def fail(self, uow):
        uow.nodes.count(sa.text("1 / 0 = 1"))

    def savepoint(self, uow):
        return uow.savepoint()


class Plain:
    def __init__(self, engine):
        self._engine = engine

    @contextmanager
    def begin(self):
        with self._engine.connect() as connection:
            yield connection
            connection.commit()

    def direct_write(self):
        with self.begin() as connection:
            self.write(connection)

    direct_read = direct_write

    def write(self, connection):
        self._execute(connection, "SELECT count(*) FROM mesh_state")

    def fail(self, connection):
        self._execute(connection, "SELECT 1 / 0 FROM nodes")

    def _execute(self, connection, sql):
        if not connection.in_transaction():
            connection.begin()  # A Session also begins explicitly.
        connection.execute(sa.text(sql))

    def savepoint(self, connection):
        return connection.begin_nested()


def direct_calls(side, _raw):
    side.direct_write()
    side.direct_read()


def several_transactions(side, _raw):
    with side.begin() as unit:
        for end in (unit.commit, unit.rollback):
            side.write(unit)
            side.write(unit)
            end()


def empty_block(side, _raw):
    """Without a `checkout` listener, this takes no connection, unlike `Engine.connect`."""
    with side.begin():
        pass


def savepoints(side, _raw):
    with side.begin() as unit:
        with side.savepoint(unit):
            side.write(unit)
        with suppress(KeyError), side.savepoint(unit):
            raise KeyError


def failed_statement(side, _raw):
    with pytest.raises((MeshStorageError, sa.exc.DBAPIError)), side.begin() as unit:
        side.fail(unit)
    side.direct_read()


def rejected_checkout(side, _raw):
    errors = [sa.exc.DisconnectionError()]

    def reject_once(*_):
        if errors:
            raise errors.pop()

    side.direct_read()
    with listening("checkout", reject_once):
        side.direct_read()


def failing_checkout(side, _raw):
    with listening("checkout", lambda *_: {}["tenant"]), pytest.raises(KeyError):
        side.direct_read()
    side.direct_read()


def soft_invalidation(side, _raw):
    with listening("begin", lambda connection: connection.connection.invalidate(soft=True)):
        side.direct_read()
    side.direct_read()


def execution_options(side, _raw):
    def configure(connection):
        assert connection.get_execution_options() == {}
        connection.execution_options(tenant="red")

    with listening("engine_connect", configure):
        direct_calls(side, None)


def lost_connection(side, raw):
    with pytest.raises((UnavailableError, sa.exc.DBAPIError)), side.begin() as unit:
        side.write(unit)
        raw.execute("""
            SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity
            WHERE datname = current_database() AND state = 'idle in transaction'
        """)
        side.write(unit)
    side.direct_read()


@contextmanager
def recorded(events):
    """Yield the fired events, without those of SQLAlchemy's own statements, such as SAVEPOINT."""
    heard = []

    def note(event, *arguments):
        if "execute" not in event or any(re.search("mesh_state|nodes", str(given)) for given in arguments[1:3]):
            heard.append(event)

    with ExitStack() as stack:
        for event in events:
            stack.enter_context(listening(event, partial(note, event)))
        yield heard


@pytest.fixture
def compare(open_storage, mesh_storage_url, raw):
    def run(scenario, events):
        with recorded(events) as expected:
            engine = sa.create_engine(sa.make_url(mesh_storage_url).set(drivername="postgresql+psycopg"))
            scenario(Plain(engine), raw)
            engine.dispose()
        with recorded(events) as heard, open_storage(mesh_storage_url) as opened:
            scenario(Library(opened), raw)
        return heard, expected

    return run


@pytest.mark.parametrize(
    "scenario",
    [
        direct_calls,
        several_transactions,
        empty_block,
        savepoints,
        failed_statement,
        rejected_checkout,
        failing_checkout,
        soft_invalidation,
        execution_options,
    ],
)
def test_events_fire_in_the_same_order_as_on_an_engine(compare, scenario):
    heard, expected = compare(scenario, EVENTS)
    assert heard == [event for event in expected if event not in NEVER_FIRED]


def test_lost_connection_fires_the_same_events_as_on_an_engine(compare):
    heard, expected = compare(lost_connection, EVENTS - NEVER_FIRED)
    assert sorted(heard) == sorted(expected)


@pytest.mark.heavy
def test_each_event_also_fires_without_other_listeners(compare):
    def scenario(side, raw):
        for part in (direct_calls, several_transactions, savepoints, failed_statement):
            part(side, raw)

    for event in set(compare(scenario, EVENTS)[0]):
        heard, expected = compare(scenario, [event])
        assert heard == expected


def test_commit_listener_can_write_and_can_prevent_the_commit(storage):
    def audit(connection):
        connection.exec_driver_sql("INSERT INTO mesh_state (key, value) VALUES ('audit', '')")

    with listening("commit", audit):
        storage.state.put("first", b"")
    with listening("commit", lambda _: 1 / 0), pytest.raises(MeshStorageError) as raised:
        storage.state.put("second", b"")
    assert raised.value.committed == "no"
    assert [entry.key for entry in storage.state.stream()] == ["audit", "first"]


@pytest.mark.parametrize("event", ["begin", "before_cursor_execute"])
def test_failing_listener_prevents_the_write(storage, event):
    with listening(event, lambda *_: 1 / 0), pytest.raises(MeshStorageError) as raised:
        storage.state.put("k", b"")
    assert isinstance(raised.value.__cause__, ZeroDivisionError)
    assert (raised.value.committed, storage.state.count()) == ("no", 0)


@pytest.mark.parametrize("event", ["reset", "checkin"])
def test_failing_cleanup_listener_discards_the_connection_but_keeps_the_result(storage, event, caplog):
    with listening(event, lambda *_: 1 / 0), recorded(["invalidate"]) as heard:
        storage.state.put("k", b"")
    assert (heard, len(logged(caplog, "listener_failed")), storage.state.count()) == (["invalidate"], 1, 1)


def test_reset_listener_can_discard_prepared_statements(storage):
    with listening("reset", lambda connection, *_: connection.cursor().execute("DISCARD ALL")):
        for _ in range(3):
            with storage.begin() as uow:
                assert uow.state.count() == 0


def test_do_execute_listener_can_execute_the_statement_itself(storage):
    def execute(cursor, statement, parameters, _context):
        cursor.execute(f"/* mine */ {statement}", parameters)
        return True

    storage.state.put("k", b"v")
    with listening("do_execute", execute):
        assert storage.state.get("k").value == b"v"


def test_listener_of_one_connection_ends_with_its_unit_of_work(storage):
    heard = []

    def register(connection):
        sa.event.listen(
            connection, "after_cursor_execute", lambda _, cursor, *__: heard.append(cursor.description[0][0])
        )

    storage.state.count()
    with listening("begin", register):
        storage.state.count()
    storage.state.count()
    assert heard == ["count"]


def test_failing_rollback_listener_leaves_nothing_to_commit(storage):
    with listening("rollback", lambda _: 1 / 0), pytest.raises(MeshStorageError), storage.begin() as uow:
        uow.state.put("k", b"")
        with suppress(ZeroDivisionError):
            uow.rollback()
    assert storage.state.count() == 0


def test_engine_connect_listener_can_set_the_isolation_level(storage):
    with (
        listening("engine_connect", lambda connection: connection.execution_options(isolation_level="SERIALIZABLE")),
        storage.begin() as uow,
    ):
        assert uow.session.scalar(sa.text("SHOW transaction_isolation")) == "serializable"


def test_before_execute_listener_can_replace_the_text(storage):
    def hide_rows(_connection, clause, multiparams, params, _options):
        return sa.text(f"{clause.text} AND false"), multiparams, params

    storage.state.put("k", b"")
    with listening("before_execute", hide_rows, retval=True):
        assert storage.state.find("k") is None
