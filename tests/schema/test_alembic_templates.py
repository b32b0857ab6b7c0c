"""Take each of Alembic's templates through its commands, with its own `env.py` and with `run_migrations`."""

import json
import re
import subprocess
import sys
from contextlib import chdir
from itertools import product

import pytest
import sqlalchemy as sa
from alembic import config

from mesh_storage import schema
from tests.support.schema_helpers import execute, rows

DECLARATIVE = """
import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from mesh_storage import Node, models

class Own(DeclarativeBase):
    pass

class Site({base}):
    __tablename__ = "sites"
    __table_args__ = (sa.UniqueConstraint("name"), {{"schema": {schema!r}}})

    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str] = mapped_column(sa.String(20))

class Rack({base}):
    __tablename__ = "racks"
    __table_args__ = {{"schema": {schema!r}}}

    id: Mapped[int] = mapped_column(primary_key=True)
    site_id: Mapped[int] = mapped_column(sa.ForeignKey(Site.id), index=True)
    node_id: Mapped[str] = mapped_column(sa.Text, sa.ForeignKey(Node.id, ondelete="CASCADE"))

metadata = Rack.metadata
"""
MODELS = {
    "our base": DECLARATIVE.format(base="models.Base", schema=None),
    "own base": DECLARATIVE.format(base="Own", schema=None),
    "other schema": DECLARATIVE.format(base="Own", schema="app"),
    "default schema by name": DECLARATIVE.format(base="models.Base", schema="public"),
    "SQLModel": """
from sqlmodel import Field, SQLModel

import mesh_storage.models

class Site(SQLModel, table=True):
    __tablename__ = "sites"

    id: int | None = Field(default=None, primary_key=True)
    name: str = Field(unique=True)

class Rack(SQLModel, table=True):
    __tablename__ = "racks"

    id: int | None = Field(default=None, primary_key=True)
    site_id: int = Field(foreign_key="sites.id", index=True)

metadata = SQLModel.metadata
""",
}
MAIN_CASE, *OTHER_CASES = product(["generic", "async", "pyproject", "pyproject_async"], MODELS)
OUR_ENVIRONMENT = """
from alembic import context

from application import metadata
from mesh_storage import schema

schema.run_migrations(context, metadata)
"""
# One process runs all commands, because importing the libraries takes longer than a command.
COMMANDS = """
import contextlib, io, json, sqlalchemy, sys
from alembic import config
from alembic.migration import MigrationContext

url = sqlalchemy.make_url(sys.argv[1]).set(drivername="postgresql+psycopg")
engine = sqlalchemy.create_engine(url, isolation_level="AUTOCOMMIT")
results = []
for line in sys.argv[2:]:
    with contextlib.redirect_stdout(io.StringIO()) as script:
        config.main(["--raiseerr", *line.split()])
    with engine.connect() as connection:
        names = "SELECT oid::regclass::text FROM pg_class WHERE relname ~ 'sites|racks' ORDER BY 1"
        tables = connection.exec_driver_sql(names).scalars().all()
        heads = sorted(MigrationContext.configure(connection).get_current_heads())
    results.append({"command": line, "tables": tables, "heads": heads, "script": script.getvalue()})
print("RESULTS", json.dumps(results))
"""
LINES = (
    "revision --autogenerate --rev-id first",
    "upgrade head",
    "check",
    "revision --rev-id left",
    "revision --rev-id right --head first --splice",
    "upgrade heads",
    "merge heads --rev-id merged",
    "upgrade head",
    "stamp first",
    "stamp head",
    "upgrade head --sql",
    "downgrade merged:base --sql",
    "downgrade base",
    "upgrade head",
    "check",
)


def run(directory, *arguments):
    process = subprocess.run([sys.executable, *arguments], cwd=directory, capture_output=True, text=True, check=False)
    assert process.returncode == 0, process.stdout + process.stderr
    return process.stdout


def replace(path, pattern, replacement):
    text, count = re.subn(pattern, replacement, path.read_text(), flags=re.MULTILINE)
    assert count
    path.write_text(text)


def run_commands(directory, url, template, models, *, is_plain):
    """Set up a project as its template advises, and return the state after each command."""
    directory.mkdir()
    (directory / "application.py").write_text(MODELS[models])
    with chdir(directory):
        config.main(["--raiseerr", "init", "--template", template, "migrations"])
    address = sa.make_url(url).set(drivername="postgresql+asyncpg" if "async" in template else "postgresql+psycopg")
    option = address.render_as_string(hide_password=False).replace("%", "%%")
    replace(directory / "alembic.ini", "^sqlalchemy.url = .*", f"sqlalchemy.url = {option}")
    environment = directory / "migrations" / "env.py"
    if is_plain:
        replace(environment, "^target_metadata = None", "from application import metadata as target_metadata")
        replace(environment, "target_metadata=target_metadata", r"\g<0>, include_schemas=True")
        replace(directory / "migrations" / "script.py.mako", "^import sqlalchemy as sa", r"\g<0>\nimport sqlmodel")
    else:
        environment.write_text(OUR_ENVIRONMENT)
    execute(url, "CREATE SCHEMA app")
    results = json.loads(run(directory, "-c", COMMANDS, url, *LINES).partition("RESULTS")[2])
    for result in results:
        # The library commits after each revision. Alembic upgrades two branches in either order.
        result["script"] = sorted(re.findall(r"^(?:CREATE|DROP|ALTER) [^;]*;", result["script"], re.MULTILINE))
    return results


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("template", "models"), [pytest.param(*MAIN_CASE, marks=pytest.mark.guarantee(name="migrations")), *OTHER_CASES]
)
def test_run_migrations_works_like_the_plain_environment(mesh_storage_databases, tmp_path, template, models):
    with mesh_storage_databases.fresh() as plain_url, mesh_storage_databases.fresh() as url:
        expected = run_commands(tmp_path / "plain", plain_url, template, models, is_plain=True)
        assert run_commands(tmp_path / "ours", url, template, models, is_plain=False) == expected
        assert rows(url, "TABLE mesh_revision") == [(schema.head(),)]
    assert expected[-1]["heads"] == ["merged"]
    assert expected[-1]["tables"]
