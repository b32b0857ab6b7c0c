"""Revisions and configurations as the users of Alembic write them."""

from __future__ import annotations

import pytest
import sqlalchemy as sa
from alembic import command
from alembic.config import Config

from mesh_storage import ConfigurationError, Node
from mesh_storage.models import Base
from tests.schema.alembic_environment import Environment
from tests.support.schema_helpers import execute, rows


class Slug(sa.TypeDecorator):
    impl = sa.Text
    cache_ok = True


def test_revision_that_commits_on_its_connection_is_finished(mesh_storage_url, tmp_path):
    environment = Environment(tmp_path)
    environment.revise(
        'op.execute("CREATE TABLE seeds (id int)"); op.get_bind().commit(); op.execute("INSERT INTO seeds VALUES (1)")'
    )
    environment.upgrade(mesh_storage_url)
    assert rows(mesh_storage_url, "SELECT (TABLE alembic_version), (TABLE seeds)") == [("0001", 1)]


def test_commit_statement_before_a_concurrent_index_names_the_remedy(mesh_storage_url, tmp_path):
    environment = Environment(tmp_path)
    environment.revise('op.execute("COMMIT"); op.execute("CREATE INDEX CONCURRENTLY ON nodes (port)")')
    with pytest.raises(ConfigurationError, match="autocommit_block"):
        environment.upgrade(mesh_storage_url)


def test_generated_revision_runs_with_a_schema_and_a_custom_type(mesh_storage_url, tmp_path):
    execute(mesh_storage_url, "CREATE SCHEMA app")
    metadata = sa.MetaData(schema="app", naming_convention={"fk": "%(table_name)s_to_node"})
    node = sa.Column("node_id", sa.Text, sa.ForeignKey(Node.id, ondelete="CASCADE"), primary_key=True)
    sa.Table("racks", metadata, node, sa.Column("slug", Slug))
    environment = Environment(tmp_path, metadata)
    environment.revise(url=mesh_storage_url)
    environment.upgrade(mesh_storage_url)
    environment.check(mesh_storage_url)
    query = "SELECT confrelid::regclass::text, confdeltype FROM pg_constraint WHERE conname = 'racks_to_node'"
    assert rows(mesh_storage_url, query) == [("nodes", "c")]


def test_project_needs_no_ini_file(mesh_storage_url, tmp_path, monkeypatch):
    monkeypatch.setenv("MESH_STORAGE_URL", mesh_storage_url)
    environment = Environment(tmp_path / "migrations")
    environment.revise('op.execute("CREATE TABLE seeds ()")')
    (tmp_path / "pyproject.toml").write_text('[tool.alembic]\nscript_location = "%(here)s/migrations"')
    given = {"given": {"metadata": environment.metadata}}
    command.upgrade(Config(tmp_path / "alembic.ini", tmp_path / "pyproject.toml", attributes=given), "head")
    assert rows(mesh_storage_url, "TABLE alembic_version") == [("0001",)]


def test_naming_convention_accepts_unnamed_checks():
    checks = [sa.CheckConstraint("a > 0"), sa.CheckConstraint("a < 9"), sa.CheckConstraint("a <> 5", name="gap")]
    sa.Table("racks", sa.MetaData(naming_convention=Base.metadata.naming_convention), sa.Column("a"), *checks)
    assert len({check.name for check in checks}) == 3
    assert checks[2].name == "racks_gap_check"
