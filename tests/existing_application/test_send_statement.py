"""`send_statement` sends in the application's transaction, and stores what `messages.send` stores."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
import sqlalchemy as sa
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from psycopg.rows import dict_row
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from mesh_storage import InvalidInputError, MeshStorage, Message, Node, schema, send_statement
from tests.support.helpers import in_order, message, node, refused
from tests.support.processes import eventually
from tests.support.races import waiting

QUEUE_TABLES = ("mesh_messages", "mesh_deliveries", "mesh_delivery_lanes")
each_key = pytest.mark.parametrize("key", [None, "k"])


def with_driver(url, driver):
    return sa.make_url(url).set(drivername=f"postgresql+{driver}")


@pytest.fixture(params=["psycopg", "psycopg2"])
def engine(mesh_storage_url, service, request):
    return sa.create_engine(with_driver(service.url(mesh_storage_url), request.param), poolclass=sa.NullPool)


@pytest.fixture(params=["psycopg", "psycopg2", "psycopg_async", "asyncpg"])
def transact(mesh_storage_url, service, request):
    """Yield a function that passes a Connection of the service role to its argument, and then commits."""
    url = with_driver(service.url(mesh_storage_url), request.param)
    is_async = "async" in request.param
    engine = (create_async_engine if is_async else sa.create_engine)(url)

    def run(work):
        with engine.begin() as connection:
            return work(connection)

    async def run_async(work):
        async with engine.begin() as connection:
            return await connection.run_sync(work)

    if is_async:
        with asyncio.Runner() as runner:
            yield lambda work: runner.run(run_async(work))
            runner.run(engine.dispose())
    else:
        yield run
        engine.dispose()


@each_key
def test_send_commits_and_rolls_back_with_the_session(storage, engine, key):
    sent = message(1)
    before = dict(vars(sent))
    with Session(engine) as session:
        for end in (session.rollback, session.commit):
            session.add(node())
            session.execute(send_statement(sent, key=key))
            assert (storage.nodes.count(), in_order(storage)) == (0, [])
            end()
    assert (storage.nodes.count(), in_order(storage)) == (1, [["m-1"]])
    assert vars(sent) == before


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_send_commits_and_rolls_back_with_an_async_session(storage, mesh_storage_url, driver):
    async def send():
        engine = create_async_engine(with_driver(mesh_storage_url, driver), poolclass=sa.NullPool)
        async with AsyncSession(engine) as session:
            for name, end in [("lost", session.rollback), ("kept", session.commit)]:
                session.add(node(name))
                await session.execute(send_statement(message(name)))
                await end()

    asyncio.run(send())
    assert ([kept.name for kept in storage.nodes.list()], in_order(storage)) == (["kept"], [["m-kept"]])


NAMES = st.sampled_from(["a", "B", "NULL", '{"x,\\', "%s :key"]) | st.text(
    st.characters(codec="utf-8", min_codepoint=1), min_size=1, max_size=8
)
HOURS = st.integers(1, 800_000).map(lambda hours: timedelta(hours=hours))
FIELDS = st.fixed_dictionaries(
    {"from_node": NAMES, "to_node": st.just("a") | NAMES, "content": st.binary()},
    optional={"timestamp": st.integers(-(2**63), 2**63 - 1)},
)
OPTIONS = st.fixed_dictionaries(
    {},
    optional={
        "key": st.just("k") | NAMES,
        "receivers": st.lists(NAMES, min_size=1, max_size=4),
        "delay": st.just(0) | HOURS,
        "expires": HOURS.map(timedelta.total_seconds),
    },
)


def take_rows(raw):
    """Delete and return all rows of the queue. Times are in hours from now, and the order replaces `seq`."""
    ((now,),) = raw.execute("SELECT now()")

    def normalize(row):
        row.pop("seq", None)
        if "created_at" in row and row["timestamp"] == int(row["created_at"].timestamp()):
            row["timestamp"] = "default"
        times = {name: value for name, value in row.items() if name.endswith("_at") and value}
        return row | {name: round((value.timestamp() - now.timestamp()) / 3600) for name, value in times.items()}

    cursor = raw.cursor(row_factory=dict_row)
    query = "WITH taken AS (DELETE FROM {} RETURNING *) SELECT * FROM taken ORDER BY {}"
    orders = zip(QUEUE_TABLES, ["id", "seq", "receiver, key"], strict=True)
    return {table: [*map(normalize, cursor.execute(query.format(table, order)))] for table, order in orders}


@settings(max_examples=40, suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow])
@given(sends=st.lists(st.tuples(FIELDS, OPTIONS), min_size=1, max_size=6))
def test_statement_stores_the_same_rows_as_send(storage, raw, transact, sends):
    def send_all(connection):
        connection.exec_driver_sql("SET LOCAL TimeZone = 'Europe/Berlin'")  # This zone has daylight saving time.
        for number, (fields, options) in enumerate(sends):
            connection.execute(send_statement(message(number, **fields), **options))

    for number, (fields, options) in enumerate(sends):
        storage.messages.send(message(number, **fields), **options)
    expected = take_rows(raw)
    transact(send_all)
    assert take_rows(raw) == expected


@pytest.mark.parametrize(
    "arguments",
    [
        {"message": "text"},
        {"message": message(1, id="")},
        {"message": message(1, to="\0")},
        {"message": message(1, content="text")},
        {"message": message(1, timestamp=1.5)},
        {"delay": -1},
        {"expires": 0},
        {"key": ""},
        {"receivers": []},
        {"receivers": "b"},
    ],
)
def test_invalid_argument_is_rejected_as_by_send(storage, arguments):
    arguments = {"message": message(1)} | arguments
    with pytest.raises(InvalidInputError) as expected:
        storage.messages.send(**arguments)
    with refused(expected.value.field) as raised:
        send_statement(**arguments)
    assert str(raised.value) == str(expected.value)


@each_key
def test_taken_id_fails_only_its_savepoint(storage, transact, key):
    def send(connection):
        with pytest.raises(sa.exc.IntegrityError, match="mesh_messages_pkey"), connection.begin_nested():
            connection.execute(send_statement(message(1), key=key))
        connection.execute(send_statement(message(2), key=key))

    storage.messages.store(message(1))
    transact(send)
    assert in_order(storage) == [["m-2"]]


@each_key
def test_broadcast_is_one_cached_statement(storage, transact, key):
    compiled = []

    def send(connection):
        sa.event.listen(connection, "before_cursor_execute", lambda *call: compiled.append(call[4].compiled))
        for count in (1, 10_000):
            connection.execute(send_statement(message(count), key=key, receivers=map(str, range(count))))

    transact(send)
    first, second = compiled
    assert first is second
    assert storage.messages.count_results("m-10000").total() == 10_000


@pytest.mark.parametrize("is_statement_first", [False, True])
def test_ordering_key_makes_the_other_kind_of_sender_wait(storage, engine, is_statement_first):
    with ThreadPoolExecutor(1) as threads, Session(engine) as session, storage.unit_of_work() as uow:
        senders = [
            (lambda number: uow.messages.send(message(number), key="k"), uow.commit),
            (lambda number: session.execute(send_statement(message(number), key="k")), session.commit),
        ]
        (send_first, commit_first), (send_second, commit_second) = senders[::-1] if is_statement_first else senders
        send_first(1)
        second = threads.submit(send_second, 3)
        assert eventually(lambda: waiting(storage) == 1)
        send_first(2)
        commit_first()
        second.result()
        commit_second()
    assert in_order(storage) == [["m-1"], ["m-2"], ["m-3"]]


def test_waiting_receiver_finds_a_message_that_commits_late(storage, engine):
    with ThreadPoolExecutor(1) as threads:
        with engine.begin() as connection:
            connection.execute(send_statement(message(1)))
            poll = threads.submit(storage.messages.claim, "b", wait=60)
            assert storage.messages.claim("other", wait=0.3) == []
        assert [delivery.message.id for delivery in poll.result(30)] == ["m-1"]


def test_routing_sessions_send_on_the_primary(storage, engine):
    replica = engine.execution_options(postgresql_readonly=True)

    class RoutingSession(Session):
        def get_bind(self, clause=None, **_):
            return engine if isinstance(clause, sa.Insert) else replica

    for number, session in enumerate([RoutingSession(), Session(binds={Node: replica, Message: engine})]):
        with session, session.begin():
            session.execute(send_statement(message(number)))
    assert in_order(storage) == [["m-0", "m-1"]]


def test_schema_translate_map_applies_to_every_table(mesh_storage_databases):
    with mesh_storage_databases.fresh(with_schema=False) as url:
        engine = sa.create_engine(with_driver(url, "psycopg2"), poolclass=sa.NullPool)
        with engine.begin() as connection:
            connection.exec_driver_sql("CREATE SCHEMA mesh")
        library_url = f"{url}{'&' if '?' in url else '?'}options=-csearch_path%3Dmesh"
        schema.upgrade(library_url)
        with Session(engine) as session, session.begin():
            for number, key in enumerate([None, "k"]):
                statement = send_statement(message(number), key=key)
                session.execute(statement, execution_options={"schema_translate_map": {None: "mesh"}})
        with MeshStorage.open(library_url) as storage:
            assert in_order(storage) == [["m-0", "m-1"]]


def test_row_level_security_applies_to_every_table(raw, engine):
    for table in QUEUE_TABLES:
        raw.execute(f"""
            ALTER TABLE {table} ADD tenant text DEFAULT current_setting('app.tenant', true), ENABLE ROW LEVEL SECURITY;
            CREATE POLICY own ON {table} USING (tenant = current_setting('app.tenant', true))
        """)
    with engine.connect() as connection:
        connection.exec_driver_sql("SET app.tenant = 'red'")
        connection.execute(send_statement(message(1), key="k"))
        connection.execute(send_statement(message(2), key="k"))
        connection.commit()
        connection.exec_driver_sql("SET app.tenant = 'blue'")
        with pytest.raises(sa.exc.ProgrammingError, match="row-level security"):
            connection.execute(send_statement(message(3), key="k"))
    for table in QUEUE_TABLES:
        assert raw.execute(f"SELECT DISTINCT tenant FROM {table}").fetchall() == [("red",)]


def test_prepared_statement_is_rejected_once_the_distribution_begins(raw, transact):
    transact(lambda connection: [connection.execute(send_statement(message(number))) for number in range(12)])
    raw.execute("ALTER TABLE mesh_messages DROP CONSTRAINT mesh_messages_pkey, ADD PRIMARY KEY (to_node, id)")
    with pytest.raises(sa.exc.ProgrammingError, match='column "unsupported_on_citus'):
        transact(lambda connection: connection.execute(send_statement(message("late"))))
