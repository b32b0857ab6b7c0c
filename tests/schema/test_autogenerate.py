"""Tests that autogenerate in a default `alembic init` environment ignores the library's tables."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
import sqlalchemy
from alembic import command
from alembic.autogenerate import compare_metadata
from alembic.config import Config
from alembic.migration import MigrationContext

from mesh_storage import MeshStorage, SchemaMismatchError, schema
from mesh_storage.models import Base, table_names
from tests.schema import legacy
from tests.schema.alembic_environment import engine_of
from tests.support.processes import python
from tests.support.schema_helpers import execute, rows

TARGETS = {
    "our Base": "from mesh_storage.models import Base\ntarget_metadata = Base.metadata",
    "its own": "import sqlalchemy\nimport mesh_storage.models\ntarget_metadata = sqlalchemy.MetaData()",
}


# This compares functions and triggers in the same way as alembic-utils.
ENTITIES = """
from types import SimpleNamespace

from alembic.autogenerate import comparators
from mesh_storage.models import Base


@comparators.dispatch_for("schema")
def drop(context, operations, schemas):
    names = "SELECT proname || '()' FROM pg_proc WHERE pronamespace = 'public'::regnamespace UNION SELECT tgname FROM "
    for (name,) in context.connection.exec_driver_sql(names + "pg_trigger WHERE NOT tgisinternal"):
        if context.run_object_filters(SimpleNamespace(schema="public", signature=name), name, "any", True, None):
            print("drops", name)


target_metadata = Base.metadata
"""
TARGETS["beside others"] = ENTITIES


def compared(url: str, directory: Path, target: str, first: str = "") -> str:
    """Return the output of `alembic check` in a new environment, after running the code in `first`."""
    command.init(Config(directory / "alembic.ini"), str(directory / "migrations"))
    env = directory / "migrations" / "env.py"
    env.write_text(env.read_text().replace("target_metadata = None", TARGETS[target]))
    ini = directory / "alembic.ini"
    address = url.replace("postgresql://", "postgresql+psycopg://").replace("%", "%%")
    ini.write_text(
        re.sub("^sqlalchemy.url = .*$", lambda _: f"sqlalchemy.url = {address}", ini.read_text(), flags=re.MULTILINE)
    )
    run = [sys.executable, "-c", f"{first}\nfrom alembic.config import main\nmain()", "-c", ini, "check"]
    process = subprocess.run(run, cwd=directory, capture_output=True, text=True, check=False)
    return process.stdout + process.stderr


@pytest.mark.heavy
@pytest.mark.parametrize("target", TARGETS)
def test_autogenerate_ignores_library_and_extension_objects(mesh_storage_url: str, tmp_path: Path, target: str) -> None:
    execute(
        mesh_storage_url,
        "CREATE TABLE spatial_ref_sys (srid int PRIMARY KEY)",  # PostGIS has such a table.
        "ALTER EXTENSION plpgsql ADD TABLE spatial_ref_sys",
    )
    assert "No new upgrade operations" in compared(mesh_storage_url, tmp_path / "a", target)
    execute(
        mesh_storage_url,
        "CREATE TABLE billing (a int)",
        "CREATE FUNCTION own() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END'",
        "CREATE TRIGGER own BEFORE INSERT ON nodes FOR EACH ROW EXECUTE FUNCTION own()",
    )
    said = compared(mesh_storage_url, tmp_path / "b", target)
    assert {*re.findall(r"'(\w+)', Table\('(\w+)'", said)} == {("remove_table", "billing")}
    assert {*re.findall("^drops (.*)$", said, re.MULTILINE)} == (
        {"own()", "own"} if target == "beside others" else set()
    )


def test_autogenerate_ignores_library_tables_when_models_are_imported_before_alembic(
    mesh_storage_url: str, tmp_path: Path
) -> None:
    first = "import sys, mesh_storage.models; assert 'alembic' not in sys.modules"
    assert "No new upgrade operations" in compared(mesh_storage_url, tmp_path, "our Base", first)


UNKNOWN = (
    *table_names.LOG_TABLES,
    table_names.REVISION_TABLE,
    table_names.VERSION_TABLE,
    "mesh_consensus_log_stale",
)
"""The library tables that have no model."""
STORED = "SELECT relname, reloptions FROM pg_class WHERE relkind = 'r' AND relname LIKE 'mesh%' ORDER BY 1"


@pytest.mark.parametrize("made", ["by create_all", "and partly dropped"])
def test_upgrade_adopts_library_tables_without_recorded_revision(url: str, mesh_storage_url: str, made: str) -> None:
    if made == "by create_all":
        engine = sqlalchemy.create_engine(sqlalchemy.make_url(url).set(drivername="postgresql+psycopg"))
        Base.metadata.create_all(engine)
        engine.dispose()
    else:
        schema.upgrade(url)
        execute(url, "INSERT INTO mesh_state (key, value) VALUES ('kept', '')", f"DROP TABLE {', '.join(UNKNOWN)}")
    with pytest.raises(SchemaMismatchError, match="run: mesh-storage upgrade"):
        MeshStorage.open(url)
    schema.upgrade(url)
    assert legacy.structure(url) == legacy.structure(mesh_storage_url)
    assert rows(url, STORED) == rows(mesh_storage_url, STORED)
    with MeshStorage.open(url) as storage, storage.begin() as uow:
        assert storage.health().ok
        assert uow.state.count() == (made != "by create_all")
        uow.state.put("kept", b"")


@pytest.mark.heavy
@pytest.mark.parametrize(
    "dropped", [table_names.LOG, table_names.EPOCH, f"{table_names.LOG}, {table_names.REVISION_TABLE}"]
)
def test_dropped_change_log_is_recovered_by_following_error_instructions(
    url: str, mesh_storage_url: str, dropped: str
) -> None:
    schema.upgrade(url)
    execute(url, "INSERT INTO mesh_state (key, value) VALUES ('kept', '')", f"DROP TABLE {dropped}")
    with pytest.raises(SchemaMismatchError) as error:
        schema.upgrade(url)
        schema.repair(url)
    execute(url, *re.findall(r"DROP TABLE [\w, ]+(?=;)", str(error.value)))
    schema.upgrade(url)
    assert legacy.structure(url) == legacy.structure(mesh_storage_url)
    with MeshStorage.open(url) as storage:
        assert storage.health().ok
        assert storage.run(lambda uow: uow.state.count()) == 1


def test_autogenerate_includes_same_named_tables_when_library_is_not_deployed(url: str, tmp_path: Path) -> None:
    execute(url, "CREATE TABLE nodes (a int)", "CREATE TABLE mesh_plans (a int)")
    said = compared(url, tmp_path, "its own")
    assert {*re.findall(r"'(\w+)', Table\('(\w+)'", said)} == {
        ("remove_table", "nodes"),
        ("remove_table", "mesh_plans"),
    }


def test_autogenerate_ignores_the_version_tables_after_a_downgrade_to_base(mesh_storage_url, tmp_path):
    schema.downgrade("base", mesh_storage_url)
    execute(mesh_storage_url, "CREATE TABLE mesh_drawings (id integer)")
    said = compared(mesh_storage_url, tmp_path, "our Base")
    assert {*re.findall(r"'(\w+)', Table\('(\w+)'", said)} == {("remove_table", "mesh_drawings")}


WITHOUT_IMPORT = """
import sys
import sqlalchemy as sa
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from alembic.runtime.plugins import Plugin

def compare_schemas(context, operations):
    context.comparators.dispatch("schema", qualifier="postgresql")(context, operations, {None})

Plugin("own.schemas").add_autogenerate_comparator(compare_schemas, "autogenerate", qualifier="postgresql")
with sa.create_engine(sys.argv[1]).connect() as connection:
    for plugins in (["alembic.autogenerate.*"], ["own.schemas", "alembic.autogenerate.tables"]):
        context = MigrationContext.configure(connection, opts={"autogenerate_plugins": plugins})
        print(*(table.name for _, table in compare_metadata(context, sa.MetaData())))
"""


def test_autogenerate_keeps_library_tables_without_an_import_and_with_a_replaced_plugin(mesh_storage_url):
    execute(mesh_storage_url, "CREATE TABLE seeds ()")
    assert python(WITHOUT_IMPORT, mesh_storage_url).split() == ["seeds", "seeds"]


WITH_OWN_BASE = """
import sys
import sqlalchemy as sa
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column
from mesh_storage import Node

class Base(DeclarativeBase):
    pass

class Site(Base):
    __tablename__ = "sites"
    id: Mapped[int] = mapped_column(primary_key=True)

class Gateway(Node):
    site_id: Mapped[int | None] = mapped_column(sa.ForeignKey(Site.id, ondelete="SET NULL"), default=None)
    owner: Mapped[str | None] = mapped_column(default=None)

with sa.create_engine(sys.argv[1]).connect() as connection:
    for kind, *_, item in compare_metadata(MigrationContext.configure(connection), Base.metadata):
        print(kind, item.name)
"""


def test_autogenerate_compares_only_the_additions_of_a_subclass_with_any_base(mesh_storage_url):
    execute(
        mesh_storage_url,
        "CREATE TABLE sites (id serial PRIMARY KEY)",
        "ALTER TABLE nodes ADD site_id int REFERENCES sites, ADD of_later_release int UNIQUE",
        "CREATE INDEX by_site ON nodes (site_id)",
        "CREATE INDEX by_port ON nodes (port)",
    )
    assert sorted(python(WITH_OWN_BASE, mesh_storage_url).splitlines()) == [
        "add_column owner",
        "add_fk nodes_site_id_fkey",
        "remove_fk nodes_site_id_fkey",
        "remove_index by_site",
    ]


@pytest.mark.parametrize("in_column", [False, True])
def test_plugin_for_check_constraints_finds_a_new_one(mesh_storage_url: str, in_column: bool) -> None:
    check = sqlalchemy.CheckConstraint("mtu > 0", name="positive_mtu")
    declared = sqlalchemy.MetaData()
    if in_column:
        sqlalchemy.Table("links", declared, sqlalchemy.Column("mtu", sqlalchemy.Integer, check))
    else:
        sqlalchemy.Table("links", declared, sqlalchemy.Column("mtu", sqlalchemy.Integer), check)
    options = {"autogenerate_plugins": ["alembic.autogenerate.*", "alembic.ext.checkconstraint_byname"]}
    with engine_of(mesh_storage_url).connect() as connection:
        connection.exec_driver_sql("CREATE TABLE links (mtu integer)")
        changes = compare_metadata(MigrationContext.configure(connection, opts=options), declared)
    assert [(kind, item.name) for kind, item in changes] == [("add_constraint", "positive_mtu")]
