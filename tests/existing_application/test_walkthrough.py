"""Follow docs/existing-application.md in a copy of `project`.

That application has its own history, engines for psycopg2 and asyncpg, and a base class that adds an `id`.
"""

import os
import shutil
import subprocess
import sys
import textwrap
from contextlib import contextmanager
from pathlib import Path

import psycopg
import pytest

from mesh_storage import MeshStorage, Message
from tests.docs.conftest import read_older_notes, run
from tests.docs.test_documents import BLOCKS, parse_blocks
from tests.support.processes import eventually
from tests.support.races import waiting

pytestmark = pytest.mark.heavy
INBOX_WORKERS = ["app.inbox_worker", "app.async_worker"]
each_inbox_worker = pytest.mark.parametrize("worker", INBOX_WORKERS)

PAGE = [block for block in BLOCKS if block.document == "existing-application.md"]
REQUEST_REPAIRS = """
import sys
from app.db import SessionLocal
from app.handlers import request_repair
from mesh_storage import Node

with SessionLocal() as session:
    for name in sys.argv[1:]:
        request_repair(session, Node(name=name, ip_address="10.0.0.1"))
"""
HANDLE_ONE_MESSAGE = """
import asyncio, importlib, sys
from mesh_storage import MeshStorage

worker = importlib.import_module(sys.argv[1])
{change}
with MeshStorage.open() as storage:
    result = worker.handle(None, *storage.messages.claim("worker"))
    if result is not None:
        asyncio.run(result)
"""
RELEASED_INBOX = """
from mesh_storage import Message


class Inbox(Base):
    __tablename__ = "inbox"

    message_id: Mapped[str] = mapped_column(ForeignKey(Message.id, ondelete="CASCADE"), primary_key=True)
    receiver: Mapped[str] = mapped_column(primary_key=True)
"""


class Project:
    def __init__(self, directory, url):
        self.directory = directory
        self.url = url
        own_url = url.replace("postgresql:", "postgresql+psycopg2:")
        self.variables = {"MESH_STORAGE_URL": own_url, "DATABASE_URL": own_url}

    def run(self, *command):
        status, output = run(*command, cwd=self.directory, **self.variables)
        assert status == 0, output
        return output

    def add_code(self, code):
        path = self.directory / code.splitlines()[0].removeprefix("# ")
        path.parent.mkdir(exist_ok=True)
        existing = path.read_text() if path.exists() else ""
        path.write_text(existing + code)

    @contextmanager
    def running(self, module, **variables):
        """Run a module during the block, and then end it with SIGKILL."""
        environment = os.environ | self.variables | variables
        with subprocess.Popen([sys.executable, "-m", module], cwd=self.directory, env=environment) as process:
            try:
                yield
            finally:
                process.kill()


@pytest.fixture(scope="module")
def project(mesh_storage_databases, tmp_path_factory):
    with mesh_storage_databases.fresh(with_schema=False) as url:
        project = Project(tmp_path_factory.mktemp("project"), url)
        project.run("alembic", "init", "migrations")
        shutil.copytree(Path(__file__).with_name("project"), project.directory, dirs_exist_ok=True)
        project.run("alembic", "upgrade", "head")
        for block in PAGE:
            if block.language == "python":
                project.add_code(block.text)
            elif block.language == "console":
                project.run("bash", "-euc", block.text)
                if "upgrade head" in block.text:
                    project.run("alembic", "check")
        yield project


@pytest.fixture
def mesh_storage_url(project):
    with psycopg.connect(project.url) as connection:
        connection.execute(f"{find_block(PAGE, 'TRUNCATE')}; TRUNCATE tickets")
    return project.url


def find_block(blocks, start):
    (text,) = [block.text for block in blocks if block.text.startswith(start)]
    return text


def find_note(start):
    return find_block(parse_blocks("upgrading.md", read_older_notes()), start)


def count_rows(raw, table):
    return raw.execute(f"SELECT count(*) FROM {table}").fetchone()[0]


def read_tickets(raw):
    return sorted(raw.execute("SELECT subject, status FROM tickets"))


def send(storage, subject):
    storage.messages.send(Message(id=subject, from_node="api", to_node="worker", content=subject.encode()))


@pytest.mark.guarantee(name="manual")
def test_request_commits_together_with_its_message(project, storage, raw):
    project.run("python", "-c", REQUEST_REPAIRS, "gw-1")
    assert raw.execute("SELECT node_id FROM repairs").fetchall() == [(storage.nodes.get_by_name("gw-1").id,)]
    assert [delivery.message.content for delivery in storage.messages.claim("worker")] == [b"gw-1"]


@pytest.mark.guarantee(name="manual")
@pytest.mark.parametrize("habit", ["commit_twice", "leave_commit_to_caller", "begin_own_transaction"])
@pytest.mark.parametrize("worker", ["app.worker", *INBOX_WORKERS])
def test_worker_stores_the_work_of_a_message(project, storage, raw, worker, habit):
    send(storage, "gw-1")
    with project.running(worker, HABIT=habit):
        assert eventually(lambda: count_rows(raw, "mesh_deliveries") == 0)
    assert read_tickets(raw) == [("gw-1", "open")]
    assert storage.messages.purge(before=2**33) == 1
    assert count_rows(raw, "inbox") == 0
    assert storage.health().ok


@pytest.mark.guarantee(name="manual")
@pytest.mark.parametrize(("worker", "tickets"), [("app.worker", 2), *((worker, 1) for worker in INBOX_WORKERS)])
def test_only_the_inbox_skips_a_message_that_was_not_acknowledged(project, storage, raw, worker, tickets):
    send(storage, "gw-1")
    project.run("python", "-c", HANDLE_ONE_MESSAGE.format(change=""), worker)
    assert read_tickets(raw) == [("gw-1", "open")]
    raw.execute("UPDATE mesh_deliveries SET available_at = now()")
    with project.running(worker):
        assert eventually(lambda: count_rows(raw, "mesh_deliveries") == 0)
    assert read_tickets(raw) == [("gw-1", "open")] * tickets


@pytest.mark.guarantee(name="manual")
@pytest.mark.parametrize(
    ("worker", "factory"), [("app.inbox_worker", "SessionLocal"), ("app.async_worker", "AsyncSessionLocal")]
)
def test_inbox_rejects_a_session_that_ignores_bind(project, storage, raw, worker, factory):
    send(storage, "gw-1")
    change = f"from app import db; worker.{factory} = lambda **_: db.{factory}()"
    program = HANDLE_ONE_MESSAGE.format(change=change)
    _, output = run("python", "-c", program, worker, cwd=project.directory, **project.variables)
    assert "AssertionError: the Session ignores bind" in output
    assert (count_rows(raw, "inbox"), read_tickets(raw)) == (0, [])


@pytest.mark.guarantee(name="manual")
def test_truncate_removes_heartbeats_and_entries(storage, raw):
    storage.node_states.merge("gw-1", {"up": True})
    raw.execute("INSERT INTO mesh_state (key, value) VALUES ('a', 'b')")
    raw.execute(find_block(PAGE, "TRUNCATE"))
    assert (count_rows(raw, "mesh_node_state"), count_rows(raw, "mesh_state")) == (0, 0)


@pytest.mark.guarantee(name="manual")
def test_fixtures_deploy_an_empty_database_and_leave_no_message(project, mesh_storage_databases):
    with mesh_storage_databases.fresh(with_schema=False) as url:
        tested = Project(project.directory, url)
        tested.variables["MESH_STORAGE_URL"] = "unused:"  # This may name a development database.
        assert "1 passed" in tested.run("python", "-m", "pytest")
        with MeshStorage.open(url) as storage:
            assert (storage.nodes.count(), storage.messages.count()) == (0, 0)


@each_inbox_worker
def test_messages_take_effect_once_although_the_worker_is_killed(project, storage, raw, worker):
    names = [f"gw-{number:03}" for number in range(200)]
    project.run("python", "-c", REQUEST_REPAIRS, *names)
    # The statement fails once it gets the lock, as if the worker had died just before sending it.
    raw.execute("""
        CREATE OR REPLACE FUNCTION pause() RETURNS trigger LANGUAGE plpgsql
        AS $$ BEGIN PERFORM pg_advisory_xact_lock(1); RAISE 'killed'; END $$
    """)
    # These events come before the first commit, between the two commits, and before the acknowledgement.
    for event, table in [("INSERT", "tickets"), ("UPDATE", "tickets"), ("DELETE", "mesh_deliveries")] * 2:
        raw.execute(f"CREATE TRIGGER pause BEFORE {event} ON {table} FOR EACH ROW EXECUTE FUNCTION pause()")
        raw.execute("SELECT pg_advisory_lock(1)")
        with project.running(worker):
            assert eventually(lambda: waiting(storage) > 0)
        raw.execute(f"SELECT pg_advisory_unlock(1); DROP TRIGGER pause ON {table}")
    assert (count_rows(raw, "tickets"), count_rows(raw, "mesh_deliveries")) == (2, len(names))
    assert raw.execute("UPDATE mesh_deliveries SET available_at = now() WHERE state = 'leased'").rowcount
    with project.running(worker), project.running(worker):
        assert eventually(lambda: count_rows(raw, "mesh_deliveries") == 0)
    assert read_tickets(raw) == [(name, "open") for name in names]


def test_autocommit_engine_fails_before_the_message_is_recorded(project, storage, raw):
    send(storage, "gw-1")
    program = HANDLE_ONE_MESSAGE.format(change='worker.engine.update_execution_options(isolation_level="AUTOCOMMIT")')
    _, output = run("python", "-c", program, "app.inbox_worker", cwd=project.directory, **project.variables)
    assert "SAVEPOINT can only be used in transaction blocks" in output
    assert count_rows(raw, "inbox") == 0


def test_upgrade_notes_repair_an_inbox_that_inherited_an_id(project, mesh_storage_databases, tmp_path):
    shutil.copytree(project.directory, tmp_path, dirs_exist_ok=True, ignore=shutil.ignore_patterns("*_inbox.py"))
    models = tmp_path / "app/models.py"
    current = models.read_text()
    models.write_text(current.partition("inbox = Table(")[0] + RELEASED_INBOX)
    with mesh_storage_databases.fresh() as url, MeshStorage.open(url) as storage, psycopg.connect(url) as raw:
        raw.autocommit = True
        damaged = Project(tmp_path, url)
        damaged.run("bash", "-euc", "alembic upgrade head; alembic revision --autogenerate; alembic upgrade head")
        send(storage, "gw-1")
        raw.execute("INSERT INTO inbox SELECT 'gw-1', 'worker', gen_random_uuid() FROM generate_series(1, 3)")
        key_query = find_note("SELECT pg_get_constraintdef")
        assert raw.execute(key_query).fetchall() == [("PRIMARY KEY (message_id, receiver, id)",)]
        assert raw.execute(find_note("SELECT message_id, receiver, count")).fetchall() == [("gw-1", "worker", 3)]

        models.write_text(current)
        damaged.run("alembic", "revision", "--autogenerate", "--rev-id", "repair", "--message", "key")
        revision = tmp_path / "migrations/versions/repair_key.py"
        repair = textwrap.indent(find_note("op.execute(\n"), "    ")
        revision.write_text(revision.read_text().replace("def downgrade", f"{repair}\n\ndef downgrade"))
        damaged.run("bash", "-euc", "alembic upgrade head; alembic check")
        assert raw.execute(key_query).fetchall() == [("PRIMARY KEY (message_id, receiver)",)]
        with damaged.running("app.inbox_worker"):
            assert eventually(lambda: count_rows(raw, "mesh_deliveries") == 0)
        assert (count_rows(raw, "inbox"), read_tickets(raw)) == (1, [])


def test_upgrade_notes_resend_the_messages_whose_work_was_lost(project, storage, raw):
    def drain(worker, habit):
        with project.running(worker, HABIT=habit):
            assert eventually(lambda: count_rows(raw, "mesh_deliveries") == 0)

    current = (project.directory / "app/inbox_worker.py").read_text()
    (project.directory / "app/released_worker.py").write_text(current.replace("session.commit()", ""))
    send(storage, "applied")
    drain("app.released_worker", "commit_twice")
    send(storage, "lost")
    group_message = Message(id="x" * 64, from_node="api", to_node="everyone", content=b"to a group")
    storage.messages.send(group_message, receivers=["worker"])
    drain("app.released_worker", "leave_commit_to_caller")
    assert read_tickets(raw) == [("applied", "open")]

    query = find_note("SELECT DISTINCT inbox")
    (project.directory / "lost.sql").write_text(query)
    project.run("bash", "-euc", "mesh-storage psql -- --csv -v ON_ERROR_STOP=1 -f lost.sql > lost.csv")
    for _ in range(2):
        project.run("python", "-c", find_note("import csv"))
        drain("app.inbox_worker", "leave_commit_to_caller")
        assert read_tickets(raw) == [("applied", "open"), ("lost", "open"), ("to a group", "open")]
    assert raw.execute(query).fetchall() == []
