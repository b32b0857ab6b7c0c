"""Follow docs/existing-application.md in a copy of `project`, which has its own Base, history and psycopg2 engine."""

import os
import shutil
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import psycopg
import pytest

from mesh_storage import MeshStorage
from tests.docs.conftest import run
from tests.docs.test_documents import BLOCKS
from tests.support.processes import eventually
from tests.support.races import waiting

pytestmark = pytest.mark.heavy
each_worker = pytest.mark.parametrize("worker", ["app.worker", "app.async_worker"])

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


class Project:
    def __init__(self, directory, url):
        self.directory = directory
        self.url = url
        self.variables = {"MESH_STORAGE_URL": url, "DATABASE_URL": url.replace("postgresql:", "postgresql+psycopg2:")}

    def run(self, *command):
        status, output = run(*command, cwd=self.directory, **self.variables)
        assert status == 0, output
        return output

    def add_code(self, code):
        path = self.directory / code.splitlines()[0].removeprefix("# ")
        path.parent.mkdir(exist_ok=True)
        existing = path.read_text() if path.exists() else ""
        path.write_text(code + existing if path.name == "env.py" else existing + code)

    @contextmanager
    def running(self, module):
        """Run a module during the block, and then end it with SIGKILL."""
        environment = os.environ | self.variables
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
                project.run("alembic", "check")
        yield project


@pytest.fixture
def mesh_storage_url(project):
    (cleanup,) = [block.text for block in PAGE if block.text.startswith("TRUNCATE")]
    with psycopg.connect(project.url) as connection:
        connection.execute(f"{cleanup}; TRUNCATE tickets")
    return project.url


def count_rows(raw, table):
    return raw.execute(f"SELECT count(*) FROM {table}").fetchone()[0]


def read_tickets(raw):
    return sorted(raw.execute("SELECT subject, status FROM tickets"))


@pytest.mark.guarantee(name="manual")
@each_worker
def test_request_reaches_the_worker(project, storage, raw, worker):
    project.run("python", "-c", REQUEST_REPAIRS, "gw-1")
    assert raw.execute("SELECT node_id FROM repairs").fetchall() == [(storage.nodes.get_by_name("gw-1").id,)]
    with project.running(worker):
        assert eventually(lambda: count_rows(raw, "mesh_deliveries") == 0)
    assert read_tickets(raw) == [("gw-1", "open")]
    assert storage.messages.purge(before=2**33) == 1
    assert count_rows(raw, "inbox") == 0
    assert storage.health().ok


@pytest.mark.guarantee(name="manual")
def test_fixtures_deploy_an_empty_database_and_leave_no_message(project, mesh_storage_databases):
    with mesh_storage_databases.fresh(with_schema=False) as url:
        assert "1 passed" in Project(project.directory, url).run("python", "-m", "pytest")
        with MeshStorage.open(url) as storage:
            assert (storage.nodes.count(), storage.messages.count()) == (0, 0)


@each_worker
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


def test_autocommit_engine_fails_before_the_message_is_recorded(project, raw):
    project.run("python", "-c", REQUEST_REPAIRS, "gw-1")
    program = """
from app.worker import MeshStorage, engine, handle

engine.update_execution_options(isolation_level="AUTOCOMMIT")
with MeshStorage.open() as storage:
    handle(None, *storage.messages.claim("worker"))
"""
    _, output = run("python", "-c", program, cwd=project.directory, **project.variables)
    assert "SAVEPOINT can only be used in transaction blocks" in output
    assert count_rows(raw, "inbox") == 0
