"""Follow the manual's section "Add columns to nodes", whose blocks share a directory and a database."""

import pytest

from tests.docs.conftest import run
from tests.docs.test_documents import parse_blocks, section


@pytest.mark.heavy
def test_added_column_gets_the_documented_migration(mesh_storage_url, tmp_path):
    commands, migration, program = parse_blocks("", section("schema.md", "Add columns to nodes"))
    status, said = run("bash", "-euc", commands.text, cwd=tmp_path, MESH_STORAGE_URL=mesh_storage_url)
    assert status == 0, said

    (revision,) = (tmp_path / "migrations/versions").glob("*.py")
    assert set(migration.text.splitlines()) <= set(revision.read_text().replace("'", '"').splitlines())
    assert run("python", "-c", program.text, cwd=tmp_path, MESH_STORAGE_URL=mesh_storage_url) == (0, "")
