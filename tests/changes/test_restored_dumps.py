"""Cursors notice a dump that is restored over their database, and can be shared with the previous release."""

import subprocess
import sys

import pytest

from mesh_storage import CompactedError
from mesh_storage.backup import client_tools
from tests.support.helpers import POLL, keys
from tests.support.processes import eventually
from tools.archives import PREVIOUS_COMMIT, extract_commit

pytestmark = pytest.mark.one_server


@pytest.fixture
def restore(mesh_storage, mesh_storage_url, raw, tmp_path):
    """Dump the database and change it. Return a function that runs pg_restore."""
    programs = client_tools.find(raw.info.server_version // 10_000).directory
    mesh_storage.runtime_config.put("fanout", "dumped")
    subprocess.run([programs / "pg_dump", "--format=custom", "--file", tmp_path / "dump", mesh_storage_url], check=True)
    mesh_storage.runtime_config.put("fanout", "later")

    def run(*options):
        script = subprocess.check_output([programs / "pg_restore", "--file=-", *options, tmp_path / "dump"])
        subprocess.run([programs / "psql", "-Xq", mesh_storage_url], input=script, check=True, capture_output=True)

    return run


def without_tables(cursor):
    """Return a cursor in the format of 0.10.5."""
    history, position = cursor.split(".", 1)
    return f"{history.rpartition('-')[0]}.{position}"


def test_restored_dump_reloads_mirrors_and_ends_cursors_of_both_formats(mesh_storage, restore):
    cursors = [mesh_storage.changes.cursor(), without_tables(mesh_storage.changes.cursor())]
    cursors += [mesh_storage.changes.since(cursor, ["state"]).cursor for cursor in cursors]
    with mesh_storage.mirror("runtime_config", poll=POLL) as mirror:
        restore("--clean")
        assert eventually(lambda: [entry.value for entry in mirror.values()] == ["dumped"])
    for cursor in cursors:
        with pytest.raises(CompactedError):
            mesh_storage.changes.since(cursor, ["state"])


def test_cursor_from_the_middle_of_a_restore_ends_with_it(mesh_storage, restore):
    restore("--clean", "--schema-only")
    restore("--clean", "--section=pre-data")
    restore("--data-only", "--table=mesh_changes_epoch")
    cursor = mesh_storage.changes.cursor()
    restore("--data-only", "--table=mesh_runtime_config")
    restore("--section=post-data")
    with pytest.raises(CompactedError):
        mesh_storage.changes.since(cursor, ["runtime_config"])


RESUME = """
import sys
from mesh_storage import MeshStorage

with MeshStorage.open(sys.argv[1]) as storage:
    batch = storage.changes.since(sys.argv[2], ["state"])
    print(batch.cursor, *[change.key for change in batch.changes])
"""


@pytest.mark.heavy
def test_both_releases_take_turns_with_one_cursor(mesh_storage, mesh_storage_url, tmp_path):
    def resume_in_previous_release(cursor):
        command = [sys.executable, "-c", RESUME, mesh_storage_url, cursor]
        return subprocess.check_output(command, cwd=tmp_path, text=True).split()

    extract_commit(PREVIOUS_COMMIT, tmp_path)
    (cursor,) = resume_in_previous_release("0")
    mesh_storage.state.put("a", b"")
    batch = mesh_storage.changes.since(cursor, ["state"])
    assert keys(batch) == [("state", "a")]
    mesh_storage.state.put("b", b"")
    assert resume_in_previous_release(batch.cursor)[1:] == ["b"]
