"""Tests that the application's and the library's Alembic environments share a database without interfering."""

import os
import re
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import psycopg
import pytest
import sqlalchemy
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from sqlalchemy import Column, ForeignKey, MetaData, Table, Text

from mesh_storage import ConfigurationError, ConflictError, MeshStorage, Node, SchemaMismatchError, backup, schema
from mesh_storage.models import Base, table_names
from mesh_storage.schema import table_lookup
from mesh_storage.testing import Databases, NodeFactory
from tests.docs.conftest import write_project
from tests.schema import legacy
from tests.support.platforms import IS_POSIX
from tests.support.processes import ROOT
from tests.support.schema_helpers import check, downgrade, execute, new_role, rows, run_alembic, server

OPERATORS = """
class Operator(Base):
    __tablename__ = "operators"

    id: Mapped[int] = mapped_column(primary_key=True)
"""
CONFTEST = re.search(
    r"^```python\n([^`]*mesh_storage_prepare.*?)^```",
    (ROOT / "docs" / "testing.md").read_text(),
    re.MULTILINE | re.DOTALL,
)
TEST = """
from sqlalchemy import inspect

from app.models import Operator


def test_operators(mesh_storage):
    with mesh_storage.begin() as uow:
        uow.session.add(Operator())
        assert inspect(uow.session.connection()).has_table("alerts")


def test_other_operators(mesh_storage):
    with mesh_storage.begin() as uow:
        assert uow.session.query(Operator).count() == 0
"""
ON_A_CONNECTION = """
import logging
from alembic import command, config
from mesh_storage import MeshStorage

logging.basicConfig(level="INFO")
with MeshStorage.open() as storage, storage.begin() as uow:
    given = {"connection": uow.session.connection()}
    command.upgrade(config.Config("alembic.ini", attributes=given), "head")
"""
FORMER_ENVIRONMENT = """
import os

import sqlalchemy
from alembic import context

from app.models import Base
from mesh_storage import schema


def include_object(item, name, kind, reflected, compare_to):
    return schema.include_object(item, name, kind, reflected, compare_to) and name != "billing"


url = sqlalchemy.make_url(os.environ["MESH_STORAGE_URL"]).set(drivername="postgresql+psycopg")
with sqlalchemy.create_engine(url).connect() as connection:
    context.configure(
        connection=connection, target_metadata=Base.metadata, include_object=include_object
    )
    with context.begin_transaction():
        context.run_migrations()
"""
OURS, THEIRS = (f"SELECT version_num FROM {name} ORDER BY 1" for name in ("mesh_revision", "alembic_version"))


def run(service: Path, url: str, script: str) -> str:
    """Run a shell script in the application's directory, and return its output."""
    if not IS_POSIX:
        pytest.skip("needs Linux or macOS: bash")
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    done = subprocess.run(
        ["bash", "-euo", "pipefail", "-c", f"exec 2>&1; {script}"],
        cwd=service,
        env={"PATH": path, "PYTHONPATH": str(ROOT), "MESH_STORAGE_URL": url, "HOME": str(service)},
        capture_output=True,
        text=True,
        check=False,
        timeout=120,
    )
    assert done.returncode == 0, done.stdout
    return done.stdout


@pytest.fixture(scope="module")
def service(mesh_storage_databases: Databases, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the directory of an application with two revisions.

    The first adds a standalone table. The second adds the documented table, which references a library table.
    """
    made = tmp_path_factory.mktemp("service")
    with mesh_storage_databases.fresh() as url:
        run(made, url, "alembic init migrations")
        write_project(made)
        models = made / "app/models.py"
        whole = models.read_text()
        models.write_text(whole[: whole.index("class Alert")] + OPERATORS)
        run(made, url, "alembic revision --autogenerate --rev-id 0001 -m operators && alembic upgrade head")
        models.write_text(whole + OPERATORS)
        run(made, url, "alembic revision --autogenerate --rev-id 0002 -m alerts")
    for written in (made / "migrations" / "versions").glob("*.py"):
        text = written.read_text()
        assert [name for name in table_names.TABLES if f"'{name}'" in text] == [], text
    return made


@pytest.mark.heavy
@pytest.mark.parametrize(
    "order",
    [
        "ours head, theirs head",
        "theirs 0001, ours head, theirs head",
        "theirs 0001, ours 0005, theirs head, ours head",
    ],
)
def test_application_and_library_migrations_can_run_in_any_order(url: str, service: Path, order: str) -> None:
    for step in order.split(", "):
        who, revision = step.split()
        if who == "ours":
            schema.upgrade(url, revision)
        else:
            run(service, url, f"alembic upgrade {revision}")
    assert (rows(url, OURS), rows(url, THEIRS)) == ([(schema.head(),)], [("0002",)])
    check(url)
    assert "No new upgrade operations" in run(service, url, "alembic check")
    with MeshStorage.open(url) as storage:
        with storage.begin() as uow:
            node = NodeFactory.create(uow=uow)
            uow.session.execute(
                sqlalchemy.text("INSERT INTO alerts (node_id, text, version) VALUES (:node, 'hot', 1)"),
                {"node": node.id},
            )
        with storage.begin() as uow:
            uow.nodes.delete(node.id)
    assert rows(url, "SELECT FROM alerts") == []


@pytest.mark.heavy
def test_application_and_library_schemas_downgrade_independently(url: str, service: Path) -> None:
    schema.upgrade(url)
    run(service, url, "alembic upgrade head && alembic downgrade base")
    check(url)
    with MeshStorage.open(url) as storage:
        assert storage.health().ok
    run(service, url, "alembic upgrade 0001")
    downgrade(url, "base")
    assert rows(url, THEIRS) == [("0001",)]
    assert rows(url, "SELECT FROM operators") == []


@pytest.mark.heavy
@pytest.mark.parametrize(
    "by", ["alembic upgrade head", f"python -c '{ON_A_CONNECTION}'"], ids=["command", "connection"]
)
def test_concurrent_application_upgrades_apply_each_revision_once(
    mesh_storage_url: str, service: Path, by: str
) -> None:
    with ThreadPoolExecutor(3) as threads:
        said = [*threads.map(run, [service] * 3, [mesh_storage_url] * 3, [by] * 3)]
    assert "".join(said).count("Running upgrade 0001 -> 0002") == 1
    assert rows(mesh_storage_url, THEIRS) == [("0002",)]


@pytest.mark.heavy
def test_custom_alembic_env_can_use_include_object_filter(mesh_storage_url: str, service: Path, tmp_path: Path) -> None:
    shutil.copytree(service, tmp_path, dirs_exist_ok=True)
    (tmp_path / "migrations" / "env.py").write_text(FORMER_ENVIRONMENT)
    execute(mesh_storage_url, "CREATE TABLE billing (a int)", "CREATE TABLE mesh_later (a int)")
    assert "No new upgrade operations" in run(tmp_path, mesh_storage_url, "alembic upgrade head && alembic check")


@pytest.mark.heavy
def test_mesh_storage_prepare_fixture_creates_application_tables_for_tests(service: Path, tmp_path: Path) -> None:
    assert CONFTEST is not None
    shutil.copytree(service, tmp_path, dirs_exist_ok=True)
    (tmp_path / "conftest.py").write_text(CONFTEST[1])
    (tmp_path / "test_alerts.py").write_text(TEST)
    assert "2 passed" in run(tmp_path, "nonsense", "python -m pytest -p no:cacheprovider")


def changes(url: str, target: Any, **options: Any) -> list[Any]:
    """Return the changes that autogenerate detects with the library's `include_object` filter."""
    address = sqlalchemy.make_url(url).set(drivername="postgresql+psycopg")
    with sqlalchemy.create_engine(address, poolclass=sqlalchemy.NullPool).connect() as connection:
        options["include_object"] = schema.include_object
        return compare_metadata(MigrationContext.configure(connection, opts=options), target)


@pytest.mark.filterwarnings("ignore:Can't validate argument 'dialect_options':sqlalchemy.exc.SAWarning")
@pytest.mark.parametrize("base", ["its own", "ours", "both"])
def test_autogenerate_ignores_library_tables_in_adopted_legacy_database(legacy_url: str, base: str) -> None:
    own = MetaData()
    Table("alerts", own, Column("node_id", Text, ForeignKey(Node.__table__.c.node_id), primary_key=True))
    target = {"its own": own, "ours": Base.metadata, "both": [Base.metadata, own]}[base]
    execute(legacy_url, "CREATE INDEX idx_nodes_region_id ON nodes (region_id)")
    schema.upgrade(legacy_url)
    if base != "ours":
        assert ("add_table", "alerts") in [(each[0], each[1].name) for each in changes(legacy_url, target)]
        execute(legacy_url, "CREATE TABLE alerts (node_id text PRIMARY KEY REFERENCES nodes (node_id))")
    others = {*legacy.OTHER_TABLES, "billing_by_node"}  # The application must exclude these tables itself.
    assert {each[1].name for each in changes(legacy_url, target)} == others


def test_autogenerate_includes_same_named_table_in_application_schema(mesh_storage_url: str) -> None:
    own = MetaData()
    Table("nodes", own, Column("id", Text, primary_key=True), schema="app")
    execute(mesh_storage_url, "CREATE SCHEMA app")
    (change,) = changes(mesh_storage_url, own, include_schemas=True)
    assert (change[0], change[1].fullname) == ("add_table", "app.nodes")
    execute(mesh_storage_url, "CREATE TABLE app.nodes (id text PRIMARY KEY)")
    assert changes(mesh_storage_url, own, include_schemas=True) == []
    with MeshStorage.open(mesh_storage_url) as storage:
        assert storage.health().ok


def to_former(url: str, *theirs: str) -> None:
    """Move the revision to `alembic_version`, where it was stored up to 0009, and add application revisions."""
    downgrade(url, min(*rows(url, OURS)[0], "0009"))
    execute(  # At revision 0001, a downgrade does not rename the table.
        url,
        f"DROP TABLE IF EXISTS {table_names.REVISION_TABLE}",
        f"ALTER INDEX IF EXISTS {table_names.VERSION_TABLE}_pkc RENAME TO alembic_version_pkc",
        f"ALTER TABLE IF EXISTS {table_names.VERSION_TABLE} RENAME TO alembic_version",
    )
    execute(url, *(f"INSERT INTO alembic_version VALUES ('{revision}')" for revision in theirs))


@pytest.mark.heavy
def test_downgrade_leaves_application_alembic_version_table_untouched(url: str) -> None:
    schema.upgrade(url)
    execute(url, "CREATE TABLE alembic_version (version_num text)", "INSERT INTO alembic_version VALUES ('x')")
    downgrade(url, "0009")
    assert (rows(url, OURS), rows(url, THEIRS)) == ([("0009",)], [("x",)])


@pytest.mark.heavy
@pytest.mark.parametrize("revision", schema.revisions()[:9])
@pytest.mark.parametrize("theirs", [(), ("9999", "abc")], ids=["alone", "beside theirs"])
def test_upgrade_moves_library_revision_out_of_alembic_version_table(
    url: str, revision: str, theirs: tuple[str, ...]
) -> None:
    schema.upgrade(url, revision)
    to_former(url, *theirs)
    with psycopg.connect(url) as connection:
        assert table_lookup.locate(connection).revision == revision
    assert run_alembic(url, "current").split()[:1] == ([] if theirs else [revision])
    schema.upgrade(url)
    assert rows(url, OURS) == [(schema.head(),)]
    if theirs:
        assert rows(url, THEIRS) == [(each,) for each in theirs]
    else:
        assert rows(url, "SELECT to_regclass('alembic_version')") == [(None,)]


@pytest.mark.heavy
@pytest.mark.parametrize("theirs", [(), ("a1b2c3",)], ids=["alone", "shared"])
def test_upgrade_preserves_read_grants_on_version_table(url: str, theirs: tuple[str, ...]) -> None:
    schema.upgrade(url)
    to_former(url, *theirs)
    with new_role(url, "GRANT SELECT ON alembic_version TO", name=f"the \"reader' {os.getpid()}") as reader:
        schema.upgrade(url)
        with psycopg.connect(url) as connection:
            may = "SELECT has_table_privilege(%s, name, 'SELECT') FROM unnest(%s::text[]) AS name"
            found = connection.execute(
                may, [reader, [table_names.VERSION_TABLE, table_names.REVISION_TABLE]]
            ).fetchall()
        assert found == [(True,), (True,)]


@pytest.mark.heavy
def test_upgrade_ignores_application_revision_with_same_id_as_library_revision(url: str, service: Path) -> None:
    run(service, url, "alembic stamp 0001")
    with psycopg.connect(url) as connection:
        legacy.create(connection)
    assert "current none" in run(service, url, "python -m mesh_storage schema || true")
    schema.upgrade(url)
    assert (rows(url, OURS), rows(url, THEIRS)) == ([(schema.head(),)], [("0001",)])


@pytest.mark.parametrize(("first", "second"), [("0003", "0007"), ("0007", "0003")])
def test_upgrade_picks_revision_matching_tables_from_shared_version_table(url: str, first: str, second: str) -> None:
    schema.upgrade(url, "0007")
    to_former(url)
    execute(url, "DELETE FROM alembic_version", f"INSERT INTO alembic_version VALUES ('{first}'), ('{second}')")
    schema.upgrade(url)
    assert (rows(url, OURS), rows(url, THEIRS)) == ([(schema.head(),)], [("0003",)])


@pytest.mark.parametrize("table", ["alembic_version", "mesh_alembic_version"])
def test_upgrade_and_open_reject_ambiguous_library_revisions(url: str, table: str) -> None:
    schema.upgrade(url, "0007")
    if table == "alembic_version":
        to_former(url)
    execute(url, f"INSERT INTO {table} VALUES ('0008')")
    for call in (schema.upgrade, MeshStorage.open):
        with pytest.raises(SchemaMismatchError, match=rf"public\.{table} has several .*: 0007, 0008; delete"):
            call(url)
    assert rows(url, f"SELECT version_num FROM {table} ORDER BY 1") == [("0007",), ("0008",)]


@pytest.mark.heavy
@pytest.mark.parametrize("theirs", [(), ("a1b2c3",)], ids=["alone", "shared"])
def test_concurrent_upgrades_migrate_old_version_table_safely(url: str, theirs: tuple[str, ...], monkeypatch) -> None:
    monkeypatch.setenv("MESH_STORAGE_URL", url)
    schema.upgrade(url, "0004")
    to_former(url, *theirs)
    with ThreadPoolExecutor(4) as threads:
        upgrade = [sys.executable, "-m", "alembic", "upgrade", "head"]
        commands = [threads.submit(subprocess.run, upgrade, cwd=ROOT, check=True) for _ in range(2)]
        calls = [threads.submit(schema.upgrade, url) for _ in range(2)]
        for each in (*commands, *calls):
            each.result(120)
    assert rows(url, OURS) == [(schema.head(),)]


@pytest.mark.heavy
def test_upgrade_waits_for_running_application_migration(url: str) -> None:
    schema.upgrade(url)
    to_former(url, "a1b2c3")
    with psycopg.connect(url) as migration, ThreadPoolExecutor(1) as threads:
        migration.execute("UPDATE alembic_version SET version_num = 'd4e5f6' WHERE version_num = 'a1b2c3'")
        upgrade = threads.submit(schema.upgrade, url)
        with pytest.raises(TimeoutError):
            upgrade.result(1.5)
        migration.commit()
        upgrade.result(60)
    assert rows(url, THEIRS) == [("d4e5f6",)]


def test_upgrade_reports_version_table_in_wrong_schema_with_fix(legacy_url: str) -> None:
    schema.upgrade(legacy_url, "0005")
    to_former(legacy_url)
    execute(legacy_url, "CREATE SCHEMA own", "ALTER TABLE alembic_version SET SCHEMA own")
    url = f"{legacy_url}&options=-csearch_path%3Down,public"
    with pytest.raises(ConfigurationError, match="ALTER TABLE") as caught:
        schema.upgrade(url)
    execute(url, str(caught.value).partition("same schema: ")[2])
    schema.upgrade(url)


@pytest.mark.heavy
def test_backup_and_restore_leave_application_alembic_revision_untouched(
    url: str, mesh_storage_databases: Databases, tmp_path: Path
) -> None:
    schema.upgrade(url)
    to_former(url)
    ours = server(url)
    backup.backup(ours, tmp_path / "before")
    with mesh_storage_databases.fresh(with_schema=False) as other:
        execute(other, "CREATE TABLE alembic_version (version_num text)", "INSERT INTO alembic_version VALUES ('x')")
        with pytest.raises(ConflictError, match="another service"):
            backup.restore(server(other), tmp_path / "before")
        assert rows(other, THEIRS) == [("x",)]
    execute(url, "INSERT INTO alembic_version VALUES ('x')")
    with pytest.raises(ConflictError, match="mesh-storage upgrade"):
        backup.backup(ours, tmp_path / "shared")
    with pytest.raises(ConflictError, match="mesh-storage upgrade"):
        backup.restore(ours, tmp_path / "before", overwrite=True)
    schema.upgrade(url)
    assert backup.backup(ours, tmp_path / "after").own.revisions == {"alembic_version": ["x"]}
    backup.restore(ours, tmp_path / "after", overwrite=True)
    assert rows(url, THEIRS) == [("x",)]
