"""Tests for the source distribution, the wheel built from it, and the installed package."""

import os
import re
import subprocess
import sys
import sysconfig
import tarfile
import venv
import zipfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path
from textwrap import dedent

import psycopg
import pytest

from mesh_storage import schema
from mesh_storage.backup import client_tools
from mesh_storage.testing import Databases
from tests.docs.conftest import write_project
from tests.support.schema_helpers import acting_as, new_role, rows

pytestmark = pytest.mark.heavy

ROOT = Path(__file__).parent.parent.parent


def run(*command: str | Path, cwd: Path, fails: bool = False, **environment: str) -> str:
    """Run a program in a clean environment that does not refer to the checkout."""
    env = {"PATH": os.defpath, "HOME": str(cwd), **environment}
    done = subprocess.run(command, cwd=cwd, env=env, capture_output=True, text=True, check=False, timeout=170)
    assert (done.returncode != 0) == fails, done.stdout + done.stderr
    return done.stdout + done.stderr if fails else done.stdout


@dataclass(frozen=True)
class Installed:
    """The built distributions, the virtual environment they are installed in, and an empty working directory."""

    source: Path
    wheel: Path
    programs: Path
    work: Path

    def run(self, program: str, *arguments: str | Path, url: str = "", fails: bool = False) -> str:
        # Take the dependencies from the test environment. There, only a .pth file points to the checkout, and Python
        # does not read .pth files in PYTHONPATH directories.
        dependencies = sysconfig.get_path("purelib")
        environment = {"MESH_STORAGE_URL": url, "PYTHONPATH": dependencies}
        return run(self.programs / program, *arguments, cwd=self.work, fails=fails, **environment)

    def alembic(self, *arguments: str, url: str = "", fails: bool = False) -> str:
        return self.run("python", "-m", "alembic", *arguments, url=url, fails=fails)


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Installed:
    """Build and install the package offline, and therefore without its dependencies."""
    made, work = tmp_path_factory.mktemp("packaging"), tmp_path_factory.mktemp("work")
    pip = [sys.executable, "-m", "pip", "--disable-pip-version-check"]
    offline = ["--no-index", "--no-deps"]
    run(sys.executable, "-m", "hatchling", "build", "--target", "sdist", "--directory", made, cwd=ROOT)
    (source,) = made.glob("*.tar.gz")
    run(*pip, "wheel", *offline, "--no-build-isolation", "--wheel-dir", made, source, cwd=work)
    (wheel,) = made.glob("*.whl")
    venv.create(made / "venv")
    run(*pip, "--python", made / "venv", "install", *offline, wheel, cwd=work)
    return Installed(source, wheel, made / "venv" / "bin", work)


@pytest.fixture
def url(mesh_storage_databases: Databases) -> Iterator[str]:
    with mesh_storage_databases.fresh(with_schema=False) as made:
        yield made


def revision(url: str, table: str = "mesh_revision") -> str:
    with psycopg.connect(url) as connection:
        ((found,),) = connection.execute(f"SELECT version_num FROM {table}".encode()).fetchall()
    return str(found)


def test_sdist_includes_files_needed_to_run_tests(installed: Installed) -> None:
    with tarfile.open(installed.source) as archive:
        names = {name.partition("/")[2] for name in archive.getnames()}
    assert {"LICENSE", "Makefile", "alembic.ini", "tests/packaging/test_packaging.py"} <= names


@pytest.mark.guarantee(name="wheel")
def test_wheel_contains_only_library_migrations_and_license(installed: Installed) -> None:
    names = zipfile.ZipFile(installed.wheel).namelist()
    migrations = {f"mesh_storage/alembic/versions/{path.name}" for path in (ROOT / "alembic/versions").glob("*.py")}
    assert len(migrations) == len(schema.revisions())
    assert migrations | {
        "mesh_storage/py.typed",
        "mesh_storage/alembic/sql/0016.sql",
        "mesh_storage/alembic/script.py.mako",
    } <= set(names)
    assert [name for name in names if name.endswith(".dist-info/licenses/LICENSE")]
    outside = {name.split("/")[0] for name in names} - {"mesh_storage"}
    outside.remove("mesh_storage_alembic_plugin.py")
    assert all(name.endswith(".dist-info") for name in outside)
    assert not [name for name in names if "__pycache__" in name or name.endswith(".pyc")]


@pytest.mark.guarantee(name="wheel")
def test_installed_package_deploys_and_uses_schema_from_python(installed: Installed, url: str) -> None:
    program = """
from mesh_storage import MeshStorage, Message, schema
schema.upgrade()
with MeshStorage.open() as storage, storage.begin() as uow:
    uow.messages.store(Message(id="m", from_node="a", to_node="b", content=b"hello"))
    print(storage.health().revision, schema.script_location())
"""
    found, location = installed.run("python", "-c", program, url=url).split()
    assert found == revision(url) == schema.head()
    assert Path(location).is_relative_to(installed.programs.parent), "not in the checkout"


def test_installed_upgrade_command_deploys_schema(installed: Installed, url: str) -> None:
    installed.run("mesh-storage", "upgrade", url=url)
    assert revision(url) == schema.head()


def test_alembic_finds_migrations_in_installed_package(installed: Installed, url: str) -> None:
    ini = installed.work / "alembic.ini"
    ini.write_text("[alembic]\nscript_location = mesh_storage:alembic\npath_separator = os\n")
    alembic = ["python", "-m", "alembic", "-c", str(ini)]
    installed.run(*alembic, "upgrade", "head", url=url)
    assert revision(url) == schema.head()
    assert "No new upgrade operations" in installed.run(*alembic, "check", url=url)
    installed.run(*alembic, "downgrade", "0009", url=url)
    assert revision(url, "alembic_version") == "0009"  # The first release reads the revision from this table.


def assert_opens(installed: Installed, url: str) -> None:
    installed.run("python", "-c", "import mesh_storage; mesh_storage.MeshStorage.open().close()", url=url)


@pytest.fixture
def without_tables(installed: Installed, tmp_path: Path) -> Installed:
    """Return an application that has only the documented two-line alembic.ini."""
    (contents,) = re.findall(r"```text\n(\[alembic\]\n.*\n)```", (ROOT / "docs/deploying.md").read_text())
    (tmp_path / "alembic.ini").write_text(contents)
    return replace(installed, work=tmp_path)


@pytest.fixture(scope="module")
def with_tables(
    installed: Installed, mesh_storage_databases: Databases, tmp_path_factory: pytest.TempPathFactory
) -> Installed:
    """Return the documented application, whose table has a foreign key to a library table."""
    application = replace(installed, work=tmp_path_factory.mktemp("application"))
    application.alembic("init", "migrations")
    write_project(application.work)
    with mesh_storage_databases.fresh(with_schema=False) as url:
        application.alembic("upgrade", "head", url=url)
        assert revision(url) == schema.head()
        application.alembic("revision", "--autogenerate", "--rev-id", "alerts", url=url)
    return application


@pytest.mark.guarantee(name="wheel")
def test_two_line_alembic_ini_deploys_library_schema(without_tables: Installed, url: str) -> None:
    without_tables.alembic("upgrade", "head", url=url)
    assert_opens(without_tables, url)


def test_alembic_upgrade_prefers_sqlalchemy_url_from_ini_file(without_tables: Installed, url: str) -> None:
    with (without_tables.work / "alembic.ini").open("a") as file:
        file.write(f"sqlalchemy.url = {url}\n")
    without_tables.alembic("upgrade", "head", url="nonsense")
    assert revision(url) == schema.head()


@pytest.mark.parametrize("library_revision", [None, "0022"])
def test_concurrent_alembic_upgrades_deploy_library_and_application_schemas(
    with_tables: Installed, url: str, library_revision: str | None
) -> None:
    if library_revision:
        schema.upgrade(url, library_revision)
    with ThreadPoolExecutor(2) as threads:
        list(threads.map(lambda _: with_tables.alembic("upgrade", "head", url=url), range(2)))
    assert (revision(url), revision(url, "alembic_version")) == (schema.head(), "alerts")
    assert_opens(with_tables, url)


def test_offline_sql_scripts_deploy_library_and_application_schemas(
    without_tables: Installed, with_tables: Installed, url: str
) -> None:
    psql = client_tools.find(15).directory / "psql"
    for application in (without_tables, with_tables):
        script = application.alembic("upgrade", "head", "--sql", url="nonsense")
        subprocess.run([psql, "-X", "-q", "-v", "ON_ERROR_STOP=1", url], input=script, text=True, check=True)
    assert rows(url, "SELECT FROM alerts") == []
    assert_opens(with_tables, url)


@pytest.mark.parametrize(
    ("application", "library_revision"),
    [("with_tables", None), ("with_tables", "0022"), ("with_tables", "head"), ("without_tables", "0022")],
)
def test_alembic_upgrade_reports_missing_privilege_without_traceback(
    request: pytest.FixtureRequest, url: str, application: str, library_revision: str | None
) -> None:
    if library_revision:
        schema.upgrade(url, library_revision)
    with new_role(url, "GRANT SELECT ON ALL TABLES IN SCHEMA public TO") as role:
        output = request.getfixturevalue(application).alembic("upgrade", "head", url=acting_as(url, role), fails=True)
    assert re.search("lacks a privilege|GRANT CREATE", output), output
    assert "Traceback" not in output


def test_mypy_finds_type_hints_in_installed_package(installed: Installed) -> None:
    """Mypy does not see the dependencies here, because checking their types would take most of the time."""
    program = installed.work / "program.py"
    program.write_text("import mesh_storage\n\nreveal_type(mesh_storage.MeshStorage.open)\n")
    mypy = [sys.executable, "-P", "-m", "mypy", "--strict", "--python-executable", installed.programs / "python"]
    assert "MeshStorage" in run(*mypy, program, cwd=installed.work)


def test_refused_revision_shows_the_way_to_the_first_migration(installed: Installed, url: str, tmp_path: Path) -> None:
    application = replace(installed, work=tmp_path)
    configuration = tmp_path / "alembic.ini"
    configuration.write_text("[alembic]\nscript_location = mesh_storage:alembic\n")
    message = application.alembic("revision", "-m", "add orders", url=url, fails=True)
    command, lines, environment, *_ = map(dedent, re.findall(r"(?m)(?:^    .*\n)+", message))
    application.alembic(*command.split()[1:])
    configuration.write_text(f"[alembic]\n{lines}")
    (tmp_path / "migrations/env.py").write_text(environment)
    application.alembic("revision", "-m", "add orders", "--rev-id", "first", url=url)
    application.alembic("upgrade", "head", url=url)
    assert (revision(url), revision(url, "alembic_version")) == (schema.head(), "first")


def test_upgrade_names_a_revision_file_left_in_the_package(installed: Installed, url: str) -> None:
    (versions,) = installed.wheel.parent.glob("venv/**/lib/*/site-packages/mesh_storage/alembic/versions")
    stray = versions / "7be41c09d2aa_add_orders.py"
    stray.write_text("revision = '7be41c09d2aa'\ndown_revision = '0034'\n")
    schema.upgrade(url)
    with psycopg.connect(url) as connection:
        connection.execute("UPDATE mesh_revision SET version_num = '7be41c09d2aa'")
    try:
        for command in ("upgrade", "repair"):
            assert stray.name in installed.run("mesh-storage", command, url=url, fails=True)
        assert revision(url) == "7be41c09d2aa"
    finally:
        stray.unlink()
