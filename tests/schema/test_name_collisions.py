"""An application table with the name of a library table is reported, and the documented remedies work."""

from pathlib import Path
from typing import Any

import pytest
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from sqlalchemy import Column, Integer, MetaData, Table, Text, Uuid
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from mesh_storage import ConfigurationError, ConflictError, MeshStorage, SchemaMismatchError, schema
from mesh_storage.models.table_names import TABLES
from tests.schema.alembic_environment import Environment, engine_of
from tests.support.schema_helpers import execute, rows

EXISTING = "CREATE TABLE nodes (id serial PRIMARY KEY, rack text); INSERT INTO nodes (rack) VALUES ('r1')"


def declare_model(namespace: str | None) -> Any:
    class AppBase(DeclarativeBase):
        pass

    class RackNode(AppBase):
        __tablename__ = "nodes"
        __table_args__ = ({"schema": namespace},)

        id: Mapped[int] = mapped_column(primary_key=True)
        rack: Mapped[str | None] = mapped_column(Text)

    return RackNode


@pytest.mark.heavy
def test_stored_table_collides_under_every_library_name(url: str) -> None:
    for name in TABLES:
        execute(url, f"CREATE TABLE {name} (id int PRIMARY KEY, status text)")
        with pytest.raises(ConflictError, match=rf"(?s)name collision.*\b{name}\b"):
            schema.upgrade(url)
        with pytest.raises(SchemaMismatchError, match=rf"name collision.*public\.{name} "):
            MeshStorage.open(url)
        assert rows(url, "SELECT tablename FROM pg_tables WHERE schemaname = 'public'") == [(name,)]
        execute(url, f"DROP TABLE {name}")


@pytest.mark.heavy
def test_stored_table_collides_with_table_of_a_later_revision(url: str) -> None:
    schema.upgrade(url, "0026")
    execute(url, "CREATE TABLE mesh_outcomes (message_id text, receiver text)")
    with pytest.raises(ConflictError, match=r"name collision.*mesh_outcomes"):
        schema.upgrade(url)


def test_declared_table_collides_before_anything_is_deployed(url: str, tmp_path: Path) -> None:
    cases = [*((name, "serial", None) for name in TABLES), ("nodes", "node_id", None), ("nodes", "id", "public")]
    for number, (name, key, namespace) in enumerate(cases):
        table = Table(name, MetaData(), Column(key, Integer, primary_key=True), schema=namespace)
        with pytest.raises(ConfigurationError, match=f"name collision.*{name}.*separate schema"):
            Environment(tmp_path / str(number), table.metadata).upgrade(url)
    assert rows(url, "SELECT to_regclass('nodes')") == [(None,)]


@pytest.mark.parametrize("key_type", [Text(), Uuid(as_uuid=False, native_uuid=False)])
def test_stub_with_text_key_and_pending_column_does_not_collide(
    mesh_storage_url: str, tmp_path: Path, key_type: Any
) -> None:
    table = Table("nodes", MetaData(), Column("node_id", key_type, primary_key=True), Column("rack", Text))
    with engine_of(mesh_storage_url).connect() as connection:
        assert compare_metadata(MigrationContext.configure(connection), table.metadata) == []
    execute(mesh_storage_url, "ALTER TABLE nodes ADD COLUMN rack text")
    Environment(tmp_path, table.metadata).check(mesh_storage_url)


def test_stubs_and_reflections_do_not_collide(mesh_storage_url: str, tmp_path: Path) -> None:
    reflected = MetaData()
    reflected.reflect(engine_of(mesh_storage_url))
    stub = Table("nodes", MetaData(), Column("node_id", Text, primary_key=True))
    for name, metadata in (("reflected", reflected), ("stub", stub.metadata)):
        environment = Environment(tmp_path / name, metadata)
        environment.upgrade(mesh_storage_url)
        environment.check(mesh_storage_url)


def test_revision_that_creates_library_table_collides(mesh_storage_url: str, tmp_path: Path) -> None:
    environment = Environment(tmp_path)
    environment.revise("op.create_table('routes', sa.Column('id', sa.Integer))")
    with pytest.raises(ConfigurationError, match=r"name collision.*routes"):
        environment.upgrade(mesh_storage_url)


@pytest.mark.heavy
@pytest.mark.parametrize("exists", [True, False])
def test_application_schema_resolves_collision(url: str, tmp_path: Path, exists: bool) -> None:
    model = declare_model("app")
    environment = Environment(tmp_path, model.metadata)
    if exists:
        execute(url, EXISTING)
        with pytest.raises(ConflictError, match="name collision") as error:
            environment.upgrade(url)
        execute(url, str(error.value).partition("move the table: ")[2])
    environment.revise("op.execute('CREATE SCHEMA IF NOT EXISTS app')")
    environment.upgrade(url)
    environment.revise(url=url)
    environment.upgrade(url)
    environment.check(url)
    with MeshStorage.open(url) as storage:
        assert storage.repository(model).add(model(rack="r2")).id == 1 + exists
        assert storage.repository(model).count() == 1 + exists
        assert storage.nodes.count() == 0
        assert storage.health().ok


@pytest.mark.heavy
def test_library_schema_resolves_collision(url: str) -> None:
    execute(url, EXISTING, "CREATE SCHEMA mesh")
    library_url = f"{url}&options=-csearch_path%3Dmesh"
    schema.upgrade(library_url)
    with MeshStorage.open(library_url) as storage:
        assert storage.repository(declare_model("public")).get(1).rack == "r1"
        assert storage.nodes.count() == 0
        assert storage.health().ok
    with engine_of(url).connect() as connection:
        assert compare_metadata(MigrationContext.configure(connection), declare_model(None).metadata) == []


def test_repository_rejects_model_that_would_use_the_library_table(storage: MeshStorage) -> None:
    with pytest.raises(ConfigurationError, match=r"name collision.*nodes"):
        storage.repository(declare_model(None)).count()
