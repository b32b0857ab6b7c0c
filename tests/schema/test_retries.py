"""A revision that meets a lock stores what it stores with plain Alembic, or fails without applying anything twice."""

import asyncio
import logging
import re
from contextlib import contextmanager

import psycopg
import pytest
from alembic import command
from sqlalchemy import NullPool
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import create_async_engine

from mesh_storage import StorageTimeoutError, schema
from mesh_storage.schema.migrations import app_retries, runner
from tests.schema.alembic_environment import Environment, engine_of
from tests.support.schema_helpers import downgrade, execute, rows

pytestmark = pytest.mark.one_server

PLAIN = """
from alembic import context

with context.config.attributes["connection"].connect() as connection:
    context.configure(connection=connection)
    with context.begin_transaction():
        context.run_migrations()
    connection.commit()
"""
SQL = [f"UPDATE probes SET runs = runs + 1 WHERE id = {step}" for step in (1, 2, 3)]
FIRST, SECOND, THIRD = (f"op.execute({statement!r})" for statement in SQL)
RAW = [f"driver.cursor().execute({statement!r})" for statement in SQL]
BLOCK = "with op.get_context().autocommit_block():"
COMMIT = "op.execute('COMMIT')"


def ignoring(line):
    return ["try:", f"    with op.get_bind().begin_nested(): {line}", "except Exception: pass"]


# Each case has the lines of a revision, and the steps at which a lock must lead to a successful retry.
REVISIONS = {
    "no commit": ([FIRST, SECOND, THIRD], "123"),
    "driver without a commit": (RAW, "123"),
    "savepoint": ([FIRST, f"with bind.begin_nested(): {SECOND}", THIRD], "123"),
    "isolation level": (["op.execute('SET TRANSACTION READ WRITE')", FIRST, SECOND, THIRD], "123"),
    "COMMIT": ([FIRST, COMMIT, SECOND, THIRD], "123"),
    "COMMIT twice": ([FIRST, COMMIT, SECOND, COMMIT, THIRD], "123"),
    "END": ([FIRST, "op.execute('END')", SECOND, THIRD], "123"),
    "COMMIT AND CHAIN": ([FIRST, "op.execute('COMMIT AND CHAIN')", SECOND, THIRD], "1"),
    "COMMIT and BEGIN": ([FIRST, COMMIT, SECOND, "op.execute('COMMIT; BEGIN')", THIRD], "12"),
    "script": ([f"op.execute({'; COMMIT; '.join(SQL)!r})"], "1"),
    "script after ROLLBACK": ([f"op.execute({'ROLLBACK; ' + '; COMMIT; BEGIN; '.join(SQL)!r})"], ""),
    "connection": ([FIRST, "bind.commit()", SECOND, THIRD], "123"),
    "driver": ([FIRST, "driver.commit()", SECOND, THIRD], "123"),
    "only the driver": ([RAW[0], "driver.commit()", RAW[1], RAW[2]], "1"),
    "driver after a rollback": (["driver.rollback()", RAW[0], "driver.commit()", RAW[1], THIRD], ""),
    "driver between statements": ([COMMIT, FIRST, RAW[1], THIRD], "1"),
    "other cursor class": (
        [COMMIT, FIRST, f"import psycopg; psycopg.ClientCursor(driver.driver_connection).execute({SQL[1]!r})", THIRD],
        "1",
    ),
    "reused parameters": (
        [COMMIT, "row = {}", f"for row['id'] in 1, 2, 3: bind.exec_driver_sql('{SQL[0][:-1]}%(id)s', row)"],
        "123",
    ),
    "exported snapshot": (["op.execute('SELECT pg_export_snapshot()')", FIRST, SECOND, THIRD], "123"),
    "read in a block": (
        [f"{BLOCK} op.execute('BEGIN'); {FIRST}; op.execute('TABLE probes'); {SECOND}; {THIRD}; {COMMIT}"],
        "1",
    ),
    "read": ([FIRST, COMMIT, "op.execute('TABLE probes')", SECOND, THIRD], "1"),
    "autocommit block": ([FIRST, f"{BLOCK} {SECOND}", THIRD], "123"),
    "driver in a block": ([FIRST, f"{BLOCK} {RAW[1]}", THIRD], "13"),
    "transaction in a block": ([f"{BLOCK} {FIRST}; op.execute('BEGIN'); {SECOND}; {THIRD}; {COMMIT}"], "123"),
    "DO": ([f"{BLOCK} op.execute('DO $$ BEGIN {'; COMMIT; '.join(SQL)}; END $$')"], ""),
    "quotes": ([f"""{BLOCK} op.execute("SELECT $$'$$; {"; COMMIT; ".join(SQL)}; SELECT $$'$$")"""], ""),
    "ignored error": ([FIRST, *ignoring(SECOND), THIRD], "123"),
    "ignored error after a read": ([FIRST, COMMIT, "op.execute('TABLE probes')", *ignoring(SECOND), THIRD], "1"),
    "ignored error of one row": (
        [line for key in (1, 2, 3) for line in ignoring(f"bind.exec_driver_sql('{SQL[0][:-1]}%s', ({key},))")],
        "123",
    ),
    "PREPARE": ([f"op.execute('PREPARE step AS {SQL[0]}; EXECUTE step')", SECOND, THIRD], "123"),
    "execution options": (
        [
            FIRST,
            "bind.execution_options(stream_results=True)",
            "bind.exec_driver_sql('TABLE probes FOR UPDATE').all()",
            "bind.execution_options(stream_results=False)",
            SECOND,
            THIRD,
        ],
        "123",
    ),
    "wrapped error": ([FIRST, f"try: {SECOND}", "except Exception as error: raise OSError from error", THIRD], "123"),
    "finally": ([FIRST, f"try: {SECOND}", f"finally: {THIRD}"], "123"),
    "server-side cursor": (
        [
            FIRST,
            COMMIT,
            "bind.scalar(sa.text('SELECT * FROM probes FOR UPDATE').execution_options(yield_per=5))",
            SECOND,
            THIRD,
        ],
        "1",
    ),
    "second connection": (
        [f"with bind.engine.begin() as other: other.exec_driver_sql({SQL[0]!r})", SECOND, THIRD],
        "",
    ),
}


@pytest.fixture(scope="module")
def database(mesh_storage_databases):
    with mesh_storage_databases.fresh() as url:
        yield url


@pytest.fixture
def url(database, monkeypatch):
    monkeypatch.setattr(runner, "LOCK_TIMEOUT_MS", 10)
    monkeypatch.setattr(app_retries, "_COMMITTING_TIMEOUT_MS", 20)
    reset(database)
    return database


def reset(url):
    execute(
        url,
        "DROP TABLE IF EXISTS probes, samples, alembic_version",
        "CREATE TABLE alembic_version (version_num text PRIMARY KEY)",
        "CREATE TABLE probes (id int PRIMARY KEY, runs int); INSERT INTO probes VALUES (1, 0), (2, 0), (3, 0)",
    )


def count_runs(url):
    return [runs for (runs,) in rows(url, "SELECT runs FROM probes ORDER BY id")]


@contextmanager
def locked_until_retry(url, statement):
    with psycopg.connect(url) as holder, pytest.MonkeyPatch.context() as patch:
        holder.execute(statement)
        patch.setattr(runner, "with_jitter", lambda _: holder.rollback() or 0)
        yield


def lock_step(url, step):
    return locked_until_retry(url, f"SELECT FROM probes WHERE id = {step} FOR UPDATE")


def upgrade(environment, url, way_in):
    def run(connection):
        command.upgrade(environment.config(connection=connection), "head")

    async def run_async():
        engine = create_async_engine(engine_of(url).url, poolclass=NullPool)
        async with engine.begin() if way_in == "async begin" else engine.connect() as connection:
            await connection.run_sync(run)

    if way_in == "url":
        environment.upgrade(url)
    elif way_in.startswith("async"):
        asyncio.run(run_async())
    elif way_in == "begin":
        with engine_of(url).begin() as connection:
            run(connection)
    else:
        with engine_of(url).connect() as connection:
            if way_in == "transaction":
                connection.begin()
            run(connection)
            connection.commit()


WAYS_IN = {
    "url": REVISIONS,
    "connection": ("no commit", "COMMIT", "only the driver", "transaction in a block"),
    "async": ("no commit", "driver between statements", "autocommit block"),
    "transaction": ("no commit", "COMMIT", "script", "driver", "connection", "ignored error"),
}


@pytest.mark.parametrize(("case", "way_in"), [(case, way_in) for way_in, cases in WAYS_IN.items() for case in cases])
def test_lock_at_any_step_applies_nothing_twice(url, tmp_path, caplog, case, way_in):
    lines, retried = REVISIONS[case]
    if way_in == "transaction":
        retried = "123" if case in ("no commit", "ignored error") else "1"
        lines = [f"op.execute({runner.build_set_lock_timeout()!r})", *lines]
    ours = Environment(tmp_path / "ours")
    plain = Environment(tmp_path / "plain")
    for environment in (ours, plain):
        environment.revise("\n    ".join(["bind = op.get_bind()", "driver = bind.connection", *lines]))
    (plain.directory / "env.py").write_text(PLAIN)
    command.upgrade(plain.config(connection=engine_of(url)), "head")
    expected = count_runs(url)
    assert expected == [1, 1, 1]
    for step in "123":
        reset(url)
        caplog.clear()
        with lock_step(url, step):
            if step in retried:
                upgrade(ours, url, way_in)
                assert count_runs(url) == expected
                assert rows(url, "TABLE alembic_version") == [("0001",)]
                (warning,) = [record for record in caplog.records if record.levelno == logging.WARNING]
                assert "revision 0001" in warning.getMessage()
            else:
                with pytest.raises(StorageTimeoutError, match=r"revision 0001 .* committed"):
                    upgrade(ours, url, way_in)
                assert max(count_runs(url)) <= 1


def test_revision_with_its_own_isolation_level_is_retried(url, tmp_path):
    environment = Environment(tmp_path)
    environment.revise(FIRST)
    environment.revise(f"op.execute('SET TRANSACTION ISOLATION LEVEL SERIALIZABLE'); {SECOND}; {THIRD}")
    with lock_step(url, 3):
        environment.upgrade(url)
    assert count_runs(url) == [1, 1, 1]


@pytest.mark.parametrize("is_first_revision", [False, True])
@pytest.mark.parametrize("start", [FIRST, f"{BLOCK} {FIRST}"], ids=["one transaction", "after a commit"])
def test_revision_whose_deferred_constraint_waits_is_retried(url, tmp_path, start, is_first_revision):
    execute(url, "CREATE TABLE samples (id int REFERENCES probes DEFERRABLE INITIALLY DEFERRED)")
    environment = Environment(tmp_path)
    if not is_first_revision:
        environment.revise("pass")
    environment.revise(f"{start}\n    op.execute('INSERT INTO samples VALUES (2)')")
    with lock_step(url, 2):
        environment.upgrade(url)
    assert (count_runs(url), rows(url, "TABLE samples")) == ([1, 0, 0], [(2,)])


@pytest.mark.parametrize(
    "attempt", ["op.execute('TABLE probes FOR UPDATE NOWAIT')", f"op.execute('SET LOCAL lock_timeout = 1'); {SECOND}"]
)
def test_revision_may_skip_a_lock_for_which_it_has_chosen_not_to_wait(url, tmp_path, caplog, attempt):
    environment = Environment(tmp_path)
    environment.revise("\n    ".join([FIRST, *ignoring(attempt)]))
    with lock_step(url, 2):
        environment.upgrade(url)
    assert count_runs(url) == [1, 0, 0]
    assert "retrying" not in caplog.text


def test_retry_keeps_the_session_of_earlier_revisions(url, tmp_path):
    environment = Environment(tmp_path)
    environment.revise("op.execute('SET app.runs = 7; CREATE TEMP TABLE chosen AS SELECT 2')")
    environment.revise(
        "op.execute(\"UPDATE probes SET runs = current_setting('app.runs')::int WHERE id = (TABLE chosen)\")"
    )
    with lock_step(url, 2):
        environment.upgrade(url)
    assert count_runs(url) == [0, 7, 0]


def test_retry_keeps_a_relative_target(url, tmp_path):
    environment = Environment(tmp_path)
    for revision in (FIRST, SECOND, THIRD):
        environment.revise(revision)
    with lock_step(url, 2):
        environment.upgrade(url, "+2")
    assert count_runs(url) == [1, 1, 0]


@pytest.mark.timing
def test_retry_of_the_library_keeps_a_relative_target(mesh_storage_url):
    schema.downgrade("0036", mesh_storage_url)
    with locked_until_retry(mesh_storage_url, "SELECT FROM nodes"):
        downgrade(mesh_storage_url, "-4")
    assert rows(mesh_storage_url, "TABLE mesh_revision") == [("0032",)]


def revise_with_session(directory, change, options=""):
    environment = Environment(directory)
    lines = [
        "class Probe: pass",
        "table = sa.Table('probes', sa.MetaData(), autoload_with=op.get_bind())",
        "sa.orm.registry().map_imperatively(Probe, table)",
        f"session = sa.orm.Session(op.get_bind(), {options})",
        f"session.get(Probe, 2).{change}",
        "session.commit()",
    ]
    environment.revise("\n    ".join(lines))
    return environment


@pytest.mark.parametrize("way_in", ["transaction", "begin", "async begin"])
def test_flush_that_ends_the_callers_transaction_names_a_working_remedy(url, tmp_path, way_in):
    remedy = 'join_transaction_mode="create_savepoint"'
    with lock_step(url, 2):
        with pytest.raises(StorageTimeoutError, match=f"revision 0001 .* rolled back .*{remedy}"):
            upgrade(revise_with_session(tmp_path / "before", "runs += 1"), url, way_in)
        upgrade(revise_with_session(tmp_path / "after", "runs += 1", remedy), url, way_in)
    assert count_runs(url) == [0, 1, 0]


@pytest.mark.parametrize("way_in", ["url", "connection", "async"])
def test_flush_outside_a_callers_transaction_is_retried(url, tmp_path, way_in):
    with lock_step(url, 2):
        upgrade(revise_with_session(tmp_path, "runs += 1"), url, way_in)
    assert count_runs(url) == [0, 1, 0]


def test_failed_flush_in_the_callers_transaction_raises_its_own_error(url, tmp_path):
    with pytest.raises(IntegrityError):
        upgrade(revise_with_session(tmp_path, "id = 1"), url, "begin")


@pytest.mark.parametrize("first", ["pass", COMMIT])
def test_warning_and_error_name_the_remedy_for_autovacuum(url, tmp_path, caplog, monkeypatch, first):
    advice = "autovacuum .* SHARE UPDATE EXCLUSIVE"
    environment = Environment(tmp_path)
    environment.revise(f"{first}; op.execute('ALTER TABLE probes ADD unit text')")
    with locked_until_retry(url, "LOCK probes IN SHARE UPDATE EXCLUSIVE MODE"):
        with monkeypatch.context() as patch:
            patch.setattr(runner, "RETRY_PERIOD_S", 0)
            with pytest.raises(StorageTimeoutError, match=advice):
                environment.upgrade(url)
        environment.upgrade(url)
    assert re.search(advice, caplog.text)
