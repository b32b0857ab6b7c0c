"""A copy of the package's folder works without the Alembic plugin's module and entry point."""

import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from tests.support.processes import ROOT

ENV_PY = """
import sqlalchemy as sa
from alembic import context
from mesh_storage import schema

metadata = sa.MetaData()
sa.Table("tickets", metadata, sa.Column("id", sa.Integer, primary_key=True))
schema.run_migrations(context, metadata, url={url!r})
"""
COMPARE = """
import sys, psycopg, sqlalchemy as sa
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
import mesh_storage.models

with sa.create_engine("postgresql+psycopg://", creator=lambda: psycopg.connect(sys.argv[1])).connect() as connection:
    print(compare_metadata(MigrationContext.configure(connection), sa.MetaData()))
"""


@pytest.fixture
def python(tmp_path):
    """Return a function that runs Python with only the package's folder and its dependencies."""
    (tmp_path / "mesh_storage").symlink_to(ROOT / "mesh_storage")
    for installed in Path(sysconfig.get_path("purelib")).iterdir():
        if "mesh_storage" not in installed.name:
            (tmp_path / installed.name).symlink_to(installed)

    def run(*arguments):
        return subprocess.check_output([sys.executable, "-S", "-E", *arguments], cwd=tmp_path, text=True, timeout=120)

    return run


def test_copy_hides_library_tables_from_autogenerate(python, mesh_storage_url):
    assert python("-c", COMPARE, mesh_storage_url).strip() == "[]"


def test_copy_migrates_the_library_inside_an_applications_upgrade(python, mesh_storage_url, tmp_path):
    python("-m", "alembic", "init", "migrations")
    (tmp_path / "migrations/env.py").write_text(ENV_PY.format(url=mesh_storage_url))
    python("-m", "alembic", "revision", "--autogenerate")
    downgrade = "import sys; from mesh_storage import schema; schema.downgrade('0038', url=sys.argv[1])"
    python("-c", downgrade, mesh_storage_url)
    python("-m", "alembic", "upgrade", "head")
    assert "No new upgrade operations" in python("-m", "alembic", "check")
