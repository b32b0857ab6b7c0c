"""Revisions and configurations as the users of Alembic write them."""

import pytest
import sqlalchemy as sa
from alembic import command
from alembic.config import Config

from mesh_storage import ConfigurationError, MeshStorage, Node, SchemaMismatchError, schema
from mesh_storage.models import Base
from mesh_storage.models.table_names import GO_TABLES, TABLES
from tests.schema.alembic_environment import Environment, engine_of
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
    checks = [
        sa.CheckConstraint(sa.column("a") != 0),
        sa.CheckConstraint(sa.column("a") != 9),
        sa.CheckConstraint("a <> 5", name="gap"),
    ]
    sa.Table("racks", sa.MetaData(naming_convention=Base.metadata.naming_convention), sa.Column("a"), *checks)
    assert len({check.name for check in checks}) == 3
    assert checks[2].name == "racks_gap_check"


@pytest.mark.parametrize("is_recreated", [False, True])
def test_upgrade_restores_the_schema_after_drop_all(mesh_storage_url, is_recreated):
    tables = [table for name, table in Base.metadata.tables.items() if name in TABLES]
    Base.metadata.drop_all(engine_of(mesh_storage_url), tables)
    if is_recreated:
        Base.metadata.create_all(engine_of(mesh_storage_url), tables)
    with pytest.raises(SchemaMismatchError, match="mesh-storage upgrade"):
        MeshStorage.open(mesh_storage_url)
    schema.upgrade(mesh_storage_url)
    with MeshStorage.open(mesh_storage_url) as storage:
        assert storage.health().ok


def test_dropping_some_tables_keeps_the_revision(mesh_storage_url):
    Base.metadata.drop_all(engine_of(mesh_storage_url), [Base.metadata.tables["routes"]])
    assert rows(mesh_storage_url, "TABLE mesh_revision") == [(schema.head(),)]


def test_changed_foreign_key_is_detected_in_the_default_schema(mesh_storage_url, tmp_path):
    key = sa.ForeignKeyConstraint(["node_id"], [Node.id], name="racks_to_node")
    racks = sa.Table("racks", sa.MetaData(schema="public"), sa.Column("node_id", sa.Text), key)
    environment = Environment(tmp_path, racks.metadata)
    environment.revise(url=mesh_storage_url)
    environment.upgrade(mesh_storage_url)
    environment.check(mesh_storage_url)
    key.ondelete = "CASCADE"
    environment.revise(url=mesh_storage_url)
    environment.upgrade(mesh_storage_url)
    environment.check(mesh_storage_url)
    assert rows(mesh_storage_url, "SELECT confdeltype FROM pg_constraint WHERE conrelid = 'racks'::regclass") == [
        ("c",)
    ]


def test_drop_all_in_another_schema_keeps_the_revision(mesh_storage_url):
    execute(mesh_storage_url, "CREATE SCHEMA scratch")
    engine = engine_of(mesh_storage_url).execution_options(schema_translate_map={None: "scratch"})
    tables = [Base.metadata.tables[name] for name in GO_TABLES]
    Base.metadata.create_all(engine, tables)
    Base.metadata.drop_all(engine, tables)
    assert rows(mesh_storage_url, "TABLE mesh_revision") == [(schema.head(),)]
