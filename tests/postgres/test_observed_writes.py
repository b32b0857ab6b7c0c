"""Statement listeners see precompiled writes as they see a flush, and tracers do not divide a pipeline."""

from contextlib import ExitStack, contextmanager
from functools import partial

import psycopg
import pytest
import sqlalchemy as sa
from sqlalchemy import Connection, orm

from mesh_storage import AlreadyExistsError, ConfigurationError, MeshStorage, MeshStorageError, Node
from mesh_storage._postgres.batches import Batch
from mesh_storage._postgres.statement import Statement
from mesh_storage.sync._postgres.connection import ServerConnection
from tests.mapping.write_programs import counting_pipelines
from tests.schema.alembic_environment import engine_of
from tests.support import both_apis, roles
from tests.support.helpers import listening, run_on

storage = both_apis.storage


class Base(orm.DeclarativeBase):
    pass


class Part(Base):
    __tablename__ = "parts"
    id = orm.mapped_column(sa.Integer, primary_key=True)
    name = orm.mapped_column(sa.Text, unique=True)
    size = orm.mapped_column(sa.Integer, default=0)


class Tool(Base):
    __tablename__ = "tools"
    id = orm.mapped_column(sa.Integer, primary_key=True, autoincrement=False)
    name = orm.mapped_column(sa.Text, unique=True)


class TakenError(Exception):
    pass


@pytest.fixture(autouse=True)
def engine(mesh_storage_url, service, raw):
    made = engine_of(mesh_storage_url)
    Base.metadata.create_all(made)
    service.url(mesh_storage_url)
    raw.execute(f"GRANT ALL ON parts, parts_id_seq, tools TO {roles.NAME}")
    yield made
    made.dispose()


@contextmanager
def recording(*, is_tracer=False):
    """Yield what listeners see of the writes. Those of a tracer are recognized by their module."""
    heard = []

    def before(_connection, cursor, statement, parameters, context, is_many):
        assert cursor.arraysize  # Tracers look at the real cursor too.
        if not statement.startswith("SELECT"):
            kinds = (context.isinsert, context.isupdate, context.isdelete)
            table = context.compiled and context.compiled.statement.table.name
            heard.append(("before", statement.split()[0], table, kinds, parameters, is_many))

    def after(_connection, cursor, statement, *_):
        if not statement.startswith("SELECT"):
            heard.append(("after", statement.split()[0], cursor.rowcount))

    def fail(failure):
        heard.append(("error", failure.statement.split()[:3], type(failure.sqlalchemy_exception)))

    with ExitStack() as stack:
        for event, listener in (
            ("before_cursor_execute", before),
            ("after_cursor_execute", after),
            ("handle_error", fail),
        ):
            if is_tracer:
                listener.__module__ = "sentry_sdk.integrations.sqlalchemy"
            stack.enter_context(listening(event, listener))
        yield heard


@contextmanager
def counting_round_trips(monkeypatch):
    trips = []
    queue = ServerConnection._queue_trip
    monkeypatch.setattr(ServerConnection, "_queue_trip", lambda *arguments: trips.append(queue(*arguments)))
    yield trips


def write_and_fail(session):
    parts = [Part(name=name) for name in "abc"]
    tools = [Tool(id=number, name=str(number)) for number in (1, 2)]
    session.add_all([*parts, *tools])
    session.flush()
    parts[0].size = parts[1].size = 7
    tools[0].name = "hammer"
    session.delete(parts[2])
    session.flush()
    parts[0].size = 8
    tools[1].name = "hammer"
    session.delete(parts[1])
    with pytest.raises(sa.exc.IntegrityError):
        session.flush()


@pytest.mark.parametrize("is_tracer", [False, True])
def test_listeners_see_the_statements_and_errors_of_a_plain_session(storage, engine, raw, is_tracer):
    with orm.Session(engine) as session:
        session.connection()
        with recording() as expected:
            write_and_fail(session)
    raw.execute("TRUNCATE parts RESTART IDENTITY")
    with storage.unit_of_work() as uow, recording(is_tracer=is_tracer) as heard, counting_pipelines() as calls:
        run_on(uow.session, write_and_fail)
    assert heard == expected
    assert len(calls) == 3


@pytest.mark.parametrize("is_tracer", [False, True])
def test_listeners_see_every_row_of_several_round_trips(storage, is_tracer):
    with recording(is_tracer=is_tracer) as heard:
        storage.repository(Tool).add_many([Tool(id=number) for number in range(1100)])
    assert [row["id"] for event in heard[::2] for row in event[4]] == [*range(1100)]
    assert sum(event[2] for event in heard[1::2]) == 1100


def test_listener_can_change_the_sql_and_the_parameters(storage, raw):
    def change(_connection, _cursor, statement, parameters, _context, _is_many):
        for row in parameters if isinstance(parameters, list) else [parameters]:
            row.update({name: value.upper() for name, value in row.items() if name.startswith("name")})
        return f"{statement} /* 100%% */", parameters

    raw.execute("""
        CREATE TABLE seen (query text);
        CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
        AS $$ BEGIN INSERT INTO seen VALUES (current_query()); RETURN NULL; END $$;
        CREATE TRIGGER note AFTER INSERT ON parts EXECUTE FUNCTION note()
    """)
    with listening("before_cursor_execute", change, retval=True), counting_pipelines() as calls:
        parts = storage.repository(Part).add_many([Part(name="a"), Part(name="b")])
        storage.repository(Tool).add_many([Tool(id=1, name="c"), Tool(id=2, name="d")])
    assert (len(calls), [part.id for part in parts]) == (2, [1, 2])
    assert raw.execute("SELECT name FROM parts UNION SELECT name FROM tools ORDER BY 1").fetchall() == [*zip("ABCD")]
    ((query,),) = raw.execute("TABLE seen").fetchall()
    assert query.endswith("/* 100% */")


def test_listener_cannot_remove_rows_from_a_write(storage):
    def drop_first(_connection, _cursor, statement, parameters, *_):
        return statement, parameters[1:]

    with listening("before_cursor_execute", drop_first, retval=True), pytest.raises(ConfigurationError):
        storage.repository(Tool).add_many([Tool(id=1), Tool(id=2)])
    assert storage.repository(Tool).count() == 0


def test_sql_of_listener_shares_the_transaction_of_the_write(storage, raw):
    def audit(_connection, cursor, statement, *_):
        if statement.startswith("INSERT INTO tools"):
            cursor.execute("INSERT INTO parts (size) VALUES (1)")

    with listening("before_cursor_execute", audit):
        storage.repository(Tool).add(Tool(id=1))
        with pytest.raises(AlreadyExistsError):
            storage.repository(Tool).add(Tool(id=1))
    assert raw.execute("SELECT count(*) FROM parts").fetchone() == (1,)


def test_caller_gets_the_error_with_which_a_listener_has_replaced_the_servers(storage):
    def add_in_savepoint(session):
        with pytest.raises(TakenError), session.begin_nested():
            session.add(Tool(id=1))
        session.add(Tool(id=2))

    storage.repository(Tool).add(Tool(id=1))
    with listening("handle_error", lambda _: TakenError()):
        with pytest.raises(MeshStorageError), storage.begin() as uow, pytest.raises(TakenError):
            uow.repository(Tool).add(Tool(id=1))
        with storage.begin() as uow:
            run_on(uow.session, add_in_savepoint)
    assert storage.repository(Tool).count() == 2


@pytest.mark.parametrize("event", ["before_execute", "after_execute", "do_execute", "do_executemany"])
def test_listener_that_needs_sqlalchemy_keeps_its_flush(storage, event):
    with listening(event, lambda *_: None), counting_pipelines() as calls:
        storage.repository(Tool).add(Tool(id=1))
    assert calls == []


def test_flush_is_precompiled_under_do_orm_execute(storage):
    storage.repository(Tool).add_many([Tool(id=1), Tool(id=2)])

    def hide_first(executed):
        executed.statement = executed.statement.options(orm.with_loader_criteria(Tool, Tool.id > 1))

    with listening("do_orm_execute", hide_first, orm.Session), counting_pipelines() as calls, storage.begin() as uow:
        (tool,) = uow.repository(Tool).list()
        tool.name = "saw"
    assert (calls, storage.repository(Tool).get(2).name) == ([1], "saw")


# Pipelines of different statements

CHOOSE = Statement("SELECT set_config('app.name', :name, true)", name="text")
INSERT = Statement("INSERT INTO tools VALUES (:id, current_setting('app.name')) RETURNING name", id="int")


def alternate(names):
    """Return batches that store each name through a setting."""
    pairs = ((Batch(CHOOSE, [[name]], is_announced=False), Batch(INSERT, [[n]])) for n, name in enumerate(names))
    return [batch for pair in pairs for batch in pair]


@pytest.fixture
def send(mesh_storage):
    """Yield a function that sends batches without BEGIN."""
    with mesh_storage.unit_of_work() as uow:
        uow.state.count()
        uow.commit()
        yield partial(uow._transaction.connection.run_batches, before=(), is_limited=False)


@pytest.mark.parametrize(("is_tracer", "counts", "trip_count"), [(True, [3], 1), (False, [1, 1, 1], 6)])
def test_alternating_batches_share_a_round_trip_under_a_tracer(send, raw, monkeypatch, is_tracer, counts, trip_count):
    batches = alternate("abc")
    with recording(is_tracer=is_tracer) as heard, counting_round_trips(monkeypatch) as trips:
        send(batches)
    assert ([event[2] for event in heard[1::2]], len(trips)) == (counts, trip_count)
    assert [batch.results for batch in batches[1::2]] == [[[(name,)]] for name in "abc"]
    assert raw.execute("SELECT count(*) FROM tools").fetchone() == (3,)


@pytest.mark.parametrize("is_tracer", [False, True])
def test_batches_without_begin_are_atomic_under_listeners(send, raw, is_tracer):
    batches = alternate("aba")
    with recording(is_tracer=is_tracer) as heard, pytest.raises(psycopg.errors.UniqueViolation):
        send(batches)
    assert heard[-1] == ("error", ["INSERT", "INTO", "tools"], sa.exc.IntegrityError)
    assert [batch.is_complete for batch in batches] == [True] * 5 + [False]
    send(alternate("c"))
    assert raw.execute("SELECT name FROM tools").fetchall() == [("c",)]


def test_failed_commit_of_batches_without_begin_raises(send, raw):
    raw.execute("ALTER TABLE tools DROP CONSTRAINT tools_name_key, ADD UNIQUE (name) INITIALLY DEFERRED")
    with pytest.raises(psycopg.errors.UniqueViolation):
        send(alternate("aa"))


def test_span_of_a_tracer_ends_while_the_next_statement_still_runs(storage, raw):
    def release(_connection, _cursor, statement, *_):
        if statement.startswith("INSERT INTO parts"):
            raw.execute("ROLLBACK")

    release.__module__ = "opentelemetry.instrumentation.sqlalchemy.engine"
    raw.execute("BEGIN; INSERT INTO tools VALUES (1)")
    with listening("after_cursor_execute", release), counting_pipelines() as calls, storage.begin(timeout=10) as uow:
        run_on(uow.session, lambda session: session.add_all([Part(), Tool(id=1)]))
    assert calls == [2]


@pytest.mark.parametrize("event", ["before_cursor_execute", "after_cursor_execute"])
def test_commit_translates_the_exception_of_a_statement_listener(storage, event):
    def refuse(_connection, _cursor, statement, *_):
        if statement.startswith("INSERT INTO parts"):
            raise TakenError

    with listening(event, refuse), pytest.raises(MeshStorageError) as caught, storage.begin() as uow:
        run_on(uow.session, lambda session: session.add(Part()))
    assert isinstance(caught.value.__cause__, TakenError)
    assert storage.repository(Part).count() == 0


def test_listener_of_the_connection_class_sees_a_flush(mesh_storage_url):
    seen = []

    def record(_connection, _cursor, statement, *_):
        seen.append(statement.split()[0])

    with MeshStorage.open(mesh_storage_url) as storage:
        stored = storage.nodes.add(Node(name="gw-1", ip_address="10.0.0.1"))
        with listening("before_cursor_execute", record, Connection), storage.begin() as uow:
            uow.nodes.get(stored.id).port = 81
            uow.session.add(Node(name="gw-2", ip_address="10.0.0.2"))
        assert storage.nodes.get(stored.id).port == 81
    assert {"INSERT", "UPDATE"} <= {*seen}
