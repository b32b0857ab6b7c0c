"""The newest release on a database that this checkout has upgraded: it works there, and says that all is well."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import psycopg
import pytest

from mesh_storage import MeshStorage, backup, schema
from mesh_storage.schema import table_lookup
from mesh_storage.testing import Databases
from tests.docs.conftest import DOCS, run
from tests.rolling.conftest import COMMIT, HEAD, PROGRAMS, Release, taken
from tests.support.schema_helpers import execute, rows, server

CONTRACT = ("repositories", "versions", "deliveries", "transactions")


def test_nothing_that_it_uses_was_taken_away(mesh_storage_url: str, release: Release) -> None:
    """Whoever takes something away first needs a release that does without it."""
    assert release.run(mesh_storage_url, PROGRAMS / "missing_schema_objects.py") == (0, "")
    execute(mesh_storage_url, "ALTER TABLE nodes DROP COLUMN region_id CASCADE")
    status, said = release.run(mesh_storage_url, PROGRAMS / "missing_schema_objects.py")
    assert status == 0
    assert "add_column" in said
    assert "region_id" in said


def test_its_commands_find_nothing_wrong_and_nothing_to_do(mesh_storage_url: str, release: Release) -> None:
    status, said = release.run(mesh_storage_url, "-m", "mesh_storage", "health")
    assert (status, said.split(",")[0]) == (0, f"healthy: schema {schema.head()}")
    assert release.run(mesh_storage_url, "-m", "mesh_storage", "schema")[0] == 0
    assert release.run(mesh_storage_url, "-m", "mesh_storage", "upgrade")[0] == 0
    with MeshStorage.open(mesh_storage_url) as storage:
        assert storage.health().revision == schema.head()


def test_it_does_not_revert_what_it_does_not_know(mesh_storage_url: str, release: Release) -> None:
    status, said = release.run(mesh_storage_url, "-m", "alembic", "downgrade", "0012")
    assert status != 0
    assert "use a newer mesh_storage" in said
    with MeshStorage.open(mesh_storage_url) as storage:
        assert storage.health().ok


def test_the_first_release_finds_its_schema_after_a_downgrade(mesh_storage_url: str, tmp_path: Path) -> None:
    first = taken("d937bce", tmp_path)
    for _ in range(2):
        schema.downgrade("0009", mesh_storage_url)
        status, said = first.run(mesh_storage_url, "-m", "mesh_storage", "schema")
        assert status == 0, said
        assert "0009" in said
        schema.upgrade(mesh_storage_url)
    with MeshStorage.open(mesh_storage_url) as storage:
        assert storage.health().ok


def test_it_migrates_again_what_was_brought_back_to_it(mesh_storage_url: str, release: Release) -> None:
    schema.downgrade(HEAD, mesh_storage_url)
    for revision in ("0012", "0013", HEAD):
        direction = "downgrade" if revision == "0012" else "upgrade"
        assert release.run(mesh_storage_url, "-m", "alembic", direction, revision)[0] == 0
        with psycopg.connect(mesh_storage_url) as connection:
            assert table_lookup.locate(connection).revision == revision
    schema.upgrade(mesh_storage_url)
    assert rows(mesh_storage_url, "SELECT version_num FROM mesh_revision") == [(schema.head(),)]


def test_a_backup_that_it_takes_has_what_it_does_not_know(
    mesh_storage_url: str, release: Release, mesh_storage_databases: Databases, tmp_path: Path
) -> None:
    """As when every process is of the new release but the one for backups."""
    add = "ALTER TABLE mesh_state ADD COLUMN later text NOT NULL DEFAULT 'nothing'"
    execute(mesh_storage_url, add, "INSERT INTO mesh_state (key, value, later) VALUES ('key', '', 'something')")
    status, said = release.run(mesh_storage_url, "-m", "mesh_storage", "backup", tmp_path / "backup")
    assert status == 0, said
    with mesh_storage_databases.fresh(with_schema=False) as empty:
        for url in (mesh_storage_url, empty):
            backup.restore(server(url), tmp_path / "backup", overwrite=True)
            assert rows(url, "SELECT key, later FROM mesh_state") == [("key", "something")]
            with MeshStorage.open(url) as storage:
                assert storage.health().ok


def test_restore_warns_if_the_backup_lacks_tables_of_its_columns_revision(
    mesh_storage_url: str, release: Release, url: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The release of revision 0022 omits the tables that it does not know."""
    omitting = release if HEAD == "0022" else taken("846cb47", tmp_path / "release")
    status, output = omitting.run(mesh_storage_url, "-m", "mesh_storage", "backup", tmp_path / "incomplete")
    assert status == 0, output
    for target in (url, mesh_storage_url):
        caplog.clear()
        backup.restore(server(target), tmp_path / "incomplete", overwrite=True)
        (record,) = [record for record in caplog.records if "lacks" in record.getMessage()]
        assert (record.levelname, vars(record)["left_out"]) == ("WARNING", ["mesh_outcomes"])
    schema.downgrade("0022", mesh_storage_url)
    assert omitting.run(mesh_storage_url, "-m", "mesh_storage", "backup", tmp_path / "complete")[0] == 0
    caplog.clear()
    backup.restore(server(url), tmp_path / "complete", overwrite=True)
    assert "lacks" not in caplog.text


def test_documented_downgrade_returns_to_the_head_of_the_previous_release(
    mesh_storage_url: str, release: Release, tmp_path: Path
) -> None:
    (script,) = re.findall(r"```console\n(previous_python=.*?)```", (DOCS / "rolling.md").read_text(), re.DOTALL)
    python = tmp_path / "previous-python"
    python.write_text(f'#!/bin/sh\nPYTHONPATH="{release.path}" exec "{sys.executable}" "$@"\n')
    python.chmod(0o755)
    script = script.replace("previous_python=python", f"previous_python={python}")
    status, output = run("bash", "-euc", script, cwd=tmp_path, MESH_STORAGE_URL=mesh_storage_url)
    assert status == 0, output
    assert rows(mesh_storage_url, "SELECT version_num FROM mesh_revision") == [(HEAD,)]
    assert release.run(mesh_storage_url, "-m", "mesh_storage", "health")[0] == 0


@pytest.mark.slow
def test_its_own_tests_pass_on_the_schema_of_today(mesh_storage_url: str, release: Release) -> None:
    # These paths are in the previous release's commit, not in this checkout.
    files = [f"tests/contract/test_contract_{name}.py" for name in CONTRACT]
    options = ["-p", "newer_schema", "-p", "no:cacheprovider", "-q", "-m", "not slow", "-k", "sync and not asyncio"]
    status, said = release.run(mesh_storage_url, "-m", "pytest", *options, *files)
    assert status == 0, said
    assert " passed" in said, f"{COMMIT} has no such tests"
