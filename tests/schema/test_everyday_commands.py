"""Alembic's everyday commands explain a wait, and refuse or report a step that would leave an incomplete schema."""

import logging
import os
import re
import shutil
import subprocess
import sys
from contextlib import nullcontext
from io import StringIO

import pytest
from alembic import command

from mesh_storage import MeshStorage, StorageTimeoutError, schema
from mesh_storage.models import Base
from mesh_storage.schema.migrations import library_env, runner
from tests.schema.alembic_environment import Environment, engine_of
from tests.support.processes import ROOT
from tests.support.schema_helpers import config, execute, rows, run_alembic, server

PLAIN_ENV = """
import logging.config, os
import sqlalchemy as sa
from alembic import context
from sqlalchemy.orm import Mapped, mapped_column
import mesh_storage
from mesh_storage import models

class Device(mesh_storage.Node):
    owner: Mapped[str | None] = mapped_column(default=None)

logging.config.fileConfig(context.config.config_file_name)
url = os.environ["MESH_STORAGE_URL"].replace("postgresql:", "postgresql+psycopg:")
with sa.create_engine(url).connect() as connection:
    context.configure(connection=connection, target_metadata={metadata})
    with context.begin_transaction():
        context.run_migrations()
"""


def run_in(directory, url, *arguments, status=0):
    variables = os.environ | {"MESH_STORAGE_URL": url}
    line = [sys.executable, "-m", "alembic", *arguments]
    done = subprocess.run(line, cwd=directory, env=variables, capture_output=True, text=True, check=False)
    assert done.returncode == status, done.stderr
    return done.stderr


@pytest.fixture(params=["library", "application", "connection", "transaction"])
def blocked_config(request, mesh_storage_url, tmp_path, monkeypatch):
    """Yield a configuration of a migrated database whose migration lock another session holds."""
    environment = Environment(tmp_path)
    environment.revise()
    environment.upgrade(mesh_storage_url)
    monkeypatch.setattr(runner, "POLL_INTERVAL_S", 0)
    monkeypatch.setattr(runner, "SILENT_POLLS", 1)
    with (
        runner.migration_lock(server(mesh_storage_url).connect),
        engine_of(mesh_storage_url).connect() as connection,
        connection.begin() if request.param == "transaction" else nullcontext(),
    ):
        if request.param == "library":
            yield config(mesh_storage_url)
        elif request.param == "application":
            yield environment.config(url=mesh_storage_url)
        else:
            yield environment.config(connection=connection)


@pytest.mark.parametrize("is_disabled", [False, True])  # as after the `fileConfig` call of a standard env.py
def test_current_answers_during_a_migration(blocked_config, caplog, monkeypatch, is_disabled):
    monkeypatch.setattr(logging.getLogger("mesh_storage"), "disabled", is_disabled)
    blocked_config.stdout = StringIO()
    command.current(blocked_config)
    assert blocked_config.stdout.getvalue().endswith(" (head)\n")
    assert caplog.text.count("another process is migrating this database; showing") == 1


@pytest.mark.timing
@pytest.mark.parametrize(
    "run", [lambda config: command.upgrade(config, "head"), lambda config: command.current(config, check_heads=True)]
)
def test_other_commands_say_why_they_wait(blocked_config, monkeypatch, caplog, run):
    monkeypatch.setattr(runner, "MIGRATION_LOCK_TIMEOUT_S", 0.5)
    with pytest.raises(StorageTimeoutError, match="another process has been migrating"):
        run(blocked_config)
    assert caplog.text.count("another process is migrating this database; waiting") == 1


@pytest.mark.parametrize("target", ["head", "heads", "0038", "-1", "0039@head"])
def test_stamp_is_refused_while_tables_are_missing(url, target):
    assert "alembic upgrade head" in run_alembic(url, "stamp", target, fails=True)
    assert rows(url, "SELECT FROM pg_tables WHERE schemaname = 'public'") == []


def test_upgrade_follows_a_refused_stamp_after_create_all(url):
    Base.metadata.create_all(engine_of(url))
    assert "alembic upgrade head" in run_alembic(url, "stamp", "head", fails=True)
    run_alembic(url, "upgrade", "head")
    with MeshStorage.open(url) as storage:
        assert storage.health().ok


def test_fixture_can_still_stamp_on_its_own_connection_after_create_all(url):
    configuration = schema.alembic_config()
    with engine_of(url).begin() as connection:
        Base.metadata.create_all(connection)
        configuration.attributes["connection"] = connection
        command.stamp(configuration, "head")
    with MeshStorage.open(url) as storage:
        assert storage.nodes.count() == 0


@pytest.mark.parametrize("has_tables", [True, False])
def test_manual_repairs_a_stamp_that_an_earlier_release_accepted(url, monkeypatch, has_tables):
    if has_tables:
        Base.metadata.create_all(engine_of(url))
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(library_env, "_check_before_stamp", lambda *_: None)
        run_alembic(url, "stamp", "head")
    execute(url, re.search("`(DROP TABLE .*?)`", (ROOT / "docs/errors.md").read_text())[1])
    run_alembic(url, "upgrade", "head")
    with MeshStorage.open(url) as storage:
        assert storage.health().ok


def test_complete_schema_can_be_stamped(mesh_storage_url):
    for target in ("base", "-1", "0020", "head"):
        run_alembic(mesh_storage_url, "stamp", target)
    assert rows(mesh_storage_url, "TABLE mesh_revision") == [(schema.head(),)]


@pytest.mark.heavy
@pytest.mark.guarantee(name="autogenerate")
@pytest.mark.parametrize(
    ("metadata", "is_deployed", "fails"),
    [
        ("models.Base.metadata", False, True),
        ("models.Base.metadata", True, False),
        ("sa.MetaData()", False, False),
        ("models.Base.metadata, include_object=lambda *_: False", False, False),
    ],
)
def test_autogenerate_fails_instead_of_omitting_additions(
    mesh_storage_databases, tmp_path, metadata, is_deployed, fails
):
    with mesh_storage_databases.fresh(with_schema=is_deployed) as url:
        run_in(tmp_path, url, "init", "migrations")
        (tmp_path / "migrations/env.py").write_text(PLAIN_ENV.format(metadata=metadata))
        output = run_in(tmp_path, url, "revision", "--autogenerate", status=int(fails))
    assert ("cannot compare your additions to nodes" in output) == fails
    revisions = [path.read_text() for path in tmp_path.glob("migrations/versions/*.py")]
    assert ["owner" in revision for revision in revisions] == ([] if fails else [is_deployed])


@pytest.mark.heavy
@pytest.mark.guarantee(name="autogenerate")
def test_revision_that_is_autogenerated_in_a_checkout_runs(mesh_storage_url, tmp_path):
    for name in ("alembic", "mesh_storage"):
        shutil.copytree(ROOT / name, tmp_path / name, symlinks=True)
    shutil.copy(ROOT / "alembic.ini", tmp_path)
    models = tmp_path / "mesh_storage/models/infrastructure.py"
    anchor = '    node_id = synonym("id")\n'
    columns = (
        "    mesh_rack: Mapped[str | None] = mapped_column(Text, default=None)\n"
        "    mesh_notes: Mapped[str | None] = mapped_column(JSONB, default=None)\n"
    )
    models.write_text(models.read_text().replace(anchor, columns + anchor))
    run_in(tmp_path, mesh_storage_url, "revision", "--autogenerate", "--rev-id", "9999", "--message", "racks")
    run_in(tmp_path, mesh_storage_url, "upgrade", "head")
    assert rows(mesh_storage_url, "SELECT mesh_rack, mesh_notes FROM nodes") == []
