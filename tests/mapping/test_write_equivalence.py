"""The precompiled writes store the same rows, leave the same objects and raise the same errors as SQLAlchemy's flush.

A seed generates models (write_models.py), listeners (write_listeners.py) and a program (write_programs.py), which runs
with the precompiled writes and then without them. These are the accepted differences:

1. A failed or repeated statement may leave other gaps in a sequence.
2. The messages of SQLAlchemy's own errors have other words.
3. A statement-level DELETE trigger fires once more if the row of a held object is gone or has another version.
4. After a failed write or block, an attribute may still be readable where the flush would have expired it. An object
   that is new again may have another version, and the foreign key of its parent.
5. A column with a SQL `onupdate` or `Computed` gets its value at once, unless the table has an update trigger, or
   a listener follows the UPDATE.
6. `add` of a key that the session holds raises `AlreadyExistsError` without SQLAlchemy's warning before it.

The programs also avoid or ignore what varies between two flushes: the order of the writes if a model refers to itself,
the parents that the deletion of several objects loads, and the choice between two invalid objects.

To search for longer, set SEEDS_PER_CASE to a number of programs, and run the heavy tests.
"""

import asyncio
import os
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, nullcontext, suppress

import psycopg
import pytest
import sqlalchemy as sa
from pydantic import SecretStr
from sqlalchemy import orm

from mesh_storage import AlreadyExistsError, InvalidInputError, MeshStorageError, Settings, StorageTimeoutError
from mesh_storage.aio import AsyncMeshStorage
from tests.mapping.write_models import SETUP, create_world, describe_library_models
from tests.mapping.write_programs import (
    check_coverage,
    compare_runs,
    counting_pipelines,
    describe_error,
    turning_path_off,
)
from tests.schema.alembic_environment import engine_of
from tests.support.both_apis import opener
from tests.support.pgbouncer import pgbouncer
from tests.support.processes import ROOT, eventually
from tests.support.tcp_proxy import Relay, relayed

SEEDS_PER_CASE = int(os.environ.get("SEEDS_PER_CASE", "50"))
APIS = ["sync", "asyncio"]
SIDES = [*APIS, pytest.param("PgBouncer", marks=pytest.mark.variant)]
ROW_COUNT = 2500
"""A number of rows that takes several round trips."""
BLOCKED_ID = 1500
WAITING = "SELECT pid FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND datname = current_database()"


class Base(orm.DeclarativeBase):
    pass


class Job(Base):
    __tablename__ = "jobs"
    id = orm.mapped_column(sa.BigInteger, primary_key=True, autoincrement=False)
    size = orm.mapped_column(sa.BigInteger, sa.CheckConstraint("size <> 99"))
    note = orm.mapped_column(sa.Text)
    version = orm.mapped_column(sa.Integer, nullable=False)
    __mapper_args__ = {"version_id_col": version}  # noqa: RUF012 - SQLAlchemy's convention


class Sample(Base):
    """A model with a generated key, whose new rows share an INSERT."""

    __tablename__ = "samples"
    id = orm.mapped_column(sa.Integer, sa.Identity(), primary_key=True)
    size = orm.mapped_column(sa.BigInteger, sa.CheckConstraint("size <> 99"))
    note = orm.mapped_column(sa.Text)


@pytest.fixture(scope="module")
def url(mesh_storage_databases, service):
    with mesh_storage_databases.fresh() as made, psycopg.connect(made, autocommit=True) as admin:
        service.url(made)
        admin.execute(SETUP)
        engine = engine_of(made)
        Base.metadata.create_all(engine)
        engine.dispose()
        yield made


@pytest.fixture(scope="module")
def engine(url):
    made = engine_of(url)
    yield made
    made.dispose()


@pytest.fixture
def connect(url, service):
    """Yield a function that opens a storage for a role to which row-level security applies."""
    with ExitStack() as stack:

        def open_side(side, **settings):
            address = service.url(url)
            if side == "PgBouncer":
                address = stack.enter_context(pgbouncer(address, sessions=2, more="server_round_robin = 1"))
                settings["transaction_pooling"] = True
            opens = stack.enter_context(opener("asyncio" if side == "asyncio" else "sync"))
            return stack.enter_context(opens(address, **settings))

        yield open_side


# Generated programs


def list_cases(light_count):
    """Return a few seeds for both APIs and PgBouncer, and more for the heavy tests. No two cases share a seed."""
    cases = []
    for position, side in enumerate([*APIS, "PgBouncer"]):
        first = position * 100
        marks = [pytest.mark.variant] if side == "PgBouncer" else []
        cases.append(pytest.param(side, range(first, first + light_count), marks=marks, id=side))
        for part in range(3):
            seeds = range(1000 + position * 3 + part, 1000 + 9 * SEEDS_PER_CASE, 9)
            cases.append(pytest.param(side, seeds, marks=pytest.mark.heavy, id=f"{side}-{part}"))
    return cases


@pytest.mark.parametrize(("side", "seeds"), list_cases(6))
def test_precompiled_writes_match_flush_for_generated_models(connect, engine, raw, side, seeds):
    storage = connect(side)
    check_coverage([compare_runs(seed, create_world(seed, engine, raw), storage, raw) for seed in seeds])


@pytest.mark.parametrize(("side", "seeds"), list_cases(2))
def test_precompiled_writes_match_flush_for_meshes_and_nodes(connect, raw, side, seeds):
    storage = connect(side)
    check_coverage([compare_runs(seed, describe_library_models(), storage, raw) for seed in seeds])


@pytest.mark.heavy
def test_precompiled_writes_match_flush_for_node_subclass(mesh_storage_databases):
    with mesh_storage_databases.fresh() as url:
        with psycopg.connect(url, autocommit=True) as admin:
            admin.execute("CREATE TABLE audit (id bigserial, event text, detail text)")
        command = [sys.executable, "-m", "tests.mapping.write_programs", url, str(SEEDS_PER_CASE)]
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


# Large batches


def fill_jobs(raw):
    raw.execute("TRUNCATE jobs")
    raw.execute("INSERT INTO jobs SELECT id, 0, NULL, 1 FROM generate_series(1, %s) AS id", [ROW_COUNT])


def count_jobs(raw):
    """Return the number of rows for each size and version."""
    return raw.execute("SELECT size, version, count(*) FROM jobs GROUP BY 1, 2 ORDER BY 1, 2").fetchall()


def resize_jobs(uow, size=1):
    jobs = uow.repository(Job).list()
    for job in jobs:
        job.size = size
    return jobs


def choose_values(number):
    """Return values for which psycopg chooses other parameter types than for those of the neighboring rows."""
    sizes = [None, 1, 40_000, 2**40, -(2**63), None, 2**15 - 1]
    return {"size": sizes[number % 7], "note": None if number % 3 else f"note {number}"}


@pytest.mark.parametrize(
    ("side", "model"),
    [
        ("asyncio", Sample),
        ("PgBouncer", Job),
        pytest.param("sync", Sample, marks=pytest.mark.heavy),
        pytest.param("asyncio", Job, marks=pytest.mark.heavy),
    ],
)
def test_large_batches_with_mixed_nulls_and_integer_sizes_match_flush(connect, raw, side, model):
    storage = connect(side)
    table = model.__tablename__

    def observe(entities):
        stored = raw.execute(f"SELECT * FROM {table} ORDER BY id").fetchall()
        shown = [tuple(getattr(entity, column.key) for column in model.__table__.c) for entity in entities]
        assert shown == stored
        return stored

    def write():
        raw.execute(f"TRUNCATE {table} RESTART IDENTITY")
        entities = [model(**choose_values(number)) for number in range(1100)]
        if model is Job:
            for number, job in enumerate(entities):
                job.id = number**4
        observed = [observe(storage.repository(model).add_many(entities))]
        with storage.begin() as uow:
            entities = uow.repository(model).list()
            for number, entity in enumerate(entities):
                entity.size = choose_values(number // 2)["size"]
        observed.append(observe(entities))
        entities = [model(id=entity.id, **choose_values(number + 1)) for number, entity in enumerate(entities)]
        return [*observed, observe(storage.repository(model).put_many(entities))]

    with counting_pipelines() as calls:
        precompiled = write()
    with turning_path_off():
        assert precompiled == write()
    assert len(calls) >= 3


@pytest.mark.parametrize("side", SIDES)
def test_failure_in_later_round_trip_stores_nothing(connect, raw, side):
    storage = connect(side, pool_size=1)
    fill_jobs(raw)
    with counting_pipelines() as calls:
        with pytest.raises(InvalidInputError) as error, storage.begin() as uow:
            resize_jobs(uow)[BLOCKED_ID].size = 99
        assert (error.value.field, error.value.sqlstate) == ("Job.size", "23514")

        added = [Job(id=-number, size=1) for number in range(BLOCKED_ID)]
        with pytest.raises(AlreadyExistsError):
            storage.repository(Job).add_many([*added, Job(id=1), Job(id=ROW_COUNT + 1)])
    assert len(calls) == 2
    assert all(sa.inspect(job).transient and job.version is None for job in added)
    assert count_jobs(raw) == [(0, 1, ROW_COUNT)]
    assert len(storage.repository(Job).add_many(added)) == BLOCKED_ID


class CountingRelay(Relay):
    """Counts the server's ReadyForQuery messages, one of which ends each round trip."""

    round_trips = 0

    def _forward(self, client, server):
        self._run(self._copy, client, server)
        self._run(self._copy_replies, server, client)

    def _copy_replies(self, server, client):
        with suppress(OSError), server.makefile("rb") as replies:
            while header := replies.read(5):
                body = replies.read(int.from_bytes(header[1:]) - 4)
                self.round_trips += header.startswith(b"Z")
                client.sendall(header + body)
        with suppress(OSError):
            client.shutdown(socket.SHUT_RDWR)


@pytest.mark.parametrize("api", APIS)
def test_editing_thousands_of_versioned_rows_takes_few_round_trips(url, raw, tmp_path, api):
    fill_jobs(raw)
    with relayed(url, tmp_path, CountingRelay) as relay, opener(api) as opens, opens(relay.url) as storage:
        storage.repository(Job).count()  # The setup of a new connection must not be counted.
        before = relay.round_trips
        with storage.begin() as uow:
            resize_jobs(uow)
        assert 3 <= relay.round_trips - before <= 6
    assert count_jobs(raw) == [(1, 2, ROW_COUNT)]


# Interruptions in the middle of a batch


@contextmanager
def blocking_batch(url, raw):
    """Make a batch of jobs wait at one stored row and at one new row, and check afterwards that it has stored none."""
    fill_jobs(raw)
    with psycopg.connect(url) as blocker:
        blocker.execute("SELECT FROM jobs WHERE id = %s FOR UPDATE", [BLOCKED_ID])
        blocker.execute("INSERT INTO jobs VALUES (%s, 0, NULL, 1)", [ROW_COUNT + BLOCKED_ID])
        yield
        assert eventually(lambda: not raw.execute(WAITING).fetchall(), 10), "the server still runs the batch"
        blocker.rollback()
    assert count_jobs(raw) == [(0, 1, ROW_COUNT)]


def wait_for_blocked_backend(raw):
    assert eventually(lambda: bool(raw.execute(WAITING).fetchall()), 20)
    return raw.execute(WAITING).fetchone()[0]


def create_jobs():
    return [Job(id=ROW_COUNT + number, size=1) for number in range(1, ROW_COUNT)]


def check_pool_works(storage, raw):
    with storage.begin() as uow:
        uow.repository(Job).get(1).size = 2  # The interrupted batch had locked this row.
    assert count_jobs(raw) == [(0, 1, ROW_COUNT - 1), (2, 2, 1)]


@pytest.mark.parametrize("call", ["commit", "flush", "savepoint", "add_many", "put_many"])
def test_cancellation_in_middle_of_batch_stores_nothing(url, raw, call):
    added = create_jobs()

    async def write(storage):
        if call in ("add_many", "put_many"):
            await getattr(storage.repository(Job), call)(added)
            return
        async with storage.begin() as uow:
            jobs = await uow.repository(Job).list()
            async with uow.savepoint() if call == "savepoint" else nullcontext():
                for job in jobs:
                    job.size = 1
                if call == "flush":
                    await uow.session.flush()

    async def main():
        async with AsyncMeshStorage.open(settings=Settings(url=SecretStr(url), pool_size=1)) as storage:
            with blocking_batch(url, raw), counting_pipelines() as calls:
                writing = asyncio.create_task(write(storage))
                await asyncio.to_thread(wait_for_blocked_backend, raw)
                writing.cancel()
                with pytest.raises(asyncio.CancelledError):
                    await writing
            assert calls
            async with storage.begin() as uow:
                (await uow.repository(Job).get(1)).size = 2

    asyncio.run(main())
    assert count_jobs(raw) == [(0, 1, ROW_COUNT - 1), (2, 2, 1)]
    assert all(sa.inspect(job).transient and job.version is None for job in added)


@pytest.mark.timing
@pytest.mark.parametrize(("side", "call"), [("sync", "commit"), ("asyncio", "add_many"), ("PgBouncer", "commit")])
@pytest.mark.parametrize("limit", ["timeout", "lock_timeout"])
def test_timeout_in_middle_of_batch_stores_nothing(connect, url, raw, side, call, limit):
    storage = connect(side, pool_size=1, lock_timeout=0.05 if limit == "lock_timeout" else 0)
    added = create_jobs()
    with (
        blocking_batch(url, raw),
        counting_pipelines() as calls,
        pytest.raises(StorageTimeoutError) as error,
        storage.begin(timeout=1 if limit == "timeout" else None) as uow,
    ):
        if call == "commit":
            resize_jobs(uow)
        else:
            uow.repository(Job).add_many(added)
    assert calls
    assert error.value.committed == "no"
    check_pool_works(storage, raw)


@pytest.mark.parametrize("side", SIDES)
def test_connection_lost_in_middle_of_session_flush_raises_same_errors_as_flush(connect, url, raw, side):
    storage = connect(side, pool_size=1)

    def end_blocked_backend():
        raw.execute("SELECT pg_terminate_backend(%s, 10000)", [wait_for_blocked_backend(raw)])

    def lose_connection():
        with blocking_batch(url, raw), ThreadPoolExecutor(1) as threads, storage.unit_of_work() as uow:
            jobs = uow.repository(Job).list(Job.id.between(BLOCKED_ID - 5, BLOCKED_ID + 5) | (Job.id == 1))
            for job in jobs:
                job.size = 1
            ending = threads.submit(end_blocked_backend)
            with pytest.raises(sa.exc.OperationalError) as flush_error:
                uow.session.flush()
            ending.result()
            with pytest.raises(MeshStorageError) as commit_error:
                uow.commit()
        check_pool_works(storage, raw)
        assert flush_error.value.connection_invalidated
        return describe_error(flush_error.value), describe_error(commit_error.value)

    with counting_pipelines() as calls:
        precompiled = lose_connection()
    with turning_path_off():
        assert precompiled == lose_connection()
    assert len(calls) == 2
