"""A program that PyInstaller has frozen gets errors that name what it lacks."""

import shutil
import subprocess
import sys

import pytest

from mesh_storage import ConfigurationError, MeshStorage
from tests.support.platforms import needs_posix
from tests.support.processes import ROOT, python


@needs_posix("the bundled server")
@pytest.mark.parametrize("name", ["service", "python-service"])
def test_frozen_program_does_not_start_itself_again(tmp_path, monkeypatch, name):
    monkeypatch.setattr(sys, "frozen", True, raising=False)
    monkeypatch.setattr(sys, "executable", str(tmp_path / name))
    with pytest.raises(ConfigurationError, match="frozen program"):
        MeshStorage.open("memory:")


@pytest.mark.heavy
@needs_posix("the bundled server")
def test_frozen_program_with_a_real_interpreter_starts_the_server(monkeypatch):
    monkeypatch.setattr(sys, "frozen", "macosx_app", raising=False)
    with MeshStorage.open("memory:") as storage:
        assert storage.health().ok


@pytest.mark.parametrize("missing", ["alembic", "versions"])
def test_missing_migrations_are_named(mesh_storage_url, tmp_path, missing):
    shutil.copytree(ROOT / "mesh_storage", tmp_path / "mesh_storage", ignore=shutil.ignore_patterns(missing))
    line = [sys.executable, "-c", "import sys, mesh_storage; mesh_storage.MeshStorage.open(sys.argv[1])"]
    done = subprocess.run([*line, mesh_storage_url], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert "ConfigurationError: the library's migrations are missing" in done.stderr


def test_defaults_work_although_code_names_other_files_than_its_modules(mesh_storage_url):
    program = """
import sys, sqlalchemy.sql.schema
sqlalchemy.sql.schema.__file__ = "/bundle/sqlalchemy/sql/schema.pyc"
from mesh_storage import MeshStorage, Node

with MeshStorage.open(sys.argv[1]) as storage:
    print(storage.nodes.add(Node(name="gw-1", ip_address="10.0.0.1")).id)
"""
    assert python(program, mesh_storage_url).startswith("node_")
