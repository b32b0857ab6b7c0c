"""Preparing the template of the test databases."""

import subprocess
import sys

import pytest
from alembic import command

from mesh_storage import ConfigurationError, schema
from mesh_storage.testing import databases
from tests.schema.alembic_environment import Environment, engine_of
from tests.support.schema_helpers import rows

HAS_TABLE = "SELECT to_regclass('unfinished') IS NOT NULL"


@pytest.fixture
def environment(mesh_storage_url, tmp_path):
    """Return an Alembic environment that names the real database."""
    environment = Environment(tmp_path, url=mesh_storage_url)
    environment.revise('op.execute("CREATE TABLE unfinished ()")')
    return environment


@pytest.mark.timing
def test_template_is_migrated_instead_of_the_real_database(environment, mesh_storage_url):
    with databases(lambda _: command.upgrade(environment.config(), "head")) as made, made.fresh() as url:
        assert (rows(url, HAS_TABLE), rows(mesh_storage_url, HAS_TABLE)) == ([(True,)], [(False,)])
    command.upgrade(environment.config(), "head")
    assert rows(mesh_storage_url, HAS_TABLE) == [(True,)]


@pytest.mark.timing
def test_explicit_migration_of_another_database_is_refused(environment, mesh_storage_url):
    def prepare(_url):
        for attributes in ({"url": mesh_storage_url}, {"connection": engine_of(mesh_storage_url)}):
            with pytest.raises(ConfigurationError, match="refusing to migrate"):
                command.upgrade(environment.config(**attributes), "head")
        with pytest.raises(ConfigurationError, match="refusing to migrate"):
            schema.upgrade(mesh_storage_url)
        with pytest.raises(ConfigurationError, match="refusing to migrate"):
            schema.downgrade(schema.revisions()[-2], mesh_storage_url)

    with databases(prepare):
        assert rows(mesh_storage_url, HAS_TABLE) == [(False,)]


PLAIN = """
from alembic import context

with context.config.attributes["engine"].connect() as connection:
    context.configure(connection=connection)
    with context.begin_transaction():
        context.run_migrations()
"""


@pytest.mark.timing
def test_plain_environment_may_migrate_only_the_template(environment, mesh_storage_url):
    def prepare(url):
        with pytest.raises(ConfigurationError, match="refusing to migrate"):
            command.upgrade(environment.config(engine=engine_of(mesh_storage_url)), "head")
        command.upgrade(environment.config(engine=engine_of(url)), "head")

    (environment.directory / "env.py").write_text(PLAIN)
    with databases(prepare) as made, made.fresh() as url:
        assert (rows(url, HAS_TABLE), rows(mesh_storage_url, HAS_TABLE)) == ([(True,)], [(False,)])


SEEDING = """
import pytest
from mesh_storage import MeshStorage

@pytest.fixture(scope="session")
def mesh_storage_prepare():
    def prepare(url):
        with MeshStorage.open(url) as storage:
            storage.state.put("seed", b"")
    return prepare

@pytest.fixture(scope="session", autouse=True)
def shared(mesh_storage_databases):
    with mesh_storage_databases.fresh() as url, MeshStorage.open(url) as storage:
        assert storage.state.count() == 1
"""


@pytest.mark.heavy
def test_override_applies_only_to_its_directory(tmp_path):
    (tmp_path / "pytest.ini").touch()
    (tmp_path / "conftest.py").write_text('pytest_plugins = ["mesh_storage.testing"]')
    for name, count in (("a", 0), ("b", 1), ("c", 0)):
        (tmp_path / name).mkdir()
        test = f"def test(mesh_storage):\n    assert mesh_storage.state.count() == {count}"
        (tmp_path / name / f"test_{name}.py").write_text(test)
    (tmp_path / "b" / "conftest.py").write_text(SEEDING)
    done = subprocess.run([sys.executable, "-m", "pytest"], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert "3 passed" in done.stdout, done.stdout
