"""Build the project of docs/tenants.md from its code blocks, and run it."""

import psycopg
import pytest
from sqlalchemy import make_url

from mesh_storage import MeshStorage, schema
from tests.docs.conftest import run
from tests.docs.test_documents import RUNNABLE, save_program

ENVIRONMENT = """
from alembic import context

from db import models
from mesh_storage import schema

schema.run_migrations(context, models.Base.metadata)
"""
RUN_THE_TASK = """
import threading

from app import clean_up, list_tenants
from db import ApiKey, storage, tenant

storage.repository(ApiKey).add_many([ApiKey(digest=name.encode(), organization=name) for name in ("red", "blue")])
stop = threading.Event()


def work(uow):
    clean_up(uow)
    print(tenant.get())
    stop.set()


storage.every("clean-up", 60, work, tenants=list_tenants, stop=stop)
"""
RUN_THE_CONTROLLER = """
import threading

import example
from controller import control, storage

stop = threading.Event()
leader = threading.Thread(target=lambda: storage.lead("controller", b"", control, ttl=10, stop=stop))
leader.start()
for name in ("red", "blue"):
    with example.tenant.set(name):
        next(batch for batch in storage.watch("routing_table") if batch.changes)
stop.set()
leader.join()

import erase
"""


@pytest.mark.heavy
@pytest.mark.guarantee(name="manual")
def test_project_migrates_serves_and_erases_tenants(tmp_path, monkeypatch):
    # The project creates a role, so it needs its own server.
    monkeypatch.delenv("MESH_STORAGE_TEST_URL", raising=False)

    def succeed(*command, url=""):
        status, said = run(*command, cwd=tmp_path, MESH_STORAGE_URL=url or owner.url)
        assert status == 0, said
        return said

    with MeshStorage.open("memory:") as owner, psycopg.connect(owner.url, autocommit=True) as connection:
        connection.execute("CREATE ROLE service")
        schema.grants(owner.url, service="service", apply=True)
        succeed("alembic", "init", "migrations")
        (tmp_path / "migrations/env.py").write_text(ENVIRONMENT)
        db, *others = [block for block in RUNNABLE if block.document == "tenants.md"]
        save_program(db, tmp_path)
        succeed("alembic", "revision", "--autogenerate", "--rev-id", "tables")
        for block in others:
            save_program(block, tmp_path)
        succeed("alembic", "upgrade", "head")
        succeed("alembic", "check")

        as_service = (
            make_url(owner.url).update_query_dict({"options": "-crole=service"}).render_as_string(hide_password=False)
        )
        assert sorted(succeed("python", "-c", RUN_THE_TASK, url=as_service).split()) == ["blue", "red"]
        succeed("python", "-c", RUN_THE_CONTROLLER, url=as_service)
        assert connection.execute("SELECT destination FROM mesh_routing_table").fetchall() == [("blue/default",)]
        assert "= 1 passed" in succeed("python", "-m", "pytest", "test_app.py")
